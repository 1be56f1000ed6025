//! Streamed repair, for states too large to encode or merge in one call ([`Replicated::STREAMED`]).
//!
//! The sender takes a copy-on-write snapshot and builds each part on request. The receiver logs each part and merges it into a staged
//! copy of its state, which also receives every other delta applied meanwhile. The record of the last part commits the repair, and the
//! staged copy then replaces the state. An interrupted repair changes nothing; `transfer` explains why that matters.
//!
//! The number of parts is not known in advance, so `count` in a part is `index + 1` for the last and `index + 2` for the others.
//! Within a region one part is in flight. Over a long link each acknowledgement releases two, up to a window.

use alloc::collections::{BTreeMap, VecDeque};
use alloc::vec::Vec;

use bytes::Bytes;
use keypact_ordering::clock::{Dot, DotContext};
use keypact_protocol::{Context, NodeId, Sink, Wire};

use super::change::Replicated;
use super::config::{PARTS_MAX, ns};
use super::{Ask, Body, Gossip, Record};

/// The most unacknowledged parts on a long link.
const WINDOW_PARTS: usize = 64;

/// The streamed repairs of one replica.
#[derive(Debug, Default)]
pub(super) struct Streams<L> {
    sending: BTreeMap<NodeId, Sending<L>>,
    receiving: Option<Receiving<L>>,
}

#[derive(Debug)]
struct Sending<L> {
    transfer: u64,
    snapshot: L,
    /// Everything the receiver has reported as applied.
    seen: DotContext,
    /// The unacknowledged parts, the index of the first, and how many of them are in flight.
    parts: VecDeque<Bytes>,
    index: u32,
    in_flight: usize,
    /// Where the next part starts; `None` if the last one is built.
    cursor: Option<Dot>,
    sent_ns: u64,
}

#[derive(Debug)]
struct Receiving<L> {
    from: NodeId,
    transfer: u64,
    staged: L,
    /// Parts merged and logged so far.
    parts: u32,
    /// A part that is not fully merged yet, and whether it is the last.
    merging: Option<(Bytes, bool)>,
    /// Later parts that have arrived, by index.
    ahead: BTreeMap<u32, (Bytes, bool)>,
    progress_ns: u64,
    /// Whether the host has freed the data of the old state, so that the repair must complete.
    is_irrevocable: bool,
}

impl<L: Replicated> Streams<L> {
    pub(super) fn len(&self) -> usize {
        self.sending.len() + usize::from(self.receiving.is_some())
    }

    /// The peer that is repairing this replica.
    pub(super) fn source(&self) -> Option<NodeId> {
        self.receiving.as_ref().map(|receiving| receiving.from)
    }

    pub(super) fn staged_mut(&mut self) -> Option<&mut L> {
        self.receiving.as_mut().map(|receiving| &mut receiving.staged)
    }

    pub(super) fn merging_part(&self) -> Option<Bytes> {
        self.receiving.as_ref()?.merging.as_ref().map(|(part, _)| part.clone())
    }

    pub(super) fn is_irrevocable(&self) -> bool {
        self.receiving.as_ref().is_some_and(|receiving| receiving.is_irrevocable)
    }

    /// Keeps the staged copy up to date with a delta applied to the state.
    pub(super) fn mirror(&mut self, delta: &L::Delta) {
        if let Some(receiving) = &mut self.receiving {
            receiving.staged.apply(delta.clone());
        }
    }

    /// Ends the repairs whose peer and time of last activity match. Returns how many.
    pub(super) fn abort(&mut self, state: &mut L, matches: impl Fn(NodeId, u64) -> bool) -> usize {
        let before = self.len();
        for (_, sending) in self.sending.extract_if(.., |peer, sending| matches(*peer, sending.sent_ns)) {
            state.discard(sending.snapshot);
        }
        if let Some(receiving) =
            self.receiving.take_if(|it| !it.is_irrevocable && matches(it.from, it.progress_ns))
        {
            state.discard(receiving.staged);
        }
        before - self.len()
    }
}

fn build_part<L: Replicated>(
    snapshot: &L,
    seen: &DotContext,
    from: Option<Dot>,
    bytes_max: usize,
) -> (Bytes, Option<Dot>) {
    let (delta, cursor) = snapshot.repair_part(seen, from, bytes_max);
    assert!(cursor.is_none() || cursor > from, "every part advances the cursor");
    let mut part = Vec::new();
    delta.encode(&mut part);
    (Bytes::from(part), cursor)
}

