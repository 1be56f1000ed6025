//! The streams that have recently written to a partition, and the replies that their routers may still ask for.
//!
//! Invariant: a stream is forgotten only by an [`expire_replies`](crate::entry::once::expire_replies) entry, never by a stamp. Stamps step forward
//! when a majority's clocks are set, and a resent write would then run again.

use bytes::Bytes;
use hashbrown::HashTable;
use keypact_resp::{Value, binary};
use smallvec::SmallVec;

use super::replies::Replies;
use super::{OVERTAKEN, READ_LOST, REPLY_LOST, Sequence};
use crate::commands::internal::LOOK_UP;
use crate::containers::{Item, packed, u64_at};
use crate::{Command, prefetch};

/// A write's reply of this size is always kept.
const SMALL_REPLY_BYTES: usize = 256;
/// A larger one is kept only while all replies of writes fit in this.
const REPLY_BYTES_MAX: usize = 32 << 20;
/// All replies of reads fit in this.
const READ_BYTES_MAX: usize = 8 << 20;

#[derive(Default)]
struct Stream {
    id: u64,
    /// The position of the last write that was applied.
    last_position: u64,
    /// The serial number of its last change, by which it expires.
    serial: u64,
    writes: Replies,
    reads: Replies,
}

#[derive(Default)]
pub(crate) struct Table {
    /// With many partitions, few of these are in the processor's cache, and a tree would miss it at each level.
    streams: HashTable<Stream>,
    sizes: Sizes,
}

#[derive(Default, PartialEq, Eq)]
struct Sizes {
    write_bytes: usize,
    read_bytes: usize,
}

/// One stream, while a command of it is applied.
pub(super) struct Entry<'a> {
    stream: &'a mut Stream,
    sizes: &'a mut Sizes,
}

/// A folded multiplication. Nodes choose the ids, and no result depends on the order of the table.
#[inline]
fn hash(id: u64) -> u64 {
    let product = u128::from(id) * 0x9e37_79b9_7f4a_7c15;
    (product >> 64) as u64 ^ product as u64
}

fn decode(reply: &[u8]) -> Option<Value> {
    binary::decode(Bytes::copy_from_slice(reply))
}

#[inline]
fn find_or_add(streams: &mut HashTable<Stream>, id: u64) -> &mut Stream {
    let entry = streams.entry(hash(id), |stream| stream.id == id, |stream| hash(stream.id));
    entry.or_insert_with(|| Stream { id, ..Stream::default() }).into_mut()
}

impl Stream {
    #[inline]
    fn reply_if_passed(&self, sequence: &Sequence, command: &Command) -> Option<Value> {
        (sequence.position() <= self.last_position).then(|| self.kept_reply(sequence, command))
    }

    #[cold]
    fn kept_reply(&self, sequence: &Sequence, command: &Command) -> Value {
        if !command.spec().is_write() {
            return self.reads.find(sequence.position()).and_then(decode).unwrap_or(READ_LOST.into());
        }
        match self.writes.find(sequence.position()) {
            Some(reply) => decode(reply).unwrap_or(REPLY_LOST.into()),
            None if command.id() == LOOK_UP => super::refusal_of(command.arguments()).into(),
            None => OVERTAKEN.into(),
        }
    }
}

impl Entry<'_> {
    /// The reply if the command has run, or if running it now would put it after a later write.
    #[inline]
    pub(super) fn reply_if_passed(&self, sequence: &Sequence, command: &Command) -> Option<Value> {
        self.stream.reply_if_passed(sequence, command)
    }

    pub(super) fn renew(&mut self, serial: u64) {
        self.stream.serial = serial;
    }

    #[inline]
    pub(super) fn keep_reply(&mut self, sequence: &Sequence, reply: &Value, serial: u64) {
        self.keep(sequence, binary::size(reply), serial, |out| binary::encode(reply, out));
    }

    pub(super) fn keep_encoded_reply(&mut self, sequence: &Sequence, reply: &[u8], serial: u64) {
        if sequence.position() > self.stream.last_position {
            self.keep(sequence, reply.len(), serial, |out| out.extend_from_slice(reply));
        }
    }

    #[inline]
    fn keep(&mut self, sequence: &Sequence, bytes: usize, serial: u64, encode: impl FnOnce(&mut Vec<u8>)) {
        let fits = bytes <= SMALL_REPLY_BYTES || self.sizes.write_bytes + bytes <= REPLY_BYTES_MAX;
        (self.stream.last_position, self.stream.serial) = (sequence.position(), serial);
        self.sizes.write_bytes += self.stream.writes.push(sequence.position(), |out| {
            if fits {
                encode(out);
            }
        });
    }

    /// A read that is carried twice keeps its first reply, which [`Replies::find`] meets first.
    pub(super) fn keep_read(&mut self, position: u64, reply: &Value) {
        if position > self.stream.last_position
            && self.sizes.read_bytes + binary::size(reply) <= READ_BYTES_MAX
        {
            self.sizes.read_bytes += self.stream.reads.push(position, |out| binary::encode(reply, out));
        }
    }
}

