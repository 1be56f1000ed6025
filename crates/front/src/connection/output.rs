//! A connection's unsent replies. Small ones are encoded at once. Large ones are encoded as the client reads them, so they
//! neither stall the event loop nor copy the data that they share with the store.

use std::collections::VecDeque;
use std::fmt::Write;
use std::{mem, vec};

use bytes::{Buf, Bytes, BytesMut};
use keypact_resp::{Value, Version};

/// A buffer takes no further reply beyond this length.
const BUFFER_BYTES: usize = 256 << 10;
/// Replies up to this size are encoded at once.
const SMALL_BYTES: usize = 32 << 10;
/// So are the elements of a large reply up to this size.
const ITEM_BYTES: usize = 4 << 10;
/// An empty buffer up to this capacity is reused.
const KEPT_BYTES: usize = 64 << 10;
/// Estimated bytes of one value's framing.
pub(super) const FRAMING_BYTES: usize = 16;
/// The elements from which a large reply's length is estimated.
const SAMPLES: usize = 4_096;
/// The samples that each sampled row of a table gets, so that none of its columns is missed.
const ROW_SAMPLES: usize = 32;
/// A reply that is being sent to an evicted client is finished only within these bounds.
const CUT_PARTS_MAX: usize = 32 << 10;
const CUT_BYTES_MAX: usize = 17 << 20;

enum Queued {
    Encoded(BytesMut),
    Large { value: Value, version: Version, bytes: usize },
}

/// What remains of the large reply that is being encoded.
enum Part {
    Value(Value),
    Raw(Bytes),
    Items(vec::IntoIter<Value>),
    Pairs(vec::IntoIter<(Value, Value)>),
}

/// Sent in this order: `buffer`, `parts` from the top of the stack, `queue`.
#[derive(Default)]
pub struct Output {
    buffer: BytesMut,
    parts: Vec<Part>,
    parts_version: Version,
    parts_bytes: usize,
    queue: VecDeque<Queued>,
    queue_bytes: usize,
    /// The memory of the large reply in `parts`. Little of it is freed before all of it is sent.
    parts_memory_bytes: usize,
    /// What the large replies in `queue` take beyond their length.
    queue_overhead_bytes: usize,
}

/// Things that take long to free.
pub(crate) type Garbage = Vec<Box<dyn Send>>;

/// Frees a reply that will not be sent, or leaves a large one to a worker.
pub(crate) fn discard(value: Value, garbage: &mut Garbage) {
    if reply_bytes(&value) > BUFFER_BYTES {
        garbage.push(Box::new(value));
    }
}

/// The approximate encoded length of a reply. Takes bounded time: beyond [`SMALL_BYTES`] it is estimated from samples.
#[inline]
pub(crate) fn reply_bytes(value: &Value) -> usize {
    match value {
        Value::Array(_) | Value::Set(_) | Value::Push(_) | Value::Map(_) => {
            let mut left = SMALL_BYTES;
            match fits(value, &mut left) {
                Some(()) => SMALL_BYTES - left,
                None => estimate(value, SAMPLES).max(SMALL_BYTES + 1),
            }
        }
        _ => own_bytes(value),
    }
}

/// Without the elements of an aggregate.
#[inline]
fn own_bytes(value: &Value) -> usize {
    FRAMING_BYTES
        + match value {
            Value::Bulk(text) | Value::Status(text) | Value::Verbatim { text, .. } => text.len(),
            Value::Bulks(bulks) => bulks.text().len(),
            _ => 0,
        }
}

/// Subtracts the value's length from `left`, and stops if that does not suffice.
fn fits(value: &Value, left: &mut usize) -> Option<()> {
    *left = left.checked_sub(own_bytes(value))?;
    match value {
        Value::Array(items) | Value::Set(items) | Value::Push(items) => {
            items.iter().try_for_each(|item| fits(item, left))
        }
        Value::Map(pairs) => {
            pairs.iter().try_for_each(|(key, value)| fits(key, left).and_then(|()| fits(value, left)))
        }
        _ => Some(()),
    }
}

