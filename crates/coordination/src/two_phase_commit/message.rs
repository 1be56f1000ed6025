//! The messages between coordinators and participants. They are addressed to groups, and the host routes them
//! to each group's leader.

use alloc::vec::Vec;
use core::fmt;

use bytes::Bytes;
use keypact_protocol::{DecodeError, GroupId, Wire};

use super::wire::{Reader, put_attempt, put_bytes, put_groups, put_option, put_work};

/// A globally unique transaction id. It includes the coordinator's epoch, so ids are never reused although
/// transaction starts are not logged.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TransactionId {
    /// The coordinator's group.
    pub coordinator: GroupId,
    /// The coordinator's epoch in which the transaction began.
    pub epoch: u64,
    /// The sequence number within the epoch, starting at 1.
    pub number: u64,
}

impl fmt::Debug for TransactionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}.{}", self.coordinator, self.epoch, self.number)
    }
}

impl fmt::Display for TransactionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// Identifies one attempt to commit a transaction. Every message carries one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Attempt {
    /// The transaction being attempted.
    pub transaction: TransactionId,
    /// The attempt number, starting at 1. At most one attempt of a transaction commits, and no attempt starts
    /// after it.
    pub number: u32,
}

impl Attempt {
    /// The number of the only attempt of a transaction whose participants may commit early. Retries never count up to it.
    pub(super) const EARLY: u32 = u32::MAX;

    /// Whether its participants may commit before the decision is logged, so that a later leader cannot presume an abort.
    #[doc(hidden)]
    #[must_use]
    pub fn may_commit_early(self) -> bool {
        self.number == Attempt::EARLY
    }

    /// How many attempts the transaction has had, including this one.
    pub(super) fn count(self) -> u32 {
        if self.may_commit_early() { 1 } else { self.number }
    }
}

impl fmt::Debug for Attempt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}#{}", self.transaction, self.number)
    }
}

/// The mode of a lock.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Mode {
    /// A read lock, compatible with other shared locks.
    Shared,
    /// A write lock, incompatible with any other transaction's lock.
    Exclusive,
}

/// A request to lock one key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Lock {
    /// The key to lock.
    pub key: Bytes,
    /// Whether the lock is shared or exclusive.
    pub mode: Mode,
}

/// A transaction's locks and operations at one participant.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Work {
    /// The locks on all keys that the operations read or write.
    pub locks: Vec<Lock>,
    /// The encoded operations. Only the participant's [`super::Store`] interprets them.
    pub operations: Bytes,
}

impl Work {
    /// Whether any lock is exclusive. Work with only shared locks is read-only and is not logged.
    #[must_use]
    pub fn writes(&self) -> bool {
        self.locks.iter().any(|lock| lock.mode == Mode::Exclusive)
    }

    /// The total size of the keys and operations, in bytes.
    #[must_use]
    pub fn size_bytes(&self) -> usize {
        self.locks.iter().map(|lock| lock.key.len()).sum::<usize>() + self.operations.len()
    }
}

/// The reason for a participant's `No` vote. Except for [`Refusal::ByHand`], and [`Refusal::Stale`] in a
/// one-phase commit, it has not applied the attempt and never will.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Refusal {
    /// Another transaction or command holds a conflicting lock. Locking is no-wait, so the coordinator may
    /// retry.
    Locked,
    /// The participant has too many transactions in progress. The coordinator may retry.
    Overloaded,
    /// [`Store::admits`](super::Store::admits) rejected the operations, for example because a condition
    /// failed. Not retried.
    Inadmissible,
    /// The work exceeds the participant's limit on locks, bytes or writers. Not retried.
    TooLarge,
    /// The attempt has already ended at this participant, for example after a peer's inquiry, or the
    /// transaction is older than its history. A two-phase commit may be retried.
    Stale,
    /// The participant has reached its limit on distinct coordinators. Not retried.
    TooManyCoordinators,
    /// An operator manually committed an attempt of this transaction here, so it is applied regardless of the
    /// other participants. Not retried.
    ByHand,
}

impl Refusal {
    /// All variants, in the order of their wire codes.
    const ALL: [Refusal; 7] = [
        Refusal::Locked,
        Refusal::Overloaded,
        Refusal::Inadmissible,
        Refusal::TooLarge,
        Refusal::Stale,
        Refusal::TooManyCoordinators,
        Refusal::ByHand,
    ];
}

impl Refusal {
    /// Whether another attempt may succeed.
    #[must_use]
    pub fn may_retry(self) -> bool {
        matches!(self, Refusal::Locked | Refusal::Overloaded | Refusal::Stale)
    }
}

/// A participant's vote.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Vote {
    /// The participant has logged the attempt as prepared, and will follow the coordinator's decision.
    Yes,
    /// The participant only reads, and holds its read locks. Nothing is logged, so the vote is valid only if
    /// a later [`Body::Confirm`] succeeds.
    ReadOnly {
        /// The result of [`Store::read`](super::Store::read).
        answer: Bytes,
        /// Identifies this acquisition of the locks within the participant's epoch. After they expire, a
        /// duplicate [`Body::Prepare`] can reacquire them for the same attempt, and others may have written
        /// in between.
        serial: u64,
    },
    /// The participant refuses the attempt.
    No {
        /// The reason for the refusal.
        why: Refusal,
    },
}

