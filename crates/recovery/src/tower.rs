//! Tower middleware for retries, circuit breaking and request deduplication.
//!
//! The usual order is retries outside and the breaker inside, so that each attempt consults the breaker and a
//! rejection counts as "not applied". Put timeouts inside both: outside the breaker they cancel calls, which
//! it ignores.
//!
//! Every layer propagates backpressure: it is ready when its inner service is.

use alloc::boxed::Box;
use alloc::sync::Arc;
use core::any::Any;
use core::future::Future;
use core::pin::Pin;
#[cfg(feature = "idempotency")]
use core::sync::atomic::{AtomicBool, Ordering};
use core::task::{Context, Poll, ready};
use std::sync::{Mutex, PoisonError};

use tower_layer::Layer;
use tower_service::Service;

#[cfg(feature = "circuit-breaker")]
use crate::circuit_breaker::{Called, Outcome, SharedBreaker, SharedPermit};
#[cfg(feature = "idempotency")]
use crate::idempotency::{Answer, Fingerprint, Ticket};
#[cfg(feature = "idempotency")]
use crate::tokio::{Flights, Grounded};
#[cfg(feature = "retry")]
use crate::{
    retry::{Failure, Policy},
    tokio::{GaveUp, Retrying, SharedBudget, retry},
};

type Boxed<T, E> = Pin<Box<dyn Future<Output = Result<T, E>> + Send>>;

/// An inner service and the result of its `poll_ready`.
///
/// A readiness error is kept for the next call, so that it is retried and counted like any other failure.
#[derive(Debug)]
struct Inner<S> {
    service: S,
    /// The error's type depends on the request's, so it is erased. The mutex only keeps this type `Sync`.
    readiness: Option<Result<(), Mutex<Box<dyn Any + Send>>>>,
}

impl<S: Clone> Clone for Inner<S> {
    /// Clones the service but not its `poll_ready` result, which holds only for the instance that was polled.
    fn clone(&self) -> Self {
        Inner::new(self.service.clone())
    }
}

impl<S> Inner<S> {
    fn new(service: S) -> Inner<S> {
        Inner { service, readiness: None }
    }

    fn poll_ready<R>(&mut self, context: &mut Context<'_>) -> Poll<()>
    where
        S: Service<R, Error: Send + 'static>,
    {
        if self.readiness.is_none() {
            let readiness = ready!(self.service.poll_ready(context));
            self.readiness = Some(readiness.map_err(|error| Mutex::new(Box::new(error) as _)));
        }
        Poll::Ready(())
    }

    /// Takes the instance that reserved capacity, and leaves a clone.
    fn take(&mut self) -> Inner<S>
    where
        S: Clone,
    {
        core::mem::replace(self, self.clone())
    }

    /// Waits for readiness unless it is already known.
    async fn ready<R>(mut self) -> Result<S, S::Error>
    where
        S: Service<R, Error: 'static>,
    {
        match self.readiness {
            Some(Ok(())) => return Ok(self.service),
            Some(Err(error)) => {
                if let Ok(error) = error.into_inner().unwrap_or_else(PoisonError::into_inner).downcast() {
                    return Err(*error);
                }
            }
            None => {}
        }
        core::future::poll_fn(|context| self.service.poll_ready(context)).await?;
        Ok(self.service)
    }
}

/// Calls a service once it is ready.
async fn oneshot<S: Service<R, Error: 'static>, R>(
    inner: Inner<S>,
    request: R,
) -> Result<S::Response, S::Error> {
    let mut service = inner.ready::<R>().await?;
    service.call(request).await
}

/// Classifies requests of type `R` and errors of type `E` for a [`RetryLayer`].
#[cfg(feature = "retry")]
pub trait Retryable<R, E>: Send + Sync + 'static {
    /// Returns whether `request` has an idempotency token, or is otherwise safe to repeat.
    fn has_token(&self, request: &R) -> bool;
    /// Returns whether `error` means that the request was not applied, is uncertain, or failed permanently.
    fn classify(&self, error: &E) -> Failure;
}

/// A layer that retries failed requests according to a [`Policy`] and an optional shared budget.
#[cfg(feature = "retry")]
#[derive(Debug)]
pub struct RetryLayer<C> {
    policy: Policy,
    budget: Option<Arc<SharedBudget>>,
    random: fn() -> u64,
    classes: Arc<C>,
}

