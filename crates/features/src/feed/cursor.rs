//! Cursors, and their text: a letter for the kind, then base64 of the fields and a checksum that only this cluster computes.
//!
//! The Rust client compares the positions in two cursors (`catch_up.rs`), so a change of [`Cursor`] needs a new letter.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use keypact_catalog::KeyspaceId;
use keypact_data::internal::feed::Point;
use keypact_protocol::{GroupId, NodeId};
use keypact_router::Services;
use keypact_support::repr;
use keypact_support::sorted::SortedMap;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_128_with_seed;

use super::message::Id;

const CHECKSUM_BYTES: usize = 6;
/// Longer than the cursor of a cluster with the most partitions.
const TEXT_BYTES_MAX: usize = 1 << 20;

/// What a consumer has delivered of one log.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
pub(super) struct Progress {
    /// Everything before it is delivered.
    pub(super) position: u64,
    /// The start and the end of each later share that is delivered. Transactions can commit in different orders in different logs.
    pub(super) ahead: SortedMap<u64, u64>,
    /// Of the furthest record that is delivered.
    pub(super) tag: u32,
    /// The time of the last transaction that is delivered.
    pub(super) time_ms: u64,
}

impl Progress {
    pub(super) fn at(Point { position, tag }: Point) -> Progress {
        Progress { position, tag, ..Progress::default() }
    }

    pub(super) fn furthest(&self) -> Point {
        Point { position: self.ahead.values().next_back().copied().unwrap_or(self.position), tag: self.tag }
    }
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(super) struct KeyspaceCursor {
    /// That of the last handoff which the consumer has passed, or of the start of the lineage.
    pub(super) revision: u64,
    /// For the keyspace's groups at that revision, by id.
    pub(super) logs: Vec<Progress>,
}

/// Its order serves only maps; see [`Cursor::is_behind`].
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
pub(super) struct Cursor {
    pub(super) keyspaces: SortedMap<KeyspaceId, KeyspaceCursor>,
    /// The number of the cluster's feeds that had ended when it was made.
    pub(super) ended_feeds: u64,
}

impl Cursor {
    fn logs_mut(&mut self) -> impl Iterator<Item = &mut Progress> {
        self.keyspaces.values_mut().flat_map(|keyspace| &mut keyspace.logs)
    }

    pub(super) fn without_times(&self) -> Cursor {
        let mut cursor = self.clone();
        cursor.logs_mut().for_each(|log| log.time_ms = 0);
        cursor
    }

    /// Takes the later times of a cursor at the same place, so that no consumer's times fall.
    pub(super) fn raise_times(&mut self, other: &Cursor) {
        let others = other.keyspaces.values().flat_map(|keyspace| &keyspace.logs);
        self.logs_mut().zip(others).for_each(|(log, other)| log.time_ms = log.time_ms.max(other.time_ms));
    }

    /// Whether the other has come further in any log.
    pub(super) fn is_behind(&self, other: &Cursor) -> bool {
        self.ended_feeds < other.ended_feeds
            || self.keyspaces.iter().any(|(id, own)| {
                other.keyspaces.get(id).is_some_and(|other| {
                    let is_less = |(own, other): (&Progress, &Progress)| own.position < other.position;
                    own.revision < other.revision
                        || (own.revision == other.revision && own.logs.iter().zip(&other.logs).any(is_less))
                })
            })
    }
}

/// How far a `FEED SCAN` has come.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct ScanCursor {
    pub(super) scan: u64,
    /// The groups that have pages left, in descending order, each with the node that scans it.
    #[serde(with = "repr")]
    pub(super) parts: Vec<(GroupId, NodeId)>,
    /// The next page of the last of them.
    pub(super) page: u64,
    /// The points whose states the pages show.
    pub(super) cursor: Cursor,
    /// The transactions that those points may cut.
    pub(super) frontier: Vec<Id>,
}

/// A kind of cursor.
pub(super) trait Text: Serialize + DeserializeOwned {
    /// Its first letter, which also names its format.
    const LETTER: char;

    fn to_text(&self, cx: &Services<'_>) -> String {
        let mut bytes = postcard::to_vec(self).expect("a vector takes any length");
        bytes.extend_from_slice(&checksum(cx, Self::LETTER, &bytes));
        let mut text = String::from(Self::LETTER);
        URL_SAFE_NO_PAD.encode_string(bytes, &mut text);
        text
    }

    /// `None` unless this cluster has written the text.
    fn from_text(cx: &Services<'_>, text: &[u8]) -> Option<Self> {
        let text = text.strip_prefix(&[Self::LETTER as u8]).filter(|text| text.len() <= TEXT_BYTES_MAX)?;
        let bytes = URL_SAFE_NO_PAD.decode(text).ok()?;
        let (fields, sum) = bytes.split_last_chunk()?;
        (*sum == checksum(cx, Self::LETTER, fields)).then(|| postcard::from_bytes(fields).ok())?
    }
}

impl Text for Cursor {
    const LETTER: char = 'f';
}

impl Text for ScanCursor {
    const LETTER: char = 's';
}

fn checksum(cx: &Services<'_>, letter: char, fields: &[u8]) -> [u8; CHECKSUM_BYTES] {
    let seed = xxh3_128_with_seed(&cx.options().config.hash_key, letter.into()) as u64;
    *xxh3_128_with_seed(fields, seed).to_le_bytes().first_chunk().expect("a hash is longer than the checksum")
}

/// The cursor for `*` at a cut that divides no transaction. `None` unless every partition with a feed has a point.
pub(crate) fn cursor_at(cx: &Services<'_>, points: &SortedMap<GroupId, Point>) -> Option<String> {
    let topology = cx.catalog().topology();
    let mut cursor = Cursor { keyspaces: SortedMap::new(), ended_feeds: topology.ended_feeds() };
    for keyspace in topology.user_keyspaces().filter(|keyspace| keyspace.can_be_followed()) {
        let Some(lineage) = topology.lineage(keyspace.id) else { continue };
        let groups = lineage.groups_at(lineage.revision(), &keyspace.groups);
        let logs =
            groups.iter().map(|group| points.get(group).copied().map(Progress::at)).collect::<Option<_>>()?;
        cursor.keyspaces.insert(keyspace.id, KeyspaceCursor { revision: lineage.revision(), logs });
    }
    Some(cursor.to_text(cx))
}
