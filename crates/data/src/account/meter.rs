//! Charges what a request uses to the reservation of the job that runs it.
//!
//! Hundreds of handlers take memory, and none of them should have to pass a shortage on. So a job sets up a meter for its thread with
//! [`run`], and executes each command in [`command`]. A charge that the account cannot cover unwinds to there. Only work whose effects
//! can be discarded may run that way: a read, or a write inside an evaluation. Anywhere else, a charge does nothing.
//!
//! | what a request holds | until |
//! |---|---|
//! | charges: values from disk, pinned runs, scratch space, the reply | its command ends |
//! | retained memory: the undo log, and what a feed will record | the request ends |
//! | each `Part` | the evaluation states another size |

#![allow(clippy::disallowed_types, reason = "a meter lasts only for a call, and belongs to its thread")]

use core::cell::{Cell, RefCell};
use core::ops::RangeInclusive;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;

use keypact_resp::ErrorReply;

use super::{Reservation, Shortage};
use crate::interruption::Interruption;

/// The reply to a request that needs more memory than any may have.
pub const TOO_LARGE: ErrorReply = ErrorReply::fixed(
    "OOM",
    "the command needs more memory than the node can spare; do less in one request, or raise 'maxmemory'",
);

/// Memory of an evaluation that outlasts its commands.
#[derive(Clone, Copy)]
pub(crate) enum Part {
    /// How much the data in memory has grown.
    Growth,
    /// The effects, messages and replies so far.
    Output,
    /// How much the interpreter's heap has grown.
    Heap,
    /// What a script is building outside of that heap, such as its reply.
    Buffer,
}

/// Which limits a command with the [version 5 mark](crate::command::revision) has.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Limits {
    /// Those of its mark, on which all replicas agree.
    Marked,
    /// Those of the meter. No other replica checks the command again.
    Metered,
    /// None, because a leader has run it under a meter.
    Accepted,
}

/// The payload with which a charge unwinds.
struct Exhausted;

struct Meter {
    reservation: Arc<Reservation>,
    /// It is unset while older requests wait for memory.
    may_grow: bool,
    /// What the request may hold beyond its reservation.
    small_bytes: usize,
    charged_bytes: usize,
    retained_bytes: usize,
    parts: [usize; 4],
    /// The most that its commands have held, without what only the leader needs.
    peak_bytes: usize,
    shortage: Option<Shortage>,
}

thread_local! {
    static METER: RefCell<Option<Meter>> = const { RefCell::new(None) };
    static IS_IN_COMMAND: Cell<bool> = const { Cell::new(false) };
    static LIMITS: Cell<Limits> = const { Cell::new(Limits::Marked) };
}

impl Meter {
    fn held_bytes(&self) -> usize {
        let parts_bytes: usize = self.parts.iter().sum();
        self.charged_bytes.saturating_add(self.retained_bytes + parts_bytes)
    }

    fn left_bytes(&self) -> usize {
        self.reservation.account().request_bytes_max().saturating_sub(self.held_bytes())
    }

    /// Grows the reservation until it covers `extra_bytes` more than the request holds.
    fn try_cover(&self, extra_bytes: usize) -> Result<(), Shortage> {
        let needed_bytes = self.held_bytes().saturating_add(extra_bytes).saturating_sub(self.small_bytes);
        if needed_bytes <= self.reservation.bytes() {
            return Ok(());
        }
        let request_bytes_max = self.reservation.account().request_bytes_max();
        if !self.may_grow && needed_bytes <= request_bytes_max {
            return Err(Shortage::Contended { needed_bytes });
        }
        // Growing in steps keeps most charges away from what threads share.
        let ahead_bytes = needed_bytes.saturating_add(self.small_bytes);
        self.reservation.grow_to(ahead_bytes).or_else(|_| self.reservation.grow_to(needed_bytes))
    }

    /// The same for memory that the request cannot do without. Returns whether it may continue.
    fn cover(&mut self, extra_bytes: usize) -> bool {
        let shared_bytes = self.retained_bytes + self.parts[Part::Growth as usize];
        let command_bytes = self.charged_bytes.saturating_add(extra_bytes);
        self.peak_bytes = self.peak_bytes.max(command_bytes.saturating_add(shared_bytes));
        if self.shortage.is_none() {
            self.shortage = self.try_cover(extra_bytes).err();
        }
        self.shortage.is_none()
    }
}

fn with_meter<T>(work: impl FnOnce(&mut Meter) -> T) -> Option<T> {
    METER.with_borrow_mut(|meter| meter.as_mut().map(work))
}

/// Calls a function when it is dropped, so also after a panic.
struct Restore<F: FnMut()>(F);

impl<F: FnMut()> Drop for Restore<F> {
    fn drop(&mut self) {
        (self.0)();
    }
}

