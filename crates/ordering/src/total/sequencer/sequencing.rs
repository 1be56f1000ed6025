//! The sequencer: gives each command the next position, replicates it, and commits it once a majority holds
//! it.

use alloc::boxed::Box;
use alloc::vec::Vec;

use bytes::Bytes;
use keypact_protocol::{Context, NodeId, Plant, RequestId, Sink, SnapshotRead, planted};

use super::{Body, CATALOG, Entry, Record, Sequencer, SequencerRole, Timer, Viewstamp};

/// The maximum number of batches that one flush sends to a member.
const FRAMES_PER_FLUSH: usize = 4;

/// The state that exists only on the sequencer.
#[derive(Debug)]
pub(super) struct Sequencing {
    /// The position of the entry that opened the epoch. Older entries are committed only together with it.
    opened_at: u64,
    peers: Vec<Peer>,
}

/// A member's replication progress, as tracked by the sequencer.
#[derive(Debug)]
pub(super) struct Peer {
    pub(super) id: NodeId,
    /// The next position to send.
    pub(super) next: u64,
    /// The position up to which the member's log is durable and matches the sequencer's.
    pub(super) held: u64,
    /// Whether the member has yet to confirm that `next` continues its log. Until then it gets only
    /// heartbeats.
    probing: bool,
    /// The commit position last sent to the member.
    sent_commit: u64,
    /// When the member was last sent a message that needs a reply.
    sent_ns: u64,
    /// When the member last acknowledged new entries.
    progress_ns: u64,
    /// When the member's latest message arrived.
    pub(super) last_contact_ns: u64,
    /// The snapshot chunk that it needs, and when that was last read.
    pub(super) snapshot: Option<(u32, u64)>,
}

impl Sequencing {
    pub(super) fn peer(&mut self, id: NodeId) -> Option<&mut Peer> {
        self.peers.iter_mut().find(|peer| peer.id == id)
    }

    /// Whether a snapshot is being sent to a member that responded within `patience_ns`. A member that failed
    /// during the transfer may never return.
    pub(super) fn sends_snapshot(&self, now_ns: u64, patience_ns: u64) -> bool {
        self.peers.iter().any(|peer| peer.snapshot.is_some() && peer.last_contact_ns + patience_ns > now_ns)
    }

    pub(super) fn assert_invariants(&self, last: u64) {
        assert!(self.opened_at <= last, "the epoch's first entry is in the log");
        for peer in &self.peers {
            assert!(peer.held < peer.next, "acknowledged entries are not resent");
            assert!(peer.next <= last + 1 && peer.held <= last, "no member is ahead of the sequencer");
        }
    }
}

impl Peer {
    /// Restarts probing after `position`, because the member reported a gap.
    pub(super) fn probe_after(&mut self, position: u64) {
        assert!(position < self.next, "a gap moves `next` backwards");
        self.next = position.max(self.held) + 1;
        self.probing = true;
        self.sent_ns = 0;
    }
}

impl Sequencer {
    /// Starts sequencing, once this member holds the most advanced log of a majority.
    pub(super) fn open_epoch(&mut self, context: Context, out: &mut impl Sink<Self>) {
        self.incoming = None;
        self.counters.epochs_opened += 1;
        let next = self.log.last().position + 1;
        let peer = |id| Peer {
            id,
            next,
            held: 0,
            probing: true,
            sent_commit: 0,
            sent_ns: 0,
            progress_ns: context.now_ns,
            last_contact_ns: context.now_ns,
            snapshot: None,
        };
        let peers: Vec<Peer> = self.config.others().map(peer).collect();
        assert!(peers.len() + 1 == self.config.members.len(), "the sequencer tracks every peer");
        self.state = SequencerRole::Sequencing(Box::new(Sequencing { opened_at: next, peers }));
        self.sequence(Bytes::new(), None, context.wall_ms, out);
        assert!(
            self.log.last() == Viewstamp { epoch: self.hard.epoch, position: next },
            "the opening entry is the last"
        );
        self.on_heartbeat(context.now_ns, out);
    }

