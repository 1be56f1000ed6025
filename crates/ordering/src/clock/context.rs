//! The dotted causal context.
//!
//! See N. Preguiça, C. Baquero, P. Almeida, V. Fonte, R. Gonçalves, "Dotted Version Vectors" (2010), and for
//! its use P. Almeida, A. Shoker, C. Baquero, "Delta State Replicated Data Types" (2018), section 7.2. The
//! papers keep a version vector and a cloud of separate dots. Here each replica's dots are a list of spans,
//! and the span that starts at 1 is its vector entry. A thousand consecutive dots are thus one span, and no
//! separate compaction step is needed.

use alloc::vec::Vec;
use core::fmt;

use bytes::Bytes;
use keypact_protocol::{DecodeError, Wire};

use super::{COUNTER_MAX, Dot, ReplicaId, VectorClock, decode_whole, varint};

/// The consecutive events `first..=last` of one replica.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Span {
    /// The replica that created the events.
    pub replica: ReplicaId,
    /// The counter of the first event, at least 1.
    pub first: u64,
    /// The counter of the last event, at least `first`.
    pub last: u64,
}

impl Span {
    /// The span that contains only `dot`.
    #[must_use]
    pub const fn of(dot: Dot) -> Span {
        Span { replica: dot.replica, first: dot.counter, last: dot.counter }
    }

    /// The number of events in the span.
    #[must_use]
    pub const fn count(&self) -> u64 {
        self.last - self.first + 1
    }

    /// Whether the span contains `dot`.
    #[must_use]
    pub fn contains(&self, dot: Dot) -> bool {
        self.replica == dot.replica && self.first <= dot.counter && dot.counter <= self.last
    }

    fn is_sound(&self) -> bool {
        self.first > 0 && self.first <= self.last
    }

    /// Whether `next`, which starts no earlier, overlaps or adjoins this span, so that they can be merged.
    fn reaches(&self, next: &Span) -> bool {
        self.replica == next.replica && next.first - 1 <= self.last
    }

    fn start(&self) -> (ReplicaId, u64) {
        (self.replica, self.first)
    }
}

/// A set of [`Dot`]s that records exactly which events were seen, even if they arrived out of order.
///
/// It is stored as sorted spans that neither overlap nor adjoin, so equal sets are equal values. With `s`
/// spans, a lookup takes O(log s); an insertion takes O(log s) if it extends a span and O(s) if it adds one;
/// and a union takes O(s1 + s2). A replica whose events have no gaps has one span, so `s` is usually the
/// number of replicas.
#[derive(Clone, PartialEq, Eq, Hash, Default)]
pub struct DotContext {
    spans: Vec<Span>,
}

impl DotContext {
    /// The empty set.
    #[must_use]
    pub const fn new() -> DotContext {
        DotContext { spans: Vec::new() }
    }

    /// Whether the set contains `dot`.
    #[must_use]
    #[inline]
    pub fn contains(&self, dot: Dot) -> bool {
        match self.before_or_at(dot.replica, dot.counter) {
            Some(at) => self.spans[at].contains(dot),
            None => false,
        }
    }

    /// Adds `dot`, and returns whether it was new.
    pub fn insert(&mut self, dot: Dot) -> bool {
        self.insert_span(Span::of(dot))
    }