/// Runs a job's work with a meter. Unless `may_grow` is set, the work must do with what is reserved already.
///
/// After [`Shortage::Contended`], the caller should discard the result, and run the work again with a larger reservation.
pub fn run<T>(
    reservation: &Arc<Reservation>,
    may_grow: bool,
    work: impl FnOnce() -> T,
) -> (T, Option<Shortage>) {
    let meter = Meter {
        reservation: Arc::clone(reservation),
        may_grow,
        small_bytes: reservation.account().small_bytes(),
        charged_bytes: 0,
        retained_bytes: 0,
        parts: [0; 4],
        peak_bytes: 0,
        shortage: None,
    };
    assert!(METER.replace(Some(meter)).is_none(), "a thread runs one job at a time");
    let _end = Restore(|| METER.set(None));
    let result = work();
    (result, shortage())
}

/// Whether the thread has a meter.
pub(crate) fn is_running() -> bool {
    with_meter(|_| ()).is_some()
}

pub(crate) fn shortage() -> Option<Shortage> {
    with_meter(|meter| meter.shortage).flatten()
}

/// Whether the work has lacked memory that others hold, so that its result must be discarded.
pub fn is_contended() -> bool {
    matches!(shortage(), Some(Shortage::Contended { .. }))
}

/// Runs one command, whose charges end with it. Without a meter, it only calls `work`.
///
/// # Errors
/// If the account lacks the memory. The caller must then undo whatever `work` has changed.
pub fn command<T>(work: impl FnOnce() -> T) -> Result<T, ErrorReply> {
    command_with(Limits::Metered, work)
}

/// The same for a command that may have to keep the limits of its mark.
pub(crate) fn command_with<T>(limits: Limits, work: impl FnOnce() -> T) -> Result<T, ErrorReply> {
    let Some(earlier_bytes) = with_meter(|meter| meter.charged_bytes) else { return Ok(work()) };
    let was_in_command = IS_IN_COMMAND.replace(true);
    let result = catch_unwind(AssertUnwindSafe(|| with_limits(limits, work)));
    IS_IN_COMMAND.set(was_in_command);
    with_meter(|meter| meter.charged_bytes = earlier_bytes);
    result.map_err(|payload| match payload.downcast_ref::<Interruption>() {
        Some(interruption) if interruption.0.is::<Exhausted>() => TOO_LARGE,
        _ => resume_unwind(payload),
    })
}

pub(crate) fn with_limits<T>(limits: Limits, work: impl FnOnce() -> T) -> T {
    let outer = LIMITS.replace(limits);
    let _end = Restore(|| LIMITS.set(outer));
    work()
}

#[inline]
pub(crate) fn limits() -> Limits {
    LIMITS.get()
}

#[inline(always)]
pub(crate) fn is_in_command() -> bool {
    IS_IN_COMMAND.get()
}

/// Changes the meter of a running command, and ends that command if the result is false.
#[inline]
fn update_command(change: impl FnOnce(&mut Meter) -> bool) {
    if is_in_command() && with_meter(change) == Some(false) {
        resume_unwind(Box::new(Interruption(Box::new(Exhausted))));
    }
}

/// Notes that the command is about to hold this much more.
#[inline]
pub(crate) fn charge(bytes: usize) {
    update_command(|meter| {
        meter.charged_bytes = meter.charged_bytes.saturating_add(bytes);
        meter.cover(0)
    });
}

/// [`charge`] without unwinding, so it is safe halfway through an edit. The next charge checks it.
#[inline]
pub(crate) fn note(bytes: usize) {
    update_command(|meter| {
        meter.charged_bytes = meter.charged_bytes.saturating_add(bytes);
        true
    });
}

#[inline]
pub(crate) fn refund(bytes: usize) {
    update_command(|meter| {
        meter.charged_bytes = meter.charged_bytes.saturating_sub(bytes);
        true
    });
}

/// Ends the command unless it could hold this much more.
#[inline]
pub(crate) fn require(bytes: usize) {
    update_command(|meter| meter.cover(bytes));
}

/// The same for an upper bound, which must not be a reason to refuse the request. Returns how much of it the command may take.
pub(crate) fn require_up_to(bytes: usize) -> usize {
    let granted_bytes = bytes.min(left_bytes());
    require(granted_bytes);
    granted_bytes
}

/// How much more the command could hold if it were alone.
pub(crate) fn left_bytes() -> usize {
    with_meter(|meter| meter.left_bytes()).filter(|_| is_in_command()).unwrap_or(usize::MAX)
}

/// Runs one command of a request, of whose charges only those for the reply remain. Returns their size too.
///
/// `reply_bytes` gives the least and the most that the reply can take, because not every handler charges for the copies in it.
pub(crate) fn part_of_command<T>(
    work: impl FnOnce() -> T,
    reply_bytes: impl FnOnce(&T) -> RangeInclusive<usize>,
) -> (T, usize) {
    let charged_bytes = || with_meter(|meter| meter.charged_bytes).unwrap_or(0);
    let earlier_bytes = charged_bytes();
    let reply = work();
    let range = reply_bytes(&reply);
    let kept_bytes = charged_bytes().saturating_sub(earlier_bytes).clamp(*range.start(), *range.end());
    update_command(|meter| {
        meter.charged_bytes = earlier_bytes.saturating_add(kept_bytes);
        meter.cover(0)
    });
    (reply, kept_bytes)
}

