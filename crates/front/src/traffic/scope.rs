//! Identifies a key's prefix in a few instructions, by finding the colon and hashing in one pass, eight bytes at a time.

use keypact_data::internal::usage::PREFIX_BYTES_MAX;

pub(super) const DATABASES: usize = 16;
const LOW_BITS: u64 = u64::from_ne_bytes([1; 8]);

/// A home database by its number, or a prefix by its hash.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Scope(pub(super) u64);

impl Scope {
    /// Of a key in home 0. It depends only on the key's [prefix](keypact_data::internal::usage::prefix), and is home 0 without one.
    #[inline]
    pub(super) fn of_key(seed: u64, key: &[u8]) -> Scope {
        let mut hash = seed;
        let mut at = 0;
        while at < key.len() && at <= PREFIX_BYTES_MAX {
            let word = word_at(key, at);
            if let Some(mask) = through_colon(word) {
                let length = at + 7 - mask.leading_zeros() as usize / 8;
                // The lowest scopes stand for the databases.
                let hash = mix(hash ^ (word & mask)).max(DATABASES as u64);
                return Scope(if (1..=PREFIX_BYTES_MAX).contains(&length) { hash } else { 0 });
            }
            hash = mix(hash ^ word);
            at += 8;
        }
        Scope(0)
    }

    pub(super) fn of_prefix(seed: u64, prefix: &[u8]) -> Scope {
        let mut key = [b':'; PREFIX_BYTES_MAX + 8];
        let length = prefix.len().min(PREFIX_BYTES_MAX + 1);
        key[..length].copy_from_slice(&prefix[..length]);
        Scope::of_key(seed, &key)
    }
}

/// Computes scopes, and remembers the last prefix that fits a word. The keys of a command or pipeline usually share theirs.
pub(super) struct Scopes {
    pub(super) seed: u64,
    /// Selects the prefix and its colon from a key's first word.
    mask: u64,
    head: u64,
    scope: Scope,
}

impl Scopes {
    pub(super) fn new(seed: u64) -> Scopes {
        Scopes { seed, mask: 0xff, head: b':'.into(), scope: Scope(0) }
    }

    /// As [`Scope::of_key`].
    #[inline(always)]
    pub(super) fn of_key(&mut self, key: &[u8]) -> Scope {
        match key.first_chunk() {
            Some(word) if u64::from_le_bytes(*word) & self.mask == self.head => self.scope,
            _ => self.compute(key),
        }
    }

    #[inline(never)]
    fn compute(&mut self, key: &[u8]) -> Scope {
        if key.is_empty() {
            return Scope(0);
        }
        let word = word_at(key, 0);
        let scope = Scope::of_key(self.seed, key);
        if let Some(mask) = through_colon(word) {
            self.mask = mask;
            self.head = word & mask;
            self.scope = scope;
        }
        scope
    }
}

/// Selects a word's bytes up to and including the first colon.
#[inline(always)]
fn through_colon(word: u64) -> Option<u64> {
    // The lowest bit that is set is the top bit of the first byte that became zero.
    let zeroed = word ^ (LOW_BITS * u64::from(b':'));
    let colons = zeroed.wrapping_sub(LOW_BITS) & !zeroed & (LOW_BITS << 7);
    (colons != 0).then(|| colons ^ (colons - 1))
}

#[inline(always)]
fn mix(word: u64) -> u64 {
    let product = u128::from(word) * 0x9e37_79b9_7f4a_7c15;
    product as u64 ^ (product >> 64) as u64
}

/// Little-endian, and padded with zeros.
#[inline(always)]
fn word_at(key: &[u8], at: usize) -> u64 {
    match (key[at..].first_chunk(), key.last_chunk()) {
        (Some(bytes), _) => u64::from_le_bytes(*bytes),
        (None, Some(last)) => u64::from_le_bytes(*last) >> (8 * (at + 8 - key.len())),
        (None, None) => key.iter().rev().fold(0, |word, byte| word << 8 | u64::from(*byte)),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use keypact_data::internal::usage::prefix;

    use super::{Scope, Scopes};

    #[test]
    fn keys_have_the_same_scope_exactly_if_they_have_the_same_prefix() {
        let mut scopes = Scopes::new(7);
        let mut prefixes = BTreeMap::from([(Scope(0), Vec::new())]);
        for (length, filler) in (0..80).flat_map(|length| [0, b'9', b';', 0xba].map(|it| (length, it))) {
            for rest in ["", ":", "::", ":;", ":1234567", ":a:longer:rest"] {
                let key = [&vec![filler; length][..], rest.as_bytes()].concat();
                let scope = scopes.of_key(&key);
                assert_eq!(scope, Scope::of_prefix(7, prefix(&key)), "{key:?}");
                assert_eq!(prefixes.entry(scope).or_insert(prefix(&key).to_vec()), prefix(&key));
            }
        }
    }
}
