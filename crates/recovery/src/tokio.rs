//! Async adapters that use Tokio's timer: a retry loop ([`retry()`]), a call through a circuit breaker
//! ([`guarded`]), and in-memory request deduplication ([`Flights`]).

use alloc::collections::BTreeMap;
use alloc::sync::Arc;
#[cfg(feature = "idempotency")]
use core::fmt;
use core::future::Future;
#[cfg(feature = "idempotency")]
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use ::tokio::time::Instant;

#[cfg(feature = "circuit-breaker")]
use crate::circuit_breaker::{Called, Outcome, SharedBreaker, SharedPermit};
#[cfg(feature = "idempotency")]
use crate::idempotency::{Answer, Begun, Config, Fingerprint, Ledger, Refused, Ticket};
#[cfg(feature = "retry")]
pub use crate::retry::GaveUp;
#[cfg(feature = "retry")]
use crate::retry::{Budget, BudgetConfig, Failure, Policy, run::reported};

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A retry [`Budget`] that tasks can share, and that keeps its own clock.
#[cfg(feature = "retry")]
#[derive(Debug)]
pub struct SharedBudget {
    budget: Mutex<Budget>,
    epoch: Instant,
}

#[cfg(feature = "retry")]
impl SharedBudget {
    /// Creates an empty budget.
    ///
    /// # Panics
    /// If `config.capacity` is 0.
    #[must_use]
    pub fn new(config: BudgetConfig) -> SharedBudget {
        SharedBudget { budget: Mutex::new(Budget::new(config, 0)), epoch: Instant::now() }
    }

    /// Calls `look` with the budget under its lock, for example to read statistics.
    pub fn with<R>(&self, look: impl FnOnce(&mut Budget) -> R) -> R {
        look(&mut locked(&self.budget))
    }
}

/// The settings for one call of [`retry()`].
#[cfg(feature = "retry")]
#[derive(Clone, Copy, Debug)]
pub struct Retrying<'a> {
    /// The backoff schedule and limits.
    pub policy: &'a Policy,
    /// The budget to credit for the first attempt and charge for retries, if any.
    pub budget: Option<&'a SharedBudget>,
    /// Whether the operation has an idempotency token, which makes uncertain failures retryable.
    pub token: bool,
    /// Returns 64 random bits for each delay's jitter.
    pub random: fn() -> u64,
}

/// Runs `operation` until it succeeds or the policy gives up, sleeping between attempts. `classify` maps each
/// error to a [`Failure`]. Tokio's timer has millisecond resolution, so an attempt may start up to 1 ms after
/// the deadline.
///
/// # Errors
/// [`GaveUp`], with the last uncertain error if there was one, and otherwise the last error.
#[cfg(feature = "retry")]
pub async fn retry<T, E, F: Future<Output = Result<T, E>>>(
    retrying: Retrying<'_>,
    mut operation: impl FnMut() -> F,
    classify: impl Fn(&E) -> Failure,
) -> Result<T, GaveUp<E>> {
    // The clock's origin, read only if the time is needed.
    let mut epoch = None;
    let mut now = || {
        let epoch = retrying.budget.map_or_else(|| *epoch.get_or_insert_with(Instant::now), |b| b.epoch);
        epoch.elapsed().as_nanos() as u64
    };
    let mut state = retrying.policy.begin(retrying.token, &mut now);
    if let Some(budget) = retrying.budget {
        budget.with(Budget::first_try);
    }
    let mut uncertain = None;
    loop {
        let error = match operation().await {
            Ok(value) => return Ok(value),
            Err(error) => error,
        };
        let failure = classify(&error);
        let error = reported(uncertain.take(), error, failure);
        let granted = {
            let mut budget = retrying.budget.map(|budget| locked(&budget.budget));
            state.failed(failure, budget.as_deref_mut(), &mut now, (retrying.random)())
        };
        match granted {
            Err(why) => return Err(GaveUp { error, why, retries: state.retries() }),
            Ok(0) => {}
            Ok(wait_ns) => ::tokio::time::sleep(Duration::from_nanos(wait_ns)).await,
        }
        uncertain = state.is_uncertain().then_some(error);
    }
}

