//! A keyspace as the clients know it: its policy, its contract and its keys' histories.

use keypact_resp::Value;
use keypact_simulator::{Random, Violation};

use super::history::{Key, Kind};
use super::judge::{check_integrity, check_linearizable, check_losses};
use super::removals::Removal;

/// The replication of a keyspace, as far as it decides the contract.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Replication {
    Raft,
    Chain,
    /// Leader-follower with one acknowledgement.
    Synchronous,
    /// Leader-follower without acknowledgements.
    Asynchronous,
    Gossip,
}

impl Replication {
    pub(super) const ALL: [Replication; 5] =
        [Self::Raft, Self::Chain, Self::Synchronous, Self::Asynchronous, Self::Gossip];

    pub(super) fn is_linearizable(self) -> bool {
        !matches!(self, Self::Asynchronous | Self::Gossip)
    }

    /// The counter of its acknowledged writes.
    pub(super) const fn counter(self) -> &'static str {
        match self {
            Self::Raft => "raft-write",
            Self::Chain => "chain-write",
            Self::Synchronous => "synchronous-follower-write",
            Self::Asynchronous => "asynchronous-follower-write",
            Self::Gossip => "gossip-write",
        }
    }

    fn draw_options(self, loses_disks: bool, random: &mut Random) -> String {
        match self {
            Self::Raft => format!("raft READS {}", random.pick(&["lease", "read-index"])),
            Self::Chain => format!("chain READS {}", random.pick(&["tail", "any"])),
            Self::Synchronous => "leader-follower ACKS 1".to_owned(),
            Self::Asynchronous => {
                format!(
                    "leader-follower ACKS 0 DURABILITY {}",
                    random.pick(&["always", "always", "everysec", "none"])
                )
            }
            // Without a second copy, the contract allows a lost disk to take writes along.
            Self::Gossip => format!("gossip ACKS {}", u8::from(loses_disks || random.chance(300_000))),
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum State {
    Planned,
    /// A `CREATE` may have been applied.
    Creating,
    Active,
    Dropping,
    Dropped,
}

#[derive(Debug)]
pub(super) struct Keyspace {
    pub(super) name: String,
    pub(super) replication: Replication,
    /// The options of `KEYSPACE CREATE`.
    pub(super) options: String,
    pub(super) can_split: bool,
    pub(super) state: State,
    pub(super) keys: Vec<Key>,
    pub(super) removals: Vec<Removal>,
    /// When the first `DROP` was sent. Nothing is promised of later operations.
    pub(super) dropped_ns: u64,
    /// The reply of `KEYSPACE LOSSES` after the last reads.
    pub(super) losses: Value,
}

impl Keyspace {
    fn new(name: String, replication: Replication, kinds: &[Kind]) -> Keyspace {
        let key = |(index, &kind)| Key { name: format!("{name}:k{index}"), kind, operations: Vec::new() };
        Keyspace {
            keys: kinds.iter().enumerate().map(key).collect(),
            removals: Vec::new(),
            name,
            replication,
            options: String::new(),
            can_split: false,
            state: State::Planned,
            dropped_ns: u64::MAX,
            losses: Value::Array(Vec::new()),
        }
    }

    /// The keyspace that every cluster has.
    pub(super) fn initial() -> Keyspace {
        Keyspace {
            state: State::Active,
            ..Keyspace::new("default".to_owned(), Replication::Raft, &Kind::ALL[..2])
        }
    }

    pub(super) fn draw(
        number: usize,
        replication: Replication,
        loses_disks: bool,
        random: &mut Random,
    ) -> Keyspace {
        let is_gossip = replication == Replication::Gossip;
        let kinds = [(); 4].map(|()| random.pick(if is_gossip { &Kind::CONVERGENT[..] } else { &Kind::ALL }));
        let layouts = ["hash", "hash PARTITIONS 2", "ring PARTITIONS 2", "range", "range SPLIT k2"];
        let layout = random.pick(if is_gossip { &layouts[..3] } else { &layouts });
        Keyspace {
            options: format!(
                "REPLICATION {} PARTITIONING {layout}",
                replication.draw_options(loses_disks, random)
            ),
            can_split: layout.starts_with("range") && replication.is_linearizable(),
            ..Keyspace::new(format!("s{number}"), replication, &kinds)
        }
    }

    pub(super) fn check_linearizable(&self) -> Result<(), Violation> {
        self.keys.iter().try_for_each(|key| check_linearizable(&key.until(self.dropped_ns)))
    }

    /// Judges the histories by the keyspace's contract.
    pub(super) fn judge(&self) -> Result<(), Violation> {
        self.keys.iter().try_for_each(|key| check_integrity(&key.until(self.dropped_ns)))?;
        if self.replication.is_linearizable() {
            self.check_linearizable()?;
        }
        // Only an asynchronous keyspace is asked for its losses; for the others none is allowed.
        if self.state == State::Active { check_losses(&self.keys, &self.losses) } else { Ok(()) }
    }
}