impl Table {
    /// Finds or adds the command's stream, and removes the replies that its router has received.
    #[inline]
    pub(super) fn stream(&mut self, sequence: &Sequence) -> Entry<'_> {
        let stream = find_or_add(&mut self.streams, sequence.stream);
        let first = sequence.first_unanswered();
        self.sizes.write_bytes -=
            if first > stream.last_position { stream.writes.clear() } else { stream.writes.trim(first) };
        self.sizes.read_bytes -= stream.reads.trim(first);
        Entry { stream, sizes: &mut self.sizes }
    }

    /// Requests these streams and their replies for the processor's cache. A stream with a similar hash may take the place of one.
    #[inline]
    pub(crate) fn prefetch(&self, ids: impl Iterator<Item = u64>) {
        let candidates = ids.filter_map(|id| self.streams.iter_hash(hash(id)).next());
        let streams: SmallVec<[&Stream; 16]> =
            candidates.inspect(|stream| prefetch::value(*stream)).collect();
        for stream in streams {
            stream.writes.prefetch();
        }
    }

    fn find(&self, sequence: &Sequence) -> Option<&Stream> {
        self.streams.find(hash(sequence.stream), |stream| stream.id == sequence.stream)
    }

    pub(crate) fn has_passed(&self, sequence: &Sequence) -> bool {
        self.find(sequence).is_some_and(|stream| sequence.position() <= stream.last_position)
    }

    /// See [`Entry::reply_if_passed`].
    pub(crate) fn reply_if_passed(&self, sequence: &Sequence, command: &Command) -> Option<Value> {
        self.find(sequence)?.reply_if_passed(sequence, command)
    }

    /// The size of the kept reply to a write; 0 if there is none.
    pub(crate) fn reply_bytes(&self, sequence: &Sequence) -> usize {
        self.find(sequence).and_then(|stream| stream.writes.find(sequence.position())).map_or(0, <[u8]>::len)
    }

    /// The size of all kept replies.
    pub(crate) fn bytes(&self) -> usize {
        self.sizes.write_bytes + self.sizes.read_bytes
    }

    pub(crate) fn len(&self) -> usize {
        self.streams.len()
    }

    /// Forgets the streams that have not changed since this serial number. O(streams).
    pub(crate) fn expire(&mut self, through: u64) {
        self.streams.retain(|stream| stream.serial > through);
        self.streams.shrink_to(2 * self.streams.len(), |stream| hash(stream.id));
        self.sizes = self.measure();
    }

    fn measure(&self) -> Sizes {
        let sum = |of: fn(&Stream) -> &Replies| self.streams.iter().map(|it| of(it).as_bytes().len()).sum();
        Sizes { write_bytes: sum(|stream| &stream.writes), read_bytes: sum(|stream| &stream.reads) }
    }

    /// The snapshot's section, unless it would be empty. Each stream is an item: its id, last position and serial number, and its replies.
    pub(crate) fn encode(&self) -> Option<Vec<u8>> {
        let mut section = Vec::new();
        let mut streams: Vec<&Stream> = self.streams.iter().collect();
        streams.sort_unstable_by_key(|stream| stream.id);
        for stream in streams {
            let numbers = [stream.id, stream.last_position, stream.serial].map(u64::to_be_bytes);
            packed::push(&mut section, (numbers.as_flattened(), stream.writes.as_bytes()));
        }
        (!section.is_empty()).then_some(section)
    }

    /// The inverse of [`Table::encode`].
    pub(crate) fn load<'a>(items: impl Iterator<Item = Item<'a>>) -> Option<Table> {
        let mut table = Table::default();
        for (numbers, replies) in items {
            let [id, last_position, serial] = [0, 8, 16].map(|offset| u64_at(numbers, offset));
            *find_or_add(&mut table.streams, id) = Stream {
                id,
                last_position,
                serial,
                writes: Replies::load(replies)?,
                reads: Replies::default(),
            };
        }
        table.sizes = table.measure();
        Some(table)
    }

    pub(crate) fn assert_invariants(&self) {
        assert!(self.sizes == self.measure(), "the kept replies are counted");
        for stream in &self.streams {
            let positions = stream.writes.iter().map(|(position, _)| position);
            let end = stream.last_position.saturating_add(1);
            assert!(positions.chain([end]).is_sorted_by(|a, b| a < b), "writes are applied in order");
        }
    }
}
