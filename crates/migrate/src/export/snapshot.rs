//! The keyspaces without a feed as an RDB file, read from the snapshots of a backup.
//!
//! `SCAN` and `DUMP` reach one replica of a gossip partition. A snapshot begins only once its replica has the writes of the others.

use std::io::{self, Cursor, Read};

use keypact_backup::Keyspace;
use keypact_data::internal::{FileEncoder, FileFormat};
use keypact_node::backup::FORMAT;
use keypact_resp::Value;

use super::keyspaces::{Entry, Keyspaces};
use crate::backup::full;
use crate::backup::layout::{find, has_feed};
use crate::backup::session::{self, Error, Session};
use crate::feeds::{Source, gossip_keyspaces};
use crate::link::{bytes, item};
use crate::output::note;
use crate::server::Server;

pub(super) struct Snapshot {
    session: Session,
    /// `None` after the last page.
    encoder: Option<FileEncoder>,
    unread: Cursor<Vec<u8>>,
}

fn transient(error: impl ToString) -> io::Error {
    io::Error::other(error.to_string())
}

/// Whether the user may not take such a backup, or the release cannot.
fn is_unavailable(error: &Error) -> bool {
    let is_unknown =
        |text: &str| text.starts_with("wrong number of arguments") || text.starts_with("unknown ");
    error.has_code("NOPERM") || matches!(error, Error::Refused(reply) if is_unknown(&reply.message))
}

impl Snapshot {
    /// `None` if a scan is as good, or if the source allows nothing better.
    pub(super) fn begin(source: &Server, keyspaces: &Keyspaces) -> io::Result<Option<Snapshot>> {
        let names = keyspaces.names(false);
        let gossip = gossip_keyspaces(&mut Source::new(source)).map_err(transient)?;
        if gossip.is_some_and(|gossip| !gossip.iter().any(|name| names.contains(&name.as_str()))) {
            return Ok(None);
        }
        let mut session = Session::open(source).map_err(transient)?;
        let reply = match session.call(&[b"BACKUP", b"BEGIN", FORMAT.as_bytes(), b"NOFEED"]) {
            Err(error) if is_unavailable(&error) => {
                note(format!(
                    "warning: if a keyspace without a feed uses gossip, its last copy reads only one replica, and may lack the \
                     latest writes at the others. Those need a user with +backup, and a cluster of this release ({error})"
                ));
                return Ok(None);
            }
            reply => reply.map_err(transient)?,
        };
        // The keys of a keyspace that the snapshots leave out would be deleted at the target.
        let current = session::keyspaces(&reply).map_err(transient)?;
        let has_moved = |(name, known): (&str, Entry)| {
            !known.has_feed
                && find(&current, name).is_none_or(|now| u64::from(now.database) != known.database)
        };
        let has_gained_feed = |now: &Keyspace| {
            has_feed(now) && keyspaces.lacks_feed(now.database.into(), format!("{}:", now.name).as_bytes())
        };
        if keyspaces.iter().any(has_moved) || current.iter().any(has_gained_feed) {
            return Err(transient("the keyspaces have changed"));
        }
        full::warn_of_skipped_nodes(&mut session, &current).map_err(transient)?;
        let encoder = FileEncoder::new(FileFormat::Redis, |_| None, true);
        Ok(Some(Snapshot { session, encoder: Some(encoder), unread: Cursor::default() }))
    }
}

impl Read for Snapshot {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.unread.position() == self.unread.get_ref().len() as u64
            && let Some(mut encoder) = self.encoder.take()
        {
            let encoded = match self.session.call(&[b"BACKUP", b"READ"]).map_err(transient)? {
                Value::Null => encoder.finish(),
                page => encoder.encode(bytes(item(&page, 1))).inspect(|_| self.encoder = Some(encoder)),
            };
            self.unread = Cursor::new(encoded.map_err(transient)?);
        }
        self.unread.read(buffer)
    }
}