/// A two-phase commit message about one attempt.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Message {
    /// The attempt that the message is about.
    pub attempt: Attempt,
    /// The request or reply.
    pub body: Body,
}

/// The requests and replies of two-phase commit.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Body {
    /// Coordinator to participant: acquire the locks, log the attempt as prepared, and vote.
    Prepare {
        /// All participants that write. They may ask each other for the outcome.
        writers: Vec<GroupId>,
        /// The receiver's locks and operations.
        work: Work,
    },
    /// Coordinator to the only participant: execute in one phase. The reply is [`Body::Applied`] or a `No`
    /// vote.
    Once {
        /// The receiver's locks and operations.
        work: Work,
    },
    /// Participant to coordinator: the reply to [`Body::Prepare`], or the refusal of a [`Body::Once`].
    Vote {
        /// The participant's epoch.
        epoch: u64,
        /// The participant's vote.
        vote: Vote,
    },
    /// Coordinator to read-only participant, once all votes are in: confirm that the locks of the vote are
    /// still held, in the same epoch.
    Confirm {
        /// The participant's epoch when it voted.
        epoch: u64,
        /// The `serial` of the read-only vote.
        serial: u64,
    },
    /// The reply to [`Body::Confirm`].
    Confirmed {
        /// The participant's epoch.
        epoch: u64,
        /// Whether the locks were held continuously from the vote until after the confirmation request.
        held: bool,
    },
    /// Coordinator to writer: the commit decision is logged. Retransmitted until the writer replies
    /// [`Body::Applied`].
    Commit,
    /// Coordinator to participant: this attempt is aborted. The coordinator neither logs it nor expects a
    /// reply (presumed abort).
    Abort,
    /// Participant to coordinator: the attempt is committed and executed.
    Applied {
        /// The store's result; `None` if the participant no longer remembers it.
        answer: Option<Bytes>,
    },
    /// Participant to coordinator, in reply to [`Body::Commit`]: an operator has manually aborted this
    /// attempt here.
    Contradicted,
    /// In-doubt participant to the coordinator or another writer: asks for the attempt's outcome.
    Inquire,
    /// The reply to [`Body::Inquire`]. It is sent only by a group that is certain of the outcome.
    Outcome {
        /// `true` if the attempt committed, `false` if it aborted.
        commit: bool,
    },
}

impl Wire for Message {
    fn encode(&self, out: &mut Vec<u8>) {
        put_attempt(self.attempt, out);
        match &self.body {
            Body::Prepare { writers, work } => {
                out.push(0);
                put_groups(writers, out);
                put_work(work, out);
            }
            Body::Once { work } => {
                out.push(1);
                put_work(work, out);
            }
            Body::Vote { epoch, vote } => {
                out.push(2);
                out.extend_from_slice(&epoch.to_le_bytes());
                put_vote(vote, out);
            }
            Body::Confirm { epoch, serial } => {
                out.push(3);
                out.extend_from_slice(&epoch.to_le_bytes());
                out.extend_from_slice(&serial.to_le_bytes());
            }
            Body::Confirmed { epoch, held } => {
                out.push(4);
                out.extend_from_slice(&epoch.to_le_bytes());
                out.push(u8::from(*held));
            }
            Body::Commit => out.push(5),
            Body::Abort => out.push(6),
            Body::Applied { answer } => {
                out.push(7);
                put_option(answer.as_ref(), out);
            }
            Body::Inquire => out.push(8),
            Body::Outcome { commit } => {
                out.push(9);
                out.push(u8::from(*commit));
            }
            Body::Contradicted => out.push(10),
        }
    }

    fn decode(bytes: Bytes) -> Result<Message, DecodeError> {
        let mut reader = Reader(bytes);
        let attempt = reader.attempt()?;
        let body = match reader.u8()? {
            0 => Body::Prepare { writers: reader.groups()?, work: reader.work()? },
            1 => Body::Once { work: reader.work()? },
            2 => Body::Vote { epoch: reader.count()?, vote: vote(&mut reader)? },
            3 => Body::Confirm { epoch: reader.count()?, serial: reader.count()? },
            4 => Body::Confirmed { epoch: reader.count()?, held: reader.bool()? },
            5 => Body::Commit,
            6 => Body::Abort,
            7 => Body::Applied { answer: reader.option()? },
            8 => Body::Inquire,
            9 => Body::Outcome { commit: reader.bool()? },
            10 => Body::Contradicted,
            _ => return Err(DecodeError::new("a message kind")),
        };
        reader.end(Message { attempt, body })
    }
}

fn put_vote(vote: &Vote, out: &mut Vec<u8>) {
    match vote {
        Vote::Yes => out.push(0),
        Vote::ReadOnly { answer, serial } => {
            out.push(1);
            put_bytes(answer, out);
            out.extend_from_slice(&serial.to_le_bytes());
        }
        Vote::No { why } => {
            out.push(2);
            out.push(*why as u8);
        }
    }
}

fn vote(reader: &mut Reader) -> Result<Vote, DecodeError> {
    Ok(match reader.u8()? {
        0 => Vote::Yes,
        1 => Vote::ReadOnly { answer: reader.bytes()?, serial: reader.count()? },
        2 => {
            let why = Refusal::ALL.get(usize::from(reader.u8()?)).ok_or(DecodeError::new("a refusal"))?;
            Vote::No { why: *why }
        }
        _ => return Err(DecodeError::new("a vote")),
    })
}
