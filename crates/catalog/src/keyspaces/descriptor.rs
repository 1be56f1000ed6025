//! What the catalog records about nodes, keyspaces and groups.

use keypact_partitioning::Position;
use keypact_partitioning::hash::SLOTS;
use keypact_partitioning::range::{KeyOrder, RangeKey};
use keypact_protocol::{GroupId, Incarnation, NodeId};
use keypact_support::repr;
use serde::{Deserialize, Serialize};

use crate::policy::options::quoted;
use crate::policy::{KeyOrdering, Partitioning, Policy, PolicyError, Replication, SPLIT_POINT_BYTES_MAX};

/// Identifies a keyspace. Never reused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize)]
pub struct KeyspaceId(pub u32);

/// The keyspace `default`: all keys of database 0 that no other keyspace claims.
pub const DEFAULT_KEYSPACE: KeyspaceId = KeyspaceId(0);

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum KeyspaceState {
    /// Its replicas are starting and `default` is giving up the prefix. No key is routed to it.
    Creating,
    Active,
    /// No key is routed to it. Once its groups are gone, `default` takes the prefix back.
    Dropping,
    /// A relocation is copying its keys out of `default`, which still serves them. It has no groups yet.
    Adopting,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct KeyspaceDescriptor {
    pub id: KeyspaceId,
    pub name: String,
    /// Its [home](super::databases). In home 0 a keyspace owns a prefix; any other it owns whole.
    pub database: u8,
    pub policy: Policy,
    pub state: KeyspaceState,
    /// One group per partition, in the order of their spans.
    #[serde(with = "repr")]
    pub groups: Vec<GroupId>,
}

impl KeyspaceDescriptor {
    /// Whether it is being dropped, and keeps its groups for the readers of its feed.
    pub fn is_closed(&self) -> bool {
        self.state == KeyspaceState::Dropping && !self.groups.is_empty()
    }

    /// Whether feeds and backups list it. To them, a closed keyspace is one that gets no more writes.
    pub fn can_be_followed(&self) -> bool {
        self.state == KeyspaceState::Active || self.is_closed()
    }

    pub fn is_system(&self) -> bool {
        self.database == super::system::SYSTEM_DATABASE
    }

    /// The prefix that it claims in database 0.
    pub fn prefix(&self) -> Option<String> {
        (self.database == 0 && self.id != DEFAULT_KEYSPACE).then(|| format!("{}:", self.name))
    }
}

/// The keys of one partition. Ends are exclusive.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Span {
    /// Hash and ring partitioning.
    Slots { start: u16, end: u16 },
    Range {
        #[serde(with = "repr")]
        start: RangeKey,
        #[serde(with = "repr")]
        end: Option<RangeKey>,
    },
}

impl Span {
    /// A split point as an operator gives it: an integer, or a key with or without the keyspace's `prefix`.
    pub fn split_point(ordering: KeyOrdering, prefix: &[u8], point: &[u8]) -> Result<RangeKey, PolicyError> {
        if !(1..=SPLIT_POINT_BYTES_MAX).contains(&point.len()) {
            return Err(PolicyError(format!("a SPLIT point has 1 to {SPLIT_POINT_BYTES_MAX} bytes")));
        }
        let order = KeyOrder::from(ordering);
        match ordering {
            KeyOrdering::Bytes if point.starts_with(prefix) => Ok(order.split_point(point)),
            KeyOrdering::Bytes => Ok(order.split_point(&[prefix, point].concat())),
            KeyOrdering::Integer => {
                Some(order.split_point(point)).filter(|key| key.number().is_some()).ok_or_else(|| {
                    PolicyError(format!(
                        "with ORDER integer, SPLIT point {} must be an integer",
                        quoted(point)
                    ))
                })
            }
        }
    }

    /// The part of a range from `at` on, if both parts hold some keys.
    pub fn upper_part(&self, at: &RangeKey) -> Option<Span> {
        let Span::Range { start, end } = self else { return None };
        let is_inside = start < at && end.as_ref().is_none_or(|end| at < end);
        is_inside.then(|| Span::Range { start: at.clone(), end: end.clone() })
    }

    /// This range and the one that follows it, as one.
    pub fn joined(&self, next: &Span) -> Option<Span> {
        let (Span::Range { start, end: Some(middle) }, Span::Range { start: after, end }) = (self, next)
        else {
            return None;
        };
        (middle == after).then(|| Span::Range { start: start.clone(), end: end.clone() })
    }

