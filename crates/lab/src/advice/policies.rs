//! The policies that the advisor considers, and which requirements their contracts meet.

use keypact_node::{Policy, ReadPolicy, Replication};

use super::{Loss, Reads};

/// Options after `REPLICATION`, and whether clients send `READONLY`. Stronger guarantees come first, and win ties.
const CANDIDATES: [(&str, bool); 13] = [
    ("raft", false),
    ("chain", false),
    ("chain READS any", false),
    ("leader-follower ACKS 1", false),
    ("raft", true),
    ("leader-follower ACKS 1", true),
    ("raft READS stale", false),
    ("leader-follower ACKS 1 READS stale", false),
    ("leader-follower ACKS 0", true),
    ("leader-follower ACKS 0 READS stale", false),
    ("gossip ACKS 1", false),
    ("gossip ACKS 0", false),
    ("leader-follower ACKS 0 READS stale DURABILITY everysec", false),
];

/// One requirement.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Need {
    Reads(Reads),
    NoLoss,
    WritableWhenPartitioned,
    RangeQueries,
    Transactions,
}

impl Need {
    pub(super) fn flag(self) -> String {
        match self {
            Need::Reads(reads) => format!("--reads {}", reads.name()),
            Need::NoLoss => format!("--loss {}", Loss::None.name()),
            Need::WritableWhenPartitioned => "--writable-when-partitioned".to_owned(),
            Need::RangeQueries => "--range-queries".to_owned(),
            Need::Transactions => "--transactions".to_owned(),
        }
    }

    pub(super) fn relaxed(self) -> String {
        match self {
            Need::Reads(_) => "use --reads eventual".to_owned(),
            Need::NoLoss => "use --loss some".to_owned(),
            _ => format!("drop {}", self.flag()),
        }
    }
}

pub(super) struct Candidate {
    pub(super) options: &'static str,
    pub(super) read_only: bool,
    pub(super) policy: Policy,
}

impl Candidate {
    pub(super) fn all() -> Vec<Candidate> {
        let parse = |(options, read_only): (&'static str, bool)| {
            let words: Vec<&str> = ["REPLICATION"].into_iter().chain(options.split(' ')).collect();
            Candidate { options, read_only, policy: Policy::parse(&words).expect("the candidates are valid") }
        };
        CANDIDATES.into_iter().map(parse).collect()
    }

    pub(super) fn name(&self) -> String {
        format!("{}{}", self.options, if self.read_only { " + READONLY" } else { "" })
    }

    pub(super) fn is_gossip(&self) -> bool {
        self.policy.replication == Replication::Gossip
    }

    pub(super) fn is_asynchronous(&self) -> bool {
        self.policy.replication == Replication::LeaderFollower && self.policy.acks == 0
    }

    /// Why the contract does not meet `need`, if it does not.
    pub(super) fn objection(&self, need: Need) -> Option<&'static str> {
        let (is_gossip, is_asynchronous) = (self.is_gossip(), self.is_asynchronous());
        let is_eventual = is_gossip || self.policy.reads == ReadPolicy::Stale;
        Some(match need {
            Need::Reads(Reads::Linearizable) if is_eventual || self.read_only || is_asynchronous => {
                "a read can miss acknowledged writes"
            }
            Need::Reads(Reads::Session) if is_eventual => "a read can miss the session's own writes",
            Need::NoLoss if is_gossip => "of two concurrent SETs one is discarded",
            Need::NoLoss if is_asynchronous => "a failover loses unreplicated writes",
            Need::WritableWhenPartitioned if !is_gossip => "only the side with a quorum takes writes",
            Need::WritableWhenPartitioned if self.policy.acks > 0 => "a write must reach a second replica",
            Need::RangeQueries if is_gossip => "gossip cannot use range partitioning",
            Need::Transactions if is_gossip => "gossip has no agreed order of writes",
            Need::Transactions if is_asynchronous => "a failover can lose a prepared transaction",
            Need::Transactions if is_eventual || self.read_only => "follower reads are not serializable",
            _ => return None,
        })
    }
}
