//! Tests of the Tokio and Tower adapters, on Tokio's paused clock.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use keypact_recovery::circuit_breaker::{Called, Config, Outcome, SharedBreaker, State, WindowKind};
use keypact_recovery::idempotency::{self, Answer, Fingerprint, Refused, Ticket, Token};
use keypact_recovery::retry::{BudgetConfig, Failure, GiveUp, Jitter, Policy};
use keypact_recovery::tokio::{Flights, Grounded, Retrying, SharedBudget, guarded, retry};
use keypact_recovery::tower::{BreakerLayer, OnceLayer, RetryLayer, Retryable, Ticketed};
use tower_layer::Layer;
use tower_service::Service;

fn policy() -> Policy {
    let jitter = Jitter::Added { jitter_ns: 0 };
    Policy { base_ns: 100_000_000, max_ns: 1_000_000_000, jitter, retries_max: 3, deadline_ns: None }
}

/// A service that fails a given number of times, then succeeds.
#[derive(Clone)]
struct Flaky {
    left: Arc<AtomicU32>,
    calls: Arc<AtomicU32>,
}

impl Flaky {
    fn new(failures: u32) -> Flaky {
        Flaky { left: Arc::new(AtomicU32::new(failures)), calls: Arc::new(AtomicU32::new(0)) }
    }

    async fn answer(self) -> Result<Answer, &'static str> {
        self.calls.fetch_add(1, Ordering::Relaxed);
        tokio::time::sleep(Duration::from_millis(10)).await;
        let left = self.left.load(Ordering::Relaxed);
        self.left.store(left.saturating_sub(1), Ordering::Relaxed);
        if left > 0 { Err("no") } else { Ok(None) }
    }

    fn calls(&self) -> u32 {
        self.calls.load(Ordering::Relaxed)
    }
}

#[derive(Clone)]
struct Request(u128);

impl Ticketed for Request {
    fn ticket(&self) -> Option<(Ticket, Fingerprint)> {
        Some((Ticket::Free(Token::new(1_000, self.0)), Fingerprint(self.0)))
    }
}

impl Service<Request> for Flaky {
    type Response = Answer;
    type Error = &'static str;
    type Future = std::pin::Pin<Box<dyn Future<Output = Result<Answer, &'static str>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), &'static str>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Request) -> Self::Future {
        Box::pin(self.clone().answer())
    }
}

#[tokio::test(start_paused = true)]
async fn a_retry_waits_by_the_policy() {
    let flaky = Flaky::new(2);
    let begun = tokio::time::Instant::now();
    let retrying = Retrying { policy: &policy(), budget: None, token: false, random: || 0 };
    assert_eq!(retry(retrying, || flaky.clone().answer(), |_| Failure::NotApplied).await, Ok(None));
    assert_eq!((flaky.calls(), begun.elapsed().as_millis()), (3, 330));
}

#[tokio::test(start_paused = true)]
async fn a_shared_budget_ends_retries_early() {
    let flaky = Flaky::new(99);
    let budget = SharedBudget::new(BudgetConfig { ratio_ppm: 1_000_000, minimum_per_s: 0, capacity: 10 });
    let retrying = Retrying { policy: &policy(), budget: Some(&budget), token: true, random: || 0 };
    let gave_up = retry(retrying, || flaky.clone().answer(), |_| Failure::Uncertain).await;
    let gave_up = gave_up.expect_err("it never succeeds");
    assert_eq!((gave_up.why, gave_up.retries, flaky.calls()), (GiveUp::Budget, 1, 2));
}

fn breaker() -> SharedBreaker {
    let window = WindowKind::Count { calls: 2 };
    SharedBreaker::new(Config { window, minimum_calls: 2, ..Config::default() })
        .expect("a valid configuration")
}

