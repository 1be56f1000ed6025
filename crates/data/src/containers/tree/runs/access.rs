//! Decides what a lookup does when it meets a run on disk.
//!
//! Hundreds of handlers and estimators look items up, and none of them should have to know about the disk. So their caller chooses a mode for
//! its thread, and a lookup that cannot continue unwinds to that caller. Only work whose effects can be discarded may run in such a mode.
//!
//! | caller | a run on disk |
//! |---|---|
//! | [`estimate`] | counts as having no items |
//! | [`note_miss`] | counts as having no items, and is reported afterwards |
//! | [`probe`], [`step_walk`] | ends the work with a [`Miss`] |
//! | any other | is read, and charged to the job's [meter](crate::account::meter) |

#![allow(clippy::disallowed_types, reason = "the mode lasts only for a call, and belongs to its thread")]

use core::any::Any;
use core::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use super::Run;
use crate::disk::{ReadFailed, damage};
use crate::interruption::{interrupt, reason_of};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Mode {
    Reading,
    Probing,
    Walking,
    Estimating {
        /// The id of the first run that was on disk.
        missed: Option<u64>,
    },
}

thread_local! {
    static MODE: Cell<Mode> = const { Cell::new(Mode::Reading) };
}

/// Some work needed a run that is on disk. That one comes first, and is followed by those that a walk will need next.
pub(crate) struct Miss(pub(crate) Vec<Arc<Run>>);

impl Miss {
    pub(crate) fn first_id(&self) -> u64 {
        self.0[0].id()
    }
}

pub(super) fn mode() -> Mode {
    MODE.get()
}

/// Runs `work` in a mode, and catches the interruptions of one type.
fn run_in<Reason: Any, T>(mode: Mode, work: impl FnOnce() -> T) -> Result<T, Reason> {
    let outer = MODE.replace(mode);
    let result = catch_unwind(AssertUnwindSafe(work));
    MODE.set(outer);
    result.map_err(reason_of)
}

/// Runs an estimator. It misses only if it changes a clone of a tree.
pub(crate) fn estimate<T>(work: impl FnOnce() -> T) -> Result<T, Miss> {
    run_in(Mode::Estimating { missed: None }, work)
}

/// [`probe`] for lookups that can go on without a run, as those of an estimator can. That is much faster than unwinding. The error is the id
/// of the first run that they have missed.
pub(crate) fn note_miss<T>(work: impl FnOnce() -> T) -> Result<T, u64> {
    match estimate(|| (work(), mode())) {
        Ok((_, Mode::Estimating { missed: Some(run) })) => Err(run),
        Ok((result, _)) => Ok(result),
        Err(miss) => Err(miss.first_id()),
    }
}

/// Finds out whether `work` needs the disk.
pub(crate) fn probe<T>(work: impl FnOnce() -> T) -> Result<T, Miss> {
    run_in(Mode::Probing, work)
}

/// Takes a step of a walk, unless that needs the disk.
pub(crate) fn step_walk<T>(work: impl FnOnce() -> T) -> Result<T, Miss> {
    run_in(Mode::Walking, work)
}

/// Runs work that may read runs from disk. Returns `None` if a read has failed, which sets `SpillArea::failure`. The caller must then
/// discard everything that `work` could change. Damage that `work` does not handle counts as such a failure.
pub fn unless_read_fails<T>(work: impl FnOnce() -> T) -> Option<T> {
    let result = run_in::<ReadFailed, _>(mode(), || damage::catch(work)).ok()?;
    result.inspect_err(damage::Damage::escalate).ok()
}

/// Whether the thread may wait for the disk.
pub(crate) fn may_block() -> bool {
    mode() == Mode::Reading
}

/// An estimate goes on without the run.
pub(super) fn skip(run: &Run) {
    if mode() == (Mode::Estimating { missed: None }) {
        MODE.set(Mode::Estimating { missed: Some(run.id()) });
    }
}

pub(super) fn miss(run: &Arc<Run>, mut following: Vec<Arc<Run>>) -> ! {
    following.insert(0, Arc::clone(run));
    interrupt(Miss(following))
}
