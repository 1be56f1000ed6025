//! What the transaction modules of two nodes send each other.

use bytes::Bytes;
use keypact_coordination::two_phase_commit::{self, Attempt, Lock, TransactionId};
use keypact_data::{Command, once};
use keypact_protocol::{GroupId, NodeId};
use keypact_resp::{Value, binary};
use keypact_shared::wire::Token;
use keypact_support::blob::Blob;
use keypact_support::repr;
use keypact_support::repr::Repr;
use serde::{Deserialize, Serialize};

use super::inspect::Row;

/// One attempt of one driver.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct AttemptId {
    #[serde(with = "repr")]
    pub(super) node: NodeId,
    pub(super) boot_id: u64,
    pub(super) driver: u64,
    pub(super) attempt: u16,
}

impl AttemptId {
    /// The attempt as the owner of a reservation.
    pub(super) fn owner(self) -> TransactionId {
        TransactionId {
            coordinator: GroupId(self.node.0),
            epoch: self.boot_id,
            number: self.driver << 16 | u64::from(self.attempt),
        }
    }
}

/// What a transaction needs of one partition before it evaluates anything there.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Claim {
    #[serde(with = "repr")]
    pub(super) keys: Vec<Lock>,
    pub(super) is_whole: bool,
    pub(super) watches: Vec<u128>,
    #[serde(with = "repr")]
    pub(super) token: Option<once::Token>,
    /// It may need more memory.
    pub(super) grows: bool,
    /// The driver takes its locks in the order of the groups, so waiting cannot deadlock.
    pub(super) may_wait: bool,
    /// The catalog revision by which it was routed.
    pub(super) revision: u64,
}

