//! Brings keys of a backup up to date with the changes of a feed.
//!
//! Nothing expires meanwhile, because a later change may extend a deadline. The feed has its own change for each expiry.

use bytes::Bytes;
use keypact_resp::{ErrorReply, Value};

use crate::command::context::Write;
use crate::entry::restore;
use crate::store::backup::MALFORMED;
use crate::store::snapshot::records::Record;
use crate::{Command, Limits, Partition, Place};

/// A stamp before every deadline.
const FROZEN_MS: u64 = 1;
const EXPORT: u64 = 1;
const PAGE_BYTES: usize = 256 << 10;

/// Some keys of one keyspace, in memory.
pub struct Replay {
    partition: Partition,
}

impl Replay {
    /// Holds no keys. `hash_key` should be random.
    #[must_use]
    pub fn new(hash_key: [u8; 16]) -> Replay {
        let limits = Limits { max_value_bytes: Limits::MAX_VALUE_BYTES };
        Replay { partition: Partition::with_limits(hash_key, limits) }
    }

    fn write(&mut self, stamp_ms: u64) -> Write<'_> {
        Write { extended: true, ..Write::new(&mut self.partition.store, 0, stamp_ms, 0) }
    }

    /// Adds an encoded record of a backup.
    ///
    /// # Errors
    /// The record is malformed or out of place. Nothing has changed.
    pub fn load(&mut self, record: &[u8]) -> Result<(), ErrorReply> {
        restore::load(&mut self.write(FROZEN_MS), Record::parse(record).ok_or(MALFORMED)?)
    }

    /// Executes the command of a change that was committed at `time_ms`, in Unix time.
    ///
    /// # Errors
    /// The command's own. It does not fit the keys, which are unchanged.
    pub fn apply(&mut self, words: &[&[u8]], time_ms: u64) -> Result<(), ErrorReply> {
        let mut command = Command::from_parts(words)?;
        // The result of `XSETID` is known to be right, and only its revised form could refuse it.
        if command.spec().name != "xsetid" {
            command.revise();
        }
        // The mark decides the order of the remaining members. No other change in a feed depends on it.
        if command.spec().name == "json.del" {
            command.mark_version_5(Some(usize::MAX));
        }
        let is_change = command.spec().is_write() && command.spec().place() == Place::Partition;
        let key = command.keys().next().filter(|_| is_change).ok_or(MALFORMED)?;
        let reply = if command.spec().name.starts_with('x') {
            self.execute_at(time_ms.max(FROZEN_MS), key, &command)
        } else {
            self.write(FROZEN_MS).execute(&command)
        };
        self.partition.store.garbage.free(usize::MAX);
        if let Value::Error(error) = reply { Err(error) } else { Ok(()) }
    }

    /// For commands on streams, which store the time but change no deadline. The key's deadline is set aside meanwhile.
    fn execute_at(&mut self, stamp_ms: u64, key: &[u8], command: &Command) -> Value {
        let store = &mut self.partition.store;
        let passed = store.find(key).and_then(|slot| slot.deadline()).filter(|at_ms| *at_ms <= stamp_ms);
        if passed.is_some() {
            store.set_deadline(store.locate(key), key, None);
        }
        let reply = self.write(stamp_ms).execute(command);
        if passed.is_some() {
            let store = self.write(FROZEN_MS).store;
            store.set_deadline(store.locate(key), key, passed);
        }
        reply
    }

    /// Deletes the keys that `keeps` rejects. O(n).
    pub fn retain(&mut self, keeps: &dyn Fn(&[u8]) -> bool) {
        let store = self.write(FROZEN_MS).store;
        let rejected: Vec<Vec<u8>> =
            store.contents.iter().map(|slot| slot.key()).filter(|key| !keeps(key)).map(Vec::from).collect();
        for key in rejected {
            store.replace(store.locate(&key), &key, None);
        }
        store.garbage.free(usize::MAX);
    }

    /// Roughly what the keys take, in bytes. O(1).
    #[must_use]
    pub fn memory_bytes(&self) -> u64 {
        self.partition.memory_bytes()
    }

    /// The records of all keys, in pieces that are cut anywhere.
    pub fn into_pages(mut self) -> impl Iterator<Item = Bytes> {
        self.partition.begin_export(EXPORT);
        std::iter::from_fn(move || Some(self.partition.export_page(EXPORT, PAGE_BYTES, &|_| true)?.bytes))
    }
}
