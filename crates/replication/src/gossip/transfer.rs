//! Transfers: one large delta with everything that a peer lacks, sent in parts.
//!
//! ```text
//!  sender                                   receiver
//!     │◀─────────── Digest ───────────────────│
//!     │── Part{0 of 3} ─────────────────────▶ │ buffered in memory
//!     │◀── Next{1} ────────────────────────── │
//!     │── Part{1 of 3} ──── lost                 the next round's digest triggers a retransmission
//!     │── Part{2 of 3} ─────────────────────▶ │ all parts are logged and applied
//!     │◀─────────── Digest ───────────────────│
//! ```
//!
//! Parts are applied atomically. A part applied alone could add a live dot whose event only the last part
//! adds to the version. If the sender then failed, no replica would have that event, and two replicas with
//! equal versions would have different states.
//!
//! The delta is relative to the receiver's digest: it can remove a dot without carrying the removing event,
//! if the digest already had that event. So it may be applied only to a state that includes the digest (the
//! causal delta-merging condition; Almeida, Shoker & Baquero 2018, definition 5). This holds because a
//! version only grows within one view and replica ID, and messages from other views are rejected.

use alloc::vec::Vec;

use bytes::Bytes;
use keypact_crdt::Delta;
use keypact_ordering::clock::DotContext;
use keypact_protocol::{NodeId, Sink, Wire};

use super::change::{Change, Replicated};
use super::config::{PARTS_MAX, ns};
use super::{Ask, Body, Gossip, Record};

/// A transfer to a peer.
#[derive(Debug)]
pub(super) struct Outgoing {
    transfer: u64,
    parts: Vec<Bytes>,
    /// The number of the part sent last.
    next: usize,
    /// The events that the peer has once it applies the transfer.
    claims: DotContext,
    touched_ns: u64,
}

/// A transfer from a peer.
#[derive(Debug)]
pub(super) struct Incoming {
    pub(super) from: NodeId,
    transfer: u64,
    count: u32,
    parts: Vec<Bytes>,
    bytes: usize,
    touched_ns: u64,
}

impl Incoming {
    pub(super) fn assert_invariants(&self, bytes_max: usize) {
        assert!((self.parts.len() as u64) < u64::from(self.count), "a complete transfer is applied");
        assert!(self.bytes <= bytes_max, "a transfer is bounded");
    }
}

impl<L: Replicated> Gossip<L> {
    /// Starts a transfer to a peer at `version`, or resends the current part of the one in progress.
    pub(super) fn send_transfer(
        &mut self,
        to: NodeId,
        version: &DotContext,
        now_ns: u64,
        out: &mut impl Sink<Self>,
    ) {
        if L::STREAMED {
            return self.send_stream(to, version, now_ns, out);
        }
        if !self.outgoing.contains_key(&to) {
            if self.outgoing.len() >= self.config.transfers_max {
                self.counters.refused_full += 1;
                return;
            }
            let Some(outgoing) = self.make_transfer(version, now_ns) else { return };
            self.outgoing.insert(to, outgoing);
        }
        assert!(self.outgoing.len() <= self.config.transfers_max, "transfers are bounded");
        self.send_part(to, now_ns, out);
    }

    fn make_transfer(&mut self, version: &DotContext, now_ns: u64) -> Option<Outgoing> {
        let delta = self.state.delta_since(version);
        if delta.encoded_len() > self.config.transfer_bytes_max {
            self.counters.refused_too_large += 1;
            return None;
        }
        let encode = |part: L::Delta| {
            let mut bytes = Vec::with_capacity(part.encoded_len());
            part.encode(&mut bytes);
            Bytes::from(bytes)
        };
        let parts: Vec<Bytes> = delta.split(self.config.budget_bytes).into_iter().map(encode).collect();
        if parts.len() as u64 >= u64::from(PARTS_MAX) {
            self.counters.refused_too_large += 1;
            return None;
        }
        assert!(!parts.is_empty(), "a delta with events has a part");
        self.counters.transfers_begun += 1;
        self.counters.transfers_in_parts += u64::from(parts.len() > 1);
        self.transfers_begun = self.transfers_begun.wrapping_add(1);
        assert!(!version.contains_all(&self.version), "the peer lacks some event");
        let (transfer, claims) = (self.transfers_begun, self.version.clone());
        Some(Outgoing { transfer, parts, next: 0, claims, touched_ns: now_ns })
    }

    fn send_part(&mut self, to: NodeId, now_ns: u64, out: &mut impl Sink<Self>) {
        let Some(outgoing) = self.outgoing.get_mut(&to) else { return };
        outgoing.touched_ns = now_ns;
        assert!(outgoing.next < outgoing.parts.len(), "the part number is in range");
        let (index, count) = (outgoing.next as u32, outgoing.parts.len() as u32);
        let (transfer, delta) = (outgoing.transfer, outgoing.parts[outgoing.next].clone());
        self.counters.parts_sent += 1;
        let body = Body::Part { stamp: self.clock.last(), transfer, index, count, delta };
        out.send(to, self.message(body));
    }

