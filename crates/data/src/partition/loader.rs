//! From the chunks of a snapshot to a partition.

use core::fmt;

use bytes::{Buf, Bytes, BytesMut};
use xxhash_rust::xxh3::xxh3_64;

use crate::disk::{LinkedFiles, SpillArea};
use crate::limits::{Limits, PLAIN_VALUE_BYTES};
use crate::partition::Partition;
use crate::store::Store;
use crate::store::slot::Slot;
use crate::store::snapshot::linked::LinkLoader;
use crate::store::snapshot::records::{HEADER_BYTES, Record, SECTION, STRING, reserve_for_huge};
use crate::store::snapshot::{
    CHECKSUM_BYTES, CHUNK_HEADER_BYTES, END, END_BYTES, MAGIC_1, MAGIC_2, MAGIC_3, MAX_CHUNK_BYTES,
    META_BYTES, SnapshotMeta, sections,
};
use crate::store::spill::{Arrivals, Spill, Spilled};
use crate::store::watches::Watches;

/// Why chunks are no snapshot. Nothing of them is used then.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LoadError {
    /// A chunk is shorter than its header or longer than any may be.
    ChunkLength,
    /// A chunk's checksum is wrong.
    Checksum,
    /// Not a chunk of a snapshot, or of another version.
    Version,
    /// A chunk is missing or comes twice.
    Sequence,
    /// More chunks after the last one.
    AfterEnd,
    /// The last chunk has not come, or the stream ends within an entry.
    Incomplete,
    /// The head says what can't be.
    Head,
    /// An entry has an unknown type, is over the limits, or comes twice.
    Entry,
    /// Not as many entries as the head says, or not the contents that the end says.
    Contents,
    /// An earlier chunk was refused.
    Failed,
}

impl fmt::Display for LoadError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            LoadError::ChunkLength => "snapshot chunk has a wrong length",
            LoadError::Checksum => "snapshot chunk has a wrong checksum",
            LoadError::Version => "not a snapshot chunk of this version",
            LoadError::Sequence => "snapshot chunk out of order",
            LoadError::AfterEnd => "snapshot chunk after the last one",
            LoadError::Incomplete => "snapshot ends too early",
            LoadError::Head => "snapshot has a wrong head",
            LoadError::Entry => "snapshot has a wrong entry",
            LoadError::Contents => "the snapshot's contents do not match its key count or checksum",
            LoadError::Failed => "snapshot was refused before",
        })
    }
}

impl core::error::Error for LoadError {}

enum LoadPhase {
    Head,
    Entries { meta: SnapshotMeta, store: Store, expected: u64, hash_sum: u64 },
    Ended { meta: SnapshotMeta, store: Store },
}

/// Takes the chunks of one snapshot in order. Holds the partition so far and at most one entry's bytes.
pub struct Loader {
    state: LoadPhase,
    sequence: u32,
    /// The part of the stream that is not yet understood.
    rest: BytesMut,
    last_seen: bool,
    /// What was loaded before the failure stays, so that the owner chooses where it is freed.
    has_failed: bool,
    watches: Watches,
    /// The number of entries that were checked and dropped; `None` if entries are loaded.
    verified: Option<u64>,
    arrivals: Option<Arrivals>,
    feed_area: Option<SpillArea>,
    /// It is set if the chunks may be those of a linked checkpoint, until the first shows that they are not.
    links: Option<Box<LinkLoader>>,
}

impl Default for Loader {
    fn default() -> Loader {
        Loader::new()
    }
}

impl Loader {
    /// Before the first chunk.
    pub fn new() -> Loader {
        Loader {
            state: LoadPhase::Head,
            sequence: 0,
            rest: BytesMut::new(),
            last_seen: false,
            has_failed: false,
            watches: Watches::default(),
            verified: None,
            arrivals: None,
            feed_area: None,
            links: None,
        }
    }

    /// A loader that checks the order, count and checksums of the entries without keeping them. Its partition has no keys.
    #[doc(hidden)]
    pub fn verifying() -> Loader {
        Loader { verified: Some(0), ..Loader::new() }
    }

    /// A loader that keeps about `kept_bytes` of values in memory, if its owner runs [`Loader::plan_spill`] between the chunks.
    #[doc(hidden)]
    pub fn spilling(area: SpillArea, kept_bytes: u64) -> Loader {
        Loader { arrivals: Some(Arrivals::new(area, kept_bytes)), ..Loader::new() }
    }

    /// Lets the segments of a change feed move to `area` while they are loaded.
    #[doc(hidden)]
    #[must_use]
    pub fn with_feed_spills(self, area: Option<SpillArea>) -> Loader {
        Loader { feed_area: area, ..self }
    }