    /// Adds all events of `span`, and returns whether any was new.
    ///
    /// # Panics
    /// If the span is empty or starts at 0.
    pub fn insert_span(&mut self, mut span: Span) -> bool {
        assert!(span.is_sound(), "a span is non-empty and starts above 0");
        let mut begin = match self.before_or_at(span.replica, span.first) {
            Some(at) if self.spans[at].reaches(&span) => at,
            Some(at) => at + 1,
            None => 0,
        };
        let mut end = begin;
        while let Some(held) = self.spans.get(end) {
            let joins = if held.start() <= span.start() { held.reaches(&span) } else { span.reaches(held) };
            if !joins {
                break;
            }
            if held.first <= span.first && span.last <= held.last {
                return false;
            }
            span.first = span.first.min(held.first);
            span.last = span.last.max(held.last);
            end += 1;
        }
        if begin == end {
            self.spans.insert(begin, span);
        } else {
            self.spans[begin] = span;
            begin += 1;
            self.spans.drain(begin..end);
        }
        let Span { replica, first, last } = span;
        assert!(self.contains(Dot { replica, counter: first }), "the span was inserted");
        assert!(self.contains(Dot { replica, counter: last }), "the span was inserted");
        true
    }

    /// Adds and returns the next event of `replica`, one after its highest counter. Only that replica may
    /// call this, or dots would collide.
    ///
    /// # Panics
    /// After 2^64 - 1 events.
    pub fn next(&mut self, replica: ReplicaId) -> Dot {
        let counter = self.max(replica).checked_add(1).expect("a replica has fewer than 2^64 events");
        let dot = Dot::new(replica, counter);
        let new = self.insert(dot);
        assert!(new, "the next dot is new");
        dot
    }

    /// The highest counter of `replica` in the set, or 0 if it has none. There may be gaps below it.
    #[must_use]
    pub fn max(&self, replica: ReplicaId) -> u64 {
        self.before_or_at(replica, u64::MAX).map_or(0, |at| match self.spans[at] {
            span if span.replica == replica => span.last,
            _ => 0,
        })
    }

    /// Adds all events of `other` (set union).
    pub fn merge(&mut self, other: &DotContext) {
        if other.spans.len() <= 2 {
            for &span in &other.spans {
                self.insert_span(span);
            }
            return;
        }
        let mut united: Vec<Span> = Vec::with_capacity(self.spans.len() + other.spans.len());
        let (mut left, mut right) = (self.spans.iter().peekable(), other.spans.iter().peekable());
        loop {
            let from_left = match (left.peek(), right.peek()) {
                (Some(a), Some(b)) => a.start() <= b.start(),
                (Some(_), None) => true,
                (None, Some(_)) => false,
                (None, None) => break,
            };
            let span = if from_left { left.next() } else { right.next() }.expect("the iterator was peeked");
            match united.last_mut() {
                Some(before) if before.reaches(span) => before.last = before.last.max(span.last),
                _ => united.push(*span),
            }
        }
        assert!(united.len() <= self.spans.len() + other.spans.len(), "merging adds no spans");
        self.spans = united;
        assert!(self.is_canonical(), "adjacent spans are merged");
    }

    /// The events that are in either set.
    #[must_use]
    pub fn union(&self, other: &DotContext) -> DotContext {
        let mut union = self.clone();
        union.merge(other);
        union
    }

    /// Whether this set is a superset of `other`.
    #[must_use]
    pub fn contains_all(&self, other: &DotContext) -> bool {
        other.spans.iter().all(|span| {
            let held = self.before_or_at(span.replica, span.first).map(|at| &self.spans[at]);
            held.is_some_and(|held| held.replica == span.replica && held.last >= span.last)
        })
    }

    /// The events that are in this set but not in `other`.
    #[must_use]
    pub fn difference(&self, other: &DotContext) -> DotContext {
        let mut rest: Vec<Span> = Vec::new();
        let mut theirs = other.spans.iter().peekable();
        for span in &self.spans {
            let mut first = span.first;
            // A span of `other` that ends before this one starts cannot overlap later ones either.
            while theirs.next_if(|cut| (cut.replica, cut.last) < (span.replica, first)).is_some() {}
            while let Some(cut) = theirs.peek().filter(|cut| cut.start() <= (span.replica, span.last)) {
                if cut.first > first {
                    rest.push(Span { replica: span.replica, first, last: cut.first - 1 });
                }
                if cut.last >= span.last {
                    first = 0;
                    break;
                }
                first = cut.last + 1;
                theirs.next();
            }
            if first > 0 {
                rest.push(Span { replica: span.replica, first, last: span.last });
            }
        }
        let rest = DotContext { spans: rest };
        assert!(self.contains_all(&rest), "a difference is a subset");
        rest
    }

