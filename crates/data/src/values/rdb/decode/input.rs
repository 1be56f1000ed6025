//! RDB lengths and strings from a byte stream, with a running checksum.

use std::io::{self, BufRead};

use super::{damaged, invalid};
use crate::values::json;
use crate::values::rdb::codec::{Reader, crc64_update, decompress_lzf};
use crate::values::rdb::listpack::Elements;

/// A longer string gets its memory as it arrives.
const PREALLOCATED_BYTES: u64 = 64 << 10;
/// The most memory for the lists of one value, which are a stream's groups and producers. An item can be far larger than its encoding.
const MAX_HELD_BYTES: usize = 256 << 20;

/// What the decoder accepts.
#[derive(Clone, Copy)]
pub(crate) struct Rules {
    /// A longer string is skipped. A listpack counts as one string.
    pub(crate) max_string_bytes: u64,
    /// For all compressed strings together.
    pub(crate) max_decompressed_bytes: u64,
    /// Whether listpacks may have narrow back-lengths.
    pub(crate) reads_narrow: bool,
    /// False if the caller has verified the checksum.
    pub(crate) has_checksum: bool,
    /// They decide the digits of the packed floats in a document.
    pub(crate) json: json::Rules,
}

impl Rules {
    pub(crate) const IMPORT: Rules = Rules {
        max_string_bytes: crate::Limits::MAX_VALUE_BYTES as u64,
        max_decompressed_bytes: u64::MAX,
        reads_narrow: true,
        has_checksum: true,
        json: json::Rules::Version5,
    };
}

/// Consumes no byte beyond those that are asked for.
pub(crate) struct Input<'a> {
    source: &'a mut dyn BufRead,
    pub(super) rules: Rules,
    /// The bytes consumed so far.
    pub(super) offset: u64,
    checksum: u64,
    decompressed_bytes: u64,
    /// The memory of the current value's lists and names.
    pub(super) held_bytes: usize,
}

