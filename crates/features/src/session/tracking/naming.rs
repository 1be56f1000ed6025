//! Finds the keys of the connections that have lost their whole cache, because Lettuce and Redisson act only on named keys.
//!
//! The table is ordered by key, so this takes a pass over all of it, a slice in each turn. One pass serves any number of connections.

use bytes::Bytes;
use keypact_shared::ids::SessionId;
use keypact_support::sorted::SortedSet;

use super::table::KeyTable;

/// Pairs of key and connection that one turn examines.
const PAIRS_PER_TURN: usize = 1_024;

#[derive(Default)]
pub(super) struct Naming {
    /// The connections of the current pass, and the last key that it has examined.
    current: SortedSet<SessionId>,
    cursor: Option<Bytes>,
    /// Those that wait for the next pass, because the current one may be beyond their keys.
    next: SortedSet<SessionId>,
}

impl Naming {
    pub(super) fn request(&mut self, session: SessionId) {
        self.next.insert(session);
    }

    pub(super) fn is_active(&self) -> bool {
        !self.current.is_empty() || !self.next.is_empty()
    }

    /// Removes the next keys to invalidate from the table, each with its connection.
    pub(super) fn step(&mut self, table: &mut KeyTable) -> Vec<(Bytes, SessionId)> {
        if !self.is_active() {
            return Vec::new();
        }
        if self.current.is_empty() {
            self.current = core::mem::take(&mut self.next);
        }
        let (removed, cursor) = table.extract(&self.current, self.cursor.as_ref(), PAIRS_PER_TURN);
        if cursor.is_none() {
            self.current.clear();
        }
        self.cursor = cursor;
        removed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_connection_that_asks_during_a_pass_gets_all_its_keys_too() {
        let mut table = KeyTable::default();
        let mut naming = Naming::default();
        let [early, late, unaffected] = [1, 2, 3].map(SessionId);
        for key in (0..3_000_u32).map(u32::to_be_bytes) {
            [early, late].into_iter().for_each(|session| table.insert(&key, session, |_| true));
        }
        table.insert(&[0; 4], unaffected, |_| true);
        naming.request(early);
        let mut named = naming.step(&mut table);
        assert!((1..PAIRS_PER_TURN).contains(&named.len()));
        naming.request(late);
        while naming.is_active() {
            named.extend(naming.step(&mut table));
        }
        let counts =
            [early, late, unaffected].map(|session| named.iter().filter(|pair| pair.1 == session).count());
        assert_eq!((counts, table.len(), table.items()), ([3_000, 3_000, 0], 1, 1));
    }
}
