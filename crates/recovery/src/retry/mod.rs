//! Retry with exponential backoff, jitter, deadlines and a shared retry budget.
//!
//! [`Policy::begin`] starts an operation. After each failed attempt, [`Retry::failed`] returns the delay
//! before the next one, or the reason to give up. Only the blocking loops of the `std` feature sleep or draw
//! random numbers.
//!
//! # Guarantees
//!
//! - The delay before retry n, counted from 0, is `min(max, base * 2^n) + random(0, jitter)` for every n.
//!   Full, equal and decorrelated jitter are also available ([`Jitter`]).
//! - An uncertain failure is retried only if the operation has an idempotency token, and a permanent failure
//!   never ([`Failure`]).
//! - Once an attempt's outcome is uncertain, the operation stays uncertain until an attempt succeeds
//!   ([`Retry::is_uncertain`]).
//! - No retry is scheduled to start after the deadline.
//! - Operations that share a [`Budget`] make at most `ratio * first attempts + minimum * seconds` retries. If
//!   every call fails, the default ratio limits the load to 1.2 times normal, where three retries each would
//!   quadruple it.
//!
//! ```text
//!            attempt ──success──▶ done
//!             ▲ │failure
//!  after delay│ ▼
//!           waiting ◀──yes── retryable? retries left? before the deadline? budget? ──no──▶ give up
//! ```
//!
//! Sources: Metcalfe & Boggs 1976 (binary exponential backoff); Brooker, "Exponential Backoff and Jitter", 2015
//! (full, equal and decorrelated jitter); Finagle's retry budgets.

mod backoff;
mod budget;
mod policy;
#[cfg(feature = "std")]
pub(crate) mod run;
#[cfg(test)]
mod tests;

pub use backoff::{Jitter, capped_exponential, draw};
pub use budget::{Budget, BudgetConfig, BudgetCounts};
pub use policy::{Failure, GiveUp, Policy, PolicyError, Retry};
#[cfg(feature = "std")]
pub use run::GaveUp;
