//! Linearizable reads at every serving member (CRAQ, section 2.3). A clean key is read locally; for a dirty
//! key, the member asks the tail for its commit index.
//!
//! A clean read is correct because every acknowledged write is in the log of every serving member. A member
//! with no unapplied entry for a key has therefore applied all acknowledged writes to it. The lease
//! guarantees that the member still serves: no epoch drops it before the lease expires.

use alloc::vec::Vec;

use keypact_protocol::{Bug, NodeId, Plant, ReadLevel, Refusal, Reply, RequestId, Sink, planted};

use super::{Body, Chain, MemberState};

/// Reads that wait for the tail's commit index. One query is in flight at a time, and later reads wait for
/// the next.
#[derive(Debug, Default)]
pub(super) struct Reads {
    /// The sequence number of this process's latest query.
    round: u64,
    /// The reads covered by the query in flight.
    asked: Vec<RequestId>,
    /// When the oldest read in `asked` arrived.
    asked_since_ns: u64,
    /// The reads that arrived after that query was sent.
    next: Vec<RequestId>,
    /// When the oldest read in `next` arrived.
    next_since_ns: u64,
}

impl Reads {
    pub(super) fn len(&self) -> usize {
        self.asked.len() + self.next.len()
    }

    /// Moves all reads to the next query, because the tail may have changed.
    pub(super) fn requeue(&mut self) {
        if !self.asked.is_empty() {
            self.next_since_ns = self.asked_since_ns;
            self.asked.append(&mut self.next);
            self.next = core::mem::take(&mut self.asked);
        }
    }

    fn take_all(&mut self) -> impl Iterator<Item = RequestId> + use<> {
        let (asked, next) = (core::mem::take(&mut self.asked), core::mem::take(&mut self.next));
        asked.into_iter().chain(next)
    }

    pub(super) fn assert_invariants(&self, limit: usize) {
        assert!(self.len() <= limit, "pending reads are bounded");
        assert!(self.asked.is_empty() || self.round > 0, "waiting reads have a query");
    }
}

impl Chain {
    pub(super) fn on_read(
        &mut self,
        id: RequestId,
        level: ReadLevel,
        key: Option<u64>,
        now_ns: u64,
        out: &mut impl Sink<Self>,
    ) {
        if level == ReadLevel::Stale {
            // Early: a stale read accepts any state.
            return out.reply_early(Reply::ReadFrom { id, index: 0 });
        }
        if let ReadLevel::Session { index, .. } = level {
            if index > self.commit {
                return self.refuse(id, Refusal::NotYet, out);
            }
            // Early: committed entries stay committed, even if this member crashes.
            return out.reply_early(Reply::ReadFrom { id, index });
        }
        if self.state != MemberState::Serving {
            return self.refuse(id, Refusal::NotLeader { leader: self.head_node() }, out);
        }
        if self.is_tail() {
            if !self.has_lease(now_ns) {
                self.counters.refused_past_lease += 1;
                return self.refuse(id, Refusal::NotLeader { leader: None }, out);
            }
            self.counters.tail_reads += 1;
            // Early: the read waits for committed entries, which are durable.
            return out.reply_early(Reply::ReadFrom { id, index: self.read_index() });
        }
        let clean = !self.unapplied.may_write(key) || planted(Plant::ChainDirtyRead);
        if clean && self.has_lease(now_ns) {
            self.counters.clean_reads += 1;
            // Early: applied entries are committed.
            return out.reply_early(Reply::ReadFrom { id, index: self.delivered });
        }
        if self.reads.len() >= self.config.max_pending_reads {
            self.counters.refused_overload += 1;
            return self.refuse(id, Refusal::Overloaded, out);
        }
        if self.reads.next.is_empty() {
            self.reads.next_since_ns = now_ns;
        }
        self.counters.asked_reads += 1;
        self.reads.next.push(id);
    }

