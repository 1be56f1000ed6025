//! Delivers invalidations to tracking clients.
//!
//! Invariant: an invalidation follows the replies to all commands that were in flight when it arrived, except a blocking one. A client
//! would otherwise drop the key first, and then cache the old value for good.

use std::collections::VecDeque;

use keypact_node::SessionId;
use keypact_node::internal::{Invalidation, InvalidationCause, Redirect};
use keypact_resp::{Value, Version};

use super::library::Library;
use super::registry::Clients;

/// The channel on which a RESP2 connection gets the invalidations that are redirected to it.
const CHANNEL: &str = "__redis__:invalidate";
/// More than this for one connection are replaced by one invalidation of everything.
const HELD_BYTES_MAX: usize = 8 << 20;

/// Invalidations that wait for replies.
#[derive(Default)]
pub(crate) struct Held {
    /// Each with the number of the first command whose reply it need not wait for.
    queue: VecDeque<(u64, Invalidation)>,
    bytes: usize,
    /// The limit on unread output that came with the last one.
    limit_bytes: usize,
}

fn bytes_of(invalidation: &Invalidation) -> usize {
    let keys = invalidation.keys.iter().flatten();
    size_of::<Invalidation>() + keys.map(|key| size_of_val(key) + key.len()).sum::<usize>()
}

impl Held {
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    #[inline]
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    fn push(&mut self, until: u64, mut invalidation: Invalidation) {
        if self.bytes + bytes_of(&invalidation) > HELD_BYTES_MAX {
            self.queue = VecDeque::new();
            self.bytes = 0;
            invalidation.keys = None;
            invalidation.cause = InvalidationCause::UnnamedLoss;
        }
        self.bytes += bytes_of(&invalidation);
        self.queue.push_back((until, invalidation));
    }

    fn pop(&mut self, first_unanswered: Option<u64>) -> Option<Invalidation> {
        let (_, invalidation) =
            self.queue.pop_front_if(|(until, _)| first_unanswered.is_none_or(|first| *until <= first))?;
        self.bytes -= bytes_of(&invalidation);
        Some(invalidation)
    }
}

impl Clients {
    /// Sends or holds an invalidation. Its receiver is disconnected if `limit_bytes` are unread.
    pub(crate) fn invalidate(&mut self, id: SessionId, mut invalidation: Invalidation, limit_bytes: usize) {
        let Some(connection) = self.get_mut(id) else { return };
        connection.invalidations.limit_bytes = limit_bytes;
        if let Some(keys) = &mut invalidation.keys
            && invalidation.is_broadcast
            && connection.profile.is_restricted
        {
            let permissions = connection.profile.account.as_ref().map(|account| account.user.permissions());
            keys.retain(|key| permissions.is_some_and(|permissions| permissions.allows_reading(key)));
            if keys.is_empty() {
                return;
            }
        }
        // A blocking command is the last in flight, and may never be answered.
        let awaited = connection.in_flight() - usize::from(connection.is_in_blocking_command());
        match connection.first_unanswered() {
            Some(first) if awaited > 0 => connection.invalidations.push(first + awaited as u64, invalidation),
            _ => self.send_invalidation(id, invalidation, limit_bytes),
        }
    }

    /// Sends the invalidations whose replies have left.
    pub(super) fn release_invalidations(&mut self, id: SessionId) {
        while let Some(connection) = self.get_mut(id) {
            let first_unanswered = connection.first_unanswered();
            let Some(invalidation) = connection.invalidations.pop(first_unanswered) else { break };
            let limit_bytes = connection.invalidations.limit_bytes;
            self.send_invalidation(id, invalidation, limit_bytes);
        }
    }

    fn send_invalidation(&mut self, id: SessionId, invalidation: Invalidation, limit_bytes: usize) {
        let connection = self.current(id);
        if invalidation.cause == InvalidationCause::UnnamedLoss
            && Library::of(connection).ignores_null_invalidations()
        {
            tracing::info!(client = %connection.address, "closing a client: its cached keys may be stale, and cannot be named");
            connection.close_after_replies();
            self.schedule(id);
        }
        match invalidation.redirect {
            Some(Redirect { id: target, session: None }) => {
                self.redirected.push((id, target, invalidation.keys))
            }
            Some(Redirect { session: Some(session), .. }) if self.get(session).is_some() => {
                self.push_redirected(session, invalidation, limit_bytes)
            }
            Some(Redirect { id: target, .. }) => self.report_broken_redirect(id, target, limit_bytes),
            None if self.current(id).profile.version == Version::Resp3 => {
                self.push(id, invalidation.into_push(&["invalidate"]), limit_bytes)
            }
            // RESP2 has no way to carry it.
            None => {}
        }
    }

    /// Sends another connection's invalidation to `target`.
    pub(crate) fn push_redirected(
        &mut self,
        target: SessionId,
        invalidation: Invalidation,
        limit_bytes: usize,
    ) {
        let header: &[_] = match self.get(target).map(|connection| &connection.profile) {
            Some(profile) if profile.version == Version::Resp3 => &["invalidate"],
            Some(profile) if profile.is_subscribed => &["message", CHANNEL],
            _ => return,
        };
        self.push(target, invalidation.into_push(header), limit_bytes);
    }

    /// Tells a tracking connection that its invalidations no longer reach `target`.
    pub(crate) fn report_broken_redirect(&mut self, id: SessionId, target: i64, limit_bytes: usize) {
        let Some(connection) = self.get_mut(id) else { return };
        connection.profile.is_redirect_broken = true;
        if connection.profile.version == Version::Resp3 {
            let message = vec![Value::bulk("tracking-redir-broken"), Value::Integer(target)];
            self.push(id, Value::Push(message), limit_bytes);
        }
    }
}
