//! RDB lengths and strings, LZF decompression and the checksum.

use crc_fast::{CrcAlgorithm, Digest};

use super::Element;
use super::restore::ORIGINAL_MAX_BYTES;

/// For fewer bytes, a table is quicker than carry-less multiplication. The decoder passes many single lengths and tags.
const MIN_MULTIPLIED_BYTES: usize = 32;

pub(super) fn crc64(bytes: &[u8]) -> u64 {
    crc64_update(0, bytes)
}

/// Continues a CRC-64 with the Jones polynomial, reflected.
pub fn crc64_update(crc: u64, bytes: &[u8]) -> u64 {
    static TABLE: [u64; 256] = {
        let (mut table, mut index) = ([0; 256], 0);
        while index < 256 {
            let mut crc = index as u64;
            let mut step = 0;
            while step < 8 {
                crc = crc >> 1 ^ ((crc & 1) * 0x95ac_9329_ac4b_c9b5);
                step += 1;
            }
            table[index] = crc;
            index += 1;
        }
        table
    };
    if bytes.len() < MIN_MULTIPLIED_BYTES {
        return bytes.iter().fold(crc, |crc, byte| TABLE[usize::from(crc as u8 ^ byte)] ^ crc >> 8);
    }
    let mut digest = Digest::new_with_init_state(CrcAlgorithm::Crc64Redis, crc);
    digest.update(bytes);
    digest.finalize()
}

pub(crate) fn put_length(out: &mut Vec<u8>, length: u64) {
    match length {
        0..0x40 => out.push(length as u8),
        0x40..0x4000 => out.extend((0x4000 | length as u16).to_be_bytes()),
        _ => out.extend([0x81].into_iter().chain(length.to_be_bytes())),
    }
}

pub(crate) fn put_string(out: &mut Vec<u8>, bytes: &[u8]) {
    put_length(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

pub(super) fn decimal<'a>(number: i64) -> Element<'a> {
    itoa::Buffer::new().format(number).as_bytes().to_vec().into()
}

#[derive(Clone)]
pub(super) struct Reader<'a> {
    pub(super) rest: &'a [u8],
    max_string_bytes: usize,
    decompressed_bytes: usize,
}

impl<'a> Reader<'a> {
    pub(super) fn new(rest: &'a [u8], max_string_bytes: usize) -> Reader<'a> {
        Reader { rest, max_string_bytes, decompressed_bytes: 0 }
    }

    pub(super) fn take(&mut self, count: usize) -> Option<&'a [u8]> {
        self.rest.split_off(..count)
    }

    pub(super) fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.take(N)?.try_into().ok()
    }

    pub(super) fn byte(&mut self) -> Option<u8> {
        self.array().map(|[byte]| byte)
    }

    /// A little-endian integer of 1 to 8 bytes.
    pub(super) fn signed(&mut self, width: usize) -> Option<i64> {
        let mut bytes = [0; 8];
        bytes[8 - width..].copy_from_slice(self.take(width)?);
        Some(i64::from_le_bytes(bytes) >> (64 - 8 * width))
    }

    pub(super) fn length(&mut self) -> Option<u64> {
        Some(match self.byte()? {
            short @ 0..0x40 => short.into(),
            high @ 0x40..0x80 => u16::from_be_bytes([high & 0x3f, self.byte()?]).into(),
            0x80 => u32::from_be_bytes(self.array()?).into(),
            0x81 => u64::from_be_bytes(self.array()?),
            _ => return None,
        })
    }

    fn string_length(&mut self) -> Option<usize> {
        usize::try_from(self.length()?).ok().filter(|len| *len <= self.max_string_bytes)
    }

    /// A string that is stored as it is, and neither compressed nor as an integer.
    #[inline(always)]
    pub(super) fn plain_string(&mut self) -> Option<&'a [u8]> {
        let len = match self.rest {
            [len @ 0..0x40, rest @ ..] if usize::from(*len) <= self.max_string_bytes => {
                self.rest = rest;
                usize::from(*len)
            }
            _ => self.string_length()?,
        };
        self.take(len)
    }

    pub(super) fn string(&mut self) -> Option<Element<'a>> {
        if *self.rest.first()? < 0xc0 {
            return self.plain_string().map(Element::from);
        }
        match self.byte()? & 0x3f {
            size @ 0..3 => self.signed(1 << size).map(decimal),
            3 => {
                let compressed = self.string_length()?;
                let len = self.string_length()?;
                self.decompressed_bytes =
                    Some(self.decompressed_bytes + len).filter(|sum| *sum <= ORIGINAL_MAX_BYTES)?;
                decompress_lzf(self.take(compressed)?, len).map(Element::from)
            }
            _ => None,
        }
    }
}

/// LZF: a control byte starts either literal bytes or a reference to earlier output.
pub fn decompress_lzf(input: &[u8], len: usize) -> Option<Vec<u8>> {
    let mut input = Reader::new(input, 0);
    let mut out = Vec::with_capacity(len.min(4096));
    while out.len() < len {
        let control = usize::from(input.byte()?);
        let count = match control >> 5 {
            0 => {
                out.extend_from_slice(input.take(control + 1)?);
                continue;
            }
            7 => 9 + usize::from(input.byte()?),
            short => 2 + short,
        };
        let start = out.len().checked_sub(((control & 0x1f) << 8) + usize::from(input.byte()?) + 1)?;
        (start..start + count).for_each(|index| out.push(out[index]));
    }
    (out.len() == len && input.rest.is_empty()).then_some(out)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_checksum_is_the_same_whole_in_parts_and_byte_by_byte() {
        assert_eq!(crc64(b"123456789"), 0xe9c6_d914_c4b8_d9ca);
        let bytes: Vec<u8> = (0..1200u32).map(|at| (at.wrapping_mul(0x9e37_79b9) >> 13) as u8).collect();
        let mut expected = 0;
        for len in 0..bytes.len() {
            let (first, second) = bytes[..len].split_at(len / 3);
            assert_eq!([crc64(&bytes[..len]), crc64_update(crc64(first), second)], [expected; 2], "{len}");
            expected = crc64_update(expected, &[bytes[len]]);
        }
    }
}
