//! Reads the values on disk for a checkpoint, a backup, a scan or a copy, without bringing them into the key table.
//!
//! A walk sets its stubs aside, and goes on with the values in memory. Once it has many, they are read in the order of their positions.
//!
//! A collection with runs is walked in its order. A step that meets a run on disk is repeated once that run and the next ones have been read.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use super::files::Files;
use super::load::{Load, Loaded};
use crate::containers::tree::runs::access::{self, Miss};
use crate::containers::tree::runs::{HeldRun, Run};
use crate::disk::damage::Damage;
use crate::disk::file::File;
use crate::store::Store;
use crate::store::slot::Slot;
use crate::store::spill::Spiller;
use crate::store::stub::Position;

/// A walk pauses at this many stubs, until all are being read.
const STUBS_MAX: usize = 8_192;
/// The size of one load. The next begins while less than this is ready.
const LOAD_BYTES: u64 = 2 << 20;
const LOAD_VALUES_MAX: usize = 2_048;
/// A step can span the runs of so many loads. One that needs more jumps around, so further loads have only the missed run.
const HELD_LOADS: usize = 2;

#[derive(Default)]
pub(crate) struct ReadAhead {
    /// While `is_sorted`, the next to be read is last.
    stubs: Vec<Slot>,
    is_sorted: bool,
    /// The id of the load in progress.
    loading: Option<u64>,
    ready: VecDeque<(Position, Slot)>,
    ready_bytes: u64,
    /// The walk's owner still holds a [large](is_large) value, so no further one is read.
    is_paused: bool,
    /// The size of all values that were pushed and not yet popped.
    bytes: u64,
    /// The files that the table has given up since the walk began.
    pinned: BTreeMap<u32, Arc<File>>,
    /// The runs that the walk waits for, and their key.
    missed: Vec<Arc<Run>>,
    missed_key: Vec<u8>,
    /// A value that the walk needs is damaged. It then never finishes, and its owner must end it.
    damage: Option<Damage>,
    /// The runs of the latest loads, which are kept until the walk has passed them.
    held: VecDeque<Vec<HeldRun>>,
}

/// Whether a value is so much larger than a load that a walk should hold only one at a time.
pub(crate) fn is_large(value_bytes: u64) -> bool {
    value_bytes > 2 * LOAD_BYTES
}

impl ReadAhead {
    pub(crate) fn is_empty(&self) -> bool {
        self.bytes == 0 && !self.awaits_runs()
    }

    /// Whether the walk cannot continue until runs arrive.
    pub(crate) fn awaits_runs(&self) -> bool {
        !self.missed.is_empty()
    }

    pub(crate) fn damage(&self) -> Option<&Damage> {
        self.damage.as_ref()
    }

    /// Takes a step through a value, unless that needs runs from disk. The step must then have had no effect.
    pub(crate) fn attempt<T>(&mut self, key: &[u8], has_runs: bool, step: impl FnOnce() -> T) -> Option<T> {
        if !has_runs {
            return Some(step());
        }
        match access::step_walk(step) {
            Ok(result) => {
                self.held.drain(..self.held.len().saturating_sub(HELD_LOADS));
                Some(result)
            }
            Err(Miss(mut runs)) => {
                runs.truncate(if self.held.len() > HELD_LOADS { 1 } else { usize::MAX });
                self.missed = runs;
                self.missed_key = key.to_vec();
                None
            }
        }
    }

    /// Releases the runs of a value that the walk has passed.
    pub(crate) fn release_runs(&mut self) {
        self.held.clear();
    }

    pub(crate) fn is_full(&self) -> bool {
        self.stubs.len() >= if self.is_sorted { 1 } else { STUBS_MAX }
    }

    pub(crate) fn has_ready(&self) -> bool {
        !self.ready.is_empty()
    }

    pub(crate) fn ready_bytes(&self) -> u64 {
        self.ready_bytes
    }