/// Runs `operation` if `breaker` admits it, and records the [`Outcome`] that `outcome` derives from the
/// result. If the future is dropped before completion, the call counts as ignored.
///
/// # Errors
/// [`Called::Rejected`] if the operation was not run; [`Called::Failed`] with its error.
#[cfg(feature = "circuit-breaker")]
pub async fn guarded<T, E, F: Future<Output = Result<T, E>>>(
    breaker: &SharedBreaker,
    operation: impl FnOnce() -> F,
    outcome: impl Fn(&Result<T, E>) -> Outcome,
) -> Result<T, Called<E>> {
    let permit: SharedPermit<&SharedBreaker> = breaker.admit().map_err(Called::Rejected)?;
    let result = operation().await;
    permit.record(outcome(&result));
    result.map_err(Called::Failed)
}

/// Why [`Flights::run`] returned no answer.
#[cfg(feature = "idempotency")]
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Grounded<E> {
    /// The ledger refused the request. [`Refused::Uncertain`] means that the attempt that ran it was dropped
    /// or panicked, so it may or may not have been applied.
    Refused(Refused),
    /// This caller ran the operation, which failed without effect.
    Failed(E),
    /// This caller waited for another one's attempt, which ended without effect.
    NotApplied,
    /// This caller timed out waiting for another one's attempt, which may still complete.
    StillInFlight,
}

#[cfg(feature = "idempotency")]
impl<E: fmt::Display> fmt::Display for Grounded<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Grounded::Refused(refused) => refused.fmt(f),
            Grounded::Failed(error) => error.fmt(f),
            Grounded::NotApplied => f.write_str("another caller's attempt had no effect: not applied"),
            Grounded::StillInFlight => f.write_str("the operation is still in flight"),
        }
    }
}

#[cfg(feature = "idempotency")]
impl<E: fmt::Debug + fmt::Display> core::error::Error for Grounded<E> {
    fn source(&self) -> Option<&(dyn core::error::Error + 'static)> {
        if let Grounded::Refused(reason) = self { Some(reason) } else { None }
    }
}

#[cfg(feature = "idempotency")]
type Waiting = BTreeMap<u64, ::tokio::sync::oneshot::Sender<Completion>>;

/// The outcome of an operation, as sent to its waiters.
#[cfg(feature = "idempotency")]
#[derive(Clone, Debug)]
enum Completion {
    Answered(Answer),
    NotApplied,
    /// The operation was interrupted and may or may not have taken effect.
    Lost,
}

/// A guard for an operation in flight. If cancellation or a panic drops it, the ticket is marked as lost, so
/// that it neither runs again nor stays in flight forever. If the operation had not begun, the ticket becomes
/// new again.
#[cfg(feature = "idempotency")]
struct Flight<'a> {
    flights: &'a Flights,
    ticket: Option<Ticket>,
    has_begun: &'a AtomicBool,
}

#[cfg(feature = "idempotency")]
impl Flight<'_> {
    fn finish(mut self, completion: &Completion) {
        let ticket = self.ticket.take().expect("an operation finishes once");
        self.flights.finish(ticket, completion);
    }
}

#[cfg(feature = "idempotency")]
impl Drop for Flight<'_> {
    fn drop(&mut self) {
        if let Some(ticket) = self.ticket.take() {
            let has_begun = self.has_begun.load(Ordering::Relaxed);
            self.flights.finish(ticket, if has_begun { &Completion::Lost } else { &Completion::NotApplied });
        }
    }
}

/// In-memory request deduplication for async tasks: the first caller with a ticket runs the operation, and
/// concurrent or later duplicates get its answer. Clones share one ledger.
///
/// Answers are lost when the process exits. For effects that outlive it, use [`crate::idempotency::Once`]
/// with a durable store.
#[cfg(feature = "idempotency")]
#[derive(Clone, Debug)]
pub struct Flights {
    shared: Arc<Mutex<(Ledger<u64>, Waiting, u64)>>,
    wait_max: Duration,
}

#[cfg(feature = "idempotency")]
impl Flights {
    /// Creates an empty ledger with the given limits.
    ///
    /// # Panics
    /// If `config` is invalid, as in [`Ledger::new`].
    #[must_use]
    pub fn new(config: Config) -> Flights {
        let shared = (Ledger::new(config), BTreeMap::new(), 0);
        Flights { shared: Arc::new(Mutex::new(shared)), wait_max: Duration::from_millis(config.wait_max_ms) }
    }