fn judge<T, E>(result: &Result<T, E>) -> Outcome {
    if result.is_ok() { Outcome::Success } else { Outcome::Error }
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_call_counts_as_ignored() {
    let (breaker, flaky) = (breaker(), Flaky::new(9));
    let call = guarded(&breaker, || flaky.clone().answer(), judge);
    assert!(tokio::time::timeout(Duration::from_millis(1), call).await.is_err());
    assert_eq!(breaker.with(|breaker, _| breaker.counts().ignored), 1);
    for _ in 0..2 {
        assert_eq!(guarded(&breaker, || flaky.clone().answer(), judge).await, Err(Called::Failed("no")));
    }
    assert!(matches!(guarded(&breaker, || flaky.clone().answer(), judge).await, Err(Called::Rejected(_))));
    assert_eq!(flaky.calls(), 3);
}

#[tokio::test(start_paused = true)]
async fn concurrent_duplicates_run_once() {
    let (flights, flaky) = (Flights::new(idempotency::Config::default()), Flaky::new(0));
    let ticket = Ticket::Free(Token::new(1_000, 1));
    let run = || flights.run(ticket, Fingerprint(1), 1_000, || flaky.clone().answer());
    assert_eq!(tokio::join!(run(), run(), run()), (Ok(None), Ok(None), Ok(None)));
    assert_eq!((run().await, flaky.calls()), (Ok(None), 1));
    let other = flights.run(ticket, Fingerprint(2), 1_000, || flaky.clone().answer()).await;
    assert_eq!(other, Err(Grounded::Refused(Refused::Mismatch)));
}

#[tokio::test(start_paused = true)]
async fn waiters_learn_of_a_failure() {
    let (flights, flaky) = (Flights::new(idempotency::Config::default()), Flaky::new(1));
    let ticket = Ticket::Free(Token::new(1_000, 1));
    let run = || flights.run(ticket, Fingerprint(1), 1_000, || flaky.clone().answer());
    assert_eq!(tokio::join!(run(), run()), (Err(Grounded::Failed("no")), Err(Grounded::NotApplied)));
    assert_eq!((run().await, flaky.calls()), (Ok(None), 2));
}

#[tokio::test(start_paused = true)]
async fn waiting_is_bounded() {
    let config = idempotency::Config { wait_max_ms: 5, ..idempotency::Config::default() };
    let (flights, flaky) = (Flights::new(config), Flaky::new(0));
    let ticket = Ticket::Free(Token::new(1_000, 1));
    let run = || flights.run(ticket, Fingerprint(1), 1_000, || flaky.clone().answer());
    assert_eq!(tokio::join!(run(), run()), (Ok(None), Err(Grounded::StillInFlight)));
}

/// A dropped waiter must not count against the waiter limit.
#[tokio::test(start_paused = true)]
async fn a_dropped_waiter_frees_its_slot() {
    let config = idempotency::Config { waiters_max: 1, ..idempotency::Config::default() };
    let (flights, flaky) = (Flights::new(config), Flaky::new(0));
    let ticket = Ticket::Free(Token::new(1_000, 1));
    let run = || flights.run(ticket, Fingerprint(1), 1_000, || flaky.clone().answer());
    let brief = || tokio::time::timeout(Duration::from_millis(1), run());
    let late = async {
        assert!(brief().await.is_err() && brief().await.is_err());
        run().await
    };
    assert_eq!(tokio::join!(run(), late), (Ok(None), Ok(None)));
}

/// Allows one operation in flight, so a leaked slot makes the next one fail.
fn narrow() -> Flights {
    Flights::new(idempotency::Config { in_flight_max: 1, ..idempotency::Config::default() })
}

const UNCERTAIN: Result<Answer, Grounded<&str>> = Err(Grounded::Refused(Refused::Uncertain));

/// Guards against tickets stuck in flight, and against reporting an unknown outcome as not applied.
#[tokio::test(start_paused = true)]
async fn a_dropped_operation_is_uncertain_and_frees_its_slot() {
    let (flights, flaky) = (narrow(), Flaky::new(0));
    for number in 1..=3 {
        let ticket = Ticket::Free(Token::new(1_000, number));
        let run = || flights.run(ticket, Fingerprint(1), 1_000, || flaky.clone().answer());
        let dropped = tokio::time::timeout(Duration::from_millis(1), run());
        let (dropped, waited) = tokio::join!(dropped, run());
        assert!(dropped.is_err(), "its caller gave up halfway");
        assert_eq!(waited, UNCERTAIN, "the waiter is notified");
        assert_eq!(run().await, UNCERTAIN, "it is not run again");
    }
    assert_eq!(flaky.calls(), 3);
    let other = Ticket::Free(Token::new(1_000, 4));
    assert_eq!(flights.run(other, Fingerprint(1), 1_000, || flaky.clone().answer()).await, Ok(None));
}

#[tokio::test(start_paused = true)]
async fn a_panicking_operation_is_uncertain_and_frees_its_slot() {
    let flights = narrow();
    for number in 1..=3 {
        let ticket = Ticket::Free(Token::new(1_000, number));
        let shared = flights.clone();
        let panics = tokio::spawn(async move {
            let operation = || async {
                tokio::time::sleep(Duration::from_millis(1)).await;
                assert!(number > 3, "a bug");
                Err::<Answer, _>("it never gets here")
            };
            shared.run(ticket, Fingerprint(1), 1_000, operation).await
        });
        tokio::task::yield_now().await;
        let again = || flights.run(ticket, Fingerprint(1), 1_000, || async { Ok(None) });
        assert_eq!(again().await, UNCERTAIN, "the waiter is notified");
        assert!(panics.await.is_err_and(|error| error.is_panic()));
        assert_eq!(again().await, UNCERTAIN, "it is not run again");
    }
}

/// Calls that time out around the layer must not fill the ledger.
#[tokio::test(start_paused = true)]
async fn calls_dropped_through_the_layer_free_their_slot() {
    let flaky = Flaky::new(0);
    let mut service = OnceLayer::new(narrow(), || 1_000).layer(flaky.clone());
    for number in 1..=3 {
        let call = service.call(Request(number));
        assert!(tokio::time::timeout(Duration::from_millis(1), call).await.is_err());
        assert_eq!(service.call(Request(number)).await, UNCERTAIN);
    }
    assert_eq!((service.call(Request(4)).await, flaky.calls()), (Ok(None), 4));
}

struct Classes;

impl Retryable<Request, Called<Grounded<&'static str>>> for Classes {
    fn has_token(&self, _: &Request) -> bool {
        true
    }

    fn classify(&self, error: &Called<Grounded<&'static str>>) -> Failure {
        match error {
            Called::Rejected(_) | Called::Failed(Grounded::Failed(_)) => Failure::NotApplied,
            Called::Failed(_) => Failure::Uncertain,
        }
    }
}

