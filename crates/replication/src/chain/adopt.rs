//! Adopting a new epoch's layout from the catalog, and renewing the lease that keeps it valid.

use alloc::vec::Vec;

use keypact_protocol::{NodeId, Plant, Reply, Sink, planted};

use super::predecessor::Successor;
use super::{Body, CATALOG, Chain, Life, Member, MemberState, Timer};

impl Chain {
    pub(super) fn on_assign(
        &mut self,
        epoch: u64,
        members: Vec<Member>,
        now_ns: u64,
        out: &mut impl Sink<Self>,
    ) {
        if epoch <= self.epoch {
            self.counters.refused_stale += u64::from(epoch < self.epoch);
            if epoch == self.epoch || !planted(Plant::ChainStaleEpoch) {
                return;
            }
        }
        let own = members.iter().find(|member| member.node == self.config.id).copied();
        let Some(own) = own.filter(|own| own.life == self.life) else {
            // The layout names an earlier process. The next renewal tells the catalog about this one.
            self.counters.refused_other_life += 1;
            return;
        };
        let before = self.state;
        self.counters.epochs += 1;
        self.epoch = epoch;
        self.members = members;
        self.state = own.state;
        self.apply_layout(before);
        if !self.is_head() {
            self.fail_proposals(out);
        }
        // For latency, not safety: answers from the previous epoch are ignored, and the next heartbeat would
        // query again. But a member that has become the tail sends no query, so its reads would time out.
        self.reads.requeue();
        if self.state != MemberState::Serving {
            self.lease_until_ns = 0;
            self.refuse_reads(out);
        }
        self.advance_commit(out);
        // A grant is valid only in the epoch in which it was requested, so request one now.
        self.on_renew_timer(now_ns, out);
    }

    /// Updates the log and the neighbours for this member's state in a new epoch. `before` is its previous
    /// state.
    fn apply_layout(&mut self, before: MemberState) {
        let last_index = self.tail.last().index;
        match self.state {
            MemberState::Serving => {
                if before == MemberState::Syncing {
                    // Entries beyond the synced prefix come from an earlier epoch and were never
                    // acknowledged. They are truncated in memory only. If a restart brings them back, either
                    // the next sync overwrites them or, if this is the last member, they are committed, which
                    // an "uncertain" outcome allows.
                    self.truncate_after(self.agreed);
                }
                // The whole log is matched: it came from the predecessor, or this member is the head and its
                // log defines the history.
                self.agreed = self.tail.last().index;
                self.counters.promoted += u64::from(before != MemberState::Serving);
            }
            MemberState::Syncing => {
                // Committed entries are identical everywhere. Later ones are compared as the tail sends them.
                self.agreed = self.commit;
                self.counters.syncs += 1;
            }
            MemberState::Waiting | MemberState::LastServer | MemberState::Offline => {}
        }
        assert!(self.agreed <= last_index, "a new epoch adds no entries");
        self.epoch_start = self.tail.last().index;
        self.upstream_durable = 0;
        self.gap = false;
        self.reordered.clear();
        if !self.is_installing() {
            self.incoming = None;
        }
        let (predecessor, successor) = self.neighbours();
        assert!(predecessor != Some(self.config.id), "a member is not its own predecessor");
        self.predecessor = predecessor;
        self.ack_due = predecessor.is_some();
        let floor = if planted(Plant::ChainSpliceWithoutResend) { last_index + 1 } else { 0 };
        self.successor = successor.map(|member| Successor::new(member, floor));
        if self.distance.round_trip_ms > 0
            && let Some(successor) = self.successor.as_mut().filter(|it| it.state == MemberState::Serving)
        {
            successor.send_ahead(self.tail.last().index);
        }
    }

