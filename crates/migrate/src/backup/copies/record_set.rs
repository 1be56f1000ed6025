//! Records of a chain of copies, by their numbers. They count from the first record of the base, through all its differences.

use std::ops::Range;

use bytes::{Buf, BufMut};

const WORD_BITS: u64 = u64::BITS as u64;

/// Takes one bit for each record up to its last.
#[derive(Default)]
pub(in crate::backup) struct RecordSet {
    words: Vec<u64>,
}

impl RecordSet {
    fn word(&self, index: usize) -> u64 {
        self.words.get(index).copied().unwrap_or(0)
    }

    pub(in crate::backup) fn contains(&self, record: u64) -> bool {
        self.word((record / WORD_BITS) as usize) & (1 << (record % WORD_BITS)) != 0
    }

    pub(in crate::backup) fn insert(&mut self, records: Range<u64>) {
        let length = self.words.len().max(records.end.div_ceil(WORD_BITS) as usize);
        self.words.resize(length, 0);
        for record in records {
            self.words[(record / WORD_BITS) as usize] |= 1 << (record % WORD_BITS);
        }
    }

    /// Encodes the records that `other` lacks, as the first number and the length of each run. Both are little-endian `u64`.
    pub(in crate::backup) fn encode_without(&self, other: &RecordSet) -> Vec<u8> {
        let mut runs: Vec<Range<u64>> = Vec::new();
        for (index, word) in self.words.iter().enumerate() {
            let mut rest = word & !other.word(index);
            while rest != 0 {
                let record = index as u64 * WORD_BITS + u64::from(rest.trailing_zeros());
                rest &= rest - 1;
                match runs.last_mut() {
                    Some(run) if run.end == record => run.end += 1,
                    _ => runs.push(record..record + 1),
                }
            }
        }
        let mut bytes = Vec::new();
        for run in runs {
            bytes.put_u64_le(run.start);
            bytes.put_u64_le(run.end - run.start);
        }
        bytes
    }

    /// Adds encoded runs. `None` if they are malformed, or not all below `limit`.
    pub(in crate::backup) fn insert_encoded(&mut self, mut bytes: &[u8], limit: u64) -> Option<()> {
        while !bytes.is_empty() {
            let start = bytes.try_get_u64_le().ok()?;
            let end = start.checked_add(bytes.try_get_u64_le().ok()?).filter(|end| *end <= limit)?;
            self.insert(start..end);
        }
        Some(())
    }
}
