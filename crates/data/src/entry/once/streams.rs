//! The replies that routers may still ask for by resending a command in an envelope. From cluster version 4 on they use
//! [trailers](crate::entry::sequence) instead, whose replies share these serial numbers.
//!
//! Each command tells which earlier ones of its stream were answered, so a stream keeps only the replies in flight
//! and its last one. Items map a stream id and position to a serial number and reply.
//!
//! Invariant: records expire only by an [`expire_replies`](super::expire_replies) entry, never by a stamp. Stamps step
//! forward when a majority's clocks are set, and a resent command would then run again.

use keypact_resp::{ErrorReply, Value};
use xxhash_rust::xxh3::xxh3_64;

use super::Token;
use crate::containers::tree::Tree;
use crate::containers::{Joined, join, tail, u64_at};

/// Beyond this, a record says only that its command ran.
const MAX_BYTES: usize = 32 << 20;

const UNKNOWN: ErrorReply = ErrorReply::fixed(
    "UNCERTAIN",
    "the leader changed and the reply was lost; the command may or may not have been applied",
);

#[derive(Clone, Default)]
pub(crate) struct Streams {
    pub(crate) replies: Tree,
    /// The serial number of the latest record.
    latest: u64,
    /// Records up to this serial number may be removed.
    expired: u64,
    /// The longest time for which the sender of a record may resend its command.
    retention_ms: u64,
}

impl Streams {
    /// The reply if the command has run, or if running it now would put it after a later one.
    pub(super) fn check(&self, token: &Token) -> Option<Value> {
        match self.replies.search(&join(&[token.name(), &token.identity().to_be_bytes()])) {
            (_, Some(record)) => Some(super::decode(tail(record, 8)).unwrap_or(UNKNOWN.into())),
            (rank, None) => self.replies.at(rank)?.0.starts_with(token.name()).then(|| UNKNOWN.into()),
        }
    }

    /// The size of the command's record; 0 if there is none.
    pub(super) fn record_bytes(&self, token: &Token) -> usize {
        self.replies.get(&join(&[token.name(), &token.identity().to_be_bytes()])).map_or(0, <[u8]>::len)
    }

    /// Keeps an existing record of the command.
    pub(super) fn insert(&mut self, token: &Token, reply: &[u8]) {
        assert!(token.is_stream(), "clients' tokens belong in the table");
        let key = |position: u64| join(&[token.name(), &position.to_be_bytes()]);
        let own = key(token.identity());
        let (rank, None) = self.replies.search(&own) else { return };
        let reply = if self.replies.memory_bytes() + reply.len() <= MAX_BYTES { reply } else { &[] };
        self.next_serial(token.expiry_ms());
        self.replies.insert(rank, (&own, &join(&[&self.latest.to_be_bytes(), reply])));
        let first = self.replies.search(&key(0)).0;
        let is_answered = |(key, _): &(&[u8], _)| u64_at(key, token.name().len()) < token.bound();
        let answered = self.replies.range(first..rank).take_while(is_answered).count();
        self.replies.remove(first..first + answered);
        self.remove_some_expired(xxh3_64(&own));
    }

    /// The serial number for a new record, whose command may be resent for `retention_ms`.
    #[inline]
    pub(crate) fn next_serial(&mut self, retention_ms: u64) -> u64 {
        self.retention_ms = self.retention_ms.max(retention_ms);
        self.latest += 1;
        self.latest
    }

    /// Closed connections leave their last records behind. Sampling on every insertion removes them faster than they come.
    fn remove_some_expired(&mut self, random: u64) {
        let start = (random % self.replies.len().max(1) as u64) as usize;
        for rank in (start..start + 4).rev() {
            if self.replies.at(rank).is_some_and(|(_, record)| u64_at(record, 0) <= self.expired) {
                self.replies.remove(rank..rank + 1);
            }
        }
    }

    /// The latest serial number and the retention time, if a record has not expired.
    #[inline]
    pub(crate) fn unexpired(&self) -> Option<(u64, u64)> {
        (self.latest > self.expired).then_some((self.latest, self.retention_ms))
    }

    pub(super) fn expire(&mut self, through: u64) {
        self.expired = through.clamp(self.expired, self.latest);
        if self.expired == self.latest {
            (self.replies, self.retention_ms) = Default::default();
        }
    }

    /// What a snapshot needs besides the replies; `None` if there never was a record.
    pub(crate) fn header(&self) -> Option<Joined> {
        let numbers = [self.latest, self.expired, self.retention_ms].map(u64::to_be_bytes);
        (self.latest > 0).then(|| join(&[numbers.as_flattened()]))
    }

    /// The inverse of [`Streams::header`].
    pub(crate) fn load(header: &[u8], replies: Tree) -> Option<Streams> {
        let [latest, expired, retention_ms] = [0, 8, 16].map(|offset| u64_at(header, offset));
        (expired <= latest).then_some(Streams { replies, latest, expired, retention_ms })
    }
}
