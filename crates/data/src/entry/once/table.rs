//! A partition's `ONCE` records.
//!
//! Records are appended to segments, which are grouped by rounded deadline. A whole group expires at once, and a
//! snapshot shares the segments instead of copying them. A hash index finds records by token.
//!
//! Invariant: lookups, [`Tokens::is_full`] and cursors depend only on the records and their order, not on segment
//! boundaries or on how much has been freed.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes};
use hashbrown::HashTable;
use smallvec::SmallVec;

use crate::containers::tree::Tree;
use crate::store::scope::Scope;
use crate::store::{KeyHasher, PREFETCH};

const HEADER_BYTES: usize = 27;
/// What a record's index entry counts for.
const INDEX_BYTES: usize = 21;
/// A segment holds at most this much, or one larger record.
const SEGMENT_BYTES: usize = 32 << 10;
/// Each shard of the index grows alone, which keeps resizing short.
const SHARDS: usize = 128;

/// A group's deadline, and an offset into its records.
pub(crate) type Cursor = (u64, u64);

#[derive(Clone, Copy)]
pub(crate) struct Record<'a> {
    pub(crate) deadline_ms: u64,
    /// The record is freed at the next multiple of 2^granularity milliseconds.
    pub(super) granularity: u8,
    pub(super) fingerprint: u64,
    pub(super) name: &'a [u8],
    pub(crate) key: &'a [u8],
    /// Empty if it was too large.
    pub(super) reply: &'a [u8],
}

/// 128 ms, or up to 1/64 of the time to live.
pub(super) fn granularity(ttl_ms: u64) -> u8 {
    (ttl_ms / 64).max(128).ilog2() as u8
}

impl<'a> Record<'a> {
    fn parse(bytes: &'a [u8]) -> Option<Record<'a>> {
        let (mut header, rest) = bytes.split_at_checked(HEADER_BYTES)?;
        let deadline_ms = header.get_u64_le();
        let granularity = header.get_u8();
        let fingerprint = header.get_u64_le();
        let (name, rest) = rest.split_at_checked(header.get_u16_le().into())?;
        let (key, rest) = rest.split_at_checked(header.get_u32_le() as usize)?;
        let reply = rest.get(..header.get_u32_le() as usize)?;
        (granularity < 64).then_some(Record { deadline_ms, granularity, fingerprint, name, key, reply })
    }

    pub(crate) fn encode(self, out: &mut Vec<u8>) {
        let mut header = [0; HEADER_BYTES];
        let mut fields = &mut header[..];
        fields.put_u64_le(self.deadline_ms);
        fields.put_u8(self.granularity);
        fields.put_u64_le(self.fingerprint);
        fields.put_u16_le(self.name.len() as u16);
        fields.put_u32_le(self.key.len() as u32);
        fields.put_u32_le(self.reply.len() as u32);
        out.reserve(self.encoded_len());
        out.extend_from_slice(&header);
        out.extend_from_slice(self.name);
        out.extend_from_slice(self.key);
        out.extend_from_slice(self.reply);
    }

    pub(crate) fn with_deadline(self, deadline_ms: u64) -> Record<'a> {
        Record { deadline_ms, ..self }
    }

    pub(crate) fn encoded_len(self) -> usize {
        HEADER_BYTES + self.name.len() + self.key.len() + self.reply.len()
    }
}

/// The records in `bytes`, with their offsets.
pub(crate) fn records(bytes: &[u8]) -> impl Iterator<Item = (usize, Record<'_>)> {
    let at = |offset| Some((offset, Record::parse(&bytes[offset..])?));
    core::iter::successors(at(0), move |(offset, record)| at(offset + record.encoded_len()))
}

#[derive(Clone, Default)]
struct Segment {
    /// Its place in its group.
    rank: usize,
    bytes: Arc<Vec<u8>>,
}

