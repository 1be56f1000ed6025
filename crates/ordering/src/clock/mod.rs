//! Logical clocks, which order events without relying on synchronized physical clocks.
//!
//! | clock | what it captures | size | source |
//! |---|---|---|---|
//! | [`LamportClock`] | a total order consistent with happened-before; not concurrency | 8 bytes | Lamport 1978 |
//! | [`VectorClock`] | happened-before and concurrency, exactly | one counter per replica | Fidge 1988, Mattern 1989 |
//! | [`DotContext`] | the exact set of events seen, including gaps | one span per replica and gap | Preguiça et al. 2010, Almeida et al. 2014 |
//! | [`HybridClock`] | Lamport order that stays close to physical time | 16 bytes | Kulkarni et al. 2014 |
//!
//! # Choosing a clock
//!
//! - Use a [`VectorClock`] if each replica's events arrive in order, so that seeing one implies seeing all
//!   earlier ones.
//! - Use a [`DotContext`] if events can arrive out of order or be missing. A [`Dot`] identifies one event.
//! - Use a [`HybridClock`] to resolve conflicts in favour of the latest write in physical time.
//! - Use a [`LamportClock`] to resolve conflicts if any consistent winner will do.
//!
//! # Replica IDs
//!
//! A [`ReplicaId`] must never reuse a counter value. A replica that loses its disk, or the end of its log,
//! must return under a new ID; [`ReplicaId::of_life`] builds one from a node ID and an incarnation. Otherwise
//! two events share a dot, and a replica that has seen one of them ignores the other.
//!
//! # Encoding
//!
//! Vector clocks, contexts and stamps implement [`Wire`](keypact_protocol::Wire), and their `take` functions
//! decode one from the front of a longer message. Integers are [`varint`]s. Decoders reject anything that no
//! encoder writes: unsorted or overlapping entries, zero counters, trailing bytes and impossible lengths.
//! They also reject event counters above [`COUNTER_MAX`]. A [`VectorClock`] may count other things, so only
//! [`VectorClock::take_of_events`] applies that limit.

mod context;
mod dot;
mod hybrid;
mod lamport;
#[cfg(test)]
mod tests;
pub mod varint;
mod vector;

pub use context::{DotContext, Span};
pub use dot::{COUNTER_MAX, Dot, ReplicaId};
pub use hybrid::{DriftError, HybridClock, HybridStamp};
pub use lamport::{LamportClock, LamportStamp};
pub use vector::{Causality, VectorClock};

use bytes::Bytes;
use keypact_protocol::DecodeError;

/// Decodes one value with `take`, and rejects trailing bytes.
fn decode_whole<T>(
    mut bytes: Bytes,
    take: impl FnOnce(&mut Bytes) -> Result<T, DecodeError>,
) -> Result<T, DecodeError> {
    let value = take(&mut bytes)?;
    if !bytes.is_empty() {
        return Err(DecodeError::new("no bytes after a clock"));
    }
    Ok(value)
}
