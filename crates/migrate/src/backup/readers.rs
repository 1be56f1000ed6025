//! Carries a cluster's named readers into its backups, and from there into a recovered or restored cluster (`docs/decisions/0164`).

use bytes::BytesMut;
use keypact_backup::internal::NamedReader;
use keypact_backup::{Location, Reader};
use keypact_data::backup::put_row;
use keypact_node::backup::READERS_TABLE;
use keypact_resp::Value;

use super::full;
use super::session::{Error, Session};
use crate::feeds::is_copy_reader;
use crate::link::{field, item, items, text};
use crate::output::note;

/// The readers in a reply to `BACKUP INFO` from `cluster`. That of a copy in progress only serves another one, and is left out.
pub(super) fn listed_in(info: &Value, cluster: &str) -> Vec<NamedReader> {
    let parse = |row: &Value| NamedReader {
        name: text(item(row, 0)),
        keyspaces: text(item(row, 1)),
        cluster: if item(row, 2).is_null() { cluster.to_owned() } else { text(item(row, 2)) },
    };
    let readers = items(field(info, "readers")).iter().map(parse);
    readers.filter(|reader| !is_copy_reader(&reader.name)).collect()
}

/// Adds the cluster's readers to a single backup, if it has any.
pub fn record(session: &mut Session, location: &Location) -> Result<(), Error> {
    let info = session.call(&[b"BACKUP", b"INFO"])?;
    let readers = listed_in(&info, &full::cluster_id(session)?);
    if !readers.is_empty() {
        NamedReader::write_all(&readers, location)?;
    }
    Ok(())
}

/// The latest list in these full backups, which are ordered oldest first. The data can be restored without one.
pub(super) fn latest<'a>(backups: impl DoubleEndedIterator<Item = &'a Reader>) -> Vec<NamedReader> {
    for backup in backups.rev() {
        match NamedReader::read_all(backup) {
            Ok(Some(readers)) => return readers,
            Ok(None) => {}
            Err(error) => note(format!("warning: missing followers may not be reported: {error}")),
        }
    }
    Vec::new()
}

/// Those of the readers that the session's cluster is to inherit. An earlier release can store none, and a cluster knows its own.
pub(super) fn inherited_by(
    session: &mut Session,
    mut readers: Vec<NamedReader>,
) -> Result<Vec<NamedReader>, Error> {
    if readers.is_empty() {
        return Ok(readers);
    }
    let info = session.call(&[b"BACKUP", b"INFO"])?;
    let cluster = full::cluster_id(session)?;
    readers.retain(|reader| cluster.is_empty() || reader.cluster != cluster);
    if !readers.is_empty() && field(&info, "readers").is_null() {
        note(
            "warning: a cluster below version 6 cannot inherit named readers, so it will not report missing followers, \
             and a continuous backup needs a new target",
        );
        readers.clear();
    }
    Ok(readers)
}

/// The records with which a restore stores them.
pub(super) fn records(readers: &[NamedReader]) -> BytesMut {
    let mut records = BytesMut::new();
    for NamedReader { name, keyspaces, cluster } in readers {
        let key = format!("{name} {keyspaces}");
        put_row(READERS_TABLE, key.as_bytes(), cluster.as_bytes(), &mut records);
    }
    records
}

/// Tells the operator who has yet to return.
pub(super) fn announce(readers: &[NamedReader]) {
    if readers.is_empty() {
        return;
    }
    let names: Vec<String> = readers.iter().map(|reader| reader.name.escape_debug().to_string()).collect();
    note(format!(
        "these readers followed the earlier cluster, and `keypact status` reports them until they return or are forgotten: {}",
        names.join(", ")
    ));
}
