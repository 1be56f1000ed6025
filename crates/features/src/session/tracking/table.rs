//! Which connections may have cached which keys. As in Redis, a key's name stands for that key in every database.
//!
//! Both tables are trees, because growing a large hash table would stall the main thread.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use keypact_shared::ids::SessionId;
use keypact_shared::resources::memory::Budget;
use keypact_support::sorted::{SortedMap, SortedSet};
use smallvec::SmallVec;

/// The table's memory limit, whatever its limit on keys and the node's budget.
const BYTES_MAX: usize = 256 << 20;
/// What a key takes besides its name, including its share of the tree.
const KEY_BYTES: usize = 112;

/// Sorted.
type Clients = SmallVec<[SessionId; 2]>;

/// The keys that were read since they last changed. Closed connections are removed lazily.
#[derive(Default)]
pub(super) struct KeyTable {
    keys: BTreeMap<Bytes, Clients>,
    /// The number of pairs of key and connection.
    items: usize,
    name_bytes: usize,
    /// The last key that was evicted. Eviction goes round, so that it does not hit the same keys each time.
    cursor: Bytes,
}

impl KeyTable {
    pub(super) fn len(&self) -> usize {
        self.keys.len()
    }

    pub(super) fn items(&self) -> usize {
        self.items
    }

    pub(super) fn insert(&mut self, key: &[u8], session: SessionId, is_open: impl Fn(SessionId) -> bool) {
        let Some(clients) = self.keys.get_mut(key) else {
            self.keys.insert(Bytes::copy_from_slice(key), Clients::from_slice(&[session]));
            self.items += 1;
            self.name_bytes += key.len();
            return;
        };
        if clients.binary_search(&session).is_ok() {
            return;
        }
        self.items -= clients.len();
        if clients.len() == clients.capacity() {
            clients.retain(|client| is_open(*client));
            // The next pass over them is as far away as it is long.
            clients.reserve(clients.len());
        }
        clients.insert(clients.partition_point(|client| *client < session), session);
        self.items += clients.len();
    }

    pub(super) fn remove(&mut self, key: &[u8]) -> Option<(Bytes, Clients)> {
        let (key, clients) = self.keys.remove_entry(key)?;
        self.items -= clients.len();
        self.name_bytes -= key.len();
        Some((key, clients))
    }

    /// Removes these connections from the keys after `after`, until about `budget` pairs were examined. Returns the pairs that were
    /// removed, and the last key that was examined unless the table has ended.
    pub(super) fn extract(
        &mut self,
        sessions: &SortedSet<SessionId>,
        after: Option<&Bytes>,
        mut budget: usize,
    ) -> (Vec<(Bytes, SessionId)>, Option<Bytes>) {
        let start = after.map_or(Bound::Unbounded, |key| Bound::Excluded(&key[..]));
        let mut removed = Vec::new();
        let mut emptied = Vec::new();
        let mut last = None;
        for (key, clients) in self.keys.range_mut::<[u8], _>((start, Bound::Unbounded)) {
            budget = budget.saturating_sub(clients.len());
            clients.retain(|client| {
                let is_wanted = sessions.contains(client);
                if is_wanted {
                    removed.push((key.clone(), *client));
                }
                !is_wanted
            });
            if clients.is_empty() {
                emptied.push(key.clone());
            }
            if budget == 0 {
                last = Some(key.clone());
                break;
            }
        }
        self.items -= removed.len();
        for key in emptied {
            self.remove(&key);
        }
        (removed, last)
    }

    pub(super) fn bytes(&self) -> usize {
        self.name_bytes + self.len() * KEY_BYTES + self.items * size_of::<SessionId>()
    }

    /// A `keys_max` of 0 means no limit on keys.
    pub(super) fn is_over_limit(&self, keys_max: usize, budget: &Budget) -> bool {
        (keys_max > 0 && self.len() > keys_max) || self.bytes() > budget.tracking_bytes().min(BYTES_MAX)
    }

    pub(super) fn evict(&mut self) -> Option<(Bytes, Clients)> {
        let after = self.keys.range::<[u8], _>((Bound::Excluded(&self.cursor[..]), Bound::Unbounded));
        self.cursor = after.chain(&self.keys).next()?.0.clone();
        self.remove(&self.cursor.clone())
    }
}

/// The prefixes of `BCAST` connections.
#[derive(Default)]
pub(super) struct PrefixTable {
    prefixes: SortedMap<Bytes, SortedSet<SessionId>>,
    /// How many prefixes there are of each length.
    lengths: SortedMap<usize, usize>,
}

impl PrefixTable {
    pub(super) fn len(&self) -> usize {
        self.prefixes.len()
    }

    pub(super) fn insert(&mut self, prefix: &Bytes, session: SessionId) {
        let sessions = self.prefixes.entry(prefix.clone()).or_default();
        if sessions.is_empty() {
            *self.lengths.entry(prefix.len()).or_default() += 1;
        }
        sessions.insert(session);
    }

    pub(super) fn remove(&mut self, prefix: &Bytes, session: SessionId) {
        let sessions = self.prefixes.get_mut(prefix).expect("a connection's prefixes are in the table");
        sessions.remove(&session);
        if sessions.is_empty() {
            self.prefixes.remove(prefix);
            let count = self.lengths.remove(&prefix.len()).expect("each prefix is counted");
            if count > 1 {
                self.lengths.insert(prefix.len(), count - 1);
            }
        }
    }

    /// The prefixes of a key, each with its connections.
    pub(super) fn matches(&self, key: &[u8]) -> impl Iterator<Item = (&Bytes, &SortedSet<SessionId>)> {
        self.lengths
            .range(..=key.len())
            .filter_map(move |(length, _)| self.prefixes.get_key_value(&key[..*length]))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn closed_connections_do_not_pile_up_under_a_key_that_never_changes() {
        let mut table = KeyTable::default();
        for session in 1..1_000 {
            table.insert(b"key", SessionId(session), |client| client.0 == 1);
        }
        assert!(table.items() <= 4, "{} items", table.items());
        assert!(table.remove(b"key").is_some_and(|(_, clients)| clients.contains(&SessionId(1))));
        assert_eq!((table.len(), table.items(), table.name_bytes), (0, 0, 0));
    }

    #[test]
    fn eviction_goes_round() {
        let mut table = KeyTable::default();
        [b"a", b"b", b"c"].into_iter().for_each(|key| table.insert(key, SessionId(1), |_| true));
        let mut evicted = Vec::new();
        for _ in 0..4 {
            let (key, _) = table.evict().unwrap();
            table.insert(&key, SessionId(1), |_| true);
            evicted.extend_from_slice(&key);
        }
        assert_eq!(evicted, b"abca");
    }
}