/// Stacks all three layers: retries outermost, then the breaker, then deduplication.
#[tokio::test(start_paused = true)]
async fn layers_stack() {
    let flaky = Flaky::new(1);
    let flights = Flights::new(idempotency::Config::default());
    let breaker = Arc::new(SharedBreaker::new(Config::default()).expect("a valid configuration"));
    let once = OnceLayer::new(flights, || 1_000).layer(flaky.clone());
    let guarded = BreakerLayer::new(breaker.clone(), judge).layer(once);
    let mut service = RetryLayer::new(policy(), None, || 0, Classes).layer(guarded);
    assert_eq!(service.call(Request(1)).await, Ok(None));
    assert_eq!(service.call(Request(1)).await, Ok(None));
    assert_eq!(flaky.calls(), 2, "one failure, one run");
    breaker.with(|breaker, now_ns| breaker.force_open(now_ns));
    let gave_up = service.call(Request(2)).await.expect_err("the breaker is open");
    assert_eq!((gave_up.why, gave_up.retries, flaky.calls()), (GiveUp::Retries, 3, 2));
}

/// A service whose readiness check always fails, like a pool that cannot connect.
#[derive(Clone)]
struct Unready(Arc<AtomicU32>);

impl Service<Request> for Unready {
    type Response = Answer;
    type Error = &'static str;
    type Future = std::future::Ready<Result<Answer, &'static str>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), &'static str>> {
        self.0.fetch_add(1, Ordering::Relaxed);
        Poll::Ready(Err("no connection"))
    }

