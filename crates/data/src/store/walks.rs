//! The passes over a store's keys that are in progress. They are local to one replica.

use super::Store;
use super::listing::Listings;
use super::walk::Walk;
use crate::disk::{LinkedFiles, SpillArea};
use crate::entry::relocation::copy::Copy;
use crate::store::backup::export::Export;
use crate::store::feed::scan::Scan;
use crate::store::snapshot::Snapshot;
use crate::store::snapshot::records::Records;

/// The snapshot, state hash, listings, exports, scans and copy that a partition is producing.
#[derive(Default)]
pub struct Walks {
    pub(crate) snapshot: Option<Box<Snapshot>>,
    /// The files of the last snapshot, if that has ended and was a linked checkpoint.
    pub(crate) linked_files: Option<LinkedFiles>,
    /// A state hash in progress, with its index.
    pub(crate) hashing: Option<Box<(u64, Records)>>,
    pub(crate) listings: Listings,
    pub(crate) exports: Vec<Export>,
    pub(crate) scans: Vec<Scan>,
    /// A relocation's copy from this replica.
    pub(crate) copy: Option<Box<Copy>>,
}

impl Walks {
    /// Those that see the keys as of their beginning. A copy follows the changes instead.
    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = &mut Walk> {
        let snapshot = self.snapshot.iter_mut().map(|snapshot| &mut snapshot.records.walk);
        snapshot
            .chain(self.hashing.iter_mut().map(|hashing| &mut hashing.1.walk))
            .chain(self.listings.walks())
            .chain(self.exports.iter_mut().map(|export| &mut export.records.walk))
            .chain(self.scans.iter_mut().map(|scan| &mut scan.walk))
    }

    #[inline]
    pub(super) fn keep_old_values(&self) -> bool {
        self.snapshot.is_some()
            || self.hashing.is_some()
            || !self.listings.is_empty()
            || !self.exports.is_empty()
            || !self.scans.is_empty()
    }

    /// Whether an export or a scan has work for a job: a huge value, [copying ahead](Walker::copy_ahead), or reading that copy.
    #[inline]
    pub fn has_long_step(&self) -> bool {
        self.exports.iter().any(|export| export.has_long_step())
            || self.scans.iter().any(|scan| scan.has_long_step())
    }

    /// Whether an export or a scan is open.
    #[inline]
    pub fn has_export_or_scan(&self) -> bool {
        !self.exports.is_empty() || !self.scans.is_empty()
    }

    /// Whether the snapshot can encode nothing until values arrive from disk.
    pub fn snapshot_awaits_disk(&self) -> bool {
        self.snapshot.as_ref().is_some_and(|snapshot| snapshot.awaits_disk())
    }
}

/// Begins, advances and ends the [`Walks`] of a store.
pub struct Walker<'a> {
    pub(crate) store: &'a mut Store,
}

impl Walker<'_> {
    /// Does the [work for a job](Walks::has_long_step), which may block. Without it, the next pages copy huge values themselves.
    pub fn take_long_steps(&mut self) {
        let Store { walks: Walks { exports, scans, .. }, contents, garbage, .. } = &mut *self.store;
        exports.iter_mut().for_each(|export| export.take_long_step(contents, garbage));
        scans.iter_mut().for_each(|scan| scan.take_long_step(contents, garbage));
    }

    /// Makes the snapshot that has just begun a [linked checkpoint](crate::store::snapshot::linked). `area` has the partition's files.
    pub fn link_snapshot(&mut self, area: &SpillArea) {
        self.store.walks.snapshot.as_mut().expect("a snapshot has begun").link(area.clone());
    }

    /// The files that such a checkpoint refers to, after its last chunk.
    pub fn take_linked_files(&mut self) -> Option<LinkedFiles> {
        self.store.walks.linked_files.take()
    }

    /// Encodes towards the next chunk. Returns false if that cannot be taken yet, because it needs values from disk, or has one that
    /// only a job may copy.
    pub fn prepare_chunk(&mut self, max_bytes: usize, is_in_job: bool) -> bool {
        assert!(!self.store.is_evaluating(), "a snapshot must not see evaluated writes");
        let Store { walks: Walks { snapshot, .. }, contents, garbage, .. } = &mut *self.store;
        snapshot.as_mut().is_none_or(|snapshot| snapshot.fill(max_bytes, is_in_job, contents, garbage))
    }
}
