//! What the catalog records about a relocation: the copy of keys from source groups into fresh target groups.
//!
//! ```text
//! Preparing ─▶ Copying ─▶ Fenced ─▶ Switched
//!     ▲           ▲──thaw───┤
//!     └──────restart────────┘
//! ```
//! Until the switch, keys are routed to the sources alone, so a relocation is cancelled by deleting its targets. Variants are stored by
//! position: only append. See `docs/decisions/0062-relocations.md`.

use std::collections::VecDeque;

use keypact_data::relocation::Selector;
use keypact_partitioning::range::RangeKey;
use keypact_protocol::{GroupId, NodeId};
use keypact_support::repr;
use keypact_support::sorted::{SortedMap, SortedSet};
use serde::{Deserialize, Serialize};

use super::descriptor::{KeyspaceId, Span};
use crate::log::update::Layout;
use crate::policy::Policy;

/// What a relocation is for.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Purpose {
    /// Replaces all groups of a keyspace, under a new policy.
    Alter,
    /// Moves the keys from `at` on out of a range partition.
    Split {
        #[serde(with = "repr")]
        source: GroupId,
        #[serde(with = "repr")]
        at: RangeKey,
        is_automatic: bool,
    },
    /// Replaces a range partition and the next by one.
    Merge {
        #[serde(with = "repr")]
        first: GroupId,
        is_automatic: bool,
    },
    /// Moves a new keyspace's prefix out of `default`.
    Adopt { prefix: String },
    /// Replaces the groups of `default` and of this keyspace by new groups of `default`.
    Return(KeyspaceId),
}

impl Purpose {
    pub fn name(&self) -> &'static str {
        match self {
            Purpose::Alter => "alter",
            Purpose::Split { .. } => "split",
            Purpose::Merge { .. } => "merge",
            Purpose::Adopt { .. } => "adopt",
            Purpose::Return(_) => "keep",
        }
    }

    /// Whether the controller began it by itself. It gives way to an operator's.
    pub fn is_automatic(&self) -> bool {
        matches!(self, Purpose::Split { is_automatic: true, .. } | Purpose::Merge { is_automatic: true, .. })
    }

    /// The keys that leave each source.
    pub fn selector(&self) -> Selector {
        match self {
            Purpose::Split { at, .. } => Selector::From(at.clone()),
            Purpose::Adopt { prefix } => Selector::Prefix(prefix.clone().into_bytes()),
            Purpose::Alter | Purpose::Merge { .. } | Purpose::Return(_) => Selector::All,
        }
    }

    /// Whether the sources go on serving their other keys. Otherwise they are retired.
    pub fn keeps_sources(&self) -> bool {
        matches!(self, Purpose::Split { .. } | Purpose::Adopt { .. })
    }
}

/// A relocation before it has begun.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Blueprint {
    pub purpose: Purpose,
    /// The keyspace of the targets.
    pub keyspace: String,
    /// One for each target, in order.
    pub spans: Vec<Span>,
    pub layout: Layout,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Phase {
    /// The targets are starting.
    Preparing,
    Copying,
    /// The sources hold clients' commands while the last changes are copied.
    Fenced,
    /// Keys are routed to the targets, from this catalog revision on.
    Switched(u64),
}

/// The process that copies one source.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Sender {
    #[serde(with = "repr")]
    pub node: NodeId,
    pub boot_id: u64,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Relocation {
    /// The first target of its first attempt.
    pub id: u64,
    /// The catalog revision of its last transition.
    pub version: u64,
    pub purpose: Purpose,
    /// The keyspace of the targets.
    pub keyspace: KeyspaceId,
    /// The keyspace that the operator named.
    pub subject: String,
    /// That of the targets.
    pub policy: Policy,
    #[serde(with = "repr")]
    pub sources: Vec<GroupId>,
    /// In the order of their spans. Their ids are consecutive, and above those of the sources.
    #[serde(with = "repr")]
    pub targets: Vec<GroupId>,
    /// One for each source; none while preparing.
    pub senders: Vec<Sender>,
    pub phase: Phase,
    /// The catalog revision of the latest fence; 0 before the first.
    pub fence_epoch: u64,
    pub restarts: u32,
    /// The edges that have yet to hand their writes over, which they do after the switch. If there are any, the copy keeps history.
    #[serde(with = "repr")]
    pub edges: Vec<NodeId>,
}

impl Relocation {
    /// Names the current set of targets.
    pub fn attempt(&self) -> u64 {
        self.targets[0].0
    }

    pub fn is_switched(&self) -> bool {
        matches!(self.phase, Phase::Switched(_))
    }