    fn call(&mut self, _: Request) -> Self::Future {
        unreachable!("it is never ready")
    }
}

/// A service that is pending until its flag is set, like a pool whose connections are all busy.
#[derive(Clone)]
struct Busy(Flaky, Arc<AtomicU32>);

impl Service<Request> for Busy {
    type Response = Answer;
    type Error = &'static str;
    type Future = <Flaky as Service<Request>>::Future;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), &'static str>> {
        if self.1.load(Ordering::Relaxed) > 0 { Poll::Ready(Ok(())) } else { Poll::Pending }
    }

    fn call(&mut self, request: Request) -> Self::Future {
        self.0.call(request)
    }
}

/// A request that never reached the service must not become uncertain.
#[tokio::test(start_paused = true)]
async fn a_call_cancelled_before_readiness_can_be_retried() {
    let (flaky, ready) = (Flaky::new(0), Arc::new(AtomicU32::new(0)));
    let mut service = OnceLayer::new(narrow(), || 1_000).layer(Busy(flaky.clone(), ready.clone()));
    let call = service.call(Request(1));
    assert!(tokio::time::timeout(Duration::from_millis(1), call).await.is_err());
    ready.store(1, Ordering::Relaxed);
    assert_eq!((service.call(Request(1)).await, flaky.calls()), (Ok(None), 1));
}

/// Errors from `poll_ready` must count towards the breaker's error rate.
#[tokio::test(start_paused = true)]
async fn a_service_that_is_never_ready_opens_the_breaker() {
    let (asked, breaker) = (Arc::new(AtomicU32::new(0)), Arc::new(breaker()));
    let mut service = BreakerLayer::new(breaker.clone(), judge).layer(Unready(asked.clone()));
    for _ in 0..2 {
        assert!(std::future::poll_fn(|context| service.poll_ready(context)).await.is_ok());
        assert_eq!(service.call(Request(1)).await, Err(Called::Failed("no connection")));
    }
    assert_eq!(breaker.with(|breaker, _| (breaker.state(), breaker.counts().errors)), (State::Open, 2));
    assert!(std::future::poll_fn(|context| service.poll_ready(context)).await.is_ok());
    assert!(matches!(service.call(Request(1)).await, Err(Called::Rejected(_))));
    assert_eq!(asked.load(Ordering::Relaxed), 2, "an open breaker does not poll the service");
}

#[tokio::test(start_paused = true)]
async fn a_failure_stays_uncertain_after_the_breaker_opens() {
    let (breaker, flaky) = (breaker(), Flaky::new(9));
    let classify = |error: &Called<_>| match error {
        Called::Rejected(_) => Failure::NotApplied,
        Called::Failed(_) => Failure::Uncertain,
    };
    let retrying = Retrying { policy: &policy(), budget: None, token: true, random: || 0 };
    let result = retry(retrying, || guarded(&breaker, || flaky.clone().answer(), judge), classify).await;
    let gave_up = result.expect_err("it never succeeds");
    assert_eq!((gave_up.error, gave_up.retries, flaky.calls()), (Called::Failed("no"), 3, 2));
}

#[test]
fn the_blocking_loop_retries_and_stays_uncertain() {
    let policy = Policy { base_ns: 1, ..policy() };
    let tries = || {
        let mut results =
            vec![Ok(7), Err(Failure::Permanent), Err(Failure::NotApplied), Err(Failure::Uncertain)];
        move || results.pop().expect("four tries at most")
    };
    assert_eq!(policy.retry(tries()), Ok(7));
    for (token, retries) in [(true, 2), (false, 0)] {
        let gave_up = policy.retry_with(token, tries(), |failure| *failure).expect_err("it stops early");
        assert_eq!((gave_up.error, gave_up.retries), (Failure::Uncertain, retries));
    }
}

