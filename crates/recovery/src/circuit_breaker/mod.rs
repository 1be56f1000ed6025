//! A circuit breaker, which stops calling a failing service and probes it until it recovers.
//!
//! [`CircuitBreaker`] is the state machine, and [`Breakers`] keeps one per key. With the `std` feature,
//! `SharedBreaker` is thread-safe and reads the clock itself.
//!
//! # Guarantees
//!
//! - A *closed* breaker opens once the error rate or slow-call rate has been at or above its threshold for
//!   [`Config::duration_ns`], at the first result recorded after that. Rates are measured over a sliding
//!   window ([`WindowKind`]) that must hold at least [`Config::minimum_calls`].
//! - An *open* breaker rejects all calls until the cool-down ends.
//! - A *half-open* breaker admits at most [`Config::probes`] calls, whose results alone decide the next
//!   state. Probes that never finish fail by timeout, so they cannot keep it half-open.
//! - The result of a call that was admitted before the last state change is disregarded.
//! - [`Outcome::Ignored`] does not affect the rates, and frees its probe for another call.
//!
//! Put timeouts inside the breaker, where they count as errors. A timeout outside cancels the call, which is
//! ignored, so a hanging service would never be detected.
//!
//! ```text
//!               rate at or above threshold, for the duration
//!      ┌────────┐ ─────────────────────────────────────▶ ┌──────┐
//!      │ closed │                                        │ open │ ◀─┐
//!      └────────┘                                        └──────┘   │
//!          ▲           ┌───────────┐   a call, after the     │      │
//!          └────────── │ half-open │ ◀── cool-down ──────────┘      │
//!   probes: rate below └───────────┘ ───────────────────────────────┘
//!                            probes: rate at or above, or timed out
//! ```
//!
//! Sources: Nygard, "Release It!", 2007; resilience4j for the states, windows, rates and comparisons.
//! `docs/internals/patterns/circuit-breaker.md` lists the differences.

mod breaker;
mod config;
mod event;
mod keyed;
#[cfg(feature = "std")]
mod shared;
#[cfg(test)]
mod tests;
mod window;

pub use breaker::{CircuitBreaker, Counts, Outcome, Permit, Rejected, State};
pub use config::{Config, ConfigError, WindowKind};
pub use event::{Event, Why};
pub use keyed::{Breakers, KeyRefused, KeyedPermit};
#[cfg(feature = "std")]
pub use shared::{Called, SharedBreaker, SharedPermit};
pub use window::Rates;
