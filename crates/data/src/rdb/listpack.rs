//! Redis's listpack: total bytes u32, count u16, elements, 0xff. Each element is followed by its own size.

use super::Element;
use super::codec::{Reader, decimal};
use crate::integer::integer;

const HEADER_BYTES: usize = 6;
const END: u8 = 0xff;

/// The number of 7-bit groups in which an element's size is written.
fn size_bytes(size: usize) -> usize {
    1 + [128, 16_383, 2_097_151, 268_435_455].partition_point(|limit| size >= *limit)
}

pub struct Elements<'a>(Reader<'a>);

impl<'a> Elements<'a> {
    pub fn new(bytes: &'a [u8]) -> Option<Elements<'a>> {
        Some(Elements(Reader::new(bytes.get(HEADER_BYTES..)?.strip_suffix(&[END])?, 0)))
    }

    pub fn is_empty(&self) -> bool {
        self.0.rest.is_empty()
    }

    pub fn element(&mut self) -> Option<Element<'a>> {
        let (before, reader) = (self.0.rest.len(), &mut self.0);
        let element = match reader.byte()? {
            small @ 0..0x80 => decimal(small.into()),
            high @ 0xc0..0xe0 => decimal((i16::from_be_bytes([high, reader.byte()?]) << 3 >> 3).into()),
            code @ 0xf1..=0xf4 => decimal(reader.signed([2, 3, 4, 8][usize::from(code - 0xf1)])?),
            code => {
                let len = match code {
                    0x80..0xc0 => usize::from(code & 0x3f),
                    0xe0..0xf0 => u16::from_be_bytes([code & 0x0f, reader.byte()?]).into(),
                    0xf0 => u32::from_le_bytes(reader.array()?) as usize,
                    _ => return None,
                };
                reader.take(len)?.into()
            }
        };
        reader.take(size_bytes(before - reader.rest.len())).map(|_| element)
    }

    pub fn integer(&mut self) -> Option<i64> {
        integer(&self.element()?)
    }
}

#[derive(Default)]
pub(super) struct Builder {
    body: Vec<u8>,
    count: u16,
}

impl Builder {
    pub(super) fn integer(&mut self, number: i64) {
        match number {
            0..0x80 => self.push(&[number as u8], &[]),
            _ => self.push(&[0xf4], &number.to_le_bytes()),
        }
    }

    pub(super) fn string(&mut self, bytes: &[u8]) {
        match bytes.len() {
            len @ 0..0x40 => self.push(&[0x80 | len as u8], bytes),
            len => self.push(&((len as u64) << 8 | 0xf0).to_le_bytes()[..5], bytes),
        }
    }

    fn push(&mut self, head: &[u8], bytes: &[u8]) {
        let size = head.len() + bytes.len();
        let groups = (0..size_bytes(size)).rev().map(|group| (size >> (7 * group)) as u8 & 0x7f);
        self.body.extend(head.iter().chain(bytes));
        self.body.extend(groups.enumerate().map(|(index, group)| group | u8::from(index > 0) << 7));
        self.count = self.count.saturating_add(1);
    }

    pub(super) fn finish(self) -> Vec<u8> {
        let total = (HEADER_BYTES + self.body.len() + 1) as u32;
        [&total.to_le_bytes()[..], &self.count.to_le_bytes(), &self.body, &[END]].concat()
    }
}
