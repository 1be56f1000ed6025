//! The causal part of session tokens: one `-0.stream.count` for each entry of a vector clock. The router ignores these, since no group
//! has id 0.

use keypact_data::Command;
use keypact_ordering::broadcast::STREAMS_MAX;
use keypact_ordering::clock::{COUNTER_MAX, ReplicaId, VectorClock};
use keypact_resp::Value;
use keypact_shared::ids::SessionId;
use keypact_support::sorted::SortedMap;

#[derive(Default)]
pub(super) struct Tokens {
    /// What each connection's causal publishes must follow.
    required: SortedMap<SessionId, VectorClock>,
    /// Commands that the router has not answered: the clock of a `SESSION SET`, or `None` for a `SESSION GET`.
    captured: SortedMap<SessionId, Option<VectorClock>>,
}

impl Tokens {
    pub(super) fn required(&self, session: SessionId) -> Option<&VectorClock> {
        self.required.get(&session)
    }

    pub(super) fn close(&mut self, session: SessionId) {
        self.required.remove(&session);
        self.captured.remove(&session);
    }

    /// Returns whether the command's reply must pass through [`Tokens::replied`].
    pub(super) fn capture(&mut self, session: SessionId, command: &Command, has_clock: bool) -> bool {
        let clock = match command.spec().name {
            "session|get" if has_clock || self.required.contains_key(&session) => None,
            "session|set" => Some(parse(command.argument(2).unwrap_or_default())),
            _ => return false,
        };
        let is_captured = clock.as_ref().is_none_or(|clock| !clock.is_empty());
        assert!(!self.captured.contains_key(&session), "a captured command holds up its connection");
        self.captured.extend(is_captured.then_some((session, clock)));
        is_captured
    }

    pub(super) fn replied(
        &mut self,
        session: SessionId,
        reply: &mut Value,
        delivered: impl FnOnce() -> VectorClock,
    ) {
        match (self.captured.remove(&session), &*reply) {
            (Some(Some(clock)), _) if reply.is_ok() => {
                let required = self.required.entry(session).or_default();
                if required.merged_len(&clock) > STREAMS_MAX {
                    *reply = Value::error("ERR", "invalid session token: it names too many nodes");
                } else {
                    required.merge(&clock);
                }
            }
            (Some(None), Value::Bulk(token)) => {
                let mut token = token.to_vec();
                let mut clock = delivered();
                self.required(session).into_iter().for_each(|required| clock.merge(required));
                token.extend(
                    clock.iter().flat_map(|(stream, count)| format!("-0.{}.{count}", stream.0).into_bytes()),
                );
                *reply = Value::bulk(token);
            }
            _ => {}
        }
    }
}

/// The router checks the syntax.
fn parse(token: &[u8]) -> VectorClock {
    let entry = |part: &str| {
        let (stream, count) = part.strip_prefix("0.")?.split_once('.')?;
        Some((ReplicaId(stream.parse().ok()?), count.parse::<u64>().ok()?.min(COUNTER_MAX)))
    };
    str::from_utf8(token).unwrap_or_default().split('-').filter_map(entry).take(STREAMS_MAX + 1).collect()
}
