//! The keys that the target has acknowledged, kept to check at the end that it still holds them.
//!
//! A target at its memory limit acknowledges a write and evicts the key later. If it evicts a collection between two of its
//! commands, the key exists with only the later elements.

use std::io;

use super::spool::Spool;
use crate::output::note;

/// How to tell that a key is whole.
#[derive(Clone, Copy)]
pub(super) struct Check {
    /// `EXISTS`, or the command that gives the collection's length.
    pub(super) command: &'static str,
    pub(super) reply: u64,
}

impl Default for Check {
    fn default() -> Check {
        Check { command: "EXISTS", reply: 1 }
    }
}

pub(super) struct Entry {
    pub(super) database: u64,
    pub(super) key: Vec<u8>,
    /// Unix milliseconds; `i64::MAX` for never.
    pub(super) expires_ms: i64,
    pub(super) command: Vec<u8>,
    pub(super) reply: u64,
}

/// Records of numbers, command and key. `None` once the spool has failed.
pub(super) struct Ledger(Option<Spool<3>>);

pub(super) fn warn_unchecked(reason: impl std::fmt::Display) {
    note(format!("warning: cannot check that the target still holds the copied keys: {reason}"));
}

impl Ledger {
    pub(super) fn new() -> Ledger {
        Ledger(Some(Spool::default()))
    }

    pub(super) fn push(&mut self, database: u64, key: &[u8], expires_ms: Option<i64>, check: Check) {
        let numbers =
            [database, expires_ms.unwrap_or(i64::MAX).cast_unsigned(), check.reply].map(u64::to_le_bytes);
        if let Some(spool) = &mut self.0
            && let Err(error) = spool.push([numbers.as_flattened(), check.command.as_bytes(), key])
        {
            warn_unchecked(error);
            self.0 = None;
        }
    }

    /// Empties the ledger.
    pub(super) fn drain(&mut self) -> io::Result<impl Iterator<Item = io::Result<Entry>> + use<>> {
        let records = self.0.take().unwrap_or_default().into_records()?;
        Ok(records.map(|record| {
            let [numbers, command, key] = record?;
            let [database, expires_ms, reply] =
                [0, 1, 2].map(|at| u64::from_le_bytes(numbers.as_chunks().0[at]));
            Ok(Entry { database, key, expires_ms: expires_ms.cast_signed(), command, reply })
        }))
    }
}