/// Looks at about `samples` scalars.
fn estimate(value: &Value, samples: usize) -> usize {
    fn extrapolate<T>(items: &[T], samples: usize, each: usize, bytes: impl Fn(&T, usize) -> usize) -> usize {
        // An odd step meets both the fields and the values of a flat list of pairs.
        let step = items.len().div_ceil((samples / each).max(1)) | 1;
        let taken = items.iter().step_by(step);
        let count = taken.len().max(1);
        let taken_bytes: usize = taken.map(|item| bytes(item, samples / count)).sum();
        taken_bytes.saturating_mul(items.len()) / count
    }
    own_bytes(value)
        + match value {
            Value::Array(items) | Value::Set(items) | Value::Push(items) => {
                let is_table = matches!(items.first(), Some(Value::Array(_) | Value::Map(_)));
                extrapolate(items, samples, if is_table { ROW_SAMPLES } else { 1 }, estimate)
            }
            Value::Map(pairs) => extrapolate(pairs, samples, 1, |(key, value), samples| {
                estimate(key, samples / 2) + estimate(value, samples / 2)
            }),
            _ => 0,
        }
}

/// What a large reply takes in memory beyond its length. The first element of an aggregate stands for all.
fn structure_bytes(value: &Value) -> usize {
    match value {
        Value::Array(items) | Value::Set(items) | Value::Push(items) => {
            let first = items.first().map_or(0, structure_bytes);
            // A large first element, as in the reply to a transaction, is unlike the others.
            items.len() * size_of::<Value>() + if first > ITEM_BYTES { first } else { items.len() * first }
        }
        Value::Map(pairs) => 2 * pairs.len() * size_of::<Value>(),
        _ => 0,
    }
}

impl Output {
    /// The memory that it takes beyond [`Output::len`].
    #[inline]
    pub(crate) fn overhead_bytes(&self) -> usize {
        let spare_bytes = self.buffer.capacity() - self.buffer.len();
        spare_bytes + (self.parts_memory_bytes - self.parts_bytes) + self.queue_overhead_bytes
    }