    /// The events that are in both sets.
    #[must_use]
    pub fn intersection(&self, other: &DotContext) -> DotContext {
        let both = self.difference(&self.difference(other));
        assert!(other.contains_all(&both), "an intersection is a subset of both");
        both
    }

    /// Whether the two sets have an event in common.
    #[must_use]
    #[doc(alias = "intersects")]
    pub fn meets(&self, other: &DotContext) -> bool {
        !self.intersection(other).is_empty()
    }

    /// Whether the set has no gaps, and so is equivalent to a vector clock.
    #[must_use]
    pub fn is_compact(&self) -> bool {
        self.spans.iter().all(|span| span.first == 1)
    }

    /// The gap-free prefix of each replica's events, as a vector clock.
    #[must_use]
    pub fn vector(&self) -> VectorClock {
        let compact = self.spans.iter().filter(|span| span.first == 1);
        let vector: VectorClock = compact.map(|span| (span.replica, span.last)).collect();
        assert!(vector.len() <= self.spans.len(), "a replica has at most one prefix");
        vector
    }

    /// The spans that follow a gap: everything that [`DotContext::vector`] omits.
    pub fn beyond_gaps(&self) -> impl Iterator<Item = Span> + '_ {
        self.spans.iter().copied().filter(|span| span.first > 1)
    }

    /// All spans, sorted by replica and first counter.
    pub fn spans(&self) -> impl ExactSizeIterator<Item = Span> + '_ {
        self.spans.iter().copied()
    }

    /// All dots in order. This expands every span, so it can yield very many items.
    pub fn dots(&self) -> impl Iterator<Item = Dot> + '_ {
        self.spans
            .iter()
            .flat_map(|span| (span.first..=span.last).map(|counter| Dot { replica: span.replica, counter }))
    }

    /// The number of events in the set, saturating at `u64::MAX`.
    #[must_use]
    pub fn dot_count(&self) -> u64 {
        self.spans.iter().fold(0, |sum, span| span.count().saturating_add(sum))
    }

    /// The number of spans, which determines the size in memory and on the wire.
    #[must_use]
    pub fn span_count(&self) -> usize {
        self.spans.len()
    }

    /// Whether the set has no events.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.spans.is_empty()
    }

    /// The length of the encoding, in bytes.
    #[must_use]
    pub fn encoded_len(&self) -> usize {
        let mut bytes = varint::len(self.spans.len() as u64);
        let mut before = None;
        for span in &self.spans {
            let (step, gap) = steps(before, span);
            bytes += varint::len(step) + varint::len(gap) + varint::len(span.last - span.first);
            before = Some(span);
        }
        assert!(bytes > 2 * self.spans.len(), "a span takes at least three bytes");
        bytes
    }

    /// Decodes a context from the front of `bytes` and advances past it.
    ///
    /// # Errors
    /// Fails if the encoding is invalid or a counter exceeds [`COUNTER_MAX`].
    pub fn take(bytes: &mut Bytes) -> Result<DotContext, DecodeError> {
        let beyond = DecodeError::new("dots below 2^63");
        let count = varint::take_count(bytes, 3)?;
        assert!(count <= bytes.len(), "the input bounds the allocation");
        let mut spans: Vec<Span> = Vec::with_capacity(count);
        for _ in 0..count {
            let (step, gap, length) = (varint::take(bytes)?, varint::take(bytes)?, varint::take(bytes)?);
            let (replica, reached) = match spans.last() {
                None => (step, 0),
                // At least one event is missing between two spans of the same replica.
                Some(before) if step == 0 => (before.replica.0, before.last.checked_add(1).ok_or(beyond)?),
                Some(before) => (before.replica.0.checked_add(step).ok_or(beyond)?, 0),
            };
            let first = reached.checked_add(1).and_then(|next| next.checked_add(gap)).ok_or(beyond)?;
            let last = first.checked_add(length).filter(|last| *last <= COUNTER_MAX).ok_or(beyond)?;
            spans.push(Span { replica: ReplicaId(replica), first, last });
        }
        let context = DotContext { spans };
        assert!(context.is_canonical(), "decoded spans are canonical");
        Ok(context)
    }

    /// The index of the last span that starts at or before this event.
    fn before_or_at(&self, replica: ReplicaId, counter: u64) -> Option<usize> {
        self.spans.partition_point(|span| span.start() <= (replica, counter)).checked_sub(1)
    }

    fn is_canonical(&self) -> bool {
        self.spans.iter().all(Span::is_sound)
            && self.spans.is_sorted_by(|a, b| a.start() < b.start() && !a.reaches(b))
    }
}

