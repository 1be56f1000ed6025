//! Commits in two replicated rounds instead of three (`docs/decisions/0068`).
//!
//! ```text
//! round 1   participants log Prepare
//! round 2   the coordinator logs Commit; meanwhile participants execute and unlock ─▶ reply
//! round 3   participants log Finish, which removes the placeholder
//! ```
//! Invariant: an attempt commits if and only if the coordinator or a participant has logged that. A participant keeps its evidence until
//! the coordinator has its own, so a new leader of the coordinator finds it by asking all writers.

use keypact_coordination::two_phase_commit::{
    self as protocol, Attempt, Body, CoordinatorBody, CoordinatorRecord, Input, Outlet, Vote,
};
use keypact_data::transaction::{Record, placeholder_for};
use keypact_protocol::GroupId;
use keypact_router::Services;

use super::{BACKLOG_MAX, Machine, Site, Task, is_gone};
use crate::transaction::message::Early;
use crate::transaction::orphans::Verdict;

impl Site {
    pub(in crate::transaction) fn receive_early(&mut self, from: GroupId, attempt: Attempt, body: Early) {
        if self.backlog.len() < BACKLOG_MAX {
            self.backlog.push_back(Task::Early(from, attempt, body));
        }
    }

    pub(super) fn run_early(&mut self, cx: &Services<'_>, from: GroupId, attempt: Attempt, body: Early) {
        match body {
            Early::Commit => self.commit_early(attempt),
            Early::Fence => self.fence(cx, from, attempt),
            Early::Report { has_committed: true, writers } if self.may_miss_drop(cx, &writers) => {}
            Early::Report { has_committed, writers } => {
                self.take_report(cx, from, attempt, has_committed && !is_gone(cx, from), writers)
            }
        }
    }
}

/// At a participant.
impl Site {
    /// Only the site that logged the prepare commits early. A fence therefore needs no record: it lasts as long as that site does.
    fn commit_early(&mut self, attempt: Attempt) {
        if let Some(Machine::Participant(participant)) = &mut self.machine
            && self.drivers.get(&attempt.transaction).is_some_and(|driver| !driver.is_fenced)
            && let Some(prepared) = participant.table().prepared_of(attempt.transaction)
        {
            let placeholder = placeholder_for(&prepared.work);
            participant.commit_early(attempt, placeholder, &mut self.output);
        }
    }

    /// The coordinator repeats a fence until it gets a report.
    fn fence(&mut self, cx: &Services<'_>, from: GroupId, attempt: Attempt) {
        let Some(Machine::Participant(participant)) = &self.machine else { return };
        self.drivers.entry(attempt.transaction).and_modify(|driver| driver.is_fenced = true);
        let table = participant.table();
        let (has_committed, writers) = match table.prepared_of(attempt.transaction) {
            _ if participant.has_pending_record(attempt.transaction) => return,
            Some(prepared) => (prepared.is_committed_early(), prepared.writers.clone()),
            None if table.is_over(attempt) || !table.has_room_for(from) => (false, Vec::new()),
            // This leader may be deposed, so the absence of a prepare counts only once a refusal is in the log.
            None => {
                let message = protocol::Message { attempt, body: Body::Inquire };
                self.step_participant(cx, Input::Message { from, message });
                return;
            }
        };
        self.output.early.push((from, attempt, Early::Report { has_committed, writers }));
    }
}

/// At the coordinator.
impl Site {
    /// Handles a participant's message of two-phase commit.
    pub(super) fn coordinate(&mut self, cx: &Services<'_>, from: GroupId, message: protocol::Message) {
        if message.attempt.may_commit_early()
            && let Some(Machine::Coordinator(coordinator)) = &self.machine
            && coordinator.is_orphan(message.attempt.transaction)
        {
            if matches!(message.body, Body::Inquire | Body::Vote { vote: Vote::Yes, .. }) {
                self.orphans.add(from, message.attempt);
            }
            return;
        }
        let queued = self.output.records.len();
        self.step_coordinator(cx, Input::Message { from, message });
        if let Some((Record::Coordinator(record), _)) = self.output.records.get(queued)
            && let CoordinatorBody::Commit { attempt, writers } = &record.body
            && attempt.may_commit_early()
        {
            // Crash-safe: this leader never aborts what it has proposed to commit, and a later one asks the writers.
            self.output.early.extend(writers.iter().map(|writer| (*writer, *attempt, Early::Commit)));
        }
    }

    /// An earlier leader may have aborted because the only writer with evidence was dropped. This one must know of that drop before it
    /// believes the writer, or it would commit in the keyspaces that the abort has not reached.
    fn may_miss_drop(&self, cx: &Services<'_>, writers: &[GroupId]) -> bool {
        cx.leases().catalog_confirmed_ns() < Some(self.started_ns)
            && cx.catalog().topology().spans_keyspaces(writers)
    }

    pub(super) fn fence_orphans(&mut self, cx: &mut Services<'_>) {
        if !self.orphans.is_empty() && cx.leases().catalog_confirmed_ns() < Some(self.started_ns) {
            cx.confirm_catalog();
        }
        for (group, attempt) in self.orphans.awaited().collect::<Vec<_>>() {
            if is_gone(cx, group) {
                // A placeholder prevents a relocation's switch. So the group had none, or its keys were dropped.
                self.take_report(cx, group, attempt, false, Vec::new());
            } else {
                self.output.early.push((group, attempt, Early::Fence));
            }
        }
    }

    fn take_report(
        &mut self,
        cx: &Services<'_>,
        from: GroupId,
        attempt: Attempt,
        has_committed: bool,
        writers: Vec<GroupId>,
    ) {
        let Some(Machine::Coordinator(coordinator)) = &mut self.machine else { return };
        let Some(verdict) = self.orphans.report(from, attempt, has_committed, writers) else { return };
        assert!(coordinator.is_orphan(attempt.transaction), "only its verdict decides an orphan");
        match verdict {
            Verdict::Commit(writers) => coordinator.adopt(attempt, writers, cx.now_ns(), &mut self.output),
            // The record changes nothing. It proves that no later leader has logged the commit, and so let a writer drop its evidence.
            Verdict::Abort => self.output.append(CoordinatorRecord {
                epoch: coordinator.table().epoch(),
                body: CoordinatorBody::End { transaction: attempt.transaction },
            }),
        }
    }

    pub(super) fn apply_decision(&mut self, cx: &Services<'_>, record: CoordinatorRecord) {
        if let CoordinatorBody::End { transaction } = record.body
            && let Some((attempt, writers)) = self.orphans.ended(transaction)
        {
            let abort = |writer| (writer, protocol::Message { attempt, body: Body::Abort });
            self.output.messages.extend(writers.into_iter().map(abort));
        }
        self.step_coordinator(cx, Input::Applied(record));
    }
}