#[cfg(feature = "retry")]
impl<C> Clone for RetryLayer<C> {
    fn clone(&self) -> Self {
        let (budget, classes) = (self.budget.clone(), self.classes.clone());
        RetryLayer { policy: self.policy, budget, random: self.random, classes }
    }
}

#[cfg(feature = "retry")]
impl<C> RetryLayer<C> {
    /// Creates the layer. `random` returns 64 random bits for each delay's jitter, and `classes` implements
    /// [`Retryable`].
    pub fn new(
        policy: Policy,
        budget: Option<Arc<SharedBudget>>,
        random: fn() -> u64,
        classes: C,
    ) -> RetryLayer<C> {
        RetryLayer { policy, budget, random, classes: Arc::new(classes) }
    }
}

#[cfg(feature = "retry")]
impl<S, C> Layer<S> for RetryLayer<C> {
    type Service = Retries<S, C>;

    fn layer(&self, inner: S) -> Retries<S, C> {
        Retries { inner: Inner::new(inner), layer: self.clone() }
    }
}

/// The service that [`RetryLayer`] produces. It clones the request for each attempt.
#[cfg(feature = "retry")]
#[derive(Debug)]
pub struct Retries<S, C> {
    inner: Inner<S>,
    layer: RetryLayer<C>,
}

#[cfg(feature = "retry")]
impl<S: Clone, C> Clone for Retries<S, C> {
    fn clone(&self) -> Self {
        Retries { inner: self.inner.clone(), layer: self.layer.clone() }
    }
}

#[cfg(feature = "retry")]
impl<S, C, R> Service<R> for Retries<S, C>
where
    S: Service<R> + Clone + Send + 'static,
    S::Future: Send,
    S::Response: Send,
    S::Error: Send,
    R: Clone + Send + Sync + 'static,
    C: Retryable<R, S::Error>,
{
    type Response = S::Response;
    type Error = GaveUp<S::Error>;
    type Future = Boxed<S::Response, Self::Error>;

    /// Reserves capacity for the first attempt. Each retry waits for its own.
    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.inner.poll_ready::<R>(context).map(Ok)
    }

    fn call(&mut self, request: R) -> Self::Future {
        let (mut inner, layer) = (self.inner.take(), self.layer.clone());
        Box::pin(async move {
            let token = layer.classes.has_token(&request);
            let retrying = Retrying {
                policy: &layer.policy,
                budget: layer.budget.as_deref(),
                token,
                random: layer.random,
            };
            let operation = move || oneshot(inner.take(), request.clone());
            retry(retrying, operation, |error| layer.classes.classify(error)).await
        })
    }
}

/// A layer that passes every request through a shared circuit breaker.
#[cfg(feature = "circuit-breaker")]
#[derive(Debug)]
pub struct BreakerLayer<T, E> {
    breaker: Arc<SharedBreaker>,
    outcome: fn(&Result<T, E>) -> Outcome,
}

#[cfg(feature = "circuit-breaker")]
impl<T, E> Clone for BreakerLayer<T, E> {
    fn clone(&self) -> Self {
        BreakerLayer { breaker: self.breaker.clone(), outcome: self.outcome }
    }
}

#[cfg(feature = "circuit-breaker")]
impl<T, E> BreakerLayer<T, E> {
    /// Creates the layer. `outcome` maps each result of the inner service to the [`Outcome`] recorded with
    /// `breaker`.
    pub fn new(breaker: Arc<SharedBreaker>, outcome: fn(&Result<T, E>) -> Outcome) -> BreakerLayer<T, E> {
        BreakerLayer { breaker, outcome }
    }
}

#[cfg(feature = "circuit-breaker")]
impl<S, T, E> Layer<S> for BreakerLayer<T, E> {
    type Service = Guarded<S, T, E>;

    fn layer(&self, inner: S) -> Guarded<S, T, E> {
        Guarded { inner: Inner::new(inner), layer: self.clone() }
    }
}

/// The service that [`BreakerLayer`] produces. It fails with [`Called::Rejected`] when the breaker does not
/// admit a request.
#[cfg(feature = "circuit-breaker")]
#[derive(Debug)]
pub struct Guarded<S, T, E> {
    inner: Inner<S>,
    layer: BreakerLayer<T, E>,
}

