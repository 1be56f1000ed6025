//! What a replica states about its writes, so that its peers can delete expired keys (`docs/decisions/0146-gossip-promises.md`).
//!
//! A *promise* is a time before which the replica extends no deadline any more. It holds because commands take earlier deadlines for
//! passed, and the node's time does not fall. A promise is logged before it is stated, so the time runs on from it after a restart.
//!
//! Below cluster version 6 digests state nothing. A replica then writes a *probe*, an event without content. A digest that contains
//! the probe was made after it, and so has all earlier writes of its sender.

use std::collections::VecDeque;

use bytes::{Buf, Bytes};
use keypact_catalog::Feature;
use keypact_crdt::clock::{COUNTER_MAX, Dot, DotContext, Span, varint};
use keypact_protocol::{Context, DecodeError, Lsn, NodeId, Wire};
use keypact_replication::gossip::{Member, Message};
use keypact_support::plant::NodeBug;

use super::GossipAdapter;
use super::peers::Claim;
use super::relocation::is_routed;
use crate::protocols::adapter::{Adapter, Effects};

/// Begins a digest with a statement. Any other message begins with a varint, which is never encoded like this.
const STATEMENT_MARK: [u8; 2] = [0x80, 0];
const PROBE_INTERVAL_MS: u64 = 500;
/// A peer that lags by more probes than this proves nothing until it has caught up.
const PROBES_MAX: usize = 128;

/// What a digest says besides its version. It stays true however late it is sent or received.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Statement {
    /// The number of the sender's own events. The digest may have waited for a sync, so its version can have fewer.
    events: u64,
    /// Those events include all of the sender's writes before this time.
    written_ms: u64,
    /// The sender's promise, which is not after `written_ms`.
    promised_ms: u64,
}

impl Statement {
    pub(super) fn encode_with(self, digest: &Message) -> Bytes {
        let mut bytes = Vec::with_capacity(64);
        bytes.extend(STATEMENT_MARK);
        for number in [self.events, self.written_ms, self.promised_ms] {
            varint::put(number, &mut bytes);
        }
        digest.encode(&mut bytes);
        bytes.into()
    }

    /// Decodes a peer's message, and its statement if it has one.
    pub(super) fn decode_with(mut bytes: Bytes) -> Result<(Message, Option<Statement>), DecodeError> {
        if !bytes.starts_with(&STATEMENT_MARK) {
            return Ok((Message::decode(bytes)?, None));
        }
        bytes.advance(STATEMENT_MARK.len());
        let statement = Statement {
            events: varint::take(&mut bytes)?,
            written_ms: varint::take(&mut bytes)?,
            promised_ms: varint::take(&mut bytes)?,
        };
        if statement.events > COUNTER_MAX {
            return Err(DecodeError::new("a number of events in range"));
        }
        Ok((Message::decode(bytes)?, Some(statement)))
    }
}

#[derive(Debug, Default)]
pub(super) struct Promises {
    /// The record of the latest promise.
    logged_at: Lsn,
    /// The latest promise that is known to be on disk.
    durable_ms: u64,
    /// The recent probes, oldest first, each with the time that every peer had reached when it was written.
    probes: VecDeque<(Dot, u64)>,
}

impl Promises {
    /// The time up to which this version of a peer must have all of that peer's writes, or 0.
    fn proven_ms(&self, version: &DotContext) -> u64 {
        self.probes.iter().rfind(|(dot, _)| version.contains(*dot)).map_or(0, |(_, at_ms)| *at_ms)
    }

    /// Whether no probe covers this deadline yet, and one for `reached_ms` would.
    fn needs_probe(&self, deadline_ms: u64, reached_ms: u64) -> bool {
        let last_ms = self.probes.back().map_or(0, |(_, at_ms)| *at_ms);
        (last_ms..reached_ms).contains(&deadline_ms) && reached_ms >= last_ms + PROBE_INTERVAL_MS
    }

    fn add_probe(&mut self, dot: Dot, reached_ms: u64) {
        if self.probes.len() == PROBES_MAX {
            self.probes.pop_front();
        }
        self.probes.push_back((dot, reached_ms));
    }
}

impl GossipAdapter {
    /// The latest promise in the replica's log.
    pub(crate) fn promised_ms(&self) -> u64 {
        self.host.protocol().promised_ms()
    }

    /// No write that is missing from the replica's version has, or will get, an earlier time than this.
    fn written_ms(&self, fx: &Effects<'_>) -> u64 {
        let passed_ms = fx.context.wall_ms.min(fx.shared.peers.clock.passed_ms());
        self.work.running_change_ms().map_or(passed_ms, |began_ms| began_ms.min(passed_ms))
    }

