//! A leaf holds packed items, and the offset at which each starts.

use super::*;
use crate::account::meter;

/// A leaf's buffer grows in steps of this size, which bounds its unused space.
const GROWTH_BYTES: usize = 256;
/// A smaller buffer doubles from this size, because even a hash with one field is paged if the field has a deadline.
const MIN_LEAF_BYTES: usize = 64;
/// A split fills its pages up to this size.
const SPLIT_BYTES: usize = PAGE_BYTES * 5 / 8;
const CACHE_LINE_BYTES: usize = 64;
/// How much of a leaf a search loads on each side of its guess.
const PREFETCH_BYTES: usize = 4 * CACHE_LINE_BYTES;

#[derive(Default)]
pub(super) struct Leaf {
    pub(super) data: Vec<u8>,
    pub(super) starts: Vec<u16>,
}

impl Clone for Leaf {
    /// A leaf is copied when a write finds it shared, as with an undo log. The copy has spare capacity, or that write would copy it again.
    fn clone(&self) -> Leaf {
        meter::retain(self.data.len() + size_of_val(&self.starts[..]));
        let mut data =
            Vec::with_capacity(self.data.len().next_multiple_of(GROWTH_BYTES).min(self.data.capacity()));
        data.extend_from_slice(&self.data);
        let mut starts = Vec::with_capacity(self.starts.len() + 1);
        starts.extend_from_slice(&self.starts);
        Leaf { data, starts }
    }
}

impl Leaf {
    /// Searches exponentially from `guess`, which touches fewer cache lines, and bisects once the key is bracketed.
    #[inline(always)]
    pub(super) fn search(&self, key: &[u8], guess: Option<usize>) -> (usize, Option<&[u8]>) {
        let (mut low, mut high) = (0, self.starts.len());
        self.prefetch_around(guess.unwrap_or(high / 2));
        let (mut at, mut step) = (guess.unwrap_or(high), 2);
        while (low..high).contains(&at) {
            match compare(self.key(at), key) {
                Ordering::Equal => return (at, Some(self.item(at).1)),
                Ordering::Less => (low, at) = (at + 1, at + step),
                Ordering::Greater => (high, at) = (at, at.wrapping_sub(step)),
            }
            step *= 2;
        }
        while low < high {
            let at = (low + high) / 2;
            match compare(self.key(at), key) {
                Ordering::Equal => return (at, Some(self.item(at).1)),
                Ordering::Less => low = at + 1,
                Ordering::Greater => high = at,
            }
        }
        (low, None)
    }

    /// These cache misses overlap each other and that of `starts`. Those of the search would come one after the other.
    #[inline]
    fn prefetch_around(&self, index: usize) {
        let Some(last_start) = self.data.len().checked_sub(2 * PREFETCH_BYTES + 1) else { return };
        let start = (index * self.data.len() / self.starts.len()).saturating_sub(PREFETCH_BYTES);
        let window = &self.data[start.min(last_start)..][..2 * PREFETCH_BYTES + 1];
        let lines = 0..window.len().div_ceil(CACHE_LINE_BYTES);
        core::hint::black_box(lines.fold(0, |sum, line| sum ^ window[line * CACHE_LINE_BYTES]));
    }

    /// Loads the whole leaf into the processor's cache.
    #[inline]
    pub(super) fn prefetch(&self) {
        let starts =
            self.starts.iter().step_by(CACHE_LINE_BYTES / 2).fold(0, |sum, start| sum ^ *start as u8);
        let lines = self.data.iter().take(PAGE_BYTES).step_by(CACHE_LINE_BYTES);
        core::hint::black_box(lines.fold(starts, |sum, byte| sum ^ byte));
    }