    /// Whether sources still have to delete the keys that have left them.
    pub fn is_trimming(&self) -> bool {
        self.is_switched() && self.purpose.keeps_sources()
    }

    /// The epoch of the fence that is in force.
    pub fn fence(&self) -> Option<u64> {
        (self.phase == Phase::Fenced).then_some(self.fence_epoch)
    }

    pub fn has_target(&self, group: GroupId) -> bool {
        self.targets.binary_search(&group).is_ok()
    }
}

/// A catalog entry's part in a relocation.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum RelocationStep {
    Begin(Box<Blueprint>),
    /// Takes effect only if the relocation still has this version.
    Advance {
        id: u64,
        version: u64,
        transition: Transition,
    },
    /// Takes effect until the switch.
    Cancel {
        id: u64,
        reason: String,
    },
    /// The targets of this attempt have the writes of an edge, which no longer needs the sources.
    HandedOver {
        attempt: u64,
        #[serde(with = "repr")]
        edge: NodeId,
    },
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Transition {
    Start(Vec<Sender>),
    Fence,
    Thaw,
    /// Replaces the targets by empty groups on these nodes.
    Restart(#[serde(with = "repr")] Vec<Vec<NodeId>>),
    Switch,
    /// Drops the retired sources, and forgets the relocation, except where edges have yet to hand over.
    Finish,
    /// Like `Start`, but the switch will not wait for these edges.
    StartWithHistory(Vec<Sender>, #[serde(with = "repr")] Vec<NodeId>),
}

/// Why a relocation was cancelled.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Cancellation {
    pub id: u64,
    pub subject: String,
    pub reason: String,
}

/// The part of the topology that cluster version 3 adds.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Relocations {
    pub(crate) running: SortedMap<u64, Relocation>,
    /// The latest of those that operators began, until the keyspace is changed again.
    pub(crate) cancelled: VecDeque<Cancellation>,
    /// The range partitions whose start an automatic split has chosen.
    pub(crate) automatic_starts: SortedSet<u64>,
    /// Finished relocations whose sources remain on the edges that have yet to hand over.
    pub(crate) handovers: Vec<Relocation>,
}

impl Relocations {
    pub fn iter(&self) -> impl Iterator<Item = &Relocation> {
        self.running.values()
    }

    pub fn is_empty(&self) -> bool {
        self.running.is_empty()
    }

    pub fn get(&self, id: u64) -> Option<&Relocation> {
        self.running.get(&id)
    }

    /// The relocations that copy from this group. At most one of them has yet to switch.
    pub fn of_source(&self, group: GroupId) -> impl Iterator<Item = &Relocation> {
        self.iter().chain(&self.handovers).filter(move |relocation| relocation.sources.contains(&group))
    }

    /// Whether the group is a target to which no key is routed yet.
    pub fn is_filling(&self, group: GroupId) -> bool {
        self.iter().any(|relocation| !relocation.is_switched() && relocation.has_target(group))
    }

    /// Whether the group is a source to which no key is routed any more.
    pub fn has_retired(&self, group: GroupId) -> bool {
        self.of_source(group).any(|relocation| relocation.is_switched() && !relocation.is_trimming())
    }

    /// Whether the group is a source that holds clients' commands.
    pub fn is_fenced(&self, group: GroupId) -> bool {
        self.of_source(group).any(|relocation| relocation.fence().is_some())
    }

    /// The relocations, running or finished, to which an edge has yet to hand over.
    pub fn with_history(&self) -> impl Iterator<Item = &Relocation> {
        self.iter().chain(&self.handovers).filter(|relocation| !relocation.edges.is_empty())
    }

    pub fn keeps_history_of(&self, group: GroupId) -> bool {
        self.with_history().any(|each| each.has_target(group) || each.sources.contains(&group))
    }

    pub fn edges_owing_to(&self, target: GroupId) -> &[NodeId] {
        self.with_history().find(|each| each.has_target(target)).map_or(&[], |each| &each.edges)
    }

    /// Whether a replica must stay. Until the fence, that of a source can still leave its writes to its peers.
    pub fn needs_for_handover(&self, group: GroupId, node: NodeId) -> bool {
        self.edges_owing_to(group).contains(&node)
            || self.of_source(group).any(|each| each.phase != Phase::Copying && each.edges.contains(&node))
    }

    pub fn cancellations(&self) -> impl Iterator<Item = &Cancellation> {
        self.cancelled.iter()
    }

    /// Whether a merge with the partition before it would undo no operator's choice.
    pub fn has_automatic_start(&self, group: GroupId) -> bool {
        self.automatic_starts.contains(&group.0)
    }
}
