//! The page of an `FT.SEARCH` at the client's node, between the round that has ranked the matches and the one that fetches their fields.
//!
//! Partitions keep nothing between the rounds, so a document can change meanwhile. The fetch therefore evaluates the query again for its keys.
//!
//! Invariant: the fields of a result come from a state of the document that matches the query, and that has its place in the page's order.

use keypact_data::internal::CompactSort;
use keypact_data::internal::containers::packed;
use keypact_data::internal::handlers::*;

use crate::hits::{DISTANCE, FIELDS, KEY, RANK, Search, WIDTH};
use crate::rows::{self, Row};
use crate::words::Fallible;

pub(crate) struct Page {
    /// The number of all matches.
    pub(crate) total: usize,
    pub(crate) rows: Vec<Row>,
}

impl Page {
    /// The packed keys of the rows that lack their fields.
    pub(crate) fn missing_keys(&self) -> Vec<u8> {
        let mut keys = Vec::new();
        for row in self.rows.iter().filter(|row| row[FIELDS].is_null()) {
            packed::push(&mut keys, (row[KEY].as_bytes().unwrap_or_default(), &[]));
        }
        keys
    }

    /// Takes the fetched rows, and drops those that no longer match. Returns whether each row has kept the values that put it on the page.
    pub(crate) fn complete(&mut self, search: &Search, answers: Vec<Value>) -> Fallible<bool> {
        let (_, mut fetched) = rows::decode(answers, WIDTH)?;
        fetched.compact_sort_by(|a, b| a[KEY].as_bytes().cmp(&b[KEY].as_bytes()));
        // A score depends on all other documents too, so it is not computed again.
        let ordering: &[usize] = if search.is_ordered_by_score() { &[DISTANCE] } else { &[RANK, DISTANCE] };
        let mut is_unchanged = true;
        for row in self.rows.iter_mut().filter(|row| row[FIELDS].is_null()) {
            let Ok(at) = fetched.binary_search_by(|other| other[KEY].as_bytes().cmp(&row[KEY].as_bytes()))
            else {
                continue;
            };
            let current = &mut fetched[at];
            for &column in ordering {
                is_unchanged &= rows::order(&row[column], &current[column], false).is_eq();
                core::mem::swap(&mut row[column], &mut current[column]);
            }
            core::mem::swap(&mut row[FIELDS], &mut current[FIELDS]);
        }
        let lost = self.rows.extract_if(.., |row| row[FIELDS].is_null()).count();
        self.total = self.total.saturating_sub(lost);
        search.sort(&mut self.rows);
        Ok(is_unchanged && lost == 0)
    }
}