impl AsRef<[u8]> for Segment {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

#[derive(Default)]
struct Group {
    segments: Vec<u32>,
    records: u64,
    bytes: u64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
struct IndexEntry {
    tag: u32,
    segment: u32,
    offset: u32,
}

/// The capacity for a segment that records of this size will fill. One that grew by doubling would leave gaps that nothing counts.
fn filled_segment_bytes(record_bytes: usize) -> usize {
    if record_bytes < SEGMENT_BYTES / 8 {
        return SEGMENT_BYTES;
    }
    (SEGMENT_BYTES / record_bytes).max(1) * record_bytes
}

fn hash(tag: u32) -> u64 {
    u64::from(tag) << 32 | u64::from(tag)
}

pub(crate) struct Tokens {
    hasher: KeyHasher,
    groups: BTreeMap<u64, Group>,
    segments: Vec<Segment>,
    unused: Vec<u32>,
    /// Segments whose index entries remain to be removed.
    expired: Vec<u32>,
    /// Empty until the first record.
    index: Vec<HashTable<IndexEntry>>,
    pub(crate) records: u64,
    pub(crate) bytes: u64,
    /// No record's reply is longer.
    longest_reply_bytes: usize,
    /// The records of the open evaluation, by token.
    pub(crate) trial: Tree,
}

impl Tokens {
    pub(crate) fn new(hasher: KeyHasher) -> Tokens {
        let (groups, segments, unused, expired, index, trial) = Default::default();
        Tokens {
            hasher,
            groups,
            segments,
            unused,
            expired,
            index,
            records: 0,
            bytes: 0,
            longest_reply_bytes: 0,
            trial,
        }
    }

    /// The shard and tag of a token.
    fn locate(&self, name: &[u8]) -> (usize, u32) {
        let at = self.hasher.locate(name);
        (usize::from(at.bucket) % SHARDS, at.tag)
    }

    /// Loads these tokens' places in the index into the processor's cache. Hashing all of them first lets the misses overlap.
    pub(crate) fn prefetch(&self, names: &[&[u8]]) {
        let places: SmallVec<[_; PREFETCH]> = names.iter().map(|name| self.locate(name)).collect();
        for (shard, tag) in places {
            core::hint::black_box(self.index.get(shard).and_then(|shard| shard.find(hash(tag), |_| true)));
        }
    }

    /// The token's latest unexpired record whose key is in `scope`.
    pub(super) fn find(&self, name: &[u8], at_ms: u64, scope: &Scope) -> Option<Record<'_>> {
        if let Some(bytes) = self.trial.get(name) {
            return Record::parse(bytes);
        }
        let (shard, tag) = self.locate(name);
        let entries = self.index.get(shard)?.iter_hash(hash(tag)).filter(|entry| entry.tag == tag);
        let live = entries.filter_map(|entry| {
            let segment = &self.segments[entry.segment as usize];
            let record = Record::parse(&segment.bytes[entry.offset as usize..])?;
            let age = (record.deadline_ms, record.granularity, segment.rank, entry.offset);
            (record.name == name && at_ms < record.deadline_ms && scope.owns(record.key))
                .then_some((age, record))
        });
        live.max_by_key(|(age, _)| *age).map(|(_, record)| record)
    }

    /// The size of the reply that [`Tokens::find`] returns. The result may be 0 if that has at most `negligible_bytes`, which saves the lookup.
    pub(super) fn reply_bytes(
        &self,
        name: &[u8],
        at_ms: u64,
        scope: &Scope,
        negligible_bytes: usize,
    ) -> usize {
        if self.longest_reply_bytes <= negligible_bytes {
            return 0;
        }
        self.find(name, at_ms, scope).map_or(0, |record| record.reply.len())
    }

    pub(super) fn is_full(&self, limit_bytes: u64, at_ms: u64) -> bool {
        let bytes = self.bytes + (self.trial.memory_bytes() + self.trial.len() * INDEX_BYTES) as u64;
        // An evaluation runs ahead of the log, where more has expired.
        let expired = || self.groups.range(..=at_ms).map(|(_, group)| group.bytes).sum::<u64>();
        bytes >= limit_bytes && bytes - expired() >= limit_bytes
    }