    #[inline]
    pub(super) fn read(&self, start: u16) -> Item<'_> {
        Reader(&self.data[usize::from(start)..]).next().expect("an item starts at every offset")
    }

    #[inline]
    pub(super) fn item(&self, index: usize) -> Item<'_> {
        self.read(self.starts[index])
    }

    #[inline(always)]
    fn key(&self, index: usize) -> &[u8] {
        packed::key_at(&self.data, self.starts[index].into())
    }

    /// The offset of the item at `index`, or of the end.
    #[inline]
    fn start(&self, index: usize) -> usize {
        self.starts.get(index).map_or(self.data.len(), |&start| usize::from(start))
    }

    #[inline]
    pub(super) fn span(&self, ranks: &Range<usize>) -> Range<usize> {
        self.start(ranks.start)..self.start(ranks.end)
    }

    pub(super) fn push(&mut self, item: Item<'_>) {
        self.splice(self.starts.len()..self.starts.len(), Some(item));
    }

    /// Prepares the buffer to hold `new_len` bytes.
    #[inline]
    fn reserve(&mut self, new_len: usize) {
        assert!(new_len <= PAGE_BYTES || self.starts.is_empty(), "an oversize item has its own page");
        if new_len > self.data.capacity() {
            let step = new_len.next_power_of_two().clamp(MIN_LEAF_BYTES, GROWTH_BYTES);
            self.data.reserve_exact(new_len.next_multiple_of(step) - self.data.len());
        }
    }

    pub(super) fn splice(&mut self, ranks: Range<usize>, item: Option<Item<'_>>) {
        let (span, added) = (self.span(&ranks), item.map_or(0, packed::size));
        self.reserve(self.data.len() - span.len() + added);
        let shift = added.wrapping_sub(span.len()) as u16;
        if shift != 0 {
            self.starts[ranks.end..].iter_mut().for_each(|start| *start = start.wrapping_add(shift));
        }
        match item {
            Some(_) if ranks.is_empty() => self.starts.insert(ranks.start, span.start as u16),
            Some(_) => {}
            None => drop(self.starts.drain(ranks)),
        }
        packed::splice(&mut self.data, span, item);
    }

    /// Adds the items at `ranks` of another leaf.
    pub(super) fn append(&mut self, source: &Leaf, ranks: Range<usize>) {
        let span = source.span(&ranks);
        self.reserve(self.data.len() + span.len());
        let shift = self.data.len().wrapping_sub(span.start) as u16;
        self.starts.extend(source.starts[ranks].iter().map(|start| start.wrapping_add(shift)));
        self.data.extend_from_slice(&source.data[span]);
    }

    /// This leaf with `ranks` replaced by `item`, as pages a little over half full.
    pub(super) fn split(&self, ranks: Range<usize>, item: Item<'_>) -> Vec<Subtree> {
        let (mut pages, mut page) = (Vec::new(), Leaf::default());
        self.fill(0..ranks.start, &mut page, &mut pages);
        if !page.starts.is_empty() && page.data.len() + packed::size(item) > SPLIT_BYTES {
            pages.push(page.take());
        }
        page.push(item);
        self.fill(ranks.end..self.starts.len(), &mut page, &mut pages);
        pages.push(page.take());
        pages
    }

    /// Copies the items at `ranks` to `page`, which moves to `full` whenever the next would take it past [`SPLIT_BYTES`].
    fn fill(&self, Range { mut start, end }: Range<usize>, page: &mut Leaf, full: &mut Vec<Subtree>) {
        while start < end {
            let limit = self.start(start) + SPLIT_BYTES.saturating_sub(page.data.len());
            let fitting = match self.start(end) <= limit {
                true => end - start,
                false => self.starts[start + 1..end].partition_point(|next| usize::from(*next) <= limit),
            };
            match fitting.max(usize::from(page.starts.is_empty())) {
                0 => full.push(page.take()),
                count => {
                    page.append(self, start..start + count);
                    start += count;
                }
            }
        }
    }

    fn take(&mut self) -> Subtree {
        Subtree::new(Node::Leaf(core::mem::take(self)))
    }
}
