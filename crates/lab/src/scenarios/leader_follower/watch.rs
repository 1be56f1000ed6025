//! What is watched while a run goes on: the group's invariants, what was acknowledged and where, and what was reached.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use keypact_log::Position;
use keypact_protocol::{Delivery, NodeId, Refusal};
use keypact_replication::leader_follower::{Counters as MemberCounters, Extent, LeaderFollowerInvariants};
use keypact_simulator::{
    ClientId, Counters, Kv, MachineOutcome, MachineReply, Observer, RecordDisk, Violation,
};

use super::board::{Members, SharedBoard, Shown, Token};
use super::disks::Disks;
use super::sessions::note_places;
use super::spans::Spans;
use super::truth::Truth;
use super::{LeaderFollowerSeat, Process};
use crate::scenarios::coverage::zeroed;

/// What should be reached over many seeds.
pub(super) const SOMETIMES: [&str; 37] = [
    "leader-began",
    "stepped-down",
    "stale-epoch-refused",
    "not-led-again",
    "refused-past-lease",
    "lease-read",
    "log-conflict",
    "entries-truncated",
    "applied-what-was-lost",
    "refused-while-diverged",
    "taken-back",
    "checkpoint-asked",
    "follower-left-behind",
    "snapshot-sent",
    "snapshot-taken-over",
    "tail-reported",
    "refused-past-allowance",
    "token-read",
    "token-not-yet",
    "token-lost",
    "promoted",
    "forced-promotion",
    "lease-waited-out",
    "leader-resigned",
    "disk-lost",
    "waited-for-members",
    "tail-noted",
    "allowance-raised",
    "acknowledged",
    "acknowledged-and-lost",
    "loss-reported",
    "loss-listed",
    "loss-unknown",
    "staleness-known",
    "served-by-follower",
    "tail-rebuilt",
    "account-judged",
];

/// How far a member's clock may be from the world's, a little more than the simulator lets it.
const CLOCKS_PART_PER_MILLE: u64 = 1;

/// The group's invariants, and what was reached.
#[derive(Debug)]
pub struct LeaderFollowerWatch {
    invariants: LeaderFollowerInvariants,
    truth: Truth,
    spans: Spans,
    /// Where each member's log ended after its last step.
    ends: BTreeMap<NodeId, Position>,
    /// Ends of logs that the catalog has ever reported as lost, and up to where they are kept; `None` once it may have forgotten some.
    reported: Option<Vec<(Position, u64)>>,
    shown: Members,
    disks: Disks,
    session_keys: Range<u64>,
    board: SharedBoard,
    reached: Counters,
}

impl LeaderFollowerWatch {
    /// A group of these members, none of which has lived yet. With `acks` > 0 nothing visible may be replaced.
    pub(super) fn new(
        members: &[NodeId],
        acks: usize,
        disks: Disks,
        session_keys: Range<u64>,
        board: SharedBoard,
    ) -> LeaderFollowerWatch {
        LeaderFollowerWatch {
            invariants: LeaderFollowerInvariants::new(members, acks),
            truth: Truth::default(),
            spans: Spans::default(),
            ends: BTreeMap::new(),
            reported: Some(Vec::new()),
            shown: Members::new(),
            disks,
            session_keys,
            board,
            reached: zeroed(&SOMETIMES),
        }
    }

    pub(super) fn members(&self) -> impl Iterator<Item = NodeId> {
        self.shown.keys().copied()
    }

    pub(super) fn spans(&self) -> &Spans {
        &self.spans
    }

    pub(super) fn truth(&self) -> &Truth {
        &self.truth
    }

    fn check(&mut self, node: NodeId, process: &Process) -> Result<(), Violation> {
        self.invariants
            .check(node, process.protocol().member())
            .map_err(|violation| Violation { property: violation.property, detail: violation.detail })
    }

    fn note_reports(&mut self, process: &Process) {
        let Some(group) = process.protocol().catalog().map(|assigner| assigner.group()) else { return };
        if group.losses_forgotten() > 0 {
            self.reported = None;
        }
        let Some(reported) = &mut self.reported else { return };
        for loss in group.losses() {
            if let Extent::Known { last, .. } = loss.extent
                && !reported.contains(&(last, loss.after))
            {
                reported.push((last, loss.after));
            }
        }
    }