    /// Appends a command at the next position.
    pub(super) fn sequence(
        &mut self,
        command: Bytes,
        request: Option<RequestId>,
        wall_ms: u64,
        out: &mut impl Sink<Self>,
    ) {
        assert!(matches!(self.state, SequencerRole::Sequencing(_)), "only the sequencer assigns positions");
        let at = Viewstamp { epoch: self.hard.epoch, position: self.log.last().position + 1 };
        let stamp_ms = self.log.last_stamp_ms().max(wall_ms.min(super::COUNT_MAX));
        assert!(at > self.log.last(), "viewstamps increase");
        let entry = Entry { at, stamp_ms, command };
        let lsn = self.append(Record::Entry(entry.clone()), out);
        self.log.push(entry, lsn, request);
        self.counters.sequenced += 1;
    }

    /// Sends each member its pending entries and any new commit position.
    pub(super) fn push_orders(&mut self, now_ns: u64, out: &mut impl Sink<Self>) {
        let SequencerRole::Sequencing(sequencing) = &mut self.state else { return };
        let (log, config, committed) = (&self.log, &self.config, self.committed);
        let last = log.last().position;
        let base = log.base().position;
        for peer in &mut sequencing.peers {
            for _ in 0..FRAMES_PER_FLUSH {
                let inflight = peer.next - 1 - peer.held;
                let capacity = config.max_inflight.saturating_sub(inflight);
                if peer.probing
                    || peer.snapshot.is_some()
                    || peer.next > last
                    || capacity == 0
                    || peer.next <= base
                {
                    break;
                }
                let prev = log.at(peer.next - 1).expect("the previous position is in the log");
                let entries = log.batch(peer.next, config.max_batch_bytes, capacity);
                assert!(!entries.is_empty(), "a batch is not empty");
                peer.next += entries.len() as u64;
                if inflight == 0 {
                    peer.progress_ns = now_ns;
                }
                (peer.sent_ns, peer.sent_commit) = (now_ns, committed);
                let order = Body::Order { prev, entries, committed };
                // Early: peers may sync first. The sequencer counts its own copy only once it is durable, and
                // never resumes this epoch after a restart.
                out.send_early(peer.id, super::Message { epoch: self.hard.epoch, body: order });
            }
            let asks = peer.probing && peer.sent_ns == 0;
            if asks || peer.sent_commit < committed.min(peer.held) {
                peer.sent_commit = committed;
                heartbeat(peer, log, self.hard.epoch, committed, now_ns, out);
            }
        }
    }

    pub(super) fn on_heartbeat(&mut self, now_ns: u64, out: &mut impl Sink<Self>) {
        if matches!(self.state, SequencerRole::Member) {
            return;
        }
        out.set_timer(Timer::Heartbeat, now_ns.saturating_add(self.config.heartbeat_ns()));
        if matches!(self.state, SequencerRole::Collecting(_)) {
            return self.collect_again(out);
        }
        // Early: a crash cannot undo a commit.
        out.send_early(CATALOG, self.message(Body::Working { committed: self.committed }));
        let (resend_ns, heartbeat_ns) = (self.config.resend_ns(), self.config.heartbeat_ns());
        let SequencerRole::Sequencing(sequencing) = &mut self.state else {
            unreachable!("other states returned above")
        };
        let base = self.log.base().position;
        for peer in &mut sequencing.peers {
            let overdue = now_ns >= peer.progress_ns.saturating_add(resend_ns);
            if !peer.probing && peer.next - 1 > peer.held && overdue {
                peer.next = peer.held + 1;
                peer.progress_ns = now_ns;
                self.counters.resent += 1;
            }
            if peer.next <= base {
                let (chunk, asked_ns) = *peer.snapshot.get_or_insert((0, 0));
                if asked_ns == 0 || now_ns >= asked_ns.saturating_add(resend_ns) {
                    peer.snapshot = Some((chunk, now_ns.max(1)));
                    if !self.reading.contains(&peer.id) {
                        self.reading.push(peer.id);
                        out.snapshot_out(SnapshotRead { to: peer.id, chunk });
                    }
                }
            }
            if now_ns >= peer.sent_ns.saturating_add(heartbeat_ns) || peer.sent_ns == 0 {
                heartbeat(peer, &self.log, self.hard.epoch, self.committed, now_ns, out);
            }
        }
    }

