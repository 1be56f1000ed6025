//! At-most-once execution: a request with an idempotency token takes effect at most once, and every retry
//! gets the original result.
//!
//! A service calls [`Once`], which combines an in-memory [`Ledger`] with a durable [`Store`]. A [`Ticket`]
//! identifies a request, a [`Fingerprint`] digests its contents, and its result is an [`Answer`].
//!
//! # Guarantees
//!
//! - *At most once.* An effect and its answer are stored in one record, so a crash keeps both or neither. A
//!   ticket whose record may have been evicted is refused, not executed.
//! - *Same answer.* Retries get the stored answer, even if it is nil, 0 or empty.
//! - *One operation per ticket.* Reusing a ticket with a different fingerprint is an error.
//! - *Bounded waiting.* Duplicates of an operation in flight wait for it, within limits on time and number.
//! - *Bounded memory.* Answers are evicted by age and count, after which their tickets get
//!   [`Refused::Forgotten`].
//!
//! ```text
//!   new ──begin──▶ in flight ──durable──▶ done ──age or count limit──▶ forgotten
//!    ▲                 │ abandon (no effect), or a crash before the record is durable
//!    └─────────────────┘
//! ```
//!
//! # Tickets
//!
//! A *free* ticket is a client-generated [`Token`]: 128 bits that start with a timestamp, as in a version 7
//! UUID. One watermark therefore summarizes all evicted tokens.
//!
//! A *sequenced* ticket is a session opened on the ledger plus the client's sequence number. The ledger can
//! always tell a new request from an old one, and frees answers as soon as the client acknowledges them.
//!
//! [`Token::from_key`] turns any other key, such as `order-1234` or a version 4 UUID, into a free ticket. It has
//! no timestamp, so the guarantees hold for the retention period, after which the key counts as new.
//!
//! Sources: Birrell & Nelson 1984 (at-most-once RPC); Lee et al., RIFL, SOSP 2015 (results stored with the
//! effect, acknowledged sequence numbers); Ongaro's dissertation, section 6.3 (sessions).
//! `docs/internals/patterns/idempotency.md` lists the differences.

#[cfg(feature = "std")]
mod file;
mod keys;
mod ledger;
mod once;
mod record;
mod session;
mod slot;
mod store;
#[cfg(test)]
mod tests;
mod ticket;

#[cfg(feature = "std")]
pub use file::{FileError, FileStore, RECORD_BYTES_MAX};
pub use ledger::{Begun, Config, Counts, Ledger, Opened, Refused};
pub use once::{Finished, Once, OnceError, Replayed};
pub use record::{Answer, Base, DecodeError, Ended, Record};
pub use store::{MemoryStore, Never, Store};
pub use ticket::{Fingerprint, Ticket, Token, TokenError};