impl<L: Replicated> Gossip<L> {
    /// Starts a repair, or retransmits its oldest unacknowledged part once that should have arrived.
    pub(super) fn send_stream(
        &mut self,
        to: NodeId,
        seen: &DotContext,
        now_ns: u64,
        out: &mut impl Sink<Self>,
    ) {
        let wait_ns =
            if self.relay.is_long(to) { self.flight_ns(Some(to)) } else { ns(self.config.interval_ms) };
        if let Some(sending) = self.streams.sending.get_mut(&to) {
            sending.seen.merge(seen);
            // An oversized part takes proportionally longer to arrive.
            let rounds = (sending.parts[0].len() / self.config.budget_bytes).clamp(1, 16) as u64;
            if now_ns.saturating_sub(sending.sent_ns) < wait_ns.saturating_mul(rounds) {
                return;
            }
            sending.in_flight = 0;
        } else if self.streams.sending.len() >= self.config.transfers_max {
            self.counters.refused_full += 1;
            return;
        } else {
            let (snapshot, seen) = (self.state.clone(), seen.clone());
            let (part, cursor) = build_part(&snapshot, &seen, None, self.config.budget_bytes);
            self.counters.transfers_begun += 1;
            self.counters.transfers_in_parts += u64::from(cursor.is_some());
            self.transfers_begun = self.transfers_begun.wrapping_add(1);
            let transfer = self.transfers_begun;
            let sending = Sending {
                transfer,
                snapshot,
                seen,
                parts: [part].into(),
                index: 0,
                in_flight: 0,
                cursor,
                sent_ns: now_ns,
            };
            self.streams.sending.insert(to, sending);
        }
        self.send_stream_part(to, now_ns, out);
    }

    /// Sends the first part that is not in flight, if there is one and the window has room.
    fn send_stream_part(&mut self, to: NodeId, now_ns: u64, out: &mut impl Sink<Self>) {
        let sending = self.streams.sending.get_mut(&to).expect("the caller has a repair for this peer");
        sending.sent_ns = now_ns;
        let (transfer, index) = (sending.transfer, sending.index + sending.in_flight as u32);
        if sending.in_flight == sending.parts.len() {
            if sending.cursor.is_none() || sending.parts.len() == WINDOW_PARTS || index > PARTS_MAX - 2 {
                return;
            }
            let (part, cursor) =
                build_part(&sending.snapshot, &sending.seen, sending.cursor, self.config.budget_bytes);
            sending.parts.push_back(part);
            sending.cursor = cursor;
        }
        let delta = sending.parts[sending.in_flight].clone();
        sending.in_flight += 1;
        assert!(sending.in_flight <= WINDOW_PARTS, "the window is bounded");
        let count =
            index + 1 + u32::from(sending.cursor.is_some() || sending.in_flight < sending.parts.len());
        self.counters.parts_sent += 1;
        out.send(to, self.message(Body::Part { stamp: self.clock.last(), transfer, index, count, delta }));
    }

    pub(super) fn on_stream_next(
        &mut self,
        from: NodeId,
        (transfer, index): (u64, u32),
        now_ns: u64,
        out: &mut impl Sink<Self>,
    ) {
        let Some(sending) = self.streams.sending.get_mut(&from).filter(|it| it.transfer == transfer) else {
            return;
        };
        if index == 0 || index > PARTS_MAX - 2 {
            // Rebuilt parts may be cut differently, so a restart needs a new transfer number. The next digest starts it.
            self.counters.transfers_given_up += 1;
            self.counters.refused_too_large += u64::from(index > 0);
            self.stop_sending(from);
        } else if let acknowledged @ 1.. = index.saturating_sub(sending.index) as usize
            && acknowledged < sending.parts.len() + usize::from(sending.cursor.is_some())
        {
            sending.parts.drain(..acknowledged);
            (sending.index, sending.in_flight) = (index, sending.in_flight.saturating_sub(acknowledged));
            self.send_stream_part(from, now_ns, out);
            if self.relay.is_long(from) {
                self.send_stream_part(from, now_ns, out);
            }
        }
    }

    /// Ends the repair of a peer whose version covers the snapshot.
    pub(super) fn close_stream(&mut self, peer: NodeId, version: &DotContext) {
        if self.streams.sending.get(&peer).is_some_and(|it| version.contains_all(&it.snapshot.version())) {
            self.counters.transfers_ended += 1;
            self.stop_sending(peer);
        }
    }

    fn stop_sending(&mut self, peer: NodeId) {
        if let Some(sending) = self.streams.sending.remove(&peer) {
            self.state.discard(sending.snapshot);
        }
    }

    fn stop_receiving(&mut self) {
        if let Some(receiving) = self.streams.receiving.take() {
            self.state.discard(receiving.staged);
        }
    }

