//! RDB lengths and strings from a byte stream, with a running checksum.

use std::io::{self, BufRead};

use keypact_data::rdb::{crc64_update, decompress_lzf};

/// A longer string is skipped rather than held in memory.
pub(super) const MAX_STRING_BYTES: u64 = 32 << 20;

pub(super) fn invalid(reason: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason.into())
}

pub(super) fn damaged() -> io::Error {
    invalid("the data is damaged")
}

pub(super) struct Input<'a> {
    source: &'a mut dyn BufRead,
    pub(super) checksum: u64,
    /// While set, receives the bytes read, until it exceeds [`MAX_STRING_BYTES`].
    pub(super) capture: Option<Vec<u8>>,
}

impl<'a> Input<'a> {
    pub(super) fn new(source: &'a mut dyn BufRead) -> Input<'a> {
        Input { source, checksum: 0, capture: None }
    }

    pub(super) fn is_at_end(&mut self) -> io::Result<bool> {
        Ok(self.source.fill_buf()?.is_empty())
    }

    fn consume(&mut self, mut count: u64, mut take: impl FnMut(&[u8])) -> io::Result<()> {
        while count > 0 {
            let buffer = self.source.fill_buf()?;
            let length = (buffer.len() as u64).min(count) as usize;
            if length == 0 {
                return Err(invalid("the data is truncated"));
            }
            take(&buffer[..length]);
            self.checksum = crc64_update(self.checksum, &buffer[..length]);
            self.capture.take_if(|capture| {
                capture.extend_from_slice(&buffer[..length]);
                capture.len() as u64 > MAX_STRING_BYTES
            });
            self.source.consume(length);
            count -= length as u64;
        }
        Ok(())
    }

    pub(super) fn skip(&mut self, count: u64) -> io::Result<()> {
        self.consume(count, |_| {})
    }

    pub(super) fn array<const N: usize>(&mut self) -> io::Result<[u8; N]> {
        let (mut bytes, mut filled) = ([0; N], 0);
        self.consume(N as u64, |part| {
            bytes[filled..][..part.len()].copy_from_slice(part);
            filled += part.len();
        })?;
        Ok(bytes)
    }

    pub(super) fn byte(&mut self) -> io::Result<u8> {
        self.array().map(|[byte]| byte)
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

    /// `None` if it was longer than [`MAX_STRING_BYTES`].
    pub(super) fn string(&mut self) -> io::Result<Option<Vec<u8>>> {
        let decimal = |number: i32| Ok(Some(number.to_string().into_bytes()));
        let (stored, expanded) = match self.byte()? {
            0xc0 => return decimal(i8::from_le_bytes(self.array()?).into()),
            0xc1 => return decimal(i16::from_le_bytes(self.array()?).into()),
            0xc2 => return decimal(i32::from_le_bytes(self.array()?)),
            0xc3 => (self.length()?, Some(self.length()?)),
            first => (self.length_after(first)?, None),
        };
        if stored.max(expanded.unwrap_or(0)) > MAX_STRING_BYTES {
            return self.skip(stored).map(|()| None);
        }
        let mut bytes = Vec::with_capacity(stored as usize);
        self.consume(stored, |part| bytes.extend_from_slice(part))?;
        match expanded {
            Some(length) => decompress_lzf(&bytes, length as usize).map(Some).ok_or_else(damaged),
            None => Ok(Some(bytes)),
        }
    }
}
