//! A string is stored either contiguously or in pages. A string that is set whole stays contiguous, so `GET` shares it. A
//! long string that is edited in part moves to copy-on-write pages. The form is not observable and snapshots do not keep it.

use core::ops::Range;
use std::borrow::Cow;
use std::sync::Arc;

/// This is also the length of the longest string that is edited without paging it. A dense HyperLogLog fits.
pub(crate) const PAGE_BYTES: usize = 16 * 1024;

/// Bytes past the end of a page's buffer are zero.
#[derive(Clone, Default)]
pub(crate) struct PagedText {
    pages: Vec<Arc<Vec<u8>>>,
    len: usize,
}

impl PagedText {
    pub(crate) fn into_pages(self) -> Vec<Arc<Vec<u8>>> {
        self.pages
    }

    /// `range` must lie inside the string.
    fn append_to(&self, range: Range<usize>, out: &mut Vec<u8>) {
        let mut offset = range.start;
        while offset < range.end {
            let count = (range.end - offset).min(PAGE_BYTES - offset % PAGE_BYTES);
            let stored = super::tail(&self.pages[offset / PAGE_BYTES], offset % PAGE_BYTES);
            let end = out.len() + count;
            out.extend_from_slice(&stored[..count.min(stored.len())]);
            out.resize(end, 0);
            offset += count;
        }
    }

    /// Overwrites from `offset` on, padding with zero bytes up to it.
    pub(crate) fn write(&mut self, mut offset: usize, mut bytes: &[u8]) {
        self.len = self.len.max(offset + bytes.len());
        self.pages.resize_with(self.len.div_ceil(PAGE_BYTES), Arc::default);
        while !bytes.is_empty() {
            let page = &mut self.pages[offset / PAGE_BYTES];
            if Arc::strong_count(page) > 1 {
                crate::account::meter::retain(page.len());
            }
            let page = Arc::make_mut(page);
            let start = offset % PAGE_BYTES;
            let (part, rest) = bytes.split_at(bytes.len().min(PAGE_BYTES - start));
            let end = start + part.len();
            if page.len() < end {
                page.reserve_exact(end.next_power_of_two() - page.len());
                page.resize(end, 0);
            }
            page[start..end].copy_from_slice(part);
            (offset, bytes) = (offset + part.len(), rest);
        }
    }
}

/// A borrowed string in either form.
#[derive(Clone, Copy)]
pub(crate) enum Text<'a> {
    Flat(&'a [u8]),
    Paged(&'a PagedText),
}

impl Default for Text<'_> {
    fn default() -> Self {
        Text::Flat(&[])
    }
}

impl<'a> Text<'a> {
    pub(crate) fn len(self) -> usize {
        match self {
            Text::Flat(bytes) => bytes.len(),
            Text::Paged(text) => text.len,
        }
    }

    /// Whether both strings have this page in the same memory.
    pub(crate) fn shares_page(self, other: Text<'_>, page: usize) -> bool {
        let (Text::Paged(own), Text::Paged(other)) = (self, other) else { return false };
        own.pages.get(page).zip(other.pages.get(page)).is_some_and(|(own, other)| Arc::ptr_eq(own, other))
    }

    pub(crate) fn whole(self) -> Cow<'a, [u8]> {
        self.read(0..self.len())
    }

    /// The part of `range` that lies inside the string.
    pub(crate) fn read(self, range: Range<usize>) -> Cow<'a, [u8]> {
        let range = range.start.min(self.len())..range.end.min(self.len());
        match self {
            Text::Flat(bytes) => Cow::Borrowed(&bytes[range]),
            Text::Paged(text) => {
                let mut out = Vec::with_capacity(range.len());
                text.append_to(range, &mut out);
                Cow::Owned(out)
            }
        }
    }

    /// Copies the whole string to the end of `out`.
    pub(crate) fn append_to(self, out: &mut Vec<u8>) {
        match self {
            Text::Flat(bytes) => out.extend_from_slice(bytes),
            Text::Paged(text) => text.append_to(0..text.len, out),
        }
    }
}