impl<'a> Input<'a> {
    pub(crate) fn new(source: &'a mut dyn BufRead, rules: Rules) -> Input<'a> {
        Input { source, rules, offset: 0, checksum: 0, decompressed_bytes: 0, held_bytes: 0 }
    }

    fn consume(&mut self, mut count: u64, mut take: impl FnMut(&[u8])) -> io::Result<()> {
        while count > 0 {
            let part = self.buffered(|buffer| {
                let length = (buffer.len() as u64).min(count) as usize;
                take(&buffer[..length]);
                Some((length as u64, length))
            });
            match part? {
                Some(0) => return Err(invalid("the data is truncated")),
                length => count -= length.unwrap_or(0),
            }
        }
        Ok(())
    }

    /// Lets `read` take a result and its length from the start of the source's buffer. The answer is `None`, and nothing is
    /// consumed, if it declines or the source was interrupted.
    #[inline]
    fn buffered<T>(&mut self, read: impl FnOnce(&[u8]) -> Option<(T, usize)>) -> io::Result<Option<T>> {
        let buffer = match self.source.fill_buf() {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => return Ok(None),
            buffer => buffer?,
        };
        let Some((result, length)) = read(buffer) else { return Ok(None) };
        if self.rules.has_checksum {
            self.checksum = crc64_update(self.checksum, &buffer[..length]);
        }
        self.source.consume(length);
        self.offset += length as u64;
        Ok(Some(result))
    }

    /// Lets `item` read up to `count` items straight from the source's buffer, and returns how many it read. The first
    /// item that it declines stays unconsumed.
    #[inline]
    pub(super) fn in_place(
        &mut self,
        count: u64,
        mut item: impl FnMut(&mut Reader<'_>) -> Option<io::Result<()>>,
    ) -> io::Result<u64> {
        if self.decompressed_bytes > self.rules.max_decompressed_bytes {
            return Ok(0);
        }
        let max_string_bytes = usize::try_from(self.rules.max_string_bytes).unwrap_or(usize::MAX);
        let read = self.buffered(|buffer| {
            let mut reader = Reader::new(buffer, max_string_bytes);
            let mut length = 0;
            for read in 0..count {
                let Some(result) = item(&mut reader) else { return Some((Ok(read), length)) };
                length = buffer.len() - reader.rest.len();
                if let Err(error) = result {
                    return Some((Err(error), length));
                }
            }
            Some((Ok(count), length))
        })?;
        read.unwrap_or(Ok(0))
    }

    pub(super) fn skip(&mut self, count: u64) -> io::Result<()> {
        self.consume(count, |_| {})
    }

    pub(super) fn bytes(&mut self, count: u64) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::with_capacity(count.min(PREALLOCATED_BYTES) as usize);
        self.consume(count, |part| bytes.extend_from_slice(part)).map(|()| bytes)
    }

    pub(super) fn array<const N: usize>(&mut self) -> io::Result<[u8; N]> {
        if let Some(bytes) = self.buffered(|buffer| Some((*buffer.first_chunk()?, N)))? {
            return Ok(bytes);
        }
        let (mut bytes, mut filled) = ([0; N], 0);
        self.consume(N as u64, |part| {
            bytes[filled..][..part.len()].copy_from_slice(part);
            filled += part.len();
        })?;
        Ok(bytes)
    }

    pub(crate) fn byte(&mut self) -> io::Result<u8> {
        self.array().map(|[byte]| byte)
    }

    /// Unix milliseconds. Redis writes -1 for "never".
    pub(super) fn time(&mut self) -> io::Result<u64> {
        self.array().map(u64::from_le_bytes)
    }

    pub(super) fn length(&mut self) -> io::Result<u64> {
        let first = self.byte()?;
        self.length_after(first)
    }

    pub(super) fn skip_lengths(&mut self, count: usize) -> io::Result<()> {
        (0..count).try_for_each(|_| self.length().map(drop))
    }

    fn length_after(&mut self, first: u8) -> io::Result<u64> {
        Ok(match first {
            0..0x40 => first.into(),
            0x40..0x80 => u16::from_be_bytes([first & 0x3f, self.byte()?]).into(),
            0x80 => u32::from_be_bytes(self.array()?).into(),
            0x81 => u64::from_be_bytes(self.array()?),
            _ => return Err(damaged()),
        })
    }

    /// A count, and then that many items. `item` must consume input.
    pub(super) fn list<T>(&mut self, mut item: impl FnMut(&mut Self) -> io::Result<T>) -> io::Result<Vec<T>> {
        let mut items = Vec::new();
        for _ in 0..self.length()? {
            self.held_bytes += size_of::<T>();
            if self.held_bytes > MAX_HELD_BYTES {
                return Err(invalid("the groups of a stream need over 256 MiB of memory"));
            }
            // Most lists are short, and a vector's first allocation would hold four items.
            items.reserve_exact(usize::from(items.is_empty()));
            items.push(item(self)?);
        }
        Ok(items)
    }

    /// `None` if it was too long, and has been skipped.
    #[inline]
    pub(super) fn string(&mut self) -> io::Result<Option<Vec<u8>>> {
        let is_allowed = self.rules.max_string_bytes >= 0x40
            && self.decompressed_bytes <= self.rules.max_decompressed_bytes;
        // Most strings have a length of one byte, and are in the buffer whole.
        let short = self.buffered(|buffer| match buffer {
            [length @ 0..0x40, rest @ ..] if is_allowed => {
                rest.get(..usize::from(*length)).map(|string| (string.to_vec(), 1 + string.len()))
            }
            _ => None,
        })?;
        if short.is_some() { Ok(short) } else { self.any_string() }
    }

    fn any_string(&mut self) -> io::Result<Option<Vec<u8>>> {
        let decimal = |number: i32| Ok(Some(itoa::Buffer::new().format(number).into()));
        let (stored, expanded) = match self.byte()? {
            0xc0 => return decimal(i8::from_le_bytes(self.array()?).into()),
            0xc1 => return decimal(i16::from_le_bytes(self.array()?).into()),
            0xc2 => return decimal(i32::from_le_bytes(self.array()?)),
            0xc3 => (self.length()?, Some(self.length()?)),
            first => (self.length_after(first)?, None),
        };
        self.decompressed_bytes = self.decompressed_bytes.saturating_add(expanded.unwrap_or(0));
        if stored.max(expanded.unwrap_or(0)) > self.rules.max_string_bytes
            || self.decompressed_bytes > self.rules.max_decompressed_bytes
        {
            return self.skip(stored).map(|()| None);
        }
        let bytes = self.bytes(stored)?;
        match expanded {
            Some(length) => decompress_lzf(&bytes, length as usize).map(Some).ok_or_else(damaged),
            None => Ok(Some(bytes)),
        }
    }

    /// A string that the caller cannot do without.
    pub(crate) fn name(&mut self) -> io::Result<Vec<u8>> {
        let limit = self.rules.max_string_bytes;
        let name = self.string()?.inspect(|name| self.held_bytes += name.len());
        name.ok_or_else(|| invalid(format!("a name or library exceeds the limit of {limit} bytes")))
    }

    pub(super) fn listpack<'b>(&self, bytes: &'b [u8]) -> io::Result<Elements<'b>> {
        if self.rules.reads_narrow { Elements::new(bytes) } else { Elements::wide(bytes) }.ok_or_else(damaged)
    }

    /// Reads the checksum of all bytes so far. Returns false if the server was set to write none.
    pub(super) fn verify_checksum(&mut self) -> io::Result<bool> {
        let computed = self.checksum;
        let stored = u64::from_le_bytes(self.array()?);
        if stored != 0 && stored != computed {
            return Err(invalid("the checksum does not match, so the data is damaged"));
        }
        Ok(stored != 0)
    }
}
