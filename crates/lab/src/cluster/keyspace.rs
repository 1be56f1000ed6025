//! A keyspace as the clients know it: its policy, its contract and its keys' histories.

use keypact_resp::Value;
use keypact_simulator::{Random, Violation};

use super::contract::Contract;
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
    pub(super) const LINEARIZABLE: [Replication; 3] = [Self::Raft, Self::Chain, Self::Synchronous];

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

    pub(super) fn draw_options(self, loses_disks: bool, random: &mut Random) -> String {
        match self {
            Self::Raft => format!("raft READS {}", random.pick(&["lease", "read-index"])),
            Self::Chain => format!("chain READS {}", random.pick(&["tail", "any"])),
            Self::Synchronous => "leader-follower ACKS 1 DURABILITY always".to_owned(),
            Self::Asynchronous => {
                format!(
                    "leader-follower ACKS 0 DURABILITY {}",
                    random.pick(&["always", "always", "everysec", "none"])
                )
            }
            // Without a second copy, the contract allows a lost disk to take writes along.
            Self::Gossip if loses_disks || random.chance(300_000) => "gossip ACKS 1".to_owned(),
            Self::Gossip => "gossip ACKS 0".to_owned(),
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum KeyspacePhase {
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
    /// The replication that it is created with.
    pub(super) replication: Replication,
    pub(super) contract: Contract,
    /// The options of `KEYSPACE CREATE`.
    pub(super) options: String,
    /// Its regional options, which are left out once the cluster has refused them.
    pub(super) placement: String,
    /// Its groups are never replaced, so that `KEYSPACE LOSSES` must account for all its writes.
    pub(super) is_fixed: bool,
    /// Whether the last request asked for range partitions, and whether it gave the keys to `default`. It may have failed.
    pub(super) is_ranged: bool,
    pub(super) is_in_default: bool,
    /// A `KEEP` was sent, after which a `DROP` might not delete the keys.
    pub(super) may_be_in_default: bool,
    pub(super) state: KeyspacePhase,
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
            placement: String::new(),
            contract: Contract::default(),
            is_fixed: false,
            is_ranged: false,
            is_in_default: false,
            may_be_in_default: false,
            state: KeyspacePhase::Planned,
            dropped_ns: u64::MAX,
            losses: Value::Array(Vec::new()),
        }
    }

    /// The keyspace that every cluster has.
    pub(super) fn initial() -> Keyspace {
        Keyspace {
            state: KeyspacePhase::Active,
            ..Keyspace::new("default".to_owned(), Replication::Raft, &Kind::ALL[..2])
        }
    }

    /// A linearizable keyspace may get the replication `later` for a while.
    pub(super) fn draw(
        number: usize,
        replication: Replication,
        later: Option<Replication>,
        loses_disks: bool,
        random: &mut Random,
    ) -> Keyspace {
        let weak = [Some(replication), later].into_iter().flatten().find(|each| !each.is_linearizable());
        let kinds = if weak == Some(Replication::Gossip) { &Kind::CONVERGENT[..] } else { &Kind::ALL };
        let kinds = [(); 4].map(|()| random.pick(kinds));
        let is_gossip = replication == Replication::Gossip;
        let layouts = ["hash", "hash PARTITIONS 2", "ring PARTITIONS 2", "range", "range SPLIT k2"];
        let layout = random.pick(if is_gossip { &layouts[..3] } else { &layouts });
        let options =
            format!("REPLICATION {} PARTITIONING {layout}", replication.draw_options(loses_disks, random));
        let mut contract = Contract::new(replication, &options);
        contract.weak = weak;
        Keyspace {
            options,
            contract,
            is_fixed: replication == Replication::Asynchronous && random.chance(600_000),
            is_ranged: layout.starts_with("range"),
            ..Keyspace::new(format!("s{number}"), replication, &kinds)
        }
    }

    /// It is not created, so its keys are in `default` until it adopts them.
    pub(super) fn begin_in_default(&mut self) {
        self.state = KeyspacePhase::Active;
        self.replication = Replication::Raft;
        self.is_ranged = false;
        self.is_in_default = true;
        self.may_be_in_default = true;
    }

    /// A split point among its keys. `default` also holds those of other keyspaces.
    pub(super) fn draw_point(&self, random: &mut Random) -> String {
        let prefix = if self.name == "default" { random.pick(&["default:", "s1:", "s2:"]) } else { "" };
        format!("{prefix}k{}", random.between(1, 3))
    }

    /// Whether its clients must keep to the commands that gossip has.
    pub(super) fn may_use_gossip(&self) -> bool {
        self.contract.weak == Some(Replication::Gossip)
    }

    pub(super) fn check_linearizable(&self) -> Result<(), Violation> {
        self.keys.iter().try_for_each(|key| check_linearizable(&key.until(self.dropped_ns)))
    }

    /// Judges the histories by the keyspace's contract.
    pub(super) fn judge(&self) -> Result<(), Violation> {
        for key in self.keys.iter().map(|key| key.until(self.dropped_ns)) {
            check_integrity(&key)?;
            self.contract.check_order(&key)?;
        }
        // Only a keyspace that may have been asynchronous is asked for its losses; for the others none is allowed.
        let keys: Vec<Key> = self.keys.iter().map(|key| self.contract.accountable(key)).collect();
        if self.state == KeyspacePhase::Active { check_losses(&keys, &self.losses) } else { Ok(()) }
    }
}
