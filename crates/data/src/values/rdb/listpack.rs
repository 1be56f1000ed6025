//! Redis's listpack: total bytes u32, count u16, elements, 0xff. Each element is followed by its back-length: its size in 7-bit groups.
//!
//! The back-length of a [boundary size](BOUNDARIES) has two forms. Redis 7.0 writes the *wide* one, with a leading zero
//! group; Redis 8.8 and Valkey 9.1 write the *narrow* one. Each of them crashes on the other's.

use super::Element;
use super::codec::{Reader, decimal, put_length};
use crate::integer::integer;

const HEADER_BYTES: usize = 6;
const END: u8 = 0xff;
/// The element sizes that fill two, three and four groups exactly.
const BOUNDARIES: [usize; 3] = [16_383, 2_097_151, 268_435_455];

/// The back-length of an element, in the wide form.
fn back_length(size: usize) -> impl ExactSizeIterator<Item = u8> {
    let width = if size < 128 { 1 } else { 2 + BOUNDARIES.partition_point(|limit| size >= *limit) };
    (0..width).map(move |at| (size >> (7 * (width - 1 - at))) as u8 & 0x7f | u8::from(at > 0) << 7)
}

/// An element as it is stored.
enum Stored<'a> {
    Number(i64),
    Text(&'a [u8]),
}

#[derive(Clone)]
pub struct Elements<'a> {
    rest: &'a [u8],
    reads_narrow: bool,
}

impl<'a> Elements<'a> {
    /// Reads back-lengths of both forms.
    pub fn new(bytes: &'a [u8]) -> Option<Elements<'a>> {
        Some(Elements { rest: bytes.get(HEADER_BYTES..)?.strip_suffix(&[END])?, reads_narrow: true })
    }

    /// Takes every back-length to be wide, as the [original](super::Edition::Original) `RESTORE` does.
    pub(super) fn wide(bytes: &'a [u8]) -> Option<Elements<'a>> {
        Some(Elements { reads_narrow: false, ..Elements::new(bytes)? })
    }

    pub fn is_empty(&self) -> bool {
        self.rest.is_empty()
    }

    #[inline(always)]
    pub fn element(&mut self) -> Option<Element<'a>> {
        Some(match self.next_stored()? {
            Stored::Number(number) => decimal(number),
            Stored::Text(text) => text.into(),
        })
    }

    /// Like [`Elements::element`], but writes a number into `digits`.
    #[inline(always)]
    pub(super) fn text<'t>(&mut self, digits: &'t mut itoa::Buffer) -> Option<&'t [u8]>
    where
        'a: 't,
    {
        Some(match self.next_stored()? {
            Stored::Number(number) => digits.format(number).as_bytes(),
            Stored::Text(text) => text,
        })
    }

    #[inline(always)]
    pub(super) fn skip(&mut self) -> Option<()> {
        self.next_stored().map(drop)
    }

    /// Most elements are small numbers or short strings, whose encoding and back-length take one byte each.
    #[inline(always)]
    fn next_stored(&mut self) -> Option<Stored<'a>> {
        match self.rest {
            [small @ 0..0x80, _, rest @ ..] => {
                self.rest = rest;
                Some(Stored::Number((*small).into()))
            }
            [code @ 0x80..0xc0, rest @ ..] if usize::from(code & 0x3f) < rest.len() => {
                let len = usize::from(code & 0x3f);
                self.rest = &rest[len + 1..];
                Some(Stored::Text(&rest[..len]))
            }
            other => {
                core::hint::cold_path();
                let (element, _, rest) = split_element(other, self.reads_narrow)?;
                self.rest = rest;
                Some(element)
            }
        }
    }

    /// Three small numbers need only one test.
    #[inline(always)]
    pub(super) fn three_integers(&mut self) -> Option<[i64; 3]> {
        match self.rest {
            [a, _, b, _, c, _, rest @ ..] if (a | b | c) < 0x80 => {
                self.rest = rest;
                Some([a, b, c].map(|small| (*small).into()))
            }
            _ => Some([self.integer()?, self.integer()?, self.integer()?]),
        }
    }

    #[inline(always)]
    pub fn integer(&mut self) -> Option<i64> {
        match self.next_stored()? {
            Stored::Number(number) => Some(number),
            Stored::Text(text) => integer(text),
        }
    }
}

