//! Catalog entries from cluster version 2 on.
//!
//! An entry carries the controller's decision, never the inputs of a heuristic, so a log replays identically under a later release.
//! Variants are stored by position: only append.

use bytes::Bytes;
use keypact_partitioning::range::RangeKey;
use keypact_protocol::{DecodeError, GroupId, NodeId};
use keypact_support::repr;
use serde::{Deserialize, Serialize};

use super::command::CatalogCommand;
use crate::keyspaces::descriptor::KeyspaceId;
use crate::nodes::location::Location;
use crate::nodes::roster::Member;
use crate::policy::Policy;
use crate::tables::RecordChange;

/// The first byte of an update. A [`CatalogCommand`] begins with 0, 1 or 2.
const TAG: u8 = 0x7f;

/// A policy and the nodes of each partition, the preferred leader first.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Layout {
    pub policy: Policy,
    #[serde(with = "repr")]
    pub nodes: Vec<Vec<NodeId>>,
}

/// What a group's controller must not forget.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ControllerState {
    #[serde(with = "repr")]
    pub group: GroupId,
    #[serde(with = "repr")]
    pub leader: Option<NodeId>,
    #[serde(with = "repr")]
    pub state: Bytes,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Update {
    /// The first entry of a new cluster at version 2. Without a layout, `default` is group 2 on the founders.
    Found {
        cluster: String,
        nodes: Vec<Member>,
        reads: String,
        default: Option<Layout>,
    },
    /// Raises a cluster from version 1 to 2, unless its members are no longer these.
    Upgrade {
        nodes: Vec<Member>,
    },
    Records(Vec<RecordChange>),
    Controllers(Vec<ControllerState>),
    Topology(Change),
    /// Admits a node, and records the ticket of the process that asked.
    Join {
        member: Member,
        ticket: u128,
    },
    /// [`Update::Found`] at version 3 or later.
    FoundAt {
        version: u32,
        cluster: String,
        nodes: Vec<Member>,
        reads: String,
        default: Option<Layout>,
    },
    /// Raises a cluster from version 2 or later, unless its members are no longer these.
    RaiseVersion {
        version: u32,
        nodes: Vec<Member>,
    },
    /// [`Update::Join`] for a gateway.
    JoinGateway {
        member: Member,
        ticket: u128,
    },
}

/// A change of keyspaces or placement.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Change {
    Create {
        name: String,
        database: u8,
        layout: Layout,
    },
    Activate(KeyspaceId),
    Alter {
        keyspace: KeyspaceId,
        policy: Policy,
        sets_reads: bool,
    },
    Drop(KeyspaceId),
    /// Ends a drop.
    Forget(KeyspaceId),
    Locate(#[serde(with = "repr")] NodeId, Location),
    Drain(#[serde(with = "repr")] NodeId, bool),
    /// The encoded ring that places ring-partitioned keyspaces.
    Ring(#[serde(with = "repr")] Bytes),
    /// Queues moves: the nodes that each group is to have.
    Plan(#[serde(with = "repr")] Vec<(GroupId, Vec<NodeId>)>),
    /// Discards the moves that have not started.
    CancelPlan,
    StartMoves(#[serde(with = "repr")] Vec<GroupId>),
    /// Ends a move, if the descriptor still has this version.
    FinishMove(#[serde(with = "repr")] GroupId, u64),
    BeginSplit(#[serde(with = "repr")] GroupId, #[serde(with = "repr")] RangeKey),
    /// Routes keys to this target group.
    SwitchSplit(#[serde(with = "repr")] GroupId),
    FinishSplit(#[serde(with = "repr")] GroupId),
    /// The nodes that are to vote in the catalog's own group.
    Voters(#[serde(with = "repr")] Vec<NodeId>),
    /// Replaces this target group by an empty one, unless keys are routed to it.
    RestartSplit(#[serde(with = "repr")] GroupId),
    Swap(crate::keyspaces::databases::SwapStep),
    Relocate(crate::keyspaces::relocation::RelocationStep),
    /// The nodes on which each group is to have readers.
    Readers(#[serde(with = "repr")] Vec<(GroupId, Vec<NodeId>)>),
    /// Drops a move's leaving replicas, if the descriptor still has this version. The joining ones still have to catch up.
    DropLeaving(#[serde(with = "repr")] GroupId, u64),
    /// Begins a drop, but keeps the groups until [`Change::Drop`].
    Close(KeyspaceId),
    /// Only `FOLLOWER FENCE` leads to it, which needs cluster version 5.
    Epoch(crate::tables::followers::NewEpoch),
    /// Begins a further epoch, in which these groups await a late fence. It needs cluster version 6.
    LateFences(crate::tables::followers::Destination, #[serde(with = "repr")] Vec<GroupId>),
    /// Replaces a node's copy of a group by an empty one, if the descriptor still has this version. It needs cluster version 6.
    Rebuild(#[serde(with = "repr")] GroupId, #[serde(with = "repr")] NodeId, u64),
}

impl Update {
    /// The changes of an encoded [`Update::Records`].
    pub fn decode_records(bytes: &[u8]) -> Option<Vec<RecordChange>> {
        match Entry::decode(bytes) {
            Ok(Entry::Update(Update::Records(changes))) => Some(changes),
            _ => None,
        }
    }

    pub fn encode(&self) -> Bytes {
        Bytes::from(postcard::to_vec(&(TAG, self)).expect("a vector takes any length"))
    }
}

/// Any entry of the catalog's log.
pub(crate) enum Entry {
    Empty,
    Command(CatalogCommand),
    Update(Update),
}

impl Entry {
    pub(crate) fn decode(bytes: &[u8]) -> Result<Entry, DecodeError> {
        match bytes {
            [] => Ok(Entry::Empty),
            [TAG, update @ ..] => match postcard::take_from_bytes(update) {
                Ok((update, [])) => Ok(Entry::Update(update)),
                _ => Err(DecodeError::new("a catalog update")),
            },
            _ => CatalogCommand::decode(bytes).map(Entry::Command),
        }
    }
}