    /// Accepts a linked checkpoint, whose files are in `area`. The chunks must come from the node's own disk.
    #[doc(hidden)]
    #[must_use]
    pub fn with_links(self, area: Option<SpillArea>) -> Loader {
        Loader { links: Some(Box::new(LinkLoader::new(area))), ..self }
    }

    /// The files that the chunks have referred to, if they were those of a linked checkpoint. Call it after the last.
    #[doc(hidden)]
    pub fn take_linked_files(&mut self) -> Option<LinkedFiles> {
        self.links.take().map(|links| links.files)
    }

    /// The values that should be written before the next chunk.
    #[doc(hidden)]
    pub fn plan_spill(&mut self) -> Option<Spill> {
        let LoadPhase::Entries { store, .. } = &mut self.state else { return None };
        self.arrivals.as_mut()?.plan_spill(store)
    }

    /// Takes the result of that write. Returns what it has replaced, which may take long to free.
    #[doc(hidden)]
    pub fn finish_spill(&mut self, spilled: Spilled) -> Option<impl Send + use<>> {
        let LoadPhase::Entries { store, .. } = &mut self.state else { return None };
        store.finish_spill(spilled);
        Some(core::mem::take(&mut store.garbage)).filter(|garbage| !garbage.is_empty())
    }

    /// What state the snapshot has, once its first chunk is in.
    pub fn meta(&self) -> Option<SnapshotMeta> {
        match &self.state {
            LoadPhase::Entries { meta, .. } | LoadPhase::Ended { meta, .. } if !self.has_failed => {
                Some(*meta)
            }
            _ => None,
        }
    }

    /// What [`Partition::memory_bytes`] would be with the entries so far. O(1).
    #[doc(hidden)]
    pub fn memory_bytes(&self) -> u64 {
        match &self.state {
            LoadPhase::Head => 0,
            LoadPhase::Entries { store, .. } | LoadPhase::Ended { store, .. } => {
                store.contents.memory_bytes()
            }
        }
    }

    /// Takes the next chunk. O(its length), and of values that end in it.
    ///
    /// # Errors
    /// [`LoadError`]; the loader refuses all further chunks then.
    pub fn chunk(&mut self, chunk: Bytes) -> Result<(), LoadError> {
        let result = self.take(&chunk);
        if result.is_err() {
            self.has_failed = true;
        }
        result
    }

    /// The partition, after the last chunk.
    ///
    /// # Errors
    /// [`LoadError`] if chunks are missing or were refused.
    pub fn finish(self) -> Result<Partition, LoadError> {
        match self.state {
            _ if self.has_failed => Err(LoadError::Failed),
            LoadPhase::Ended { meta, mut store } if self.last_seen && self.rest.is_empty() => {
                store.watches = self.watches;
                Ok(Partition::restored(store, meta.applied_index, meta.applied_stamp_ms))
            }
            _ => Err(LoadError::Incomplete),
        }
    }

    fn take(&mut self, chunk: &[u8]) -> Result<(), LoadError> {
        if self.has_failed {
            return Err(LoadError::Failed);
        }
        if self.last_seen {
            return Err(LoadError::AfterEnd);
        }
        if chunk.len() < CHUNK_HEADER_BYTES || chunk.len() > MAX_CHUNK_BYTES {
            return Err(LoadError::ChunkLength);
        }
        let mut header = &chunk[..CHUNK_HEADER_BYTES];
        if header.get_u64_le() != xxh3_64(&chunk[CHECKSUM_BYTES..]) {
            return Err(LoadError::Checksum);
        }
        match header.get_u32_le() {
            MAGIC_1 | MAGIC_2 => self.links = None,
            MAGIC_3 if self.links.is_some() => {}
            _ => return Err(LoadError::Version),
        }
        if header.get_u32_le() != self.sequence {
            return Err(LoadError::Sequence);
        }
        self.last_seen = header.get_u8() == 1;
        self.sequence = self.sequence.checked_add(1).ok_or(LoadError::Sequence)?;
        self.rest.extend_from_slice(&chunk[CHUNK_HEADER_BYTES..]);
        self.understand()?;
        match self.last_seen && !matches!(self.state, LoadPhase::Ended { .. }) {
            true => Err(LoadError::Incomplete),
            false => Ok(()),
        }
    }

