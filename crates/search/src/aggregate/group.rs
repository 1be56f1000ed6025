//! `GROUPBY`.
//!
//! The *state* of a group is a row with its keys and one list for each reducer. A single input row has a state too, and two states of a
//! group combine into one. So the partitions and the client's node use the same code.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use keypact_data::internal::CompactSort;
use keypact_data::internal::handlers::*;
use keypact_resp::binary;

use super::reducer::Reducer;
use crate::Account;
use crate::expression::Meter;
use crate::rows::{self, CELL_BYTES, NULL, Row, cell_bytes, memory_bytes};
use crate::words::Fallible;

/// The states are compacted once they have doubled, and have grown by at least this.
const UNCOMPACTED_BYTES: usize = 32 << 10;

pub(super) struct Grouping {
    pub(super) keys: Vec<usize>,
    pub(super) reducers: Vec<Reducer>,
    /// The number of columns that later stages add.
    pub(super) spare_columns: usize,
}

impl Grouping {
    pub(super) fn state_width(&self) -> usize {
        self.keys.len() + self.reducers.len()
    }

    /// Combines the partitions' states, for which the caller accounts, into a row for each group.
    pub(super) fn merge(&self, states: Vec<Row>, account: &Account) -> Fallible<Vec<Row>> {
        let before = account.bytes();
        let mut groups = Groups::new(self);
        for state in states {
            groups.add_state(state)?;
            account.set(before + groups.memory_bytes())?;
        }
        groups.finish(account)
    }
}

/// The groups that a cell puts its row in. Each element of a list has its own.
fn keys_in(cell: &Value) -> &[Value] {
    match cell {
        Value::Array(items) if items.is_empty() => &[Value::Null],
        Value::Array(items) => items,
        _ => core::slice::from_ref(cell),
    }
}

/// States by their encoded keys.
pub(super) struct Groups<'a> {
    grouping: &'a Grouping,
    states: BTreeMap<Vec<u8>, Row>,
    bytes: usize,
    /// What `bytes` was after the last compaction.
    compacted_bytes: usize,
}

impl<'a> Groups<'a> {
    pub(super) fn new(grouping: &'a Grouping) -> Groups<'a> {
        Groups { grouping, states: BTreeMap::new(), bytes: 0, compacted_bytes: 0 }
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.bytes
    }

    /// Adds a row to the group of each combination of its keys. The growth of the groups is added to the account.
    pub(super) fn add_row(&mut self, row: &Row, meter: Meter<'_>) -> Fallible<()> {
        let Grouping { keys, reducers, .. } = self.grouping;
        let choices = || keys.iter().map(|key| keys_in(&row[*key]));
        let others_bytes = meter.account.bytes() - self.bytes;
        for mut combination in 0..choices().map(<[Value]>::len).fold(1, usize::saturating_mul) {
            let chosen = choices().map(|values| {
                let key = &values[combination % values.len()];
                combination /= values.len();
                Ok(if key.is_null() { Value::Null } else { key.clone() })
            });
            let mut state = Vec::with_capacity(self.grouping.state_width());
            for cell in chosen.chain(reducers.iter().map(|reducer| reducer.state_of(row).map(Value::Array))) {
                let cell = cell?;
                let bytes = cell_bytes(&cell);
                (meter.spend)(bytes)?;
                meter.account.add(bytes)?;
                state.push(cell);
            }
            self.add_state(state)?;
            meter.account.set(others_bytes + self.bytes)?;
        }
        Ok(())
    }

    fn add_state(&mut self, state: Row) -> Fallible<()> {
        let Grouping { keys, reducers, .. } = self.grouping;
        let mut encoded = Vec::new();
        state[..keys.len()].iter().for_each(|key| binary::encode(rows::first(key), &mut encoded));
        let own = match self.states.entry(encoded) {
            Entry::Vacant(entry) => {
                self.bytes += 2 * size_of::<(Vec<u8>, Row)>() + entry.key().capacity() + memory_bytes(&state);
                entry.insert(state);
                return Ok(());
            }
            Entry::Occupied(entry) => entry.into_mut(),
        };
        for (reducer, (own, other)) in reducers.iter().zip(own.iter_mut().zip(state).skip(keys.len())) {
            let Value::Array(own) = own else { return Err(MALFORMED) };
            reducer.combine(own, rows::items(other), &mut self.bytes);
        }
        if self.bytes > 2 * self.compacted_bytes + UNCOMPACTED_BYTES {
            self.compact();
        }
        Ok(())
    }

    fn compact(&mut self) {
        let Grouping { keys, reducers, .. } = self.grouping;
        for row in self.states.values_mut() {
            for (reducer, state) in reducers.iter().zip(&mut row[keys.len()..]) {
                let Value::Array(state) = state else { continue };
                self.bytes -= memory_bytes(state);
                reducer.compact(state);
                self.bytes += memory_bytes(state);
            }
        }
        self.compacted_bytes = self.bytes;
    }

    pub(super) fn into_states(mut self) -> impl Iterator<Item = Row> {
        self.compact();
        self.states.into_values()
    }

    /// Returns a row for each group: its rank by its keys, the keys, and the reducers' results.
    pub(super) fn finish(self, account: &Account) -> Fallible<Vec<Row>> {
        let Grouping { keys, reducers, spare_columns } = self.grouping;
        let mut states: Vec<Row> = self.into_states().collect();
        account.add(states.len() * spare_columns * CELL_BYTES)?;
        let order: Vec<_> = (0..keys.len()).map(|key| (key, false)).collect();
        states.compact_sort_by(|a, b| rows::order_by(&order, a, b));
        let row = |(rank, mut state): (usize, Row)| {
            let results = reducers.iter().zip(state.split_off(keys.len()));
            [Value::Double(rank as f64)]
                .into_iter()
                .chain(state.into_iter().map(|key| if key.is_null() { NULL } else { key }))
                .chain(results.map(|(reducer, state)| reducer.finish(rows::items(state))))
                .chain(vec![Value::Null; *spare_columns])
                .collect()
        };
        Ok(states.into_iter().enumerate().map(row).collect())
    }
}
