//! Writes and reads postcard's variable-length integers without serde: seven bits a byte, the lowest first.
//!
//! The head of each forwarded command and reply has ids of nine or ten bytes, so eight bytes are converted at once.

/// The bits that say that another byte follows.
const CONTINUATION: u64 = 0x8080_8080_8080_8080;
/// The longest head has ten numbers.
const HEAD_BYTES_MAX: usize = 112;

/// Collects the numbers of one head.
pub(super) struct Writer {
    bytes: [u8; HEAD_BYTES_MAX],
    len: usize,
}

impl Writer {
    #[inline(always)]
    pub(super) fn new(kind: u8) -> Writer {
        let mut writer = Writer { bytes: [0; HEAD_BYTES_MAX], len: 0 };
        writer.byte(kind);
        writer
    }

    #[inline(always)]
    pub(super) fn byte(&mut self, byte: u8) {
        self.bytes[self.len] = byte;
        self.len += 1;
    }

    #[inline(always)]
    pub(super) fn number(&mut self, number: u64) {
        if number < 0x80 {
            return self.byte(number as u8);
        }
        let continued = number.ilog2() as usize / 7;
        let word = spread(number);
        let continuation = CONTINUATION >> (64 - 8 * continued.min(8));
        // The ninth byte's highest bit is the number's, which is set exactly if a tenth follows.
        let bytes = &mut self.bytes[self.len..][..10];
        bytes[..8].copy_from_slice(&(word | continuation).to_le_bytes());
        bytes[8..].copy_from_slice(&[(number >> 56) as u8, 1]);
        self.len += continued + 1;
    }

    #[inline(always)]
    pub(super) fn append_to(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.bytes[..self.len]);
    }
}

/// Removes a number from the start of `bytes`. Returns `None` if it is cut off or has over 64 bits.
#[inline(always)]
pub(super) fn take(bytes: &mut &[u8]) -> Option<u64> {
    if let [byte @ ..0x80, rest @ ..] = *bytes {
        *bytes = rest;
        return Some(u64::from(*byte));
    }
    let mut number = 0;
    let mut shift = 0;
    if let Some(word) = bytes.first_chunk().map(|word| u64::from_le_bytes(*word)) {
        let ends = !word & CONTINUATION;
        if ends != 0 {
            *bytes = &bytes[ends.trailing_zeros() as usize / 8 + 1..];
            return Some(gather(word & (ends ^ (ends - 1))));
        }
        number = gather(word);
        shift = 56;
        *bytes = &bytes[8..];
    }
    loop {
        let byte = *bytes.split_off_first().filter(|byte| shift < 63 || **byte <= 1)?;
        number |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(number);
        }
        shift += 7;
    }
}

/// Distributes the low 56 bits over eight bytes.
#[inline(always)]
fn spread(number: u64) -> u64 {
    let halves = number & 0x0fff_ffff | (number & 0x00ff_ffff_f000_0000) << 4;
    let quarters = halves & 0x0000_3fff_0000_3fff | (halves & 0x0fff_c000_0fff_c000) << 2;
    quarters & 0x007f_007f_007f_007f | (quarters & 0x3f80_3f80_3f80_3f80) << 1
}

/// The inverse of [`spread`], which ignores the highest bit of each byte.
#[inline(always)]
fn gather(word: u64) -> u64 {
    let quarters = word & 0x007f_007f_007f_007f | (word & 0x7f00_7f00_7f00_7f00) >> 1;
    let halves = quarters & 0x0000_3fff_0000_3fff | (quarters & 0x3fff_0000_3fff_0000) >> 2;
    halves & 0x0fff_ffff | (halves & 0x0fff_ffff_0000_0000) >> 4
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_have_the_bytes_that_postcard_gives_them() {
        let patterns = [u64::MAX, 1 << 63, 0x9e37_79b9_7f4a_7c15, 0];
        for number in patterns.into_iter().flat_map(|bits| (0..64).map(move |shift| bits >> shift)) {
            let mut writer = Writer::new(7);
            let mut bytes = Vec::new();
            writer.number(number);
            writer.append_to(&mut bytes);
            assert_eq!(bytes, postcard::to_vec(&(7u8, number)).unwrap());
            assert!((1..bytes.len()).all(|end| take(&mut &bytes[1..end]).is_none()));
            bytes.extend([0xff; 9]);
            let mut rest = &bytes[1..];
            assert_eq!((take(&mut rest), rest), (Some(number), &[0xff; 9][..]));
        }
    }

    #[test]
    fn exactly_what_postcard_refuses_is_refused() {
        for (length, last) in (0..12).flat_map(|length| (0..=255).map(move |last| (length, last))) {
            let bytes = [vec![0xd5; length], vec![last]].concat();
            assert_eq!(take(&mut &bytes[..]), postcard::from_bytes(&bytes).ok(), "{bytes:?}");
        }
    }
}