    pub(super) fn on_stream_part(
        &mut self,
        from: NodeId,
        (transfer, index, count): (u64, u32, u32),
        part: Bytes,
        context: Context,
        out: &mut impl Sink<Self>,
    ) {
        if self.streams.source().is_some_and(|source| source != from) {
            self.counters.refused_full += 1;
            return;
        }
        if self.streams.receiving.as_ref().is_none_or(|receiving| receiving.transfer != transfer) {
            if index > 0 {
                // Early: a request to restart makes no claim about the disk.
                return out.send_early(from, self.message(Body::Next { transfer, index: 0 }));
            }
            self.stop_receiving();
            let (staged, progress_ns) = (self.state.clone(), context.now_ns);
            self.streams.receiving = Some(Receiving {
                from,
                transfer,
                staged,
                parts: 0,
                merging: None,
                ahead: BTreeMap::new(),
                progress_ns,
                is_irrevocable: false,
            });
        }
        let receiving = self.streams.receiving.as_mut().expect("found or created above");
        if index == receiving.parts {
            receiving.merging = Some((part, index + 1 == count));
            self.continue_repair(context, out);
        } else if index.checked_sub(receiving.parts).is_some_and(|gap| (gap as usize) < WINDOW_PARTS) {
            receiving.ahead.insert(index, (part, index + 1 == count));
        } else {
            let index = receiving.parts;
            out.send(from, self.message(Body::Next { transfer, index }));
        }
    }

    /// How many parts of an unfinished [local repair](Gossip::repair_locally) are merged. It returns to 0 if the repair is interrupted.
    #[doc(hidden)]
    #[must_use]
    pub fn local_parts(&self) -> u32 {
        self.streams.receiving.as_ref().filter(|it| it.from == self.config.id).map_or(0, |it| it.parts)
    }

    /// Takes a part of a whole state that the host has from elsewhere. Peers get its events by anti-entropy. Part 0 replaces any
    /// repair in progress; one out of turn is ignored.
    #[doc(hidden)]
    pub fn repair_locally(
        &mut self,
        (index, is_last): (u32, bool),
        part: Bytes,
        context: Context,
        out: &mut impl Sink<Self>,
    ) {
        assert!(L::STREAMED, "only a streamed state is staged");
        if index == 0 {
            self.stop_receiving();
        }
        if self.row().is_some() && index == self.local_parts() && index < PARTS_MAX {
            self.on_stream_part(
                self.config.id,
                (0, index, index + 1 + u32::from(!is_last)),
                part,
                context,
                out,
            );
        }
    }

    /// Whether a received part is only partly merged. The host should call [`Gossip::continue_repair`] in its
    /// next batch.
    #[must_use]
    pub fn has_repair_work(&self) -> bool {
        self.streams.receiving.as_ref().is_some_and(|receiving| receiving.merging.is_some())
    }

    /// Does one bounded step of merging a received part, if there is one.
    pub fn continue_repair(&mut self, context: Context, out: &mut impl Sink<Self>) {
        let Some(receiving) = &mut self.streams.receiving else { return };
        let Some((part, _)) = &receiving.merging else { return };
        let Ok(delta) = L::Delta::decode(part.clone()) else {
            self.counters.refused_undecodable += 1;
            return self.stop_receiving();
        };
        receiving.progress_ns = context.now_ns;
        if receiving.staged.apply_step(delta) {
            self.log_merged_part(context, out);
        }
    }

    /// The staged state of the repair that is being received.
    #[doc(hidden)]
    pub fn staged(&self) -> Option<&L> {
        self.streams.receiving.as_ref().map(|receiving| &receiving.staged)
    }

    /// The same, for changes.
    #[doc(hidden)]
    pub fn staged_mut(&mut self) -> Option<&mut L> {
        self.streams.staged_mut()
    }

    /// If [`Gossip::merging_part`] is a valid last part, promises that nothing interrupts the repair, and returns true. Until that part is
    /// merged, the replica uses only the version of its old state, so the host may free the rest.
    #[doc(hidden)]
    pub fn make_repair_irrevocable(&mut self) -> bool {
        let Some(receiving) = &mut self.streams.receiving else { return false };
        receiving.is_irrevocable =
            matches!(&receiving.merging, Some((part, true)) if L::Delta::decode(part.clone()).is_ok());
        receiving.is_irrevocable
    }

    /// Logs and acknowledges the part that the staged state has taken. The last part commits the repair.
    pub(super) fn log_merged_part(&mut self, context: Context, out: &mut impl Sink<Self>) {
        let Some(receiving) = &mut self.streams.receiving else { return };
        let (part, last) = receiving.merging.take().expect("a part was being merged");
        receiving.progress_ns = context.now_ns;
        receiving.parts += 1;
        receiving.merging = receiving.ahead.remove(&receiving.parts);
        let (from, transfer, parts) = (receiving.from, receiving.transfer, receiving.parts);
        if !last {
            self.append(Record::Part { delta: part.clone() }, part.len(), out);
            if from != self.config.id {
                // Waiting for the sync limits a repair to the speed of this disk.
                out.send(from, self.message(Body::Next { transfer, index: parts }));
            }
            return;
        }
        core::mem::swap(&mut self.state, &mut receiving.staged);
        self.stop_receiving();
        self.index += u64::from(parts) - 1;
        self.write_applied(part, parts, out);
        let version = self.state.version();
        assert!(version.contains_all(&self.version), "the staged copy received every delta");
        self.version = version;
        self.counters.transfers_joined += 1;
        self.pace.reset_backoff();
        self.serve_if_caught_up(out);
        if from != self.config.id {
            self.send_digest(from, Ask::No, out);
        }
    }
}
