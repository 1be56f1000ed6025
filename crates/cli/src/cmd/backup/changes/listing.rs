//! Decides which of a backup's entries are listed, and in which order. It does no I/O.

use std::collections::BTreeMap;

use keypact_backup::Keyspace;
use keypact_data::glob;
use keypact_migrate::backup::entries::Entry;
use keypact_migrate::backup::layout::{find, has_feed};
use keypact_migrate::backup::ranges::Range;
use keypact_node::internal::sorted::SortedMap;

use super::row::Row;

/// The rows that wait to be sorted. Beyond this, the earliest are released, and a late one is then listed out of order.
const WAITING_BYTES_MAX: usize = 64 << 20;

/// An empty list admits everything.
#[derive(Default)]
pub(super) struct Filter {
    pub(super) since_ms: Option<u64>,
    pub(super) until_ms: Option<u64>,
    pub(super) keyspaces: Vec<String>,
    pub(super) keys: Vec<Vec<u8>>,
    pub(super) patterns: Vec<Vec<u8>>,
    /// Whole operations, or their first words.
    pub(super) operations: Vec<String>,
}

impl Filter {
    /// The part of `range` that is asked for.
    fn clip(&self, range: Range) -> Option<Range> {
        let from_ms = range.from_ms.max(self.since_ms.unwrap_or(0));
        let to_ms = range.to_ms.min(self.until_ms.unwrap_or(u64::MAX));
        (from_ms <= to_ms).then_some(Range { from_ms, to_ms })
    }

    pub(super) fn overlaps(&self, range: Range) -> bool {
        self.clip(range).is_some()
    }

    /// The times asked for that are not in `covered`, which is sorted and merged. An open end asks for no more than there is.
    pub(super) fn gaps(&self, covered: &[Range]) -> Vec<Range> {
        let starts = std::iter::once(self.since_ms).chain(covered.iter().map(|range| Some(range.to_ms + 1)));
        let ends = covered.iter().map(|range| range.from_ms.checked_sub(1)).chain([self.until_ms]);
        starts
            .zip(ends)
            .filter_map(|(from_ms, to_ms)| self.clip(Range { from_ms: from_ms?, to_ms: to_ms? }))
            .collect()
    }

    fn has_keyspace(&self, name: &str) -> bool {
        self.keyspaces.is_empty() || self.keyspaces.iter().any(|each| each == name)
    }

    fn has_operation(&self, operation: &[u8]) -> bool {
        let is_named =
            |name: &String| matches!(operation.strip_prefix(name.as_bytes()), Some([] | [b' ', ..]));
        self.operations.is_empty() || self.operations.iter().any(is_named)
    }

    fn has_key(&self, key: &[u8]) -> bool {
        self.keys.is_empty() && self.patterns.is_empty()
            || self.keys.iter().any(|each| each == key)
            || self.patterns.iter().any(|pattern| glob::matches(pattern, key))
    }
}

pub(super) struct Listing {
    filter: Filter,
    /// The times that the current full backup is to supply. Neighbouring ones overlap, and each change is listed once.
    period: Option<Range>,
    /// The last moment that the current full backup can restore. `None` before the first.
    end_ms: Option<u64>,
    /// As the entries so far describe them.
    keyspaces: Vec<Keyspace>,
    /// The keyspaces that were asked for and seen, each with whether it always had a feed.
    seen: SortedMap<String, bool>,
    /// By time, and then in the order of arrival, which keeps that of each key.
    waiting: BTreeMap<(u64, u64), Row>,
    waiting_bytes: usize,
    arrivals: u64,
}

impl Listing {
    pub(super) fn new(filter: Filter) -> Listing {
        let (seen, waiting) = (SortedMap::new(), BTreeMap::new());
        Listing {
            filter,
            period: None,
            end_ms: None,
            keyspaces: Vec::new(),
            seen,
            waiting,
            waiting_bytes: 0,
            arrivals: 0,
        }
    }

    pub(super) fn filter(&self) -> &Filter {
        &self.filter
    }

    /// Moves on to the full backup that can restore `range`. Returns the last time wanted from it, or `None` if it need not be read.
    pub(super) fn begin(
        &mut self,
        range: Range,
        next_ms: Option<u64>,
        keyspaces: &[Keyspace],
    ) -> Option<u64> {
        let (start_ms, earlier_end_ms) = (range.from_ms, self.end_ms.replace(range.to_ms));
        // What happened between two full backups belongs to the earlier one's period. A drop has ended that one's range.
        let drop_ms = earlier_end_ms.map_or(start_ms, |end_ms| start_ms.min(end_ms + 1));
        for old in self.keyspaces.clone().iter().filter(|old| find(keyspaces, &old.name).is_none()) {
            self.push(drop_ms, &old.name, b"keyspace drop", None, &[]);
        }
        self.note_policies(start_ms, keyspaces);
        self.keyspaces = keyspaces.to_vec();
        let from_ms = if earlier_end_ms.is_none() { 0 } else { start_ms + 1 };
        self.period = self.filter.clip(Range { from_ms, to_ms: next_ms.unwrap_or(u64::MAX) });
        let last_ms = self.period?.to_ms;
        keyspaces.iter().for_each(|keyspace| self.note_seen(keyspace));
        Some(last_ms)
    }

    pub(super) fn add(&mut self, time_ms: u64, entry: Entry<'_>) {
        match entry {
            Entry::Change { keyspace, operation, key, values } => {
                self.push(time_ms, keyspace, operation, Some(key), values);
            }
            Entry::Flush { keyspace } => self.push(time_ms, keyspace, b"flush", None, &[]),
            Entry::Keyspaces(keyspaces) if self.period.is_some_and(|period| time_ms <= period.to_ms) => {
                self.note_policies(time_ms, &keyspaces);
                keyspaces.iter().for_each(|keyspace| self.note_seen(keyspace));
            }
            Entry::Keyspaces(_) | Entry::Rows(_) => {}
        }
    }

