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
//! | [`meter`] | is read, until the work holds more than a command may |
//! | any other | is read |

#![allow(clippy::disallowed_types, reason = "the mode lasts only for a call, and belongs to its thread")]

use core::any::Any;
use core::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;

use keypact_resp::ErrorReply;

use super::Run;
use crate::containment::Interruption;
use crate::disk::{ReadFailed, SpillArea};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Mode {
    /// All replicas must get the same result from an entry, so nothing local may end it.
    Unlimited,
    Metered {
        held_bytes: u64,
    },
    Probing,
    Walking,
    Estimating {
        /// The id of the first run that was on disk.
        missed: Option<u64>,
    },
}

thread_local! {
    static MODE: Cell<Mode> = const { Cell::new(Mode::Unlimited) };
}

/// Some work needed a run that is on disk. That one comes first, and is followed by those that a walk will need next.
pub(crate) struct Miss(pub(crate) Vec<Arc<Run>>);

impl Miss {
    pub(crate) fn first_id(&self) -> u64 {
        self.0[0].id()
    }
}

/// Some work needed more of its collections at a time than a command may hold.
#[derive(Debug)]
pub(crate) struct TooLarge;

/// The reply to a command that would hold too much of the collections on disk.
pub const TOO_LARGE_FOR_MEMORY: ErrorReply = ErrorReply::fixed(
    "OOM",
    "the command needs more of a collection on disk than fits in memory; use a range, COUNT or a scan, or raise 'maxmemory'",
);

impl From<TooLarge> for ErrorReply {
    fn from(_: TooLarge) -> ErrorReply {
        TOO_LARGE_FOR_MEMORY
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
    result.map_err(|payload| match payload.downcast::<Interruption>() {
        Ok(interruption) if interruption.0.is::<Reason>() => {
            *interruption.0.downcast().expect("its type was just checked")
        }
        Ok(interruption) => resume_unwind(interruption),
        Err(payload) => resume_unwind(payload),
    })
}

fn interrupt(reason: impl Any + Send) -> ! {
    resume_unwind(Box::new(Interruption(Box::new(reason))))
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

/// Runs a command whose result no other replica computes. It blocks.
pub(crate) fn meter<T>(work: impl FnOnce() -> T) -> Result<T, TooLarge> {
    run_in(Mode::Metered { held_bytes: 0 }, work)
}

/// Runs work that may read runs from disk. Returns `None` if a read has failed, which sets [`SpillArea::failure`]. The caller must then
/// discard everything that `work` could change.
pub fn unless_read_fails<T>(work: impl FnOnce() -> T) -> Option<T> {
    run_in::<ReadFailed, T>(mode(), work).ok()
}

/// Whether the thread may wait for the disk.
pub(crate) fn may_block() -> bool {
    matches!(mode(), Mode::Unlimited | Mode::Metered { .. })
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

pub(super) fn fail_read() -> ! {
    interrupt(ReadFailed)
}

/// Notes that the work holds so much more. It ends metered work that then exceeds the area's limit.
pub(crate) fn charge(bytes: u64, area: &SpillArea) {
    if let Mode::Metered { held_bytes } = mode() {
        if held_bytes + bytes > area.command_bytes_max() {
            interrupt(TooLarge);
        }
        MODE.set(Mode::Metered { held_bytes: held_bytes + bytes });
    }
}

pub(super) fn refund(bytes: u64) {
    if let Mode::Metered { held_bytes } = mode() {
        MODE.set(Mode::Metered { held_bytes: held_bytes.saturating_sub(bytes) });
    }
}
