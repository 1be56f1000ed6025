//! What nodes tell each other about a relocation. Variants are encoded by position: only append.

use keypact_crdt::clock::DotContext;
use keypact_protocol::{GroupId, Wire};
use keypact_support::repr;
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(in crate::controller) struct Report {
    pub(in crate::controller) attempt: u64,
    #[serde(with = "repr")]
    pub(in crate::controller) group: GroupId,
    pub(in crate::controller) finding: Finding,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(in crate::controller) enum Finding {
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
pub(in crate::controller) struct Progress {
    /// The keys and bytes of the first pass so far.
    pub(in crate::controller) keys: u64,
    pub(in crate::controller) bytes: u64,
    /// How much of the first pass is done.
    pub(in crate::controller) permille: u32,
    /// The bytes that the targets have committed, changes included.
    pub(in crate::controller) imported_bytes: u64,
    /// The changes that wait to be copied.
    pub(in crate::controller) backlog_bytes: u64,
    /// The backlog is small enough for a fence.
    pub(in crate::controller) is_caught_up: bool,
    /// The source's writers are being slowed.
    pub(in crate::controller) is_slowing: bool,
}

pub(super) fn encode_version(version: &DotContext) -> Vec<u8> {
    let mut bytes = Vec::new();
    version.encode(&mut bytes);
    bytes
}

pub(in crate::controller) fn decode_version(bytes: &[u8]) -> Option<DotContext> {
    DotContext::decode(bytes.to_vec().into()).ok()
}
