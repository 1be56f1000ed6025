//! The coordinator's replicated state: the commits that some writer has yet to acknowledge. A transaction
//! that is not listed is undecided, aborted or complete.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use bytes::Bytes;
use keypact_protocol::{DecodeError, GroupId};

use crate::two_phase_commit::message::{Attempt, TransactionId};
use crate::two_phase_commit::record::{CoordinatorBody, CoordinatorRecord};
use crate::two_phase_commit::wire::{Reader, put_attempt, put_groups, put_length};

/// A commit decision in the coordinator's log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Committed {
    /// The committed attempt.
    pub attempt: Attempt,
    /// The participants that must apply it.
    pub writers: Vec<GroupId>,
}

/// The result of applying a record to a [`CoordinatorTable`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Decision {
    /// Nothing changed: the record is from a deposed leader or redundant, or the input was not a record.
    Void,
    /// A new leader's epoch has started.
    Led {
        /// The new epoch.
        epoch: u64,
    },
    /// An attempt was committed.
    Committed {
        /// The committed attempt.
        attempt: Attempt,
    },
    /// A commit was acknowledged by all writers and removed from the table.
    Ended {
        /// The completed transaction.
        transaction: TransactionId,
    },
}

/// The replicated state of a coordinator: the current epoch, and the commits that have no `End` record yet.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct CoordinatorTable {
    epoch: u64,
    committed: BTreeMap<TransactionId, Committed>,
}

impl CoordinatorTable {
    /// The newest epoch in the log; 0 before the first.
    #[must_use]
    pub fn epoch(&self) -> u64 {
        self.epoch
    }

    /// The commits that have no `End` record yet, in order of transaction id.
    pub fn committed(&self) -> impl Iterator<Item = &Committed> {
        self.committed.values()
    }

    /// The commit decision for `transaction`, unless it has none or has ended.
    #[must_use]
    pub fn committed_of(&self, transaction: TransactionId) -> Option<&Committed> {
        self.committed.get(&transaction)
    }

    /// The number of commits that have no `End` record yet.
    #[must_use]
    pub fn len(&self) -> usize {
        self.committed.len()
    }

    /// Whether every logged commit has ended.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.committed.is_empty()
    }

    /// Applies the log's next record. Deterministic; O(log transactions).
    pub fn apply(&mut self, record: CoordinatorRecord) -> Decision {
        let CoordinatorRecord { epoch, body } = record;
        if body == CoordinatorBody::Lead {
            if epoch <= self.epoch {
                return Decision::Void;
            }
            self.epoch = epoch;
            return Decision::Led { epoch };
        }
        if epoch != self.epoch {
            assert!(epoch < self.epoch, "an epoch starts with a Lead record");
            return Decision::Void;
        }
        match body {
            CoordinatorBody::Lead => unreachable!("handled above"),
            CoordinatorBody::Commit { attempt, writers } => {
                assert!(attempt.transaction.epoch <= epoch, "a transaction is not from a future epoch");
                assert!(attempt.number > 0, "attempts are numbered from 1");
                let before = self.committed.insert(attempt.transaction, Committed { attempt, writers });
                assert!(before.is_none(), "a transaction commits once");
                Decision::Committed { attempt }
            }
            CoordinatorBody::End { transaction } => match self.committed.remove(&transaction) {
                Some(_) => Decision::Ended { transaction },
                None => Decision::Void,
            },
        }
    }

    /// Appends the encoded table to `out`, for a checkpoint. O(table size).
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.epoch.to_le_bytes());
        put_length(self.committed.len(), out);
        for committed in self.committed.values() {
            put_attempt(committed.attempt, out);
            put_groups(&committed.writers, out);
        }
    }

    /// Decodes the output of [`CoordinatorTable::encode`].
    ///
    /// # Errors
    /// [`DecodeError`] if the bytes are malformed. It never panics.
    pub fn decode(bytes: Bytes) -> Result<CoordinatorTable, DecodeError> {
        let mut reader = Reader(bytes);
        let mut table = CoordinatorTable { epoch: reader.count()?, committed: BTreeMap::new() };
        for _ in 0..reader.length(32)? {
            let (attempt, writers) = (reader.attempt()?, reader.groups()?);
            table.committed.insert(attempt.transaction, Committed { attempt, writers });
        }
        reader.end(table)
    }
}