/// From a driver to a group's leader.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Call {
    /// Reserve the locks, then evaluate the first round.
    Lock(Box<Claim>, #[serde(with = "repr")] Vec<Command>),
    Evaluate(#[serde(with = "repr")] Vec<Command>),
    /// In a transaction without writes: prove that the locks are still held, then release them.
    Confirm,
    Release,
    /// The coordinator was lost: release the reservation unless it is prepared, and report that as [`Response::Aborted`].
    Cancel,
    /// Extends the reservation's lease. `calls` counts the driver's calls to this group.
    Renew {
        calls: u32,
    },
    /// To the coordinator: commit what is reserved at these groups and nodes.
    Commit(#[serde(with = "repr")] Vec<(GroupId, NodeId)>),
    /// The transaction waits for a job, here or elsewhere. Needs `Feature::ProgressReports`.
    Working,
    /// As `Commit`, in two rounds. Needs `Feature::EarlyCommits`.
    CommitEarly(#[serde(with = "repr")] Vec<(GroupId, NodeId)>),
}

/// From a group's leader to a driver.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Response {
    Evaluated {
        #[serde(with = "repr")]
        replies: Replies,
        /// What scripts published.
        #[serde(with = "repr")]
        messages: Vec<Command>,
        writes: bool,
    },
    /// The token is known; this is the client's reply.
    Repeat(#[serde(with = "repr")] Reply),
    /// The transaction cannot run; this is the client's reply.
    Refused(#[serde(with = "repr")] Reply),
    Confirmed,
    /// A lock is taken, and the claim may not wait.
    Conflict,
    /// The attempt cannot continue, and has applied nothing.
    Failed,
    /// The answer to [`Call::Renew`] if no call is being worked on.
    Idle {
        calls: u32,
    },
    /// The position in each writer's log, where it is known.
    Committed(Vec<Option<Token>>),
    Uncertain,
    /// From a participant, so that the outcome is known even if the coordinator is lost.
    Applied(Token),
    /// Likewise. No other participant can commit the attempt either.
    Aborted,
    /// From the coordinator: the commit waits for a job. Needs `Feature::ProgressReports`.
    Working,
    /// Precedes `Evaluated` if applying the round's writes takes much memory. Needs `Feature::MeteredRequests`.
    Adds {
        bytes: u64,
    },
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Message {
    Call(#[serde(with = "repr")] GroupId, AttemptId, Call),
    Response(#[serde(with = "repr")] GroupId, AttemptId, Response),
    /// Two-phase commit, between the leaders of two groups.
    Protocol {
        #[serde(with = "repr")]
        from: GroupId,
        #[serde(with = "repr")]
        to: GroupId,
        #[serde(with = "repr")]
        message: two_phase_commit::Message,
    },
    NotLeader(#[serde(with = "repr")] GroupId, #[serde(with = "repr")] Option<NodeId>),
    /// For `TXN`: which transactions are unfinished at the receiver?
    Survey(u64),
    Rows(u64, Vec<Row>),
    /// Between the leaders of a coordinator and of a participant. Needs `Feature::EarlyCommits`.
    Early {
        #[serde(with = "repr")]
        from: GroupId,
        #[serde(with = "repr")]
        to: GroupId,
        #[serde(with = "repr")]
        attempt: Attempt,
        body: Early,
    },
}

/// What early commits add to two-phase commit.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Early {
    /// All participants have voted, and the coordinator has proposed the commit.
    Commit,
    /// From a later leader of the coordinator: accept no [`Early::Commit`] from now on, and report.
    Fence,
    /// The answer to [`Early::Fence`]. `writers` is empty unless the attempt is prepared.
    Report {
        has_committed: bool,
        #[serde(with = "repr")]
        writers: Vec<GroupId>,
    },
}

impl Message {
    /// About the size of the keys, commands and replies that it carries.
    pub(super) fn payload_bytes(&self) -> usize {
        let of = |commands: &[Command]| {
            commands.iter().map(|command| command.arguments().buffer.len()).sum::<usize>()
        };
        match self {
            Message::Call(.., Call::Lock(claim, commands)) => {
                claim.keys.len() * size_of::<Lock>() + of(commands)
            }
            Message::Call(.., Call::Evaluate(commands)) => of(commands),
            Message::Response(
                ..,
                Response::Evaluated { replies: Replies::Encoded(replies), messages, .. },
            ) => replies.len() + of(messages),
            _ => 0,
        }
    }
}

/// A reply whose RESP2 and RESP3 forms both survive the trip.
#[derive(Debug)]
pub(super) struct Reply(pub(super) Value);

impl Repr for Reply {
    type Raw = Blob;

    fn to_raw(&self) -> Blob {
        let mut out = Vec::new();
        binary::encode(&self.0, &mut out);
        Blob(out.into())
    }

    fn from_raw(raw: Blob) -> Option<Reply> {
        binary::decode(raw.0).map(Reply)
    }
}

/// The replies of one round at one partition, as an array. They are encoded and decoded with the work before and after them, which
/// may be a job.
#[derive(Clone, Debug)]
pub(super) enum Replies {
    Decoded(Value),
    Encoded(Bytes),
}

impl Replies {
    /// About the memory that they take.
    pub(super) fn memory_bytes(&self) -> usize {
        match self {
            Replies::Decoded(replies) => keypact_shared::wire::value::memory_bytes(replies),
            Replies::Encoded(bytes) => bytes.len(),
        }
    }

    pub(super) fn encode(replies: &Value) -> Replies {
        let mut out = Vec::new();
        binary::encode(replies, &mut out);
        Replies::Encoded(out.into())
    }

    /// `None` if they are malformed.
    pub(super) fn into_values(self) -> Option<Vec<Value>> {
        let value = match self {
            Replies::Decoded(value) => value,
            Replies::Encoded(bytes) => binary::decode(bytes)?,
        };
        if let Value::Array(values) = value { Some(values) } else { None }
    }
}

impl Repr for Replies {
    type Raw = Blob;

    fn to_raw(&self) -> Blob {
        match self {
            Replies::Decoded(replies) => Replies::encode(replies).to_raw(),
            Replies::Encoded(bytes) => Blob(bytes.clone()),
        }
    }

    fn from_raw(raw: Blob) -> Option<Replies> {
        Some(Replies::Encoded(raw.0))
    }
}