    pub(super) fn on_next(
        &mut self,
        from: NodeId,
        transfer: u64,
        index: u32,
        now_ns: u64,
        out: &mut impl Sink<Self>,
    ) {
        let Some(outgoing) = self.outgoing.get_mut(&from) else { return };
        if outgoing.transfer != transfer || index as usize >= outgoing.parts.len() {
            return;
        }
        // Answer a duplicated request only once. Otherwise each duplicate part would trigger another
        // duplicate request, and the duplicates would accumulate until they fill the link (TFTP's Sorcerer's
        // Apprentice syndrome; RFC 1123, 4.2.3.1). The next digest recovers a lost part.
        let (index, last_sent) = (index as usize, outgoing.next);
        let restarts = index == 0 && last_sent > 0;
        if index <= last_sent && !restarts {
            return;
        }
        outgoing.next = index;
        self.send_part(from, now_ns, out);
    }

    /// Ends the transfer to `peer` if its version shows that it has everything in it.
    pub(super) fn close_transfer(&mut self, peer: NodeId, version: &DotContext) {
        self.close_stream(peer, version);
        if self.outgoing.get(&peer).is_some_and(|outgoing| version.contains_all(&outgoing.claims)) {
            self.outgoing.remove(&peer);
            self.counters.transfers_ended += 1;
        }
    }

    /// Abandons the transfers that have been inactive for `transfer_timeout_ms`.
    pub(super) fn expire_transfers(&mut self, now_ns: u64) {
        let timeout_ns = ns(self.config.transfer_timeout_ms);
        let stale = |touched_ns: u64| now_ns.saturating_sub(touched_ns) >= timeout_ns;
        let before = self.outgoing.len() + usize::from(self.incoming.is_some());
        self.outgoing.retain(|_, outgoing| !stale(outgoing.touched_ns));
        self.incoming.take_if(|incoming| stale(incoming.touched_ns));
        let after = self.outgoing.len() + usize::from(self.incoming.is_some());
        assert!(after <= before, "expiry starts no transfer");
        let streams = self.streams.abort(&mut self.state, |_, active_ns| stale(active_ns));
        self.counters.transfers_given_up += (before - after + streams) as u64;
    }

    pub(super) fn on_part(
        &mut self,
        from: NodeId,
        (transfer, index, count): (u64, u32, u32),
        delta: Bytes,
        now_ns: u64,
        out: &mut impl Sink<Self>,
    ) {
        if self.incoming.as_ref().is_some_and(|incoming| incoming.from != from) {
            // Receive one transfer at a time, because two would mostly overlap.
            self.counters.refused_full += 1;
            return;
        }
        let continues = |incoming: &Incoming| incoming.transfer == transfer && incoming.count == count;
        if !self.incoming.as_ref().is_some_and(continues) {
            self.incoming = None;
            if index > 0 {
                // The transfer began before a crash or was abandoned, so ask for a restart. Early: the
                // request makes no claim about the disk.
                return out.send_early(from, self.message(Body::Next { transfer, index: 0 }));
            }
            self.incoming =
                Some(Incoming { from, transfer, count, parts: Vec::new(), bytes: 0, touched_ns: now_ns });
        }
        let incoming = self.incoming.as_mut().expect("found or created above");
        assert!(incoming.from == from && incoming.transfer == transfer, "the part belongs to this transfer");
        if index as usize == incoming.parts.len() {
            if incoming.bytes + delta.len() > self.config.transfer_bytes_max {
                self.counters.refused_too_large += 1;
                self.incoming = None;
                return;
            }
            incoming.bytes += delta.len();
            incoming.parts.push(delta);
            incoming.touched_ns = now_ns;
        }
        if incoming.parts.len() < incoming.count as usize {
            let next = incoming.parts.len() as u32;
            // Early: the parts are only in memory, and after a crash the transfer restarts.
            return out.send_early(from, self.message(Body::Next { transfer, index: next }));
        }
        let parts = self.incoming.take().expect("the transfer is complete").parts;
        self.join_transfer(from, parts, out);
    }

    /// Applies and logs all parts of a complete transfer, in order.
    fn join_transfer(&mut self, from: NodeId, parts: Vec<Bytes>, out: &mut impl Sink<Self>) {
        let count = parts.len();
        assert!(count > 0 && self.incoming.is_none(), "a complete transfer is applied once");
        if self.held.len() + count > self.config.held_max.max(count) {
            self.counters.refused_full += 1;
            return;
        }
        let decoded: Result<Vec<L::Delta>, _> =
            parts.iter().map(|bytes| L::Delta::decode(bytes.clone())).collect();
        let Ok(decoded) = decoded else {
            self.counters.refused_undecodable += 1;
            return;
        };
        for delta in decoded {
            self.state.apply(delta);
        }
        let first_index = self.index + 1;
        for (at, bytes) in (1..).zip(&parts) {
            if at == count {
                self.write_applied(bytes.clone(), count as u32, out);
            } else {
                self.index += 1;
                self.append(Record::Part { delta: bytes.clone() }, bytes.len(), out);
            }
        }
        assert!(self.index + 1 == first_index + count as u64, "every part has an index");
        // Deliver only after logging the record that commits the transfer, so that the host never keeps a
        // part that a crash undoes.
        for (index, bytes) in (first_index..).zip(parts) {
            self.deliver_or_hold(index, Change::Join(bytes), None, None, out);
        }
        self.version = self.state.version();
        self.counters.transfers_joined += 1;
        self.pace.reset_backoff();
        self.serve_if_caught_up(out);
        self.send_digest(from, Ask::No, out);
    }
}