    /// A member cuts off its own entries only once they stand in a report, or if the leader has them.
    fn check_truncation(&mut self, node: NodeId, process: &Process) -> Result<(), Violation> {
        let member = process.protocol().member();
        let last = member.tail().last();
        let previous = self.ends.insert(node, last);
        let Some(before) = previous else { return Ok(()) };
        let is_extended = last.term == before.term && last.index >= before.index;
        let end = (before.term, before.index);
        if is_extended
            || before.index == 0
            || self.truth.has(last, end)
            || self.truth.keeps(member.epoch(), end)
        {
            return Ok(());
        }
        let has_it = |(log, after): &(Position, u64)| before.index > *after && self.truth.has(*log, end);
        if self.reported.as_ref().is_none_or(|reported| reported.iter().any(has_it)) {
            return Ok(());
        }
        let detail = format!(
            "{node} truncated entry {} of epoch {}, which is in no loss report",
            before.index, before.term
        );
        Err(Violation::new("cut-is-reported", detail))
    }

    /// A member has applied all that was acknowledged as long ago as it says.
    fn check_staleness(&self, now_ns: u64, node: NodeId, process: &Process) -> Result<(), Violation> {
        let Some(stale_ns) = process.protocol().member().staleness_ns(process.now_ns()) else {
            return Ok(());
        };
        // By its own clock, which may be slower than the world's.
        let before_ns = now_ns.saturating_sub(stale_ns + stale_ns / 1_000 * CLOCKS_PART_PER_MILLE);
        match self.truth.lacks(before_ns, process.applied_index()) {
            None => Ok(()),
            Some((epoch, index)) => {
                let detail = format!(
                    "{node} reports a staleness of {stale_ns} ns, but lacks entry {index} of epoch {epoch}, acknowledged longer ago"
                );
                Err(Violation::new("staleness-is-a-bound", detail))
            }
        }
    }

    /// Remembers what the step has made known: where an epoch began, what was acknowledged.
    fn note(&mut self, now_ns: u64, node: NodeId, process: &Process) {
        let member = process.protocol().member();
        let epoch = member.epoch();
        if let Some(start) = member.epoch_start() {
            let index = start - 1;
            // Later the log may begin behind it; it was told when it began.
            if let Some(term) = member.tail().term_at(index) {
                self.truth.began(epoch, Position { index, term });
            }
        }
        self.truth.shown(member.tail());
        self.disks.stepped(node, member);
        self.note_reports(process);
        self.spans.stepped(node, process);
        self.shown.insert(node, Shown { epoch, leads: member.leads() });
        let own = process.delivered().iter().filter(|delivery| delivery.request.is_some());
        // By the entry's epoch: the same step may have brought a newer one.
        let place = |delivery: &Delivery| {
            member.token(delivery.index).expect("an entry that was just delivered has a session token")
        };
        let places: Vec<(Bytes, Token)> =
            own.map(|delivery| (delivery.command.clone(), place(delivery))).collect();
        for (_, (epoch, index)) in &places {
            self.truth.acknowledged(now_ns, *epoch, *index, node);
        }
        self.reached.add("acknowledged", places.len() as u64);
        note_places(&self.session_keys, places.into_iter(), &mut self.board.borrow_mut().placed);
    }
}

impl Observer<Process> for LeaderFollowerWatch {
    fn started(
        &mut self,
        now_ns: u64,
        node: NodeId,
        process: &Process,
        disk: &RecordDisk<LeaderFollowerSeat>,
    ) -> Result<(), Violation> {
        self.invariants.restarted(node);
        if self.disks.opened(node, disk.losses()) {
            self.invariants.replaced(node);
        }
        // What was not yet on the disk is gone.
        self.ends.remove(&node);
        self.note(now_ns, node, process);
        self.check_truncation(node, process)?;
        self.check(node, process)
    }

