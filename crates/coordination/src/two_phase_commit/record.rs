//! The log records of coordinators and participants.
//!
//! Every record carries the epoch of the leader that appended it. After a [`CoordinatorBody::Lead`] or
//! [`ParticipantBody::Lead`], records of earlier epochs are ignored.

use alloc::vec::Vec;

use bytes::Bytes;
use keypact_protocol::{DecodeError, GroupId, Wire};

use super::message::{Attempt, TransactionId, Work};
use super::wire::{Reader, put_attempt, put_groups, put_transaction, put_work};

/// A record in a coordinator's log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CoordinatorRecord {
    /// The epoch of the leader that appended the record.
    pub epoch: u64,
    /// The record's contents.
    pub body: CoordinatorBody,
}

/// The events that a coordinator logs. Under presumed abort, it logs neither starts nor aborts.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum CoordinatorBody {
    /// A leader's first record. Records of earlier epochs that follow it are ignored.
    Lead,
    /// The decision to commit an attempt.
    Commit {
        /// The committed attempt.
        attempt: Attempt,
        /// The participants that must be sent the decision until they acknowledge it.
        writers: Vec<GroupId>,
    },
    /// All writers have acknowledged the commit, so the coordinator may forget it.
    End {
        /// The completed transaction.
        transaction: TransactionId,
    },
}

/// A record in a participant's log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ParticipantRecord {
    /// The epoch of the leader that appended the record.
    pub epoch: u64,
    /// The record's contents.
    pub body: ParticipantBody,
}

/// The events that a participant logs.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ParticipantBody {
    /// A leader's first record. Records of earlier epochs that follow it are ignored.
    Lead,
    /// Prepares an attempt: the participant holds its locks until it learns the decision.
    Prepare {
        /// The prepared attempt.
        attempt: Attempt,
        /// All participants that write, for cooperative termination.
        writers: Vec<GroupId>,
        /// The locks to hold, and the operations to execute on commit.
        work: Work,
    },
    /// The outcome of a prepared attempt. Applying a commit executes its operations.
    Finish {
        /// The finished attempt.
        attempt: Attempt,
        /// `true` to commit, `false` to abort.
        commit: bool,
        /// Whether an operator made the decision instead of the coordinator.
        by_hand: bool,
    },
    /// A one-phase commit: executes the operations immediately, because this is the only participant.
    Once {
        /// The executed attempt.
        attempt: Attempt,
        /// The operations to execute, with their locks.
        work: Work,
    },
    /// Permanently refuses this attempt and all earlier ones of its transaction.
    Refuse {
        /// The latest refused attempt.
        attempt: Attempt,
    },
}

impl Wire for CoordinatorRecord {
    fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.epoch.to_le_bytes());
        match &self.body {
            CoordinatorBody::Lead => out.push(0),
            CoordinatorBody::Commit { attempt, writers } => {
                out.push(1);
                put_attempt(*attempt, out);
                put_groups(writers, out);
            }
            CoordinatorBody::End { transaction } => {
                out.push(2);
                put_transaction(*transaction, out);
            }
        }
    }

    fn decode(bytes: Bytes) -> Result<CoordinatorRecord, DecodeError> {
        let mut reader = Reader(bytes);
        let epoch = reader.count()?;
        let body = match reader.u8()? {
            0 => CoordinatorBody::Lead,
            1 => CoordinatorBody::Commit { attempt: reader.attempt()?, writers: reader.groups()? },
            2 => CoordinatorBody::End { transaction: reader.transaction()? },
            _ => return Err(DecodeError::new("a coordinator record kind")),
        };
        reader.end(CoordinatorRecord { epoch, body })
    }
}

impl Wire for ParticipantRecord {
    fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.epoch.to_le_bytes());
        match &self.body {
            ParticipantBody::Lead => out.push(0),
            ParticipantBody::Prepare { attempt, writers, work } => {
                out.push(1);
                put_attempt(*attempt, out);
                put_groups(writers, out);
                put_work(work, out);
            }
            ParticipantBody::Finish { attempt, commit, by_hand } => {
                out.push(2);
                put_attempt(*attempt, out);
                out.push(u8::from(*commit));
                out.push(u8::from(*by_hand));
            }
            ParticipantBody::Once { attempt, work } => {
                out.push(3);
                put_attempt(*attempt, out);
                put_work(work, out);
            }
            ParticipantBody::Refuse { attempt } => {
                out.push(4);
                put_attempt(*attempt, out);
            }
        }
    }

    fn decode(bytes: Bytes) -> Result<ParticipantRecord, DecodeError> {
        let mut reader = Reader(bytes);
        let epoch = reader.count()?;
        let body = match reader.u8()? {
            0 => ParticipantBody::Lead,
            1 => ParticipantBody::Prepare {
                attempt: reader.attempt()?,
                writers: reader.groups()?,
                work: reader.work()?,
            },
            2 => ParticipantBody::Finish {
                attempt: reader.attempt()?,
                commit: reader.bool()?,
                by_hand: reader.bool()?,
            },
            3 => ParticipantBody::Once { attempt: reader.attempt()?, work: reader.work()? },
            4 => ParticipantBody::Refuse { attempt: reader.attempt()? },
            _ => return Err(DecodeError::new("a participant record kind")),
        };
        reader.end(ParticipantRecord { epoch, body })
    }
}
