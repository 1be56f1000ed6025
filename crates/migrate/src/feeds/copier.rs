//! Copies the keyspaces without a feed again and again, on a thread, and once more after the request to finish.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::host::Instant;
use crate::host::thread::{self, JoinHandle};
use crate::output::note;

/// The next copy begins no sooner than this many times the duration of the last one after that began.
const PERIOD_FACTOR: u32 = 10;
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// How long the last copy is tried.
const PATIENCE: Duration = Duration::from_secs(10);

/// The time from the start of a copy that took `duration` to that of the next. It is zero if there are no periodic copies.
pub(crate) fn interval(period: Duration, duration: Duration) -> Duration {
    if period.is_zero() { period } else { period.max(duration * PERIOD_FACTOR) }
}

/// When to copy, and what the copies cover. It reads no clock.
pub(crate) struct Schedule {
    period: Duration,
    /// The last copy that succeeded has the writes that were acknowledged before this.
    covered: Option<Instant>,
    /// When the next periodic copy is due, unless a failure comes between.
    due: Option<Instant>,
    /// When the last attempt began and ended, if it failed.
    failure: Option<(Instant, Instant)>,
}

impl Schedule {
    /// The first copy is due at once. With a `period` of zero, only the last follows it.
    fn new(period: Duration) -> Schedule {
        Schedule { period, covered: None, due: None, failure: None }
    }

    /// The start of the last copy that succeeded.
    pub(crate) fn covered(&self) -> Option<Instant> {
        self.covered
    }

    /// A copy that began at the same reading of the clock may have begun earlier, and so was not made as the last.
    pub(crate) fn covers(&self, moment: Instant) -> bool {
        self.covered.is_some_and(|covered| covered > moment)
    }

    /// Whether the copies since the request to finish have failed for too long.
    pub(crate) fn has_given_up(&self, requested: Instant) -> bool {
        self.failure.is_some_and(|(began, ended)| began >= requested && ended >= requested + PATIENCE)
    }

    fn is_due(&self, now: Instant, requested: Option<Instant>) -> bool {
        match (self.failure, requested) {
            (_, Some(requested)) if self.covers(requested) || self.has_given_up(requested) => false,
            (Some((_, ended)), Some(_)) => now >= ended + RETRY_PAUSE,
            (Some((began, ended)), None) => now >= ended + RETRY_PAUSE.max(self.period).max(ended - began),
            (None, Some(_)) => true,
            (None, None) => self.covered.is_none() || self.due.is_some_and(|due| now >= due),
        }
    }

    /// Notes a copy that has succeeded, which may have been part of a copy of all keys.
    pub(crate) fn record(&mut self, began: Instant, duration: Duration) {
        let due = began.checked_add(interval(self.period, duration));
        (self.covered, self.due, self.failure) = (Some(began), due.filter(|_| !self.period.is_zero()), None);
    }
}

/// Tells a copy that its result is no longer wanted.
#[derive(Clone, Default)]
pub(crate) struct Cancellation(Arc<AtomicBool>);

impl Cancellation {
    pub(crate) fn is_requested(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

struct Running<T> {
    began: Instant,
    thread: JoinHandle<Result<T, String>>,
    cancellation: Cancellation,
}

/// Runs one copy at a time, which returns a `T`. Dropping it cancels that copy, without waiting.
pub(crate) struct Copier<T> {
    pub(crate) schedule: Schedule,
    running: Option<Running<T>>,
    /// Why the last copy failed; empty if it did not.
    pub(crate) error: String,
}

impl<T> Copier<T> {
    pub(crate) fn new(period: Duration) -> Copier<T> {
        Copier { schedule: Schedule::new(period), running: None, error: String::new() }
    }

    /// `requested` is when the user asked to finish.
    pub(crate) fn is_due(&self, requested: Option<Instant>) -> bool {
        self.running.is_none() && self.schedule.is_due(Instant::now(), requested)
    }

    pub(crate) fn start(&mut self, copy: impl FnOnce(Cancellation) -> Result<T, String> + Send + 'static)
    where
        T: Send + 'static,
    {
        let (began, cancellation) = (Instant::now(), Cancellation::default());
        let watched = cancellation.clone();
        self.running = Some(Running { began, thread: thread::spawn(move || copy(watched)), cancellation });
    }

    /// The result of a copy that has succeeded since the last call. A failure is reported, unless it repeats the one before.
    pub(crate) fn poll(&mut self) -> Option<T> {
        let Running { began, thread, .. } = self.running.take_if(|running| running.thread.is_finished())?;
        match thread.join().unwrap_or_else(|_| Err("the thread has panicked".to_owned())) {
            Ok(result) => {
                self.schedule.record(began, began.elapsed());
                self.error.clear();
                Some(result)
            }
            Err(error) => {
                if error != self.error {
                    note(format!("warning: cannot copy the keyspaces without a feed: {error}"));
                }
                (self.schedule.failure, self.error) = (Some((began, Instant::now())), error);
                None
            }
        }
    }

    /// Waits until no copy runs, and forgets the earlier ones.
    pub(crate) fn reset(&mut self) {
        self.cancel();
        if let Some(running) = self.running.take() {
            running.thread.join().ok();
        }
        self.schedule = Schedule::new(self.schedule.period);
    }

    fn cancel(&self) {
        self.running.iter().for_each(|running| running.cancellation.0.store(true, Ordering::Relaxed));
    }
}

impl<T> Drop for Copier<T> {
    fn drop(&mut self) {
        self.cancel();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn a_copy_is_due_after_its_period_or_ten_times_its_duration() {
        let start = Instant::now();
        for (period_s, duration_s, expected_s) in [(30, 1, Some(30)), (30, 5, Some(50)), (0, 1, None)] {
            let mut schedule = Schedule::new(period_s * SECOND);
            assert!(schedule.is_due(start, None));
            schedule.record(start, duration_s * SECOND);
            assert_eq!((0..100).find(|at| schedule.is_due(start + *at * SECOND, None)), expected_s);
        }
    }

    #[test]
    fn only_a_copy_that_began_after_the_request_to_finish_covers_it() {
        let (start, mut schedule) = (Instant::now(), Schedule::new(60 * SECOND));
        let at = |seconds: u32| start + seconds * SECOND;
        schedule.record(at(0), 2 * SECOND);
        assert!(!schedule.covers(at(1)) && schedule.is_due(at(2), Some(at(1))));
        schedule.record(at(1), SECOND);
        assert!(!schedule.covers(at(1)) && schedule.is_due(at(2), Some(at(1))));
        schedule.record(at(2), SECOND);
        assert!(schedule.covers(at(1)) && !schedule.is_due(at(100), Some(at(1))));
    }

    #[test]
    fn the_last_copy_is_repeated_for_a_limited_time() {
        let (start, mut schedule) = (Instant::now(), Schedule::new(60 * SECOND));
        let at = |seconds: u32| start + seconds * SECOND;
        for (began, ended, has_given_up) in [(0, 30, false), (6, 7, false), (14, 15, true)] {
            schedule.failure = Some((at(began), at(ended)));
            assert_eq!(schedule.has_given_up(at(5)), has_given_up);
            assert_eq!(schedule.is_due(at(ended + 1), Some(at(5))), !has_given_up);
            assert!(!schedule.is_due(at(ended), Some(at(5))));
        }
    }
}