    /// Approximate bytes that are not sent yet.
    #[inline]
    pub(crate) fn len(&self) -> usize {
        self.buffer.len() + self.parts_bytes + self.queue_bytes
    }

    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.buffer.is_empty() && !self.has_backlog()
    }

    #[inline]
    fn has_backlog(&self) -> bool {
        !self.parts.is_empty() || !self.queue.is_empty()
    }

    pub(super) fn layout(&self) -> (usize, usize, usize) {
        (self.buffer.len(), self.buffer.capacity(), self.queue.len())
    }

    /// Appends a reply of [`reply_bytes`] `bytes`.
    #[inline]
    pub(super) fn push(&mut self, value: Value, version: Version, bytes: usize) {
        if bytes > SMALL_BYTES {
            self.queue_bytes += bytes;
            self.queue_overhead_bytes += structure_bytes(&value);
            self.queue.push_back(Queued::Large { value, version, bytes });
        } else if self.buffer_takes_reply() {
            value.encode(version, &mut self.buffer);
        } else {
            self.enqueue_small(&value, version, bytes);
        }
    }

    /// Appends a short bulk string, unless it would have to be queued. Returns whether it did.
    #[inline]
    pub(super) fn try_push_bulk(&mut self, text: &[u8]) -> bool {
        let is_taken = self.buffer_takes_reply();
        if is_taken {
            keypact_resp::encode_bulk(text, &mut self.buffer);
        }
        is_taken
    }

    #[inline]
    fn buffer_takes_reply(&self) -> bool {
        self.buffer.len() < BUFFER_BYTES && !self.has_backlog()
    }

    /// Appends bytes that are not RESP.
    pub(super) fn push_raw(&mut self, bytes: Bytes) {
        self.queue_bytes += bytes.len();
        self.queue.push_back(Queued::Encoded(bytes.into()));
    }

    fn enqueue_small(&mut self, value: &Value, version: Version, bytes: usize) {
        let has_capacity = |last: &BytesMut| last.len() < BUFFER_BYTES - SMALL_BYTES;
        if !matches!(self.queue.back(), Some(Queued::Encoded(last)) if has_capacity(last)) {
            // Behind a full buffer, long replies will probably fill this one too. Growing it would copy them again.
            let will_fill = self.buffer.len() >= BUFFER_BYTES
                && bytes > ITEM_BYTES
                && !matches!(self.queue.back(), Some(Queued::Large { .. }));
            let capacity = if will_fill { BUFFER_BYTES } else { 0 };
            self.queue.push_back(Queued::Encoded(BytesMut::with_capacity(capacity)));
        }
        if let Some(Queued::Encoded(last)) = self.queue.back_mut() {
            let before = last.len();
            value.encode(version, last);
            self.queue_bytes += last.len() - before;
        }
    }

    /// The next bytes to send.
    #[inline]
    pub fn front(&self) -> &[u8] {
        &self.buffer
    }

    /// Removes bytes that were sent.
    #[inline]
    pub fn advance(&mut self, bytes: usize) {
        if bytes < self.buffer.len() {
            return self.buffer.advance(bytes);
        }
        self.buffer.clear();
        // Reclaiming succeeds only if the allocation is larger than those that are kept.
        if !self.has_backlog() && self.buffer.try_reclaim(KEPT_BYTES + 1) {
            *self = Output::default();
        }
    }

    /// Takes the rest of the replies that are begun; `None` if encoding it would take long.
    pub(super) fn cut_short(&mut self) -> Option<BytesMut> {
        for _ in 0..CUT_PARTS_MAX {
            let Some(part) = self.parts.pop() else { return Some(mem::take(&mut self.buffer)) };
            self.encode_part(part);
            if self.buffer.len() > CUT_BYTES_MAX {
                break;
            }
        }
        None
    }

    /// Frees it, or leaves that to a worker if it has large replies.
    pub(super) fn discard(self, garbage: &mut Garbage) {
        if self.has_backlog() {
            garbage.push(Box::new(self));
        }
    }

    /// Refills an empty [`Output::front`].
    pub(super) fn fill(&mut self) {
        if !self.buffer.is_empty() {
            return;
        }
        while self.buffer.len() < BUFFER_BYTES {
            if let Some(part) = self.parts.pop() {
                self.encode_part(part);
                continue;
            }
            match self.queue.pop_front() {
                None => break,
                Some(Queued::Encoded(encoded)) => {
                    self.queue_bytes -= encoded.len();
                    self.buffer.unsplit(encoded);
                }
                Some(Queued::Large { value, version, bytes }) => {
                    let overhead_bytes = structure_bytes(&value);
                    self.queue_bytes -= bytes;
                    self.queue_overhead_bytes -= overhead_bytes;
                    self.parts_memory_bytes = bytes + overhead_bytes;
                    self.parts_version = version;
                    self.parts_bytes = bytes;
                    self.parts.push(Part::Value(value));
                }
            }
        }
        if self.parts.is_empty() {
            self.parts_bytes = 0;
            self.parts_memory_bytes = 0;
        } else {
            // The length of a large reply is an estimate, and may be too low.
            self.parts_bytes = self.parts_bytes.saturating_sub(self.buffer.len());
        }
    }

    fn encode_part(&mut self, part: Part) {
        match part {
            Part::Value(value) => self.encode_value(value),
            Part::Raw(mut raw) => {
                let piece = raw.split_to(raw.len().min(BUFFER_BYTES));
                self.buffer.extend_from_slice(&piece);
                if !raw.is_empty() {
                    self.parts.push(Part::Raw(raw));
                }
            }
            Part::Items(mut items) => {
                while let Some(item) = items.next() {
                    let mut left = ITEM_BYTES;
                    if self.buffer.len() >= BUFFER_BYTES || fits(&item, &mut left).is_none() {
                        self.parts.push(Part::Items(items));
                        return self.encode_value(item);
                    }
                    item.encode(self.parts_version, &mut self.buffer);
                }
            }
            Part::Pairs(mut pairs) => {
                let Some((key, value)) = pairs.next() else { return };
                self.parts.extend([Part::Pairs(pairs), Part::Value(value)]);
                self.encode_value(key);
            }
        }
    }

    fn encode_value(&mut self, value: Value) {
        let is_resp3 = self.parts_version == Version::Resp3;
        let (kind, length, rest) = match value {
            Value::Bulk(text) if text.len() > SMALL_BYTES => {
                self.parts.push(Part::Raw(Bytes::from_static(b"\r\n")));
                ('$', text.len(), Part::Raw(text))
            }
            Value::Set(items) if is_resp3 => ('~', items.len(), Part::Items(items.into_iter())),
            Value::Push(items) if is_resp3 => ('>', items.len(), Part::Items(items.into_iter())),
            Value::Array(items) | Value::Set(items) | Value::Push(items) => {
                ('*', items.len(), Part::Items(items.into_iter()))
            }
            Value::Map(pairs) if is_resp3 => ('%', pairs.len(), Part::Pairs(pairs.into_iter())),
            Value::Map(pairs) => ('*', 2 * pairs.len(), Part::Pairs(pairs.into_iter())),
            Value::Bulks(bulks) => return self.parts.push(Part::Raw(bulks.into_reply().freeze())),
            small => return small.encode(self.parts_version, &mut self.buffer),
        };
        write!(self.buffer, "{kind}{length}\r\n").expect("the buffer grows");
        self.parts.push(rest);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_estimate_of_a_table_covers_all_columns() {
        let mut row = vec![Value::Null; 8];
        row[2] = Value::bulk(vec![b'v'; 4_000]);
        let table = Value::Array(vec![Value::Array(row); 5_000]);
        assert_eq!(reply_bytes(&table), FRAMING_BYTES + 5_000 * (9 * FRAMING_BYTES + 4_000));
    }

    fn replies() -> Vec<Value> {
        let large = Value::bulk(vec![b'v'; 1 << 20]);
        let mut bulks = keypact_resp::Bulks::default();
        bulks.push(&vec![b'k'; 600_000]);
        let nested = vec![Value::NullArray, large.clone(), Value::Array(Vec::new()), Value::Double(1.5)];
        let mut replies = vec![
            Value::ok(),
            large.clone(),
            Value::Null,
            Value::Map(vec![(large, Value::Set(nested.clone())), (Value::Integer(1), Value::Bulks(bulks))]),
            Value::Push(nested),
            Value::Array((0..50_000).map(Value::Integer).collect()),
        ];
        replies.extend((0..50_000).map(Value::Integer));
        replies
    }

    #[test]
    fn a_length_is_exact_for_small_replies_and_close_for_large_ones() {
        let pairs = |count: usize| {
            Value::Array((0..2 * count).map(|at| Value::bulk(vec![0; at % 2 * 100])).collect())
        };
        assert_eq!(reply_bytes(&pairs(10)), 16 + 10 * 132);
        let nested =
            Value::Array(vec![Value::ok(), pairs(50_000), Value::Map(vec![(Value::ok(), pairs(50_000))])]);
        for (value, bytes) in
            [(pairs(4_096), 4_096 * 132), (pairs(100_000), 13_200_000), (nested, 13_200_000)]
        {
            assert!(reply_bytes(&value).abs_diff(bytes) < bytes / 50, "{} for {bytes}", reply_bytes(&value));
        }
    }

    #[test]
    fn incremental_encoding_gives_the_same_bytes_in_bounded_memory() {
        for (version, piece) in [(Version::Resp2, usize::MAX), (Version::Resp3, 7_001)] {
            let mut output = Output::default();
            let mut expected = BytesMut::new();
            let mut sent = Vec::new();
            for value in replies() {
                value.encode(version, &mut expected);
                let bytes = reply_bytes(&value);
                output.push(value, version, bytes);
            }
            while !output.is_empty() {
                output.fill();
                assert!(output.front().len() <= 2 * BUFFER_BYTES);
                let bytes = piece.min(output.front().len());
                sent.extend_from_slice(&output.front()[..bytes]);
                output.advance(bytes);
            }
            assert!(sent == expected);
            assert_eq!(output.len(), 0);
            assert!(output.overhead_bytes() <= KEPT_BYTES);
            assert!(!output.buffer.try_reclaim(KEPT_BYTES + 1), "a large buffer is released");
        }
    }
}
