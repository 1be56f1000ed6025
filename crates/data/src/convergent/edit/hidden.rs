//! Hides expired values from a write command.
//!
//! Another replica may have extended the deadline, so a command must not delete a value merely because it has found it expired. The
//! value leaves the store while the command runs. It is deleted if the command writes its key, and otherwise it is put back.

use std::collections::BTreeMap;
use std::sync::Arc;

use keypact_ordering::clock::DotContext;

use super::{Edit, REMOVAL_BYTES};
use crate::containment::{Panic, contain};
use crate::convergent::Store;
use crate::convergent::item::{Cell, Deadline, Item, Section};

/// Taking more items than this out of the store and putting them back costs far more than running a command twice.
const FEW_ITEMS: usize = 64;

/// The expired values of the running command's keys.
#[derive(Default)]
pub(super) struct Hidden {
    values: BTreeMap<Vec<u8>, HiddenValue>,
    /// The number of items that the edit had added before the command.
    added_before: usize,
    /// Whether the command has asked for any key to be replaced, even one without a value.
    has_replacement: bool,
}

struct HiddenValue {
    /// The key's deadlines, and what they cover.
    items: Vec<Arc<Item>>,
    dots: DotContext,
    is_replaced: bool,
}

impl Store {
    /// Makes a change that no watcher of keys learns of.
    fn change_unobserved(&mut self, change: impl FnOnce(&mut Store)) {
        let changed_keys = std::mem::take(&mut self.items.changed_keys);
        let ready_keys = std::mem::take(&mut self.items.ready_keys);
        change(self);
        self.items.changed_keys = changed_keys;
        self.items.ready_keys = ready_keys;
    }
}

impl Edit<'_> {
    /// Takes what a passed deadline covers out of the store, until [`Edit::end_hiding`].
    pub(in crate::convergent) fn hide(&mut self, key: &[u8], deadline: &Deadline) {
        if self.origin.settings.deletes_at_a_miss || self.has_surviving_count(key, deadline) {
            return self.expire(key, deadline);
        }
        let is_covered = |item: &Item| item.section.is_value() && deadline.covers(item);
        let of_key = self.items().of_key(key, Section::Deadline);
        let items: Vec<Arc<Item>> =
            of_key.filter(|item| item.section == Section::Deadline || is_covered(item)).cloned().collect();
        let dots: DotContext = items.iter().map(|item| item.dot).collect();
        self.store.change_unobserved(|store| _ = store.remove_dots(&dots, usize::MAX));
        // The command's own removals must leave room for this one.
        self.removed_bytes += REMOVAL_BYTES * dots.span_count();
        self.hidden.added_before = self.added.len();
        self.hidden.values.insert(key.to_vec(), HiddenValue { items, dots, is_replaced: false });
    }

    /// Whether a count has continued beyond what the deadline covers. Only a stored reset can take away its expired part.
    fn has_surviving_count(&self, key: &[u8], deadline: &Deadline) -> bool {
        let survivors = self.items().of_cell(Cell::string(key)).filter(|item| !deadline.covers(item));
        let mut counts = survivors.filter_map(|item| item.count());
        counts.any(|count| deadline.counts.iter().any(|expired| expired.same_run(count)))
    }

    /// Has a hidden value deleted although the command adds nothing to its key.
    pub(crate) fn replace_hidden(&mut self, key: &[u8]) {
        self.hidden.has_replacement = true;
        if let Some(value) = self.hidden.values.get_mut(key) {
            value.is_replaced = true;
        }
    }

    /// Whether all these keys look missing, and one of them only because a large value has expired.
    pub(in crate::convergent) fn hides_large_value_and_nothing_else<'k>(
        &self,
        keys: impl Iterator<Item = &'k [u8]>,
        now_ms: u64,
    ) -> bool {
        let items = self.items();
        let mut has_large = false;
        for key in keys {
            let deadline = items.passed_deadline(key, now_ms);
            if !items.values(key).all(|item| deadline.as_ref().is_some_and(|it| it.covers(item))) {
                return false;
            }
            has_large |= items.key_len(key, FEW_ITEMS) > FEW_ITEMS;
        }
        has_large
    }

    /// Whether the edit so far would leave hidden values as they are.
    pub(in crate::convergent) fn has_written_nothing(&self) -> bool {
        self.added.is_empty() && !self.hidden.has_replacement
    }

    /// Deletes the hidden values of the keys that the command has written, and puts the others back.
    #[inline]
    pub(in crate::convergent) fn end_hiding(&mut self) -> Result<(), Panic> {
        if self.hidden.values.is_empty() { Ok(()) } else { contain(|| self.delete_or_put_back()) }
    }

    fn delete_or_put_back(&mut self) {
        let Hidden { mut values, added_before, .. } = std::mem::take(&mut self.hidden);
        for item in &self.added[added_before..] {
            if let Some(value) = values.get_mut(item.key()) {
                value.is_replaced = true;
            }
        }
        for (key, HiddenValue { items, dots, is_replaced }) in values {
            self.removed_bytes -= REMOVAL_BYTES * dots.span_count();
            if is_replaced {
                self.store.items.changed_keys.record(&key);
                self.record_deletion(&items, &dots);
            } else {
                self.store.change_unobserved(|store| items.iter().for_each(|item| store.items.insert(item)));
            }
        }
    }
}