    fn stepped(
        &mut self,
        now_ns: u64,
        node: NodeId,
        process: &Process,
        _disk: &RecordDisk<LeaderFollowerSeat>,
    ) -> Result<(), Violation> {
        self.note(now_ns, node, process);
        self.check_truncation(node, process)?;
        self.check_staleness(now_ns, node, process)?;
        self.check(node, process)
    }

    fn replied(
        &mut self,
        _now_ns: u64,
        node: NodeId,
        client: ClientId,
        reply: &MachineReply<Kv>,
    ) -> Result<(), Violation> {
        let Some(shown) = self.shown.get(&node).copied() else { return Ok(()) };
        let mut board = self.board.borrow_mut();
        match &reply.outcome {
            MachineOutcome::Done(_) if shown.leads => {
                board.answered.insert((client, reply.token), shown.epoch);
            }
            MachineOutcome::Refused(Refusal::Lost) => {
                let asked = board.asked.get(&(client, reply.token)).copied();
                let (epoch, index) = asked.expect("only a read with a session token is refused as lost");
                if self.truth.keeps(shown.epoch, (epoch, index)) {
                    let detail = format!(
                        "{node} reported in epoch {} that entry {index} of epoch {epoch} is lost, but it survived",
                        shown.epoch
                    );
                    return Err(Violation::new("told-lost-is-lost", detail));
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn ended(&mut self, _node: NodeId, process: &Process) {
        let seat = process.protocol();
        count_member(seat.member().counters(), &mut self.reached);
        let member = seat.member();
        self.reached.add("staleness-known", u64::from(member.fresh_as_of_ns().is_some()));
        self.reached.add("served-by-follower", u64::from(!member.leads() && member.delivered_index() > 0));
        let Some(assigner) = seat.catalog() else { return };
        let reached = assigner.counters();
        self.reached.add("promoted", reached.promotions);
        self.reached.add("forced-promotion", reached.forced);
        self.reached.add("lease-waited-out", reached.leases_waited_out);
        self.reached.add("leader-resigned", reached.resigned);
        self.reached.add("disk-lost", reached.replaced);
        self.reached.add("waited-for-members", reached.waited_for_members);
        self.reached.add("tail-noted", reached.tails_noted);
        self.reached.add("allowance-raised", reached.allowed_more);
        // What is wrong with it is said by the judge; here only what was met.
        if let Ok(Some(counts)) = self.truth.judge(assigner.group()) {
            self.reached.add("account-judged", 1);
            self.reached.add("acknowledged-and-lost", counts.acknowledged_lost);
            self.reached.add("loss-reported", counts.known);
            self.reached.add("loss-unknown", counts.unknown);
            self.reached.add("loss-listed", counts.listed);
            // Too rare to be asked of every hundred seeds.
            self.reached.add("loss-withdrawn", counts.withdrawn);
        }
    }

    fn count(&self, counters: &mut Counters) {
        counters.merge(&self.reached);
    }
}

fn count_member(member: &MemberCounters, reached: &mut Counters) {
    reached.add("leader-began", member.leaderships);
    reached.add("stepped-down", member.stepped_down);
    reached.add("stale-epoch-refused", member.refused_stale);
    reached.add("not-led-again", member.refused_to_lead_again);
    reached.add("refused-past-lease", member.refused_past_lease);
    reached.add("lease-read", member.lease_reads);
    reached.add("log-conflict", member.conflicts);
    reached.add("entries-truncated", member.truncated_entries);
    reached.add("applied-what-was-lost", member.diverged);
    reached.add("refused-while-diverged", member.refused_diverged);
    reached.add("taken-back", member.taken_back);
    reached.add("tail-rebuilt", u64::from(member.taken_back > 0));
    reached.add("checkpoint-asked", member.checkpoints);
    reached.add("shown-again", member.shown_again);
    reached.add("follower-left-behind", member.left_behind);
    reached.add("snapshot-sent", member.snapshots_sent);
    reached.add("snapshot-taken-over", member.snapshots_installed);
    reached.add("tail-reported", member.tails_reported);
    reached.add("refused-past-allowance", member.refused_past_allowance);
    reached.add("token-read", member.session_reads);
    reached.add("token-not-yet", member.session_reads_behind);
    reached.add("token-lost", member.session_reads_lost);
}