/// The first element, the size of its encoding without the back-length, and the bytes after the back-length.
#[inline(never)]
fn split_element(bytes: &[u8], reads_narrow: bool) -> Option<(Stored<'_>, usize, &[u8])> {
    let mut reader = Reader::new(bytes, 0);
    let element = match reader.byte()? {
        small @ 0..0x80 => Stored::Number(small.into()),
        high @ 0xc0..0xe0 => Stored::Number((i16::from_be_bytes([high, reader.byte()?]) << 3 >> 3).into()),
        code @ 0xf1..=0xf4 => Stored::Number(reader.signed([2, 3, 4, 8][usize::from(code - 0xf1)])?),
        code => {
            let len = match code {
                0x80..0xc0 => usize::from(code & 0x3f),
                0xe0..0xf0 => u16::from_be_bytes([code & 0x0f, reader.byte()?]).into(),
                0xf0 => u32::from_le_bytes(reader.array()?) as usize,
                _ => return None,
            };
            Stored::Text(reader.take(len)?)
        }
    };
    let size = bytes.len() - reader.rest.len();
    if size < 128 {
        return Some((element, size, reader.rest.get(1..)?));
    }
    // The wide form starts with 0, the narrow one with 0x7f.
    let is_narrow = reads_narrow && BOUNDARIES.contains(&size) && reader.rest.first() == Some(&0x7f);
    Some((element, size, reader.rest.get(back_length(size).len() - usize::from(is_narrow)..)?))
}

/// The same listpack with wide back-lengths. `None` if it has no narrow one, or is malformed.
pub(super) fn widen(bytes: &[u8]) -> Option<Vec<u8>> {
    if bytes.len() < BOUNDARIES[0] {
        return None;
    }
    let mut rest = Elements::new(bytes)?.rest;
    let mut wide = Builder::default();
    while !rest.is_empty() {
        let (_, size, after) = split_element(rest, true)?;
        wide.push(&rest[..size], &[]);
        rest = after;
    }
    // Each narrow back-length has grown by a byte.
    (wide.total_bytes() > bytes.len()).then(|| wide.finish())
}

#[derive(Default)]
pub(crate) struct Builder {
    body: Vec<u8>,
    count: u16,
    has_boundary_size: bool,
}

impl Builder {
    pub(crate) fn with_capacity(bytes: usize) -> Builder {
        Builder { body: Vec::with_capacity(bytes), ..Builder::default() }
    }

    #[inline(always)]
    pub(crate) fn integers<const N: usize>(&mut self, numbers: [i64; N]) {
        if numbers.iter().all(|number| (0..0x80).contains(number)) {
            self.body.extend_from_slice(numbers.map(|number| [number as u8, 1]).as_flattened());
            self.count = self.count.saturating_add(N as u16);
        } else {
            numbers.into_iter().for_each(|number| self.integer(number));
        }
    }

    fn integer(&mut self, number: i64) {
        match number {
            0..0x80 => self.push(&[number as u8], &[]),
            _ => self.push(&[0xf4], &number.to_le_bytes()),
        }
    }

    #[inline(always)]
    pub(crate) fn string(&mut self, bytes: &[u8]) {
        match bytes.len() {
            len @ 0..0x40 => self.push(&[0x80 | len as u8], bytes),
            len => self.push(&((len as u64) << 8 | 0xf0).to_le_bytes()[..5], bytes),
        }
    }

    #[inline(always)]
    fn push(&mut self, head: &[u8], bytes: &[u8]) {
        let size = head.len() + bytes.len();
        self.body.extend_from_slice(head);
        self.body.extend_from_slice(bytes);
        if size < 128 {
            self.body.push(size as u8);
        } else {
            self.body.extend(back_length(size));
            self.has_boundary_size |= BOUNDARIES.contains(&size);
        }
        self.count = self.count.saturating_add(1);
    }

    /// A listpack with an element of a boundary size would crash some servers in either form. It gets a total of 0, which
    /// makes Redis and Valkey refuse the payload, and which every release of Keypact ignores.
    fn header(&self) -> [u8; HEADER_BYTES] {
        let total = if self.has_boundary_size { 0 } else { self.total_bytes() as u32 };
        let mut header = [0; HEADER_BYTES];
        header[..4].copy_from_slice(&total.to_le_bytes());
        header[4..].copy_from_slice(&self.count.to_le_bytes());
        header
    }

    fn total_bytes(&self) -> usize {
        HEADER_BYTES + self.body.len() + 1
    }

    fn finish(self) -> Vec<u8> {
        [&self.header()[..], &self.body, &[END]].concat()
    }

    /// Appends the listpack as an RDB string, and starts the next one in the same buffer.
    pub(crate) fn flush(&mut self, out: &mut Vec<u8>) {
        put_length(out, self.total_bytes() as u64);
        out.extend_from_slice(&self.header());
        out.append(&mut self.body);
        out.push(END);
        (self.count, self.has_boundary_size) = (0, false);
    }
}