    pub(crate) fn peek(&self) -> Option<&Slot> {
        self.ready.front().map(|(_, value)| value)
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(crate) fn push(&mut self, stub: Slot) {
        (self.bytes, self.is_sorted) = (self.bytes + stub.value_bytes(), false);
        self.stubs.push(stub);
    }

    /// Returns a value, and the position that its stub had.
    pub(crate) fn pop(&mut self) -> Option<(Position, Slot)> {
        let (at, value) = self.ready.pop_front()?;
        (self.bytes, self.ready_bytes) =
            (self.bytes - value.value_bytes(), self.ready_bytes - value.value_bytes());
        Some((at, value))
    }

    pub(crate) fn set_paused(&mut self, is_paused: bool) {
        self.is_paused = is_paused;
    }

    pub(super) fn pin(&mut self, files: &[Arc<File>]) {
        self.pinned.extend(files.iter().map(|file| (file.id, Arc::clone(file))));
    }

    /// Releases the files if nothing waits to be read. Only an owner that keeps no other stubs may call it.
    pub(crate) fn unpin(&mut self) {
        if self.stubs.is_empty() {
            self.pinned.clear();
        }
    }

    fn plan(&mut self, files: &Files) -> Option<Load> {
        if self.damage.is_some() {
            return None;
        }
        if self.awaits_runs() && self.loading.is_none() {
            let mut load = Load::default();
            load.runs = self.missed.clone();
            load.id = Some(*self.loading.insert(files.area.next_id()));
            return Some(load);
        }
        let has_enough = self.ready_bytes >= LOAD_BYTES || self.is_paused;
        if self.stubs.is_empty() || self.loading.is_some() || has_enough {
            return None;
        }
        if !core::mem::replace(&mut self.is_sorted, true) {
            self.stubs.sort_by_cached_key(|stub| core::cmp::Reverse(stub.position()));
        }
        let mut bytes = 0;
        let next = core::iter::from_fn(|| {
            self.stubs.pop_if(|_| bytes < LOAD_BYTES).inspect(|stub| bytes += stub.value_bytes())
        });
        let mut load = Load::new(next.take(LOAD_VALUES_MAX), |id| files.get(id).or(self.pinned.get(&id)));
        // A copy can push one stub twice, and gets its value once.
        self.bytes = self.bytes - bytes + load.value_bytes();
        load.id = Some(*self.loading.insert(files.area.next_id()));
        Some(load)
    }

    pub(super) fn receive(&mut self, id: u64, Loaded { values, runs, damage, .. }: &mut Loaded) {
        if self.loading.take_if(|awaited| *awaited == id).is_some() {
            self.damage = damage.take().map(|damage| damage.of_key(&self.missed_key));
            if !runs.is_empty() {
                self.missed.clear();
                self.held.push_back(core::mem::take(runs));
            }
            self.ready_bytes += values.iter().map(|(_, value)| value.value_bytes()).sum::<u64>();
            self.ready.extend(values.drain(..));
        }
    }
}

impl Store {
    pub(super) fn for_each_read_ahead(&mut self, mut visit: impl FnMut(&mut ReadAhead)) {
        self.walks.iter_mut().for_each(|walk| visit(&mut walk.cold));
        self.walks.copy.iter_mut().for_each(|copy| visit(&mut copy.cold));
    }
}

impl Spiller<'_> {
    /// The loads that walks need next. Each must be run and [installed](Spiller::install).
    pub fn plan_read_ahead(&mut self) -> Vec<Load> {
        let files = self.store.spill.take();
        let mut loads = Vec::new();
        if let Some(files) = &files {
            self.store.for_each_read_ahead(|queue| loads.extend(queue.plan(files)));
        }
        self.store.spill = files;
        loads
    }

    /// Does that on this thread. It blocks.
    pub fn read_ahead(&mut self) {
        self.plan_read_ahead().into_iter().for_each(|load| self.install(load.run()));
    }
}