#[cfg(feature = "circuit-breaker")]
impl<S: Clone, T, E> Clone for Guarded<S, T, E> {
    fn clone(&self) -> Self {
        Guarded { inner: self.inner.clone(), layer: self.layer.clone() }
    }
}

#[cfg(feature = "circuit-breaker")]
impl<S, R> Service<R> for Guarded<S, S::Response, S::Error>
where
    S: Service<R> + Clone + Send + 'static,
    S::Future: Send,
    S::Response: Send + 'static,
    S::Error: Send + 'static,
    R: Send + 'static,
{
    type Response = S::Response;
    type Error = Called<S::Error>;
    type Future = Boxed<S::Response, Self::Error>;

    /// An open breaker is always ready, so that calls are rejected without waiting.
    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        if self.layer.breaker.is_open() {
            return Poll::Ready(Ok(()));
        }
        self.inner.poll_ready::<R>(context).map(Ok)
    }

    fn call(&mut self, request: R) -> Self::Future {
        let (inner, outcome) = (self.inner.take(), self.layer.outcome);
        match SharedPermit::of(&self.layer.breaker) {
            Err(rejected) => Box::pin(core::future::ready(Err(Called::Rejected(rejected)))),
            Ok(permit) => {
                let called = oneshot(inner, request);
                Box::pin(async move {
                    let result = called.await;
                    permit.record(outcome(&result));
                    result.map_err(Called::Failed)
                })
            }
        }
    }
}

/// A request that [`OnceLayer`] can deduplicate.
#[cfg(feature = "idempotency")]
pub trait Ticketed {
    /// Returns the request's ticket and fingerprint, or `None` to run it without deduplication.
    fn ticket(&self) -> Option<(Ticket, Fingerprint)>;
}

/// A layer that runs each ticket at most once during the process's lifetime, and replays its answer to
/// duplicates.
///
/// The inner service must return an [`Answer`], and its errors must mean that nothing was applied, since the
/// ticket may then run again. Put timeouts outside this layer: inside, a timeout would be such an error, and
/// the operation could run twice.
#[cfg(feature = "idempotency")]
#[derive(Clone, Debug)]
pub struct OnceLayer {
    flights: Flights,
    now_ms: fn() -> u64,
}

#[cfg(feature = "idempotency")]
impl OnceLayer {
    /// Creates a layer that keeps its tickets in `flights`. `now_ms` returns the time in Unix milliseconds.
    #[must_use]
    pub fn new(flights: Flights, now_ms: fn() -> u64) -> OnceLayer {
        OnceLayer { flights, now_ms }
    }
}

#[cfg(feature = "idempotency")]
impl<S> Layer<S> for OnceLayer {
    type Service = RunsOnce<S>;

    fn layer(&self, inner: S) -> RunsOnce<S> {
        RunsOnce { inner: Inner::new(inner), layer: self.clone() }
    }
}

/// The service that [`OnceLayer`] produces. It deduplicates requests that have a ticket, and passes others
/// through.
#[cfg(feature = "idempotency")]
#[derive(Clone, Debug)]
pub struct RunsOnce<S> {
    inner: Inner<S>,
    layer: OnceLayer,
}

#[cfg(feature = "idempotency")]
impl<S, R> Service<R> for RunsOnce<S>
where
    S: Service<R, Response = Answer> + Clone + Send + 'static,
    S::Future: Send,
    S::Error: Send,
    R: Ticketed + Send + 'static,
{
    type Response = Answer;
    type Error = Grounded<S::Error>;
    type Future = Boxed<Answer, Self::Error>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.inner.poll_ready::<R>(context).map(Ok)
    }

    fn call(&mut self, request: R) -> Self::Future {
        let (inner, OnceLayer { flights, now_ms }) = (self.inner.take(), self.layer.clone());
        Box::pin(async move {
            let Some((ticket, fingerprint)) = request.ticket() else {
                return oneshot(inner, request).await.map_err(Grounded::Failed);
            };
            // A call that is dropped while it waits for readiness has had no effect.
            let has_begun = AtomicBool::new(false);
            let operation = || async {
                let mut service = inner.ready::<R>().await?;
                has_begun.store(true, Ordering::Relaxed);
                service.call(request).await
            };
            flights.run_tracking_start(ticket, fingerprint, now_ms(), &has_begun, operation).await
        })
    }
}