    /// This member's predecessor and successor among the serving and syncing members.
    fn neighbours(&self) -> (Option<NodeId>, Option<Member>) {
        let takes_part = |member: &&Member| member.state <= MemberState::Syncing;
        let linked: Vec<&Member> = self.members.iter().filter(takes_part).collect();
        assert!(linked.is_sorted_by_key(|member| member.state), "the syncing member comes last");
        let Some(at) = linked.iter().position(|member| member.node == self.config.id) else {
            return (None, None);
        };
        let predecessor = at.checked_sub(1).map(|before| linked[before].node);
        (predecessor, linked.get(at + 1).map(|member| **member))
    }

    /// Removes the entries after `index` from the in-memory log, and rebuilds the set of dirty keys.
    pub(super) fn truncate_after(&mut self, index: u64) {
        assert!(index >= self.commit, "committed entries are never truncated");
        let last_index = self.tail.last().index;
        if index == last_index {
            return;
        }
        self.counters.truncated_entries += last_index - index;
        self.tail.truncate_from(index + 1);
        assert!(self.tail.last().index == index, "truncation keeps the prefix");
        self.unapplied.clear();
        for slot in self.tail.slots_from(self.delivered + 1).expect("the index is after the base") {
            self.unapplied.add(slot.entry.index(), &slot.entry.command());
        }
    }

    /// Answers all undelivered proposals with "uncertain": another member may still commit them.
    fn fail_proposals(&mut self, out: &mut impl Sink<Self>) {
        assert!(!self.is_head(), "the head keeps its requests");
        for index in self.delivered + 1..=self.tail.last().index {
            if let Some(id) = self.tail.take_request(index) {
                // Early: "uncertain" is true whether or not the entry becomes durable.
                out.reply_early(Reply::Uncertain { id });
            }
        }
    }

    pub(super) fn on_grant(&mut self, epoch: u64, life: Life, sent_ns: u64, lease_ns: u64, now_ns: u64) {
        // A grant for another epoch proves nothing: this member may have been removed without knowing it. A
        // catalog that leases whole nodes sends such grants.
        let is_present = epoch == self.epoch || planted(Plant::ChainOtherEpochsLease);
        if !is_present || life != self.life {
            self.counters.refused_stale += 1;
            self.counters.refused_leases += u64::from(!is_present && self.state == MemberState::Serving);
            return;
        }
        if sent_ns > now_ns + self.missed_ns {
            self.counters.refused_contradictions += 1;
            return;
        }
        if self.state == MemberState::Serving {
            let margin_ns = lease_ns / 1_000_000 * self.config.drift_bound_ppm;
            assert!(margin_ns <= lease_ns, "the drift margin is within the lease");
            // The lease starts when it was requested, because the catalog cannot have granted it earlier. It
            // is shortened by the drift bound, which the catalog also adds to its own wait; either margin
            // alone is sufficient (see `LeaderFollower::on_grant`).
            let until_ns = (sent_ns + (lease_ns - margin_ns)).saturating_sub(self.missed_ns);
            self.lease_until_ns = self.lease_until_ns.max(until_ns);
        }
    }

    pub(super) fn on_renew_timer(&mut self, now_ns: u64, out: &mut impl Sink<Self>) {
        out.set_timer(Timer::Renew, now_ns + self.config.renew_ns());
        let limit_ns = self.config.disk_hang_ns().saturating_add(self.disk.slow_wait_ns);
        let hangs = self.disk.waiting_since_ns.is_some_and(|since| now_ns - since.min(now_ns) > limit_ns);
        if hangs && self.serving().any(|node| node != self.config.id) {
            // Every commit waits for this disk. Letting the lease expire allows the others to continue.
            self.counters.disk_hangs += 1;
            return;
        }
        let renew = self.message(Body::Renew { life: self.life, sent_ns: now_ns + self.missed_ns });
        // Each checkpoint writes the record again, and on a slow disk the lease would expire behind that copy.
        // The original is durable if a layout has named this process.
        let skips_copy = self.disk.slow_wait_ns > 0 && self.epoch > 0;
        if self.disk.life <= self.disk.durable || skips_copy {
            // Early: the message only announces this process lifetime, whose record is durable.
            out.send_early(CATALOG, renew);
        } else {
            out.send(CATALOG, renew);
        }
        self.report_synced(out);
    }
}
