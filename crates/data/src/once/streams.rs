//! The replies that routers may still ask for by resending a command.
//!
//! Each command tells which earlier ones of its stream were answered, so a stream keeps only the replies in flight
//! and its last one. Items map a stream id and position to a deadline and reply.

use keypact_resp::{ErrorReply, Value};
use xxhash_rust::xxh3::xxh3_64;

use super::Token;
use crate::types::tree::Tree;
use crate::types::{join, tail, u64_at};

/// Beyond this, a record says only that its command ran.
const MAX_BYTES: usize = 32 << 20;

const UNKNOWN: ErrorReply = ErrorReply::fixed(
    "UNCERTAIN",
    "the leader changed and the reply was lost; the command may or may not have been applied",
);

#[derive(Clone, Default)]
pub(crate) struct Streams {
    pub(crate) replies: Tree,
    /// When the last record expires.
    pub(crate) deadline_ms: Option<u64>,
}

impl Streams {
    /// The reply if the command has run, or if running it now would put it after a later one.
    pub(super) fn check(&self, token: &Token) -> Option<Value> {
        match self.replies.search(&join(&[token.name(), &token.identity().to_be_bytes()])) {
            (_, Some(record)) => Some(super::decode(tail(record, 8)).unwrap_or(UNKNOWN.into())),
            (rank, None) => self.replies.at(rank)?.0.starts_with(token.name()).then(|| UNKNOWN.into()),
        }
    }

    /// Keeps an existing record of the command.
    pub(super) fn insert(&mut self, token: &Token, reply: &[u8], stamp_ms: u64) {
        assert!(token.is_stream(), "clients' tokens belong in the table");
        let key = |position: u64| join(&[token.name(), &position.to_be_bytes()]);
        let (own, deadline_ms) = (key(token.identity()), stamp_ms.saturating_add(token.expiry_ms()));
        let (rank, None) = self.replies.search(&own) else { return };
        let reply = if self.replies.memory_bytes() + reply.len() <= MAX_BYTES { reply } else { &[] };
        self.replies.insert(rank, (&own, &join(&[&deadline_ms.to_be_bytes(), reply])));
        self.deadline_ms = self.deadline_ms.max(Some(deadline_ms));
        let first = self.replies.search(&key(0)).0;
        let is_answered = |(key, _): &(&[u8], _)| u64_at(key, token.name().len()) < token.bound();
        let answered = self.replies.range(first..rank).take_while(is_answered).count();
        self.replies.remove(first..first + answered);
        self.remove_some_expired(xxh3_64(&own), stamp_ms);
    }

    /// Closed connections leave their last records behind. Sampling on every insertion removes them faster than they come.
    fn remove_some_expired(&mut self, random: u64, stamp_ms: u64) {
        let start = (random % self.replies.len().max(1) as u64) as usize;
        for rank in (start..start + 4).rev() {
            if self.replies.at(rank).is_some_and(|(_, record)| u64_at(record, 0) <= stamp_ms) {
                self.replies.remove(rank..rank + 1);
            }
        }
    }

    #[inline]
    pub(crate) fn expire(&mut self, stamp_ms: u64) {
        if self.deadline_ms.is_some_and(|deadline_ms| deadline_ms <= stamp_ms) {
            *self = Streams::default();
        }
    }
}