    /// Removes the rows up to this time, in order, and any that exceed the limit on memory.
    pub(super) fn take_through(&mut self, time_ms: u64) -> Vec<Row> {
        let mut rows = Vec::new();
        while let Some(first) = self.waiting.first_entry()
            && (first.key().0 <= time_ms || self.waiting_bytes > WAITING_BYTES_MAX)
        {
            self.waiting_bytes -= first.get().memory_bytes();
            rows.push(first.remove());
        }
        rows
    }

    /// Names the keyspaces that were asked for, but whose changes cannot be listed.
    pub(super) fn keyspace_warnings(&self) -> impl Iterator<Item = String> {
        let unknown = self.filter.keyspaces.iter().filter(|name| !self.seen.contains_key(*name));
        let without_feed = self.seen.iter().filter(|(_, has_feed)| !**has_feed);
        unknown.map(|name| format!("the backup has no keyspace {name:?} in this period")).chain(
            without_feed.map(|(name, _)| {
                format!("the changes of keyspace {name:?} are missing while it had no feed")
            }),
        )
    }

    fn note_seen(&mut self, keyspace: &Keyspace) {
        if self.filter.has_keyspace(&keyspace.name) {
            *self.seen.entry(keyspace.name.clone()).or_insert(true) &= has_feed(keyspace);
        }
    }

    fn note_policies(&mut self, time_ms: u64, keyspaces: &[Keyspace]) {
        for new in keyspaces {
            let operation: &[u8] = match find(&self.keyspaces, &new.name) {
                None => b"keyspace create",
                Some(old) if old.policy != new.policy => b"keyspace alter",
                Some(_) => continue,
            };
            self.push(time_ms, &new.name, operation, None, &[new.policy.as_bytes()]);
            self.keyspaces.retain(|old| old.name != new.name);
            self.keyspaces.push(new.clone());
        }
    }

    fn push(&mut self, time_ms: u64, keyspace: &str, operation: &[u8], key: Option<&[u8]>, values: &[&[u8]]) {
        let is_wanted = self.period.is_some_and(|period| (period.from_ms..=period.to_ms).contains(&time_ms))
            && self.filter.has_keyspace(keyspace)
            && self.filter.has_operation(operation)
            && key.is_none_or(|key| self.filter.has_key(key));
        if is_wanted {
            let row = Row {
                time_ms,
                keyspace: keyspace.to_owned(),
                operation: String::from_utf8_lossy(operation).into_owned(),
                key: key.map(<[u8]>::to_vec),
                values: values.iter().map(|value| value.to_vec()).collect(),
            };
            self.arrivals += 1;
            self.waiting_bytes += row.memory_bytes();
            self.waiting.insert((time_ms, self.arrivals), row);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keyspaces(names: &[&str]) -> Vec<Keyspace> {
        names.iter().map(|name| Keyspace::new((*name).to_owned(), 0, "FEED 65536".to_owned(), 0)).collect()
    }

    fn add(listing: &mut Listing, times_ms: &[u64]) {
        for time_ms in times_ms {
            listing.add(*time_ms, Entry::Change { keyspace: "a", operation: b"del", key: b"k", values: &[] });
        }
    }

    #[test]
    fn overlapping_full_backups_give_each_change_once_and_in_order() {
        let mut listing =
            Listing::new(Filter { since_ms: Some(12), until_ms: Some(25), ..Filter::default() });
        assert_eq!(listing.begin(Range { from_ms: 1, to_ms: 10 }, Some(10), &keyspaces(&["a"])), None);
        assert_eq!(
            listing.begin(Range { from_ms: 10, to_ms: 21 }, Some(20), &keyspaces(&["a", "b"])),
            Some(20)
        );
        add(&mut listing, &[11, 15, 12, 20, 21]);
        assert_eq!(
            listing.begin(Range { from_ms: 20, to_ms: 22 }, Some(30), &keyspaces(&["a", "d"])),
            Some(25)
        );
        add(&mut listing, &[20, 21, 22]);
        assert_eq!(listing.begin(Range { from_ms: 30, to_ms: 40 }, None, &keyspaces(&["a", "c"])), None);
        let rows: Vec<String> = listing
            .take_through(u64::MAX)
            .iter()
            .map(|row| format!("{} {}", row.time_ms, row.operation))
            .collect();
        assert_eq!(
            rows,
            [
                "12 del",
                "15 del",
                "20 del",
                "20 keyspace drop",
                "20 keyspace create",
                "21 del",
                "22 del",
                "23 keyspace drop"
            ]
        );
    }

    #[test]
    fn only_the_gaps_that_were_asked_for_are_named() {
        let covered = [Range { from_ms: 10, to_ms: 20 }, Range { from_ms: 30, to_ms: 40 }];
        let gaps = |since_ms, until_ms| {
            let gaps = Filter { since_ms, until_ms, ..Filter::default() }.gaps(&covered);
            gaps.iter().map(|gap| (gap.from_ms, gap.to_ms)).collect::<Vec<_>>()
        };
        assert_eq!(gaps(None, None), [(21, 29)]);
        assert_eq!(gaps(Some(10), Some(20)), []);
        assert_eq!(gaps(Some(5), Some(25)), [(5, 9), (21, 25)]);
        assert_eq!(gaps(Some(35), Some(50)), [(41, 50)]);
    }
}
