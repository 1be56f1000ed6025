//! `KEYS` over more keys than can be looked at in one go.
//!
//! A listing is of the moment at which it began, whatever is written meanwhile. It goes on in slices, between which the
//! node does all else; so ten million keys depose no leader.

use keypact_partitioning::range::KeyOrder;
use keypact_resp::{Bulks, Value};

use super::contents::Contents;
use super::garbage::Garbage;
use super::scope::Scope;
use super::slot::Slot;
use super::walk::Walk;
use crate::entry::relocation::Selection;
use crate::glob;

/// One partition has at most so many listings under way: each keeps what writes change meanwhile.
pub(crate) const MAX_LISTINGS: usize = 4;

/// Names a listing of one partition.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct ListingId(u64);

pub(super) struct Listing {
    id: ListingId,
    pattern: Box<[u8]>,
    at_ms: u64,
    /// The keys that had been given up when it began.
    leftovers: Option<(Selection, Option<KeyOrder>)>,
    walk: Walk,
    found: Bulks,
}

/// Whether `KEYS pattern` at `at_ms` names this entry.
pub(crate) fn is_listed(slot: &Slot, at_ms: u64, pattern: &[u8]) -> bool {
    slot.is_visible(at_ms) && (pattern == b"*" || glob::matches(pattern, slot.key()))
}

/// All listings under way, the oldest first.
#[derive(Default)]
pub(crate) struct Listings {
    all: Vec<Listing>,
    begun: u64,
}

impl Listings {
    pub(crate) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    /// A listing of this moment; `None` if [`MAX_LISTINGS`] are under way.
    pub(crate) fn begin(&mut self, pattern: &[u8], at_ms: u64, scope: &Scope) -> Option<ListingId> {
        if self.all.len() >= MAX_LISTINGS {
            return None;
        }
        self.begun += 1;
        let id = ListingId(self.begun);
        self.all.push(Listing {
            id,
            pattern: pattern.into(),
            at_ms,
            leftovers: scope
                .source
                .leftovers
                .as_ref()
                .map(|leftovers| (leftovers.selection.clone(), scope.order)),
            walk: Walk::default(),
            found: Bulks::default(),
        });
        Some(id)
    }

    /// Advances the oldest listing by about `entries` entries; returns its keys once it is complete.
    pub(crate) fn advance(
        &mut self,
        entries: usize,
        live: &Contents,
        garbage: &mut Garbage,
    ) -> Option<(ListingId, Value)> {
        let Listing { pattern, at_ms, leftovers, walk, found, .. } = self.all.first_mut()?;
        let mut visited = 0;
        while visited < entries && !walk.is_finished() {
            walk.step(live, garbage, &mut |mut slots| {
                visited += slots.len();
                slots.retain(|slot| is_listed(slot, *at_ms, pattern));
                if let Some((selection, order)) = leftovers {
                    slots.retain(|slot| !selection.contains(*order, slot.key()));
                }
                slots.sort_by_key(|slot| (slot.tag(), slot.key()));
                slots.iter().for_each(|slot| found.push(slot.key()));
            });
        }
        walk.is_finished().then(|| {
            let listing = self.all.remove(0);
            (listing.id, Value::Bulks(listing.found))
        })
    }

    pub(super) fn walks(&mut self) -> impl Iterator<Item = &mut Walk> {
        self.all.iter_mut().map(|listing| &mut listing.walk)
    }
}