    /// Takes off `rest` all that is whole.
    fn understand(&mut self) -> Result<(), LoadError> {
        if let LoadPhase::Head = self.state {
            if self.rest.len() < META_BYTES {
                return Ok(());
            }
            self.state = head(self.rest.split_to(META_BYTES).freeze(), self.feed_area.as_ref())?;
        }
        while let LoadPhase::Entries { meta, store, expected, hash_sum } = &mut self.state {
            match self.rest.first() {
                None => return Ok(()),
                Some(&END) => {
                    if self.rest.len() < END_BYTES {
                        return Ok(());
                    }
                    let said = self.rest.split_to(END_BYTES).freeze().slice(1..).get_u64_le();
                    if said != *hash_sum || self.verified.unwrap_or(store.contents.len() as u64) != *expected
                    {
                        return Err(LoadError::Contents);
                    }
                    let LoadPhase::Entries { meta, store, .. } =
                        core::mem::replace(&mut self.state, LoadPhase::Head)
                    else {
                        unreachable!("just matched")
                    };
                    self.state = LoadPhase::Ended { meta, store };
                }
                Some(_) => {
                    check_lengths(&self.rest, meta.limits)?;
                    let Some(record) = Record::parse(&self.rest) else {
                        reserve_for_huge(&mut self.rest);
                        return Ok(());
                    };
                    let begins_entry =
                        record.tag != SECTION && !record.is_continuation() && !record.has_runs();
                    if let Some(arrivals) = self.arrivals.as_mut().filter(|_| begins_entry) {
                        store.allow_spills(&arrivals.area);
                        arrivals.begin_entry(record.key, store);
                    }
                    if record.tag == SECTION {
                        sections::load(store, &mut self.watches, record).ok_or(LoadError::Version)?;
                    } else if record.is_link() {
                        let loaded = self.links.as_mut().and_then(|links| links.load(record, store));
                        loaded.ok_or(LoadError::Entry)?;
                        *hash_sum = hash_sum.wrapping_add(record.hash());
                    } else if let Some(verified) = &mut self.verified {
                        *verified += u64::from(!record.is_continuation());
                        *hash_sum = hash_sum.wrapping_add(record.hash());
                    } else if record.tag == STRING && record.value.len() > PLAIN_VALUE_BYTES {
                        *hash_sum = hash_sum.wrapping_add(record.hash());
                        take_huge_string(&mut self.rest, store)?;
                        continue;
                    } else if (record.tag == STRING || store.changed_index.is_some()) && record.load(store) {
                        *hash_sum = hash_sum.wrapping_add(record.hash());
                    } else {
                        return Err(LoadError::Entry);
                    }
                    if store.contents.len() as u64 > *expected {
                        return Err(LoadError::Contents);
                    }
                    self.rest.advance(record.encoded_len());
                }
            }
        }
        if self.rest.is_empty() { Ok(()) } else { Err(LoadError::AfterEnd) }
    }
}

/// Loads the whole record at the start of `rest`, whose buffer becomes the string. A copy would hold up the main thread.
fn take_huge_string(rest: &mut BytesMut, store: &mut Store) -> Result<(), LoadError> {
    let buffer = core::mem::take(rest).freeze();
    let record =
        Record::parse(&buffer).filter(|record| store.find(record.key).is_none()).ok_or(LoadError::Entry)?;
    rest.extend_from_slice(&buffer[record.encoded_len()..]);
    let slot = Slot::of_buffer(buffer.slice(HEADER_BYTES..record.encoded_len()), record.key.len());
    store.replace(
        store.locate(record.key),
        record.key,
        Some(slot.with_deadline((record.number != 0).then_some(record.number))),
    );
    Ok(())
}

fn head(mut bytes: Bytes, feed_area: Option<&SpillArea>) -> Result<LoadPhase, LoadError> {
    let applied_index = bytes.get_u64_le();
    let applied_stamp_ms = bytes.get_u64_le();
    let mut hash_key = [0; 16];
    bytes.copy_to_slice(&mut hash_key);
    let limits = Limits { max_value_bytes: bytes.get_u32_le() };
    if limits.max_value_bytes > Limits::MAX_VALUE_BYTES {
        return Err(LoadError::Head);
    }
    let meta = SnapshotMeta { applied_index, applied_stamp_ms, hash_key, limits };
    let expected = bytes.get_u64_le();
    let mut store = Store::new(hash_key, limits);
    feed_area.into_iter().for_each(|area| store.feed.move_to(area));
    store.local.observe_time(applied_stamp_ms);
    store.local.loaded_ms = applied_stamp_ms;
    Ok(LoadPhase::Entries { meta, store, expected, hash_sum: 0 })
}

/// Refuses an oversize record by its header, before the rest is buffered.
fn check_lengths(bytes: &[u8], limits: Limits) -> Result<(), LoadError> {
    let Some(mut header) = bytes.get(..HEADER_BYTES) else { return Ok(()) };
    let max_value_bytes = if header.get_u8() == STRING {
        limits.string_bytes(true) as u32
    } else {
        2 * Limits::MAX_VALUE_BYTES
    };
    let fits = header.get_u32_le() <= Limits::MAX_VALUE_BYTES && header.get_u32_le() <= max_value_bytes;
    if fits { Ok(()) } else { Err(LoadError::Entry) }
}
