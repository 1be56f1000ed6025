//! The compact encodings that listpacks replaced: ziplists (before Redis 7.0) and zipmaps (before 2.6).

use std::io;

use super::damaged;
use crate::values::rdb::Element;
use crate::values::rdb::codec::{Reader, decimal};

const END: u8 = 0xff;
/// Announces a length of four bytes.
const LONG: u8 = 0xfe;

fn elements<'a>(
    body: Option<&'a [u8]>,
    mut next: impl FnMut(&mut Reader<'a>) -> Option<Element<'a>>,
) -> io::Result<impl Iterator<Item = io::Result<Element<'a>>>> {
    let mut reader = Reader::new(body.and_then(|body| body.strip_suffix(&[END])).ok_or_else(damaged)?, 0);
    Ok(std::iter::from_fn(move || (!reader.rest.is_empty()).then(|| next(&mut reader).ok_or_else(damaged))))
}

fn short_or_long(reader: &mut Reader<'_>) -> Option<usize> {
    match reader.byte()? {
        END => None,
        LONG => Some(u32::from_le_bytes(reader.array()?) as usize),
        short => Some(short.into()),
    }
}

/// Total bytes u32, offset of the last entry u32, count u16, entries, 0xff. An entry starts with the size of the previous one.
pub(super) fn ziplist<'a>(bytes: &'a [u8]) -> io::Result<impl Iterator<Item = io::Result<Element<'a>>>> {
    let has_its_size = bytes.starts_with(&(bytes.len() as u32).to_le_bytes());
    elements(bytes.get(10..).filter(|_| has_its_size), |reader| {
        short_or_long(reader)?;
        let length = match reader.byte()? {
            short @ 0..0x40 => usize::from(short),
            high @ 0x40..0x80 => u16::from_be_bytes([high & 0x3f, reader.byte()?]).into(),
            0x80..0xc0 => u32::from_be_bytes(reader.array()?) as usize,
            0xfe => return reader.signed(1).map(decimal),
            0xc0 => return reader.signed(2).map(decimal),
            0xf0 => return reader.signed(3).map(decimal),
            0xd0 => return reader.signed(4).map(decimal),
            0xe0 => return reader.signed(8).map(decimal),
            small @ 0xf1..=0xfd => return Some(decimal((small - 0xf1).into())),
            _ => return None,
        };
        reader.take(length).map(Element::from)
    })
}

/// Count u8, names and values in turn, 0xff. A value has a count of unused bytes after its length, and those bytes at its end.
pub(super) fn zipmap<'a>(bytes: &'a [u8]) -> io::Result<impl Iterator<Item = io::Result<Element<'a>>>> {
    let mut is_value = true;
    elements(bytes.get(1..), move |reader| {
        is_value = !is_value;
        let length = short_or_long(reader)?;
        let unused = if is_value { reader.byte()? } else { 0 };
        let element = reader.take(length)?;
        reader.take(unused.into()).map(|_| element.into())
    })
}