/// Like tower's `ConcurrencyLimit` of 1: `poll_ready` takes the permit, and the call holds it.
struct Limited(Arc<tokio::sync::Semaphore>, Option<tokio::sync::OwnedSemaphorePermit>);

impl Clone for Limited {
    fn clone(&self) -> Limited {
        Limited(self.0.clone(), None)
    }
}

impl Service<Request> for Limited {
    type Response = Answer;
    type Error = &'static str;
    type Future = <Flaky as Service<Request>>::Future;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), &'static str>> {
        self.1 = self.1.take().or_else(|| self.0.clone().try_acquire_owned().ok());
        if self.1.is_some() { Poll::Ready(Ok(())) } else { Poll::Pending }
    }

    fn call(&mut self, _: Request) -> Self::Future {
        let permit = self.1.take().expect("this instance was polled");
        Box::pin(async move { Flaky::new(0).answer().await.inspect(|_| drop(permit)) })
    }
}

#[tokio::test(start_paused = true)]
async fn backpressure_passes_through_all_layers() {
    let limited = Limited(Arc::new(tokio::sync::Semaphore::new(1)), None);
    let once = OnceLayer::new(narrow(), || 1_000).layer(limited);
    let guarded = BreakerLayer::new(Arc::new(breaker()), judge).layer(once);
    let mut service = RetryLayer::new(policy(), None, || 0, Classes).layer(guarded);
    let context = &mut Context::from_waker(std::task::Waker::noop());
    for number in [1, 1, 2] {
        assert!(service.poll_ready(context).is_ready());
        let call = service.call(Request(number));
        assert!(service.poll_ready(context).is_pending());
        assert_eq!(call.await, Ok(None));
    }
}

#[test]
fn errors_lead_to_their_cause() {
    let failed = || Called::Failed(std::io::Error::other("reset"));
    assert!(failed().source().is_some_and(|source| source.is::<std::io::Error>()));
    let gave_up = Policy { retries_max: 0, ..policy() }.retry(|| Err::<(), _>(failed().boxed()));
    let error = gave_up.expect_err("it fails").boxed();
    assert!(
        error.source().and_then(|called| called.source()).is_some_and(|root| root.is::<std::io::Error>())
    );
}

#[test]
fn arbitrary_keys_last_for_the_retention_and_are_never_evicted() {
    use idempotency::{Begun, MemoryStore, Once};
    let config = idempotency::Config { answers_max: 2, retention_ms: 100, ..Default::default() };
    let ticket = |key: &str| Ticket::Free(key.parse().expect("any text is a key"));
    let keys = ["order-1234", "00f7c1de-58cc-4372-a567-0e02b2c3d479"].map(ticket);
    let mut once: Once<_, ()> = Once::recover(config, MemoryStore::default(), [], |_| {});
    for key in keys {
        assert_eq!(once.begin(key, Fingerprint(1), (), 1_000), Ok(Begun::New));
        once.commit(Some(key), None, vec![1]).expect("memory does not fail");
    }
    assert_eq!(once.begin(ticket("third"), Fingerprint(1), (), 1_050), Err(Refused::TooManyInFlight));
    once.compact(Vec::new()).expect("memory does not fail");
    let mut once = Once::recover(config, MemoryStore::default(), once.store_ref().records(), |_| {});
    for key in keys {
        assert_eq!(once.begin(key, Fingerprint(1), (), 1_100), Ok(Begun::Done(None)));
        assert_eq!(once.begin(key, Fingerprint(2), (), 1_100), Err(Refused::Mismatch));
    }
    assert_eq!(once.begin(keys[0], Fingerprint(2), (), 1_101), Ok(Begun::New));
    once.ledger().assert_invariants();
}
