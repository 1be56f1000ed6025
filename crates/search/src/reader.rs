//! One query's access to an index. It hides the keys that the query must not see, and limits the query's time and memory.

use core::cell::Cell;
use std::borrow::Cow;

use keypact_data::internal::handlers::*;
use keypact_data::internal::indexing::Moment;
use keypact_data::internal::spill::{DAMAGED, naming};
use keypact_data::internal::values::Slot;

use crate::account::Account;
use crate::definition::Definition;
use crate::index::Contents;
use crate::index::document::Document;
use crate::source::{Locator, Source};
use crate::words::Fallible;

/// The estimated time to reach a document that is not in the processor's cache.
pub(crate) const DOCUMENT_NS: usize = 60;
pub(crate) const OUT_OF_TIME: ErrorReply =
    error("the query would take more than about a minute in one partition");

pub(crate) struct Reader<'a> {
    pub(crate) definition: &'a Definition,
    pub(crate) contents: &'a Contents,
    pub(crate) moment: &'a Moment,
    /// The user's key patterns, unless they allow all keys of the index.
    pub(crate) patterns: Option<Vec<&'a [u8]>>,
    pub(crate) may_block: bool,
    pub(crate) left_ns: Cell<usize>,
    pub(crate) account: &'a Account,
}

impl<'a> Reader<'a> {
    /// Call this before the work, with its estimated time. It also ends a query that was cancelled.
    #[inline]
    pub(crate) fn charge(&self, ns: usize) -> Fallible<()> {
        const CHECK_INTERVAL_NS: usize = 1 << 14;
        let before = self.left_ns.get();
        let left = before.checked_sub(ns).ok_or(OUT_OF_TIME)?;
        self.left_ns.set(left);
        if before ^ left < CHECK_INTERVAL_NS { Ok(()) } else { self.account.check() }
    }

    #[inline]
    pub(crate) fn document(&self, id: u32) -> &'a Document {
        self.contents.documents.get(id).expect("a posting belongs to a document")
    }

    pub(crate) fn key(&self, id: u32) -> &'a [u8] {
        self.document(id).slot.key()
    }

    pub(crate) fn all(&self) -> Fallible<Vec<u32>> {
        let capacity = self.contents.documents.capacity();
        self.charge(2 * capacity)?;
        self.account.add(capacity * size_of::<u32>())?;
        Ok(self.contents.documents.ids())
    }

    pub(crate) fn hides_keys(&self) -> bool {
        self.moment.hides_keys() || self.patterns.is_some()
    }

    pub(crate) fn may_see(&self, key: &[u8]) -> bool {
        !self.moment.is_leftover(key)
            && self.patterns.as_ref().is_none_or(|patterns| {
                patterns.iter().any(|pattern| keypact_data::glob::matches(pattern, key))
            })
    }

    /// Fails if the index lacks a document that the query could find, because its value is damaged.
    pub(crate) fn require_no_damage(&self) -> Fallible<()> {
        for (key, message) in self.contents.damaged.iter() {
            self.charge(DOCUMENT_NS)?;
            if self.may_see(key) {
                return Err(keypact_resp::ErrorReply::new(
                    DAMAGED,
                    String::from_utf8_lossy(message).into_owned(),
                ));
            }
        }
        Ok(())
    }

    pub(crate) fn is_visible(&self, id: u32) -> bool {
        !self.hides_keys()
            || (self.document(id).slot.is_visible(self.moment.at_ms) && self.may_see(self.key(id)))
    }

    pub(crate) fn visible(&self, mut ids: Vec<u32>) -> Fallible<Vec<u32>> {
        if self.hides_keys() {
            self.charge(ids.len() * DOCUMENT_NS * (2 + self.patterns.as_ref().map_or(0, Vec::len)))?;
            ids.retain(|id| self.is_visible(*id));
        }
        Ok(ids)
    }

    /// The number of visible documents, and the sum of their lengths.
    pub(crate) fn totals(&self) -> Fallible<[u64; 2]> {
        if !self.hides_keys() {
            return Ok([self.contents.len() as u64, self.contents.length]);
        }
        let ids = self.visible(self.all()?)?;
        Ok([ids.len() as u64, ids.iter().map(|id| u64::from(self.document(*id).length)).sum()])
    }

    /// The value that the index keeps of a field, or `None` unless that is `SORTABLE`. Of several values, it is the first, or with `as_list`
    /// a JSON array of all.
    pub(crate) fn sortable(&self, id: u32, field: usize, as_list: bool) -> Fallible<Option<Value>> {
        if !self.definition.fields[field].has("SORTABLE") {
            return Ok(None);
        }
        self.charge(DOCUMENT_NS + 2 * field)?;
        let charge = |bytes| self.charge(DOCUMENT_NS + bytes / 2).and_then(|()| self.account.add(bytes));
        self.document(id).sortables.get(field, as_list, charge).map(Some)
    }

    /// A document's entry with its value.
    pub(crate) fn load(&self, id: u32) -> Fallible<Cow<'a, Slot>> {
        let slot = &self.document(id).slot;
        self.charge(if slot.may_need_disk() && !self.may_block { usize::MAX } else { 4 * DOCUMENT_NS })?;
        if slot.is_cold() {
            self.account.add(slot.value_bytes() as usize)?;
        }
        self.moment.files.read(slot)
    }

    /// See [`Source::value`].
    pub(crate) fn value(&self, slot: &Slot, locator: &Locator, as_list: bool) -> Fallible<Option<Value>> {
        self.charge_lookup(slot, locator)?;
        naming(slot.key(), || Source::of(slot, self.moment.at_ms).value(locator, as_list, self.account))
    }

    /// See [`Source::cell`].
    pub(crate) fn cell(&self, slot: &Slot, locator: &Locator, as_list: bool) -> Reply {
        self.charge_lookup(slot, locator)?;
        naming(slot.key(), || Source::of(slot, self.moment.at_ms).cell(locator, as_list, self.account))
    }

    fn charge_lookup(&self, slot: &Slot, locator: &Locator) -> Fallible<()> {
        // The worst case decides whether it may run on the main thread. It would end a long query far too early.
        self.charge(if self.may_block {
            DOCUMENT_NS
        } else {
            (locator.cost_ns(slot.value_bytes()) + slot.value_bytes()) as usize
        })
    }

    /// See [`Source::whole`].
    pub(crate) fn whole(&self, slot: &Slot, as_list: bool) -> Fallible<Vec<(Value, Value)>> {
        self.charge(4 * slot.value_bytes() as usize)?;
        naming(slot.key(), || Source::of(slot, self.moment.at_ms).whole(as_list, self.account))
    }
}