/// Delta-encodes the start of `span` relative to the previous span: the increase in replica ID, and the
/// number of missing events beyond the minimum gap.
fn steps(before: Option<&Span>, span: &Span) -> (u64, u64) {
    match before {
        None => (span.replica.0, span.first - 1),
        Some(before) if before.replica == span.replica => (0, span.first - before.last - 2),
        Some(before) => (span.replica.0 - before.replica.0, span.first - 1),
    }
}

impl From<&VectorClock> for DotContext {
    fn from(clock: &VectorClock) -> DotContext {
        let spans = clock.iter().map(|(replica, last)| Span { replica, first: 1, last });
        let context = DotContext { spans: spans.collect() };
        assert!(context.is_canonical() && context.is_compact(), "a vector has no gaps");
        context
    }
}

impl FromIterator<Dot> for DotContext {
    /// Collects dots in any order. O(n log n).
    fn from_iter<I: IntoIterator<Item = Dot>>(dots: I) -> DotContext {
        dots.into_iter().map(Span::of).collect()
    }
}

impl FromIterator<Span> for DotContext {
    /// Collects spans in any order. They may overlap.
    ///
    /// # Panics
    /// If a span is empty or starts at 0.
    fn from_iter<I: IntoIterator<Item = Span>>(spans: I) -> DotContext {
        let mut sorted: Vec<Span> = spans.into_iter().collect();
        sorted.sort_unstable_by_key(Span::start);
        let mut spans: Vec<Span> = Vec::new();
        for span in sorted {
            assert!(span.is_sound(), "a span is non-empty and starts above 0");
            match spans.last_mut() {
                Some(before) if before.reaches(&span) => before.last = before.last.max(span.last),
                _ => spans.push(span),
            }
        }
        assert!(spans.is_sorted_by(|a, b| a.start() < b.start()), "the spans are still sorted");
        DotContext { spans }
    }
}

impl Wire for DotContext {
    fn encode(&self, out: &mut Vec<u8>) {
        assert!(self.is_canonical(), "encoded spans are canonical");
        varint::put(self.spans.len() as u64, out);
        let mut before = None;
        for span in &self.spans {
            let (step, gap) = steps(before, span);
            varint::put(step, out);
            varint::put(gap, out);
            varint::put(span.last - span.first, out);
            before = Some(span);
        }
    }

    fn decode(bytes: Bytes) -> Result<DotContext, DecodeError> {
        decode_whole(bytes, DotContext::take)
    }
}

impl fmt::Debug for DotContext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("{")?;
        for (at, span) in self.spans.iter().enumerate() {
            write!(f, "{}{}:{}", if at == 0 { "" } else { " " }, span.replica, span.first)?;
            if span.last > span.first {
                write!(f, "..{}", span.last)?;
            }
        }
        f.write_str("}")
    }
}

impl fmt::Display for DotContext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}