    /// An index that covers every write acknowledged by any tail. The tail of an earlier epoch may have been
    /// ahead of this member's commit index, but not of its log.
    pub(super) fn read_index(&self) -> u64 {
        assert!(self.is_tail(), "only the tail calls this");
        if Bug::NewTailReadsEarly.is_planted() { self.commit } else { self.commit.max(self.epoch_start) }
    }

    /// Sends the tail one query for all queued reads, unless a query is already in flight.
    pub(super) fn flush_query(&mut self, now_ns: u64, out: &mut impl Sink<Self>) {
        if self.reads.next.is_empty() || !self.reads.asked.is_empty() || self.state != MemberState::Serving {
            return;
        }
        if self.is_tail() {
            // This member became the tail while the reads were queued.
            return self.answer_own_reads(now_ns, out);
        }
        self.reads.round += 1;
        self.reads.asked = core::mem::take(&mut self.reads.next);
        assert!(self.reads.asked.len() <= self.config.max_pending_reads, "pending reads are bounded");
        self.reads.asked_since_ns = self.reads.next_since_ns;
        self.send_query(out);
    }

    fn send_query(&mut self, out: &mut impl Sink<Self>) {
        let tail = self.tail_node().expect("this member serves, so a tail exists");
        assert!(tail != self.config.id, "the tail does not query itself");
        // Early: a query makes no claim about the disk.
        out.send_early(tail, self.message(Body::Query { round: self.reads.round }));
    }

    fn answer_own_reads(&mut self, now_ns: u64, out: &mut impl Sink<Self>) {
        if !self.has_lease(now_ns) {
            return;
        }
        let index = self.read_index();
        assert!(index >= self.commit, "the read index covers the commit index");
        for id in self.reads.take_all() {
            // Early: the read waits for committed entries, which are durable.
            out.reply_early(Reply::ReadFrom { id, index });
        }
    }

    pub(super) fn on_query(&mut self, from: NodeId, round: u64, now_ns: u64, out: &mut impl Sink<Self>) {
        if self.is_tail() && self.has_lease(now_ns) {
            let body = Body::Answer { round, commit: self.read_index() };
            // Early: the read waits for committed entries, which are durable.
            out.send_early(from, self.message(body));
        }
    }

    pub(super) fn on_answer(&mut self, from: NodeId, round: u64, commit: u64, out: &mut impl Sink<Self>) {
        // The sequence number ensures that the answer is used only for reads that arrived before its query
        // was sent.
        if round != self.reads.round || self.tail_node() != Some(from) || self.reads.asked.is_empty() {
            return;
        }
        for id in core::mem::take(&mut self.reads.asked) {
            // Early: the read waits for committed entries, which are durable.
            out.reply_early(Reply::ReadFrom { id, index: commit });
        }
    }

    /// Resends the query in flight, or refuses all pending reads if the oldest has timed out.
    pub(super) fn retry_reads(&mut self, now_ns: u64, out: &mut impl Sink<Self>) {
        if self.reads.len() == 0 || self.state != MemberState::Serving {
            return;
        }
        let since_ns =
            if self.reads.asked.is_empty() { self.reads.next_since_ns } else { self.reads.asked_since_ns };
        if now_ns.saturating_sub(since_ns) > self.distance.timeout_ns(self.config.read_timeout_ns()) {
            self.counters.reads_given_up += 1;
            for id in self.reads.take_all() {
                // Early: a refused read has changed nothing.
                out.reply_early(Reply::Refused { id, why: Refusal::NoQuorum });
            }
        } else if !self.reads.asked.is_empty() && !self.is_tail() {
            self.send_query(out);
        }
    }

    /// Refuses all pending reads, because this member no longer serves.
    pub(super) fn refuse_reads(&mut self, out: &mut impl Sink<Self>) {
        assert!(self.state != MemberState::Serving, "a serving member keeps its reads");
        let leader = self.head_node();
        for id in self.reads.take_all() {
            // Early: a refused read has changed nothing.
            out.reply_early(Reply::Refused { id, why: Refusal::NotLeader { leader } });
        }
    }
}
