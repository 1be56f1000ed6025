//! Idempotency tokens, retry with backoff, and circuit breakers.
//!
//! Use this crate to make calls to an unreliable service safe and bounded. The policies are `no_std` state
//! machines without clocks, locks or random number generators: the caller passes in the time and random bits.
//! The same code therefore runs in a server, a client and a deterministic simulator.
//!
//! # Choosing a pattern
//!
//! | Module | Choose it to | Start with |
//! |---|---|---|
//! | [`idempotency`] | apply a retried request at most once | [`idempotency::Once`] |
//! | [`retry`] | ride out transient failures without overloading the service | [`retry::Policy`] |
//! | [`circuit_breaker`] | fail fast while a service is down | [`circuit_breaker::CircuitBreaker`] |
//!
//! Each module has a default Cargo feature of its name. The retry policy and the breaker do not allocate for a
//! successful call.
//!
//! # Example
//!
//! ```
//! # #[cfg(all(feature = "retry", feature = "circuit-breaker"))] {
//! use keypact_recovery::circuit_breaker::{CircuitBreaker, Config, Outcome};
//! use keypact_recovery::retry::{Failure, Policy};
//!
//! let mut breaker = CircuitBreaker::new(Config::default()).expect("the default configuration is valid");
//! let mut retry = Policy::default().begin(false, 0);
//!
//! // A call starts at 5 ns. At 9 ns the service rejects it as overloaded.
//! let permit = breaker.admit(5).expect("a new breaker is closed");
//! breaker.record(permit, Outcome::Error, 9);
//!
//! // The delay is 100 ms plus jitter, which the random bits in the last argument determine.
//! let wait_ns = retry.failed(Failure::NotApplied, None, 9, 0x5eed).expect("five retries are allowed");
//! assert!((100_000_000..200_000_000).contains(&wait_ns));
//! # }
//! ```
//!
//! `examples/` has two programs that use UDP and a file: an idempotent bank transfer, and a client that
//! combines all three patterns.
//!
//! # Adapters
//!
//! | Feature | Adds |
//! |---|---|
//! | `std` | the blocking `retry::Policy::retry`, `idempotency::FileStore`, `circuit_breaker::SharedBreaker` |
//! | `tokio` | the async `tokio::retry`, `tokio::guarded` and `tokio::Flights` |
//! | `tower` | the middleware `tower::{RetryLayer, BreakerLayer, OnceLayer}` |
//!
//! The crate depends on no other Keypact crate, and with the default features on no crate at all.
//!
//! # Plumbing
//!
//! [`Now`] lets a function take the time as a number or a closure; callers need not implement it. [`plant`]
//! lists injected bugs for Keypact's simulator; never enable the `plant` feature in production.

#![no_std]

extern crate alloc;
#[cfg(feature = "std")]
extern crate std;

#[cfg(feature = "circuit-breaker")]
pub mod circuit_breaker;
#[cfg(feature = "idempotency")]
pub mod idempotency;
mod now;
pub mod plant;
#[cfg(feature = "retry")]
pub mod retry;
#[cfg(all(
    feature = "std",
    any(feature = "retry", feature = "circuit-breaker", all(feature = "tokio", feature = "idempotency"))
))]
mod source;
#[cfg(feature = "tokio")]
pub mod tokio;
#[cfg(feature = "tower")]
pub mod tower;

pub use now::{MICROSECOND_NS, MILLISECOND_NS, Now, SECOND_NS};