    pub(super) fn on_accept(&mut self, from: NodeId, held: u64, now_ns: u64, out: &mut impl Sink<Self>) {
        let last = self.log.last().position;
        let SequencerRole::Sequencing(sequencing) = &mut self.state else { return };
        let Some(peer) = sequencing.peer(from) else { return };
        if held > last {
            self.counters.refused_contradictions += 1;
            return;
        }
        if held > peer.held || peer.probing {
            peer.held = peer.held.max(held);
            peer.progress_ns = now_ns;
        }
        peer.probing = false;
        peer.next = peer.next.max(peer.held + 1);
        assert!(peer.next <= last + 1, "only existing entries are sent");
        if peer.held >= self.log.base().position {
            peer.snapshot = None;
        }
        self.advance_committed(out);
    }

    pub(super) fn on_gap(&mut self, from: NodeId, last: u64) {
        let own_last = self.log.last().position;
        let SequencerRole::Sequencing(sequencing) = &mut self.state else { return };
        let Some(peer) = sequencing.peer(from) else { return };
        // Ignore a delayed report that would not move `next` backwards.
        if last < peer.next - 1 && last <= own_last {
            self.counters.gaps += 1;
            peer.probe_after(last);
            assert!(peer.held < peer.next && peer.next <= own_last + 1, "the probe is within the log");
        }
    }

    /// Commits up to the highest position that a majority holds, provided that its entry is from this epoch.
    pub(super) fn advance_committed(&mut self, out: &mut impl Sink<Self>) {
        let SequencerRole::Sequencing(sequencing) = &self.state else { return };
        let mut held: Vec<u64> = sequencing.peers.iter().map(|peer| peer.held).collect();
        held.push(self.log.durable());
        assert!(held.len() == self.config.members.len(), "every member is counted once");
        held.sort_unstable_by(|a, b| b.cmp(a));
        let mut majority = self.config.majority();
        if planted(Plant::DeliversBeforeMajority) {
            majority = (majority - 1).max(1);
        }
        let reached = held[majority - 1];
        let counts_older = planted(Plant::OlderEpochCommitted);
        if (reached < sequencing.opened_at && !counts_older) || reached <= self.committed {
            return;
        }
        let of_this_epoch =
            self.log.at(reached).is_some_and(|at| at.epoch == self.hard.epoch) || counts_older;
        assert!(of_this_epoch, "entries after the opening one are from this epoch");
        assert!(reached <= self.log.last().position, "only existing entries are committed");
        self.committed = reached;
        self.deliver(out);
    }
}

/// Sends an empty `Order`, which carries the commit position and checks where the member's log matches.
fn heartbeat(
    peer: &mut Peer,
    log: &super::Log,
    epoch: u64,
    committed: u64,
    now_ns: u64,
    out: &mut impl Sink<Sequencer>,
) {
    // Entries in flight may be reordered, so refer to the acknowledged position, which the member certainly
    // has.
    let before = if peer.probing { peer.next - 1 } else { peer.held };
    peer.sent_ns = now_ns.max(1);
    if !peer.probing && before < log.base().position && peer.next > log.base().position {
        // The acknowledged position is compacted, and the entries after it are in flight.
        return;
    }
    let prev = log.at(before).unwrap_or(log.base());
    // Early: committed entries are on the disks of a majority.
    let body = Body::Order { prev, entries: Vec::new(), committed };
    out.send_early(peer.id, super::Message { epoch, body });
}
