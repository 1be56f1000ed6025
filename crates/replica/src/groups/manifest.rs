//! The manifest: which replicas this data directory holds, and the catalog that describes them.
//!
//! Recovery needs it before it can read any other group, so it is stored as the checkpoint of group 0: the replica list is the metadata,
//! and the catalog is the chunks. A directory without one holds groups 1 and 2.

use bytes::Bytes;
use keypact_catalog::{CATALOG, DEFAULT, KeyspaceId};
use keypact_protocol::{GroupId, Incarnation, Lsn};
use keypact_support::sorted::{SortedMap, SortedSet};
use serde::{Deserialize, Serialize};

const VERSION: u8 = 1;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Entry {
    pub generation: u64,
    /// The group's records up to here belong to earlier generations.
    pub start_lsn: u64,
    /// The replica came with the directory, and is configured by the node's settings rather than by a descriptor.
    pub is_founding: bool,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Manifest {
    entries: SortedMap<u64, Entry>,
    /// The highest group ever listed. An unlisted group up to here was dropped; one beyond it means that the manifest is out of date.
    highest_group: u64,
    /// The keyspaces whose `REGIONS` exclude this node, and of which its log has nothing. They follow the other fields if there are
    /// any, which needs cluster version 3.
    #[serde(skip)]
    pub(super) purged: SortedSet<KeyspaceId>,
    /// A Unix time that had passed when it was written. It comes last unless it is 0, which needs cluster version 5.
    #[serde(skip)]
    pub(super) time_ms: u64,
}

impl Manifest {
    pub fn founding(incarnation: Incarnation) -> Manifest {
        let entry = Entry { generation: incarnation.0, start_lsn: 0, is_founding: true };
        Manifest {
            entries: SortedMap::from([(CATALOG.0, entry), (DEFAULT.0, entry)]),
            highest_group: DEFAULT.0,
            purged: SortedSet::new(),
            time_ms: 0,
        }
    }

    pub fn entry(&self, group: GroupId) -> Option<Entry> {
        self.entries.get(&group.0).copied()
    }

    pub fn entries(&self) -> impl Iterator<Item = (GroupId, Entry)> {
        self.entries.iter().map(|(group, entry)| (GroupId(*group), *entry))
    }

    pub fn was_dropped(&self, group: GroupId) -> bool {
        (DEFAULT.0..=self.highest_group).contains(&group.0) && self.entry(group).is_none()
    }

    pub(super) fn add(&mut self, group: GroupId, generation: Incarnation, start_lsn: Lsn) {
        let entry = Entry { generation: generation.0, start_lsn: start_lsn.0, is_founding: false };
        assert!(self.entries.insert(group.0, entry).is_none(), "a node holds one replica of a group");
        self.highest_group = self.highest_group.max(group.0);
    }

    pub(super) fn remove(&mut self, group: GroupId) {
        assert!(group != CATALOG, "every node keeps a catalog replica");
        self.entries.remove(&group.0);
    }

    pub(super) fn encode(&self) -> Bytes {
        let bytes = match self.purged.is_empty() {
            _ if self.time_ms > 0 => postcard::to_vec(&(VERSION, self, &self.purged, self.time_ms)),
            true => postcard::to_vec(&(VERSION, self)),
            false => postcard::to_vec(&(VERSION, self, &self.purged)),
        };
        bytes.expect("a vector takes any length").into()
    }

    pub fn decode(bytes: &[u8]) -> Option<Manifest> {
        let ((version, mut manifest), mut rest) = postcard::take_from_bytes::<(u8, Manifest)>(bytes).ok()?;
        if !rest.is_empty() {
            (manifest.purged, rest) = postcard::take_from_bytes(rest).ok()?;
        }
        if !rest.is_empty() {
            (manifest.time_ms, rest) = postcard::take_from_bytes(rest).ok()?;
        }
        (version == VERSION && rest.is_empty() && manifest.entry(CATALOG).is_some()).then_some(manifest)
    }
}
