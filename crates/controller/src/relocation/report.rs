//! What nodes tell each other about a relocation. Variants are encoded by position: only append.

use keypact_crdt::clock::DotContext;
use keypact_protocol::{GroupId, Wire};
use keypact_support::repr;
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Report {
    pub(crate) attempt: u64,
    #[serde(with = "repr")]
    pub(crate) group: GroupId,
    pub(crate) finding: Finding,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Finding {
    /// From a source's sender to every node.
    Copied(Progress),
    /// From a source's sender to the catalog's leader: the targets have committed all that the source held under this fence.
    Sealed {
        epoch: u64,
        /// That of the fence which the sender's replica has applied; 0 for gossip.
        mark: u64,
        /// For each gossip target, by id, a version that includes the copy.
        versions: Vec<(u64, Vec<u8>)>,
    },
    /// From a source's sender to the catalog's leader: the copy cannot go on. With a reason, another attempt would fail too.
    Failed(Option<String>),
    /// From a replica of a gossip source to its sender: it takes no more writes. From a replica of a lossy target to the catalog's
    /// leader: it has all seals on disk. Gossip replicas give their version.
    Settled { epoch: u64, version: Vec<u8> },
    /// From an edge to the catalog's leader, after the switch: the targets have all that its replicas of the sources had.
    HandedOver,
}

/// How far the copy of one source has come.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Progress {
    /// The keys and bytes of the first pass so far.
    pub(crate) keys: u64,
    pub(crate) bytes: u64,
    /// How much of the first pass is done.
    pub(crate) permille: u32,
    /// The bytes that the targets have committed, changes included.
    pub(crate) imported_bytes: u64,
    /// The changes that wait to be copied.
    pub(crate) backlog_bytes: u64,
    /// The backlog is small enough for a fence.
    pub(crate) is_caught_up: bool,
    /// The source's writers are being slowed.
    pub(crate) is_slowing: bool,
}

impl Progress {
    /// An estimate of what the first pass has yet to copy, once it has come far enough for one.
    pub(crate) fn unvisited_bytes(&self) -> Option<u64> {
        let left = u64::from(1_000_u32.saturating_sub(self.permille));
        self.bytes.saturating_mul(left).checked_div(self.permille.into())
    }
}

pub(super) fn encode_version(version: &DotContext) -> Vec<u8> {
    let mut bytes = Vec::new();
    version.encode(&mut bytes);
    bytes
}

pub(crate) fn decode_version(bytes: &[u8]) -> Option<DotContext> {
    DotContext::decode(bytes.to_vec().into()).ok()
}