    pub(super) fn insert_trial(&mut self, record: Record<'_>) {
        self.longest_reply_bytes = self.longest_reply_bytes.max(record.reply.len());
        let mut bytes = Vec::new();
        record.encode(&mut bytes);
        self.trial.put(record.name, &bytes);
    }

    pub(crate) fn insert(&mut self, record: Record<'_>) {
        assert!(self.trial.is_empty(), "the table does not change during an evaluation");
        self.longest_reply_bytes = self.longest_reply_bytes.max(record.reply.len());
        let ((shard, tag), len) = (self.locate(record.name), record.encoded_len());
        let freed_ms =
            record.deadline_ms.checked_next_multiple_of(1 << record.granularity).unwrap_or(u64::MAX);
        let group = self.groups.entry(freed_ms).or_default();
        let segment = match group.segments.last() {
            Some(&last) if self.segments[last as usize].bytes.len() + len <= SEGMENT_BYTES => last,
            last => {
                let capacity = if last.is_some() { filled_segment_bytes(len) } else { len };
                let new =
                    Segment { rank: group.segments.len(), bytes: Arc::new(Vec::with_capacity(capacity)) };
                let id = self.unused.pop().unwrap_or(self.segments.len() as u32);
                match self.segments.get_mut(id as usize) {
                    Some(unused) => {
                        assert!(unused.bytes.is_empty(), "a segment is freed before it is reused");
                        *unused = new;
                    }
                    None => self.segments.push(new),
                }
                group.segments.push(id);
                id
            }
        };
        let bytes = Arc::make_mut(&mut self.segments[segment as usize].bytes);
        let entry = IndexEntry { tag, segment, offset: bytes.len() as u32 };
        record.encode(bytes);
        if self.index.is_empty() {
            self.index.resize_with(SHARDS, HashTable::new);
        }
        self.index[shard].insert_unique(hash(tag), entry, |entry| hash(entry.tag));
        let size = (len + INDEX_BYTES) as u64;
        (group.records, group.bytes) = (group.records + 1, group.bytes + size);
        (self.records, self.bytes) = (self.records + 1, self.bytes + size);
    }

    /// Adds the encoded records whose key is wanted. `None` if the bytes are malformed.
    pub(crate) fn load(&mut self, bytes: &[u8], is_wanted: &dyn Fn(&[u8]) -> bool) -> Option<()> {
        let is_whole = records(bytes).map(|(_, record)| record.encoded_len()).sum::<usize>() == bytes.len();
        let wanted = records(bytes).filter(|(_, record)| is_wanted(record.key));
        is_whole.then(|| wanted.for_each(|(_, record)| self.insert(record)))
    }

    #[inline]
    pub(crate) fn next_deadline_ms(&self) -> Option<u64> {
        self.groups.first_key_value().map(|(deadline_ms, _)| *deadline_ms)
    }

    /// Stops counting the groups that are due. [`Tokens::free`] releases their memory.
    #[inline]
    pub(crate) fn expire(&mut self, stamp_ms: u64) {
        if !self.groups.is_empty() {
            self.expire_groups(stamp_ms);
        }
    }

    #[inline(never)]
    fn expire_groups(&mut self, stamp_ms: u64) {
        while self.next_deadline_ms().is_some_and(|deadline_ms| deadline_ms <= stamp_ms)
            && let Some((_, group)) = self.groups.pop_first()
        {
            (self.records, self.bytes) = (self.records - group.records, self.bytes - group.bytes);
            self.expired.extend(group.segments);
            assert!(self.groups.is_empty() == (self.bytes == 0), "the total is the sum over the groups");
        }
    }

    #[inline]
    pub(crate) fn has_expired(&self) -> bool {
        !self.expired.is_empty()
    }

    /// Frees expired segments until `count` records are gone.
    pub(crate) fn free(&mut self, mut count: usize) {
        while count > 0
            && let Some(segment) = self.expired.pop()
        {
            let freed = core::mem::take(&mut self.segments[segment as usize]);
            count = count.saturating_sub(self.remove_from_index(segment, &freed.bytes));
            self.unused.push(segment);
            if self.unused.len() == self.segments.len() {
                assert!(self.index.iter().all(HashTable::is_empty), "every index entry has a segment");
                (self.unused, self.segments, self.index) = Default::default();
            }
        }
    }