    /// The spans of a new keyspace.
    pub fn initial(policy: &Policy, prefix: &[u8]) -> Result<Vec<Span>, PolicyError> {
        if policy.partitioning != Partitioning::Range {
            let bound = |index: u32| (index * u32::from(SLOTS)).div_ceil(policy.partitions) as u16;
            let span = |index| Span::Slots { start: bound(index), end: bound(index + 1) };
            return Ok((0..policy.partitions).map(span).collect());
        }
        let mut starts = vec![RangeKey::first()];
        for point in &policy.split_points {
            let start = Span::split_point(policy.order, prefix, point)?;
            match starts.binary_search(&start) {
                Ok(_) => return Err(PolicyError(format!("SPLIT point {} is given twice", quoted(point)))),
                Err(index) => starts.insert(index, start),
            }
        }
        let ends = starts.iter().skip(1).cloned().map(Some).chain([None]);
        Ok(starts.iter().cloned().zip(ends).map(|(start, end)| Span::Range { start, end }).collect())
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum PlacementState {
    /// Receiving the group's data.
    Joining,
    Active,
    /// To be removed once every joining replica has caught up.
    Leaving,
}

/// One replica of a group.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Placement {
    #[serde(with = "repr")]
    pub node: NodeId,
    /// The incarnation of the node's data directory.
    #[serde(with = "repr")]
    pub incarnation: Incarnation,
    /// The replica's incarnation in its protocol. Higher each time the group is placed on this node.
    #[serde(with = "repr")]
    pub generation: Incarnation,
    pub state: PlacementState,
}

/// The replicas of one partition.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct GroupDescriptor {
    #[serde(with = "repr")]
    pub id: GroupId,
    pub keyspace: KeyspaceId,
    pub span: Span,
    /// A copy of the keyspace's policy.
    pub policy: Policy,
    /// The preferred leader comes first.
    pub replicas: Vec<Placement>,
    /// The nodes and generations that bootstrap the group. Never changes.
    #[serde(with = "repr")]
    pub founders: Vec<(NodeId, Incarnation)>,
    /// The leader or chain head, for protocols whose roles the catalog assigns.
    #[serde(with = "repr")]
    pub leader: Option<NodeId>,
    /// Rises when the span, the policy or the replicas change.
    pub version: u64,
    /// A relocation or a split created the group, so its log begins with a copy of other groups' keys. Never changes.
    pub is_split_off: bool,
    /// Copies that are no members of the protocol. Stored in a section of their own, because this format cannot grow.
    #[serde(skip)]
    pub readers: Vec<Placement>,
}

impl GroupDescriptor {
    /// Whether each replica has a state of its own, which is not the result of one log.
    #[inline]
    pub fn keeps_own_state(&self) -> bool {
        self.policy.replication == Replication::Gossip
    }

    pub fn placement(&self, node: NodeId) -> Option<&Placement> {
        self.replicas.iter().find(|placement| placement.node == node)
    }

    pub fn reader(&self, node: NodeId) -> Option<&Placement> {
        self.readers.iter().find(|placement| placement.node == node)
    }

    /// The members, then the readers. A node has at most one of them.
    pub fn copies(&self) -> impl Iterator<Item = &Placement> {
        self.replicas.iter().chain(&self.readers)
    }

    /// The replicas that remain when the current move ends.
    pub fn staying(&self) -> impl Iterator<Item = &Placement> {
        self.replicas.iter().filter(|placement| placement.state != PlacementState::Leaving)
    }

    /// False if the spans alone show that no key belongs to both groups.
    pub fn may_share_keys(&self, other: &GroupDescriptor) -> bool {
        match (&self.span, &other.span) {
            (Span::Slots { start, end }, Span::Slots { start: from, end: to }) => start < to && from < end,
            (Span::Range { start, end }, Span::Range { start: from, end: to })
                if self.policy.order == other.policy.order =>
            {
                to.as_ref().is_none_or(|to| start < to) && end.as_ref().is_none_or(|end| from < end)
            }
            _ => true,
        }
    }

    /// False if the group is a range partition that ends before the key.
    pub fn is_in_range(&self, key: &[u8]) -> bool {
        let Span::Range { end: Some(end), .. } = &self.span else { return true };
        (KeyOrder::from(self.policy.order).number(key), key) < (end.number(), end.bytes())
    }

    pub fn is_moving(&self) -> bool {
        self.replicas.iter().any(|placement| placement.state != PlacementState::Active)
    }

    /// Whether the chosen members can commit by themselves, both before and after a move that is in progress.
    pub fn has_quorum_among(&self, is_chosen: &dyn Fn(NodeId) -> bool) -> bool {
        [PlacementState::Joining, PlacementState::Leaving].into_iter().all(|absent| {
            let members = || self.replicas.iter().filter(|placement| placement.state != absent);
            let count = members().count();
            let needed = match self.policy.replication {
                Replication::Raft => count / 2 + 1,
                // A chain could shrink to one member, but should not give up most of its copies unasked.
                Replication::Chain => count.div_ceil(2),
                Replication::LeaderFollower | Replication::Gossip => {
                    count.min(usize::from(self.policy.acks) + 1)
                }
            };
            members().filter(|placement| is_chosen(placement.node)).count() >= needed
        })
    }
}

/// A range split of cluster version 2 in progress: the keys of `target`'s span are copied out of `source`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Split {
    #[serde(with = "repr")]
    pub source: GroupId,
    #[serde(with = "repr")]
    pub target: GroupId,
    /// The copy is complete and keys are routed to `target`.
    pub switched: bool,
}

/// How people name a partition: `orders/5`, or `orders` if the keyspace has no other.
pub fn partition_name(keyspace: &str, partition: usize, partitions: usize) -> String {
    if partitions > 1 { format!("{keyspace}/{partition}") } else { keyspace.to_owned() }
}
