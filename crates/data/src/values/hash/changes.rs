//! This module describes a hash's fields and their deadlines to the change feed. A description states the result of an edit:
//! the values come first, and then the deadlines in Unix time. Consecutive fields with the same deadline share one change.

use core::ops::Range;

use crate::store::feed::Operation;
use crate::store::feed::effects::{CHUNK_ITEMS, Edit, unix_ms};

/// Describes the fields of these ranks, and then their deadlines.
pub(super) fn describe_fields(edit: &mut Edit<'_>, ranks: Range<usize>) {
    let hash = edit.after;
    edit.add(Operation::SetFields, hash.fields_at(ranks.clone()).flat_map(<[_; 2]>::from));
    edit.field_deadlines(hash.fields_at(ranks).map(|(name, _)| name));
}

/// Repeats the deadlines of all fields.
pub(super) fn describe_times(edit: &mut Edit<'_>) -> bool {
    let hash = edit.after;
    if hash.deadline_count() > 0 {
        for start in (0..hash.len()).step_by(CHUNK_ITEMS) {
            let fields = hash.fields_at(start..hash.len().min(start + CHUNK_ITEMS));
            edit.field_deadlines(fields.map(|(name, _)| name));
        }
    }
    true
}

impl Edit<'_> {
    /// Describes the values and deadlines of those of a hash's fields that exist.
    pub(crate) fn fields<'f>(&mut self, names: impl Iterator<Item = &'f [u8]> + Clone) {
        let hash = self.after;
        self.add(
            Operation::SetFields,
            names.clone().filter_map(|name| Some([name, hash.field(name)?])).flatten(),
        );
        self.field_deadlines(names);
    }

    /// Describes the deadlines of those of the fields that have one.
    pub(crate) fn field_deadlines<'f>(&mut self, names: impl Iterator<Item = &'f [u8]>) {
        if self.after.deadline_count() == 0 {
            return;
        }
        let fields: Vec<_> =
            names.filter_map(|name| Some((self.after.field_deadline(name)?, name))).collect();
        for run in fields.chunk_by(|a, b| a.0 == b.0) {
            let mut change = self.out.add(Operation::ExpireFields, self.key);
            change.number(unix_ms(run[0].0, self.clock_offset_ms)).bytes("FIELDS").number(run.len());
            change.all(run.iter().map(|(_, name)| name));
        }
    }

    /// States for each of the fields that it is gone, or which deadline it has, or that it has none.
    pub(crate) fn lifetimes<'f>(&mut self, names: impl Iterator<Item = &'f [u8]> + Clone) {
        let hash = self.after;
        let is_lasting = |name: &&[u8]| hash.field(name).is_some() && hash.field_deadline(name).is_none();
        let lasting: Vec<_> = names.clone().filter(is_lasting).collect();
        if !lasting.is_empty() {
            self.out
                .add(Operation::PersistFields, self.key)
                .bytes("FIELDS")
                .number(lasting.len())
                .all(lasting);
        }
        self.field_deadlines(names.clone());
        self.add(Operation::DeleteFields, names.filter(|name| hash.field(name).is_none()));
    }
}
