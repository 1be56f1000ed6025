//! The elements that the target holds of one hash, set or sorted set, so that a new pass over the source writes only the differences.

use std::collections::HashMap;
use std::hash::BuildHasher;
use std::ops::RangeInclusive;

/// A hash table's entry and the allocation of a name.
const OVERHEAD_BYTES: usize = 80;

pub(super) struct Element<'a> {
    pub(super) name: &'a [u8],
    /// A field's value or a member's score. Empty in a set.
    pub(super) value: &'a [u8],
    pub(super) deadline_ms: Option<i64>,
}

#[derive(PartialEq)]
struct Content {
    digest: u64,
    /// `i64::MAX` for never.
    deadline_ms: i64,
}

#[derive(Default)]
pub(super) struct Elements {
    /// With the last pass that saw each.
    entries: HashMap<Vec<u8>, (Content, u64)>,
    pass: u64,
    bytes: usize,
}

impl Elements {
    /// Returns whether the element is new or has changed. A pass may see an element several times.
    pub(super) fn observe(&mut self, element: &Element<'_>) -> bool {
        let digest = self.entries.hasher().hash_one(element.value);
        let seen = (Content { digest, deadline_ms: element.deadline_ms.unwrap_or(i64::MAX) }, self.pass);
        match self.entries.get_mut(element.name) {
            Some(known) => std::mem::replace(known, seen).0 != known.0,
            None => {
                self.bytes += element.name.len() + OVERHEAD_BYTES;
                self.entries.insert(element.name.to_vec(), seen).is_none()
            }
        }
    }

    /// Removes and returns the names that this pass has not seen.
    pub(super) fn end_pass(&mut self) -> Vec<Vec<u8>> {
        let pass = self.pass;
        let mut gone: Vec<_> =
            self.entries.extract_if(|_, (_, seen)| *seen != pass).map(|(name, _)| name).collect();
        // The table's order differs from run to run, which a simulation must not.
        gone.sort_unstable();
        self.bytes -= gone.iter().map(|name| name.len() + OVERHEAD_BYTES).sum::<usize>();
        self.pass += 1;
        gone
    }

    /// The lengths that the collection can have until `at_ms`, as its fields expire.
    pub(super) fn lengths_until(&self, at_ms: i64) -> RangeInclusive<u64> {
        let lasting = self.entries.values().filter(|(content, _)| content.deadline_ms > at_ms).count();
        lasting as u64..=self.entries.len() as u64
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pass_finds_what_was_added_changed_and_removed() {
        let mut elements = Elements::default();
        let mut pass = |seen: &[(&str, &str, Option<i64>)]| {
            let is_changed = |(name, value, deadline_ms): &&(&str, &str, Option<i64>)| {
                let (name, value) = (name.as_bytes(), value.as_bytes());
                elements.observe(&Element { name, value, deadline_ms: *deadline_ms })
            };
            let changed: String = seen.iter().filter(is_changed).map(|(name, ..)| *name).collect();
            (changed, elements.end_pass().concat(), elements.lengths_until(10))
        };
        let first =
            pass(&[("a", "1", None), ("b", "1", None), ("c", "1", None), ("d", "1", None), ("a", "1", None)]);
        assert_eq!(first, ("abcd".to_owned(), Vec::new(), 4..=4));
        let second = pass(&[("a", "1", None), ("b", "2", None), ("c", "1", Some(7)), ("e", "1", None)]);
        assert_eq!(second, ("bce".to_owned(), b"d".to_vec(), 3..=4));
    }
}