    /// Sets what the following digests state.
    pub(super) fn update_statement(&mut self, fx: &mut Effects<'_>) {
        let protocol = self.host.protocol();
        if self.promises.logged_at <= self.durable {
            self.promises.durable_ms = protocol.promised_ms();
        }
        let written_ms = self.written_ms(fx);
        let writer = protocol.replica().filter(|_| fx.shared.catalog.supports(Feature::GossipPromises));
        fx.output.statement = writer.map(|own| Statement {
            events: protocol.version().max(own),
            written_ms,
            promised_ms: self.promises.durable_ms.min(written_ms),
        });
    }

    /// Logs a promise if a deadline has passed since the last one, here or at a peer. An idle replica thus writes nothing.
    pub(super) fn renew_promise(&mut self, fx: &mut Effects<'_>) {
        if self.promises.logged_at > self.durable || !fx.shared.catalog.supports(Feature::GossipPromises) {
            return;
        }
        let written_ms = self.written_ms(fx);
        let due_ms = self.convergent_store().and_then(|store| store.last_deadline_before(written_ms));
        let wanted_ms = due_ms.map_or(0, |at_ms| at_ms + 1).max(self.peers.latest_promise_ms(written_ms));
        let was_set_back = self.promised_ms() > fx.context.wall_ms && fx.shared.peers.clock.is_confirmed();
        // Until a relocation's switch, its import may extend a deadline that has passed.
        if was_set_back || (wanted_ms > self.promised_ms() && is_routed(fx)) {
            self.promises.durable_ms = self.promises.durable_ms.min(wanted_ms);
            self.host.with(fx, |protocol, _, sink| protocol.promise(wanted_ms, sink));
            self.promises.logged_at = fx.output.last_lsn;
        }
    }

    /// Writes a probe if the peers make no promises, and a deadline has passed since the last one.
    pub(super) fn probe_peers(&mut self, fx: &mut Effects<'_>) {
        let is_alone = self.peers.others(self.host.protocol().view()).next().is_none();
        if is_alone || fx.shared.catalog.supports(Feature::GossipPromises) {
            return;
        }
        let reached_ms = fx.context.wall_ms.saturating_sub(fx.shared.options.config.clock_skew_bound_ms);
        // The clocks may have been set back.
        self.promises.probes.retain(|(_, at_ms)| *at_ms <= reached_ms);
        let due_ms = self.store().last_deadline_before(reached_ms);
        if due_ms.is_some_and(|at_ms| self.promises.needs_probe(at_ms, reached_ms))
            && let Ok((dot, _)) = self.mutate(None, fx, |store, origin| store.add_empty_event(origin))
        {
            self.promises.add_probe(dot, reached_ms);
            self.resume(fx);
        }
    }

    /// What a digest proves once its events are applied here.
    pub(super) fn claim_of(
        &self,
        sender: &Member,
        version: &DotContext,
        statement: Option<Statement>,
        fx: &Effects<'_>,
    ) -> Claim {
        let mut events = version.clone();
        let statement = statement.filter(|_| !NodeBug::DigestDatedByArrival.is_planted());
        let Some(Statement { events: last, written_ms, promised_ms }) = statement else {
            let synced_ms = self.arrival_ms(sender.node, fx);
            let is_planted = NodeBug::DigestDatedByArrival.is_planted();
            let promised_ms = if is_planted { synced_ms } else { self.promises.proven_ms(version) };
            return Claim { events, synced_ms, promised_ms };
        };
        if last > 0 {
            events.insert_span(Span { replica: sender.replica, first: 1, last });
        }
        Claim { events, synced_ms: written_ms.min(fx.context.wall_ms), promised_ms }
    }

    /// Estimates the age of a digest that states none. One that may have waited through a pause is no newer than its predecessor.
    fn arrival_ms(&self, from: NodeId, fx: &Effects<'_>) -> u64 {
        let own = Context { wall_ms: fx.own_wall_ms, ..fx.context };
        match fx.shared.peers.backlog.may_have_old_frames(own) {
            true => self.peers.synced_ms(from),
            false => fx.context.wall_ms,
        }
    }
}

#[cfg(test)]
mod tests {
    use keypact_protocol::GroupId;
    use keypact_replication::gossip::{Ask, Body};

    use super::*;

    #[test]
    fn a_digest_is_read_with_and_without_a_statement() {
        let statement = Statement { events: 1, written_ms: 300, promised_ms: 2 };
        for group in [0, 1, 128] {
            let body = Body::Digest { version: DotContext::new(), serving: true, ask: Ask::No };
            let digest = Message { group: GroupId(group), view: 0, body };
            let mut plain = Vec::new();
            digest.encode(&mut plain);
            let stated = statement.encode_with(&digest);
            assert_eq!(stated, [&[0x80, 0, 1, 0xac, 2, 2][..], &plain].concat());
            assert!((0..stated.len()).all(|len| Statement::decode_with(stated.slice(..len)).is_err()));
            assert_eq!(Statement::decode_with(stated), Ok((digest.clone(), Some(statement))));
            assert_eq!(Statement::decode_with(plain.into()), Ok((digest, None)));
        }
    }
}
