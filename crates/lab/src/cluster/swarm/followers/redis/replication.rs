//! The replication stream of the modelled Redis.

use bytes::BytesMut;
use keypact_resp::{Arguments, encode_command};

/// How a new process takes over from the server.
#[derive(Clone, Copy)]
pub(super) enum Takeover {
    /// Replicas can continue their streams.
    Failover,
    /// Replicas need a full copy.
    Restart,
}

pub(super) struct Replication {
    /// Counts the histories, and names the current one.
    id: u64,
    /// The history before a failover, and the offset up to which it is part of the current one.
    previous: Option<(u64, usize)>,
    stream: BytesMut,
    /// How many of the last bytes a replica may ask for again.
    backlog_bytes: usize,
    /// The database that the stream has selected.
    database: Option<u8>,
}

fn name(id: u64) -> String {
    format!("{id:040x}")
}

impl Replication {
    pub(super) fn new(backlog_bytes: usize) -> Replication {
        Replication { id: 1, previous: None, stream: BytesMut::new(), backlog_bytes, database: None }
    }

    pub(super) fn id(&self) -> String {
        name(self.id)
    }

    pub(super) fn offset(&self) -> usize {
        self.stream.len()
    }

    pub(super) fn begin_history(&mut self, takeover: Takeover) {
        self.previous = match takeover {
            Takeover::Failover => Some((self.id, self.offset())),
            Takeover::Restart => None,
        };
        self.id += 1;
        self.database = None;
    }

    /// Adds the writes of one command or transaction, each with its database. Returns the new bytes.
    pub(super) fn append(&mut self, writes: &[(u8, Arguments)]) -> &[u8] {
        let start = self.offset();
        for (index, (database, command)) in writes.iter().enumerate() {
            if self.database != Some(*database) {
                self.database = Some(*database);
                encode_command(&[b"SELECT", database.to_string().as_bytes()], &mut self.stream);
            }
            if index == 0 && writes.len() > 1 {
                encode_command(&[b"MULTI"], &mut self.stream);
            }
            encode_command(&command.iter().collect::<Vec<_>>(), &mut self.stream);
        }
        if writes.len() > 1 {
            encode_command(&[b"EXEC"], &mut self.stream);
        }
        &self.stream[start..]
    }

    /// Everything that `PSYNC` sends before the next write. `next` is the first offset that the replica lacks, counted from 1.
    pub(super) fn synchronize(&mut self, id: &[u8], next: i64, save: impl FnOnce() -> Vec<u8>) -> Vec<u8> {
        let mut histories = self.previous.into_iter().chain([(self.id, self.offset())]);
        let end = histories.find(|(known, _)| name(*known).as_bytes() == id).map(|(_, end)| end);
        let is_kept = |start: &usize| Some(*start) <= end && self.offset() - start <= self.backlog_bytes;
        if let Some(start) = usize::try_from(next - 1).ok().filter(is_kept) {
            return [format!("+CONTINUE {}\r\n", self.id()).as_bytes(), &self.stream[start..]].concat();
        }
        self.database = None;
        let file = save();
        let header = format!("+FULLRESYNC {} {}\r\n${}\r\n", self.id(), self.offset(), file.len());
        [header.into_bytes(), file].concat()
    }
}