/// Notes memory that the request keeps until it ends. It never unwinds, so it is safe halfway through an edit. The next charge checks it.
#[inline]
pub(crate) fn retain(bytes: usize) {
    update_command(|meter| {
        meter.retained_bytes += bytes;
        true
    });
}

/// Takes back a part of what was [retained](retain).
pub(crate) fn release(bytes: usize) {
    update_command(|meter| {
        meter.retained_bytes = meter.retained_bytes.saturating_sub(bytes);
        true
    });
}

/// Runs a read, which keeps none of the pages that it copies.
pub(crate) fn retaining_nothing<T>(read: impl FnOnce() -> T) -> T {
    let earlier_bytes = with_meter(|meter| meter.retained_bytes).unwrap_or(0);
    let result = read();
    with_meter(|meter| meter.retained_bytes = earlier_bytes);
    result
}

/// States the size of a part. Returns whether the request may continue.
pub(crate) fn hold(part: Part, bytes: usize) -> bool {
    let hold = |meter: &mut Meter| {
        meter.parts[part as usize] = bytes;
        meter.cover(0)
    };
    with_meter(hold).unwrap_or(true)
}

/// Reserves up to `wanted_bytes` beyond what the request holds, if that is free. Returns how much is reserved and not held.
///
/// This is for an interpreter, which can be given a limit but cannot ask for more.
pub(crate) fn reserve_spare(wanted_bytes: usize) -> Option<usize> {
    with_meter(|meter| {
        // A first grant that follows the account saves most scripts a second attempt.
        let usual_bytes = meter.reservation.account().request_bytes_max() / 64;
        _ = meter.try_cover(wanted_bytes.max(usual_bytes).min(meter.left_bytes()));
        meter.reservation.bytes().saturating_add(meter.small_bytes).saturating_sub(meter.held_bytes())
    })
}

/// Notes that the request has needed more than is reserved, by an unknown amount.
pub(crate) fn exhaust() {
    with_meter(|meter| {
        let needed_bytes = meter.reservation.bytes().saturating_add(meter.small_bytes + 1);
        let is_alone = needed_bytes > meter.reservation.account().request_bytes_max();
        let shortage = if is_alone { Shortage::TooLarge } else { Shortage::Contended { needed_bytes } };
        meter.shortage.get_or_insert(shortage);
    });
}

/// Forgets the shortage of a request that is left for another job, so that the results of earlier requests stand.
pub(crate) fn clear_shortage() {
    with_meter(|meter| meter.shortage = None);
}

/// What the request has [retained](retain).
pub(crate) fn retained_bytes() -> usize {
    with_meter(|meter| meter.retained_bytes).unwrap_or(0)
}

/// The most that a replica needs to repeat the commands so far.
pub(crate) fn peak_bytes() -> usize {
    with_meter(|meter| meter.peak_bytes.min(meter.reservation.bytes())).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::account::{Account, Purpose};

    const MIB: usize = 1 << 20;

    fn account() -> Account {
        let account = Account::default();
        account.set_limits(64 * MIB, 80 * MIB);
        account
    }

    fn charging(account: &Account, may_grow: bool, bytes: usize) -> Option<Shortage> {
        let reservation = Arc::new(account.open(Purpose::Reads));
        let (result, shortage) = run(&reservation, may_grow, || command(|| charge(bytes)));
        assert_eq!(result.is_err(), shortage.is_some());
        shortage
    }

    #[test]
    fn only_a_request_that_does_not_fit_alone_is_too_large() {
        let account = account();
        assert_eq!(charging(&account, true, 64 * MIB), None);
        assert_eq!(charging(&account, true, 65 * MIB), Some(Shortage::TooLarge));
        let other = account.occupy(Purpose::Entries, 50 * MIB);
        assert_eq!(charging(&account, true, 30 * MIB), None);
        assert!(matches!(charging(&account, true, 31 * MIB), Some(Shortage::Contended { .. })));
        assert_eq!(charging(&account, true, 65 * MIB), Some(Shortage::TooLarge));
        drop(other);
        assert_eq!(account.used_bytes(), 0);
    }

    #[test]
    fn a_small_request_runs_while_the_account_is_spent_and_a_larger_one_yields_to_waiters() {
        let account = account();
        assert!(matches!(charging(&account, false, MIB), Some(Shortage::Contended { .. })));
        let _other = account.occupy(Purpose::Entries, 100 * MIB);
        assert_eq!(charging(&account, false, account.small_bytes()), None);
    }

    #[test]
    fn charges_end_with_their_command_and_retained_memory_with_the_request() {
        let reservation = Arc::new(account().open(Purpose::Evaluations));
        let repeat = |step: fn(usize)| {
            let steps = || (0..10).all(|_| command(|| step(10 * MIB)).and(command(|| charge(0))).is_ok());
            run(&reservation, true, steps).0
        };
        assert!(repeat(charge));
        assert!(!repeat(retain));
    }

    #[test]
    fn a_charge_outside_a_command_does_nothing() {
        charge(usize::MAX);
        let reservation = Arc::new(account().open(Purpose::Entries));
        assert_eq!(run(&reservation, true, || charge(usize::MAX)).1, None);
        assert_eq!(reservation.bytes(), 0);
    }
}
