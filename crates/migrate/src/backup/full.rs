//! The steps of a full backup.

use std::time::Duration;

use keypact_backup::internal::FeedStart;
use keypact_backup::{Keyspace, Writer};
use keypact_client::Value;
use keypact_node::backup::FORMAT;

use super::layout::uses_gossip;
use super::progress::Progress;
use super::session::{self, Error, Session};
use crate::clock::time_in;
use crate::host::{Instant, thread};
use crate::link::{field, info_field, integer, items, text};
use crate::output::note;

/// `None` if the server does not know the command, or the user may not run it.
fn optional(session: &mut Session, command: &[&[u8]]) -> Result<Option<Value>, Error> {
    match session.call(command) {
        Err(Error::Refused(_)) => Ok(None),
        reply => reply.map(Some),
    }
}

/// Empty if the server does not tell it.
pub fn cluster_id(session: &mut Session) -> Result<String, Error> {
    let info = optional(session, &[b"INFO", b"server"])?.as_ref().map(text).unwrap_or_default();
    Ok(info_field(&info, "keypact_cluster_id").unwrap_or_default().to_owned())
}

/// The cluster's Unix time. `None` only from an earlier release, for a user without `+info`.
pub fn cluster_time_ms(session: &mut Session) -> Result<Option<u64>, Error> {
    let mut time_ms =
        optional(session, &[b"BACKUP", b"INFO"])?.and_then(|info| integer(field(&info, "time_ms")));
    if time_ms.is_none() {
        time_ms = optional(session, &[b"INFO", b"server"])?.and_then(|info| time_in(&text(&info)));
    }
    Ok(time_ms.map(i64::unsigned_abs))
}

/// Names the nodes whose gossip writes the session's snapshots have not waited for. Call this once those have begun.
pub(crate) fn warn_of_skipped_nodes(session: &mut Session, keyspaces: &[Keyspace]) -> Result<(), Error> {
    let gossip: Vec<&str> =
        keyspaces.iter().filter(|each| uses_gossip(each)).map(|each| &*each.name).collect();
    if gossip.is_empty() {
        return Ok(());
    }
    let warn = |address: &str, state: &str, names: String| {
        note(format!(
            "warning: node {address} {state}, so the copy lacks any writes to {names} that only this node has"
        ))
    };
    let info = optional(session, &[b"BACKUP", b"INFO"])?.unwrap_or(Value::Null);
    if let Value::Array(nodes) = field(&info, "skipped_nodes") {
        for node in nodes {
            let state = if integer(field(node, "edge")) == Some(1) {
                "is an edge, for which no backup waits"
            } else {
                "is unreachable"
            };
            let names: Vec<String> = items(field(node, "keyspaces")).iter().map(text).collect();
            warn(&text(field(node, "address")), state, names.join(", "));
        }
        return Ok(());
    }
    // An earlier release shows only the nodes whose connection has failed.
    let nodes = optional(session, &[b"CLUSTER", b"NODES"])?.as_ref().map(text).unwrap_or_default();
    let unreachable = nodes.lines().filter(|line| line.split(' ').any(|word| word == "disconnected"));
    for address in unreachable.filter_map(|line| line.split([' ', '@']).nth(1)) {
        warn(address, "is unreachable", gossip.join(", "));
    }
    Ok(())
}

/// Starts the snapshots. Returns the keyspaces, and where the feed continues if there is one.
pub fn begin(
    session: &mut Session,
    writer: &mut Writer<'_>,
) -> Result<(Vec<Keyspace>, Option<FeedStart>), Error> {
    let began = Instant::now();
    let at_beginning = |now_ms: u64| now_ms.saturating_sub(began.elapsed().as_millis() as u64);
    let keyspaces = session::keyspaces(&session.call(&[b"BACKUP", b"BEGIN", FORMAT.as_bytes()])?)?;
    warn_of_skipped_nodes(session, &keyspaces)?;
    let cut = optional(session, &[b"BACKUP", b"CURSOR"])?.unwrap_or(Value::Null);
    let [cursor @ Value::Bulk(_), Value::Integer(time_ms), Value::Integer(swaps), ..] = items(&cut) else {
        if let Some(now_ms) = cluster_time_ms(session)? {
            writer.set_created_ms(at_beginning(now_ms));
        }
        return Ok((keyspaces, None));
    };
    let start = FeedStart {
        cluster: cluster_id(session)?,
        cursor: text(cursor),
        time_ms: time_ms.unsigned_abs(),
        swaps: swaps.unsigned_abs(),
    };
    writer.set_created_ms(at_beginning(start.time_ms));
    writer.set_feed(start.clone());
    Ok((keyspaces, Some(start)))
}

/// Writes the snapshots at `rate` bytes a second, or without a limit if that is 0. Returns the number of keys, for [`Writer::finish`].
pub fn copy(
    session: &mut Session,
    writer: &mut Writer<'_>,
    keyspaces: &[Keyspace],
    rate: u64,
) -> Result<u64, Error> {
    copy_observed(session, writer, keyspaces, rate, &mut |_| Ok(()))
}

/// As [`copy`], and also passes each page to `observe`.
pub(super) fn copy_observed(
    session: &mut Session,
    writer: &mut Writer<'_>,
    keyspaces: &[Keyspace],
    rate: u64,
    observe: &mut dyn FnMut(&[u8]) -> Result<(), Error>,
) -> Result<u64, Error> {
    let mut progress = Progress::keys("backing up", keyspaces.iter().map(|keyspace| keyspace.keys).sum());
    read(session, rate, |keys, bytes| {
        writer.write(bytes)?;
        progress.set(keys);
        observe(bytes)
    })
}

/// Passes on each page of the snapshots, with the number of keys so far. Returns the number of all keys.
pub fn read(
    session: &mut Session,
    rate: u64,
    mut each: impl FnMut(u64, &[u8]) -> Result<(), Error>,
) -> Result<u64, Error> {
    let mut keys = 0;
    loop {
        let began = Instant::now();
        let page = match session.call(&[b"BACKUP", b"READ"])? {
            Value::Array(page) => page,
            Value::Null => return Ok(keys),
            _ => return Err(Error::Unexpected),
        };
        let [Value::Integer(count), Value::Bulk(bytes)] = &page[..] else {
            return Err(Error::Unexpected);
        };
        keys = count.unsigned_abs();
        each(keys, bytes)?;
        let share_ns = (bytes.len() as u64 * 1_000_000_000).checked_div(rate).unwrap_or(0);
        thread::sleep(Duration::from_nanos(share_ns).saturating_sub(began.elapsed()));
    }
}