    /// Returns the number of records in the segment. Hashing all of them first lets the cache misses of their removals overlap.
    fn remove_from_index(&mut self, segment: u32, bytes: &[u8]) -> usize {
        let mut entries = Vec::with_capacity(bytes.len().min(SEGMENT_BYTES) / HEADER_BYTES);
        for (offset, record) in records(bytes) {
            let (shard, tag) = self.locate(record.name);
            entries.push((shard, IndexEntry { tag, segment, offset: offset as u32 }));
        }
        for (shard, entry) in &entries {
            let found = self.index[*shard].find_entry(hash(entry.tag), |other| other == entry);
            assert!(found.map(|found| found.remove()).is_ok(), "every record is indexed");
        }
        entries.len()
    }

    /// All records, as input for [`Tokens::load`]. O(segments).
    pub(crate) fn shared_segments(&self) -> impl Iterator<Item = Bytes> {
        let ids = self.groups.values().flat_map(|group| &group.segments);
        ids.map(|&id| Bytes::from_owner(self.segments[id as usize].clone()))
    }

    pub(crate) fn records_from(&self, from: Cursor) -> impl Iterator<Item = (Cursor, Record<'_>)> {
        let segments = self.groups.range(from.0..).flat_map(move |(&deadline_ms, group)| {
            group.segments.iter().scan(0, move |end, &id| {
                let start = *end;
                let bytes = &self.segments[id as usize].bytes[..];
                *end += bytes.len() as u64;
                Some((deadline_ms, start, if (deadline_ms, *end) > from { bytes } else { &[] }))
            })
        });
        let all = segments.flat_map(|(deadline_ms, start, bytes)| {
            records(bytes).map(move |(offset, record)| ((deadline_ms, start + offset as u64), record))
        });
        all.skip_while(move |(cursor, _)| *cursor < from)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// Each step stores a token with a time to live and a reply of some size, lets time pass, and frees some records.
        #[test]
        fn the_table_agrees_with_a_map(
            steps in prop::collection::vec((0..40u8, 1..600u64, 0..3usize, 0..40u64, 0..3usize), 1..200),
        ) {
            let mut table = Tokens::new(KeyHasher::new([0; 16]));
            let mut model: BTreeMap<u8, (u64, Vec<u8>)> = BTreeMap::new();
            let scope = Scope::default();
            let mut now_ms = 1;
            for (step, (name, ttl_ms, size_class, wait_ms, freed)) in steps.into_iter().enumerate() {
                if model.get(&name).is_none_or(|(deadline_ms, _)| *deadline_ms <= now_ms) {
                    let reply = vec![step as u8; [3, SEGMENT_BYTES / 5, SEGMENT_BYTES + 1][size_class]];
                    let deadline_ms = now_ms + ttl_ms;
                    let granularity = granularity(ttl_ms);
                    table.insert(Record { deadline_ms, granularity, fingerprint: 0, name: &[name], key: b"k", reply: &reply });
                    model.insert(name, (deadline_ms, reply));
                }
                now_ms += wait_ms;
                table.expire(now_ms);
                table.free(freed);
                table.prefetch(&[&[name], b"absent"]);
                for (name, (deadline_ms, reply)) in &model {
                    let found = table.find(&[*name], now_ms, &scope).map(|record| record.reply);
                    prop_assert_eq!(found, (now_ms < *deadline_ms).then_some(&reply[..]));
                    let reply_bytes = table.reply_bytes(&[*name], now_ms, &scope, 3);
                    prop_assert_eq!(reply_bytes.max(3), found.map_or(0, <[u8]>::len).max(3));
                }
            }
            table.expire(u64::MAX);
            table.free(usize::MAX);
            prop_assert!(table.bytes == 0 && table.index.is_empty() && table.segments.is_empty());
        }
    }
}