    /// Runs `operation` if `ticket` is new. Otherwise returns the stored answer, or waits for the attempt in
    /// flight. `now_ms` is the time in Unix milliseconds.
    ///
    /// An `Err` from the operation must mean that it had no effect, since the ticket may then run again. If
    /// the operation panics or is dropped midway, its outcome is unknown: waiters and retries get
    /// [`Refused::Uncertain`] for as long as the ticket is retained.
    ///
    /// # Errors
    /// [`Grounded`] if the request is refused, the operation fails, or the wait times out.
    pub async fn run<E, F: Future<Output = Result<Answer, E>>>(
        &self,
        ticket: Ticket,
        fingerprint: Fingerprint,
        now_ms: u64,
        operation: impl FnOnce() -> F,
    ) -> Result<Answer, Grounded<E>> {
        self.run_tracking_start(ticket, fingerprint, now_ms, &AtomicBool::new(true), operation).await
    }

    /// Like [`Flights::run`], for an operation that sets `has_begun` before it can take effect. Dropping it
    /// earlier leaves the ticket new.
    pub(crate) async fn run_tracking_start<E, F: Future<Output = Result<Answer, E>>>(
        &self,
        ticket: Ticket,
        fingerprint: Fingerprint,
        now_ms: u64,
        has_begun: &AtomicBool,
        operation: impl FnOnce() -> F,
    ) -> Result<Answer, Grounded<E>> {
        let receiver = {
            let mut shared = locked(&self.shared);
            let (ledger, waiting, next) = &mut *shared;
            *next += 1;
            let mut begun = ledger.begin(ticket, fingerprint, *next, now_ms);
            if begun == Err(Refused::TooManyWait) {
                // Some waiters may have timed out or been dropped since.
                ledger.forget_waiters(ticket, |number| {
                    let is_gone = waiting.get(number).is_none_or(::tokio::sync::oneshot::Sender::is_closed);
                    if is_gone {
                        waiting.remove(number);
                    }
                    is_gone
                });
                for number in ledger.give_up(now_ms) {
                    waiting.remove(&number);
                }
                begun = ledger.begin(ticket, fingerprint, *next, now_ms);
            }
            match begun.map_err(Grounded::Refused)? {
                Begun::Done(answer) => return Ok(answer),
                Begun::New => None,
                Begun::Waits => {
                    let (sender, receiver) = ::tokio::sync::oneshot::channel();
                    waiting.insert(*next, sender);
                    Some((receiver, *next))
                }
            }
        };
        match receiver {
            None => {
                let flight = Flight { flights: self, ticket: Some(ticket), has_begun };
                let result = operation().await;
                flight.finish(&match &result {
                    Ok(answer) => Completion::Answered(answer.clone()),
                    Err(_) => Completion::NotApplied,
                });
                result.map_err(Grounded::Failed)
            }
            Some((receiver, number)) => {
                // It may hold capacity that a service reserved for it.
                drop(operation);
                let told = ::tokio::time::timeout(self.wait_max, receiver).await;
                let left = locked(&self.shared).1.remove(&number);
                assert!(left.is_none() || told.is_err(), "a notified waiter was removed");
                match told {
                    Ok(Ok(Completion::Answered(answer))) => Ok(answer),
                    Ok(Ok(Completion::NotApplied)) => Err(Grounded::NotApplied),
                    Ok(Ok(Completion::Lost)) => Err(Grounded::Refused(Refused::Uncertain)),
                    Ok(Err(_)) | Err(_) => Err(Grounded::StillInFlight),
                }
            }
        }
    }

    fn finish(&self, ticket: Ticket, completion: &Completion) {
        let mut shared = locked(&self.shared);
        let (ledger, waiting, _) = &mut *shared;
        let waiters = match completion {
            Completion::Answered(answer) => ledger.end(ticket, answer.clone()),
            Completion::NotApplied => ledger.abandon(ticket),
            Completion::Lost => ledger.lose(ticket),
        };
        for sender in waiters.iter().filter_map(|number| waiting.remove(number)) {
            // Sending fails only if the waiter has gone.
            let _ = sender.send(completion.clone());
        }
    }
}
