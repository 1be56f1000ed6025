//! A task's inputs: the leaders' answers and reports, and the results of its jobs.

use bytes::Bytes;
use keypact_data::internal::spill::DAMAGED;
use keypact_protocol::{GroupId, NodeId};
use keypact_resp::ErrorReply;
use keypact_router::Services;

use super::{Phase, Purpose, Ran, Task};
use crate::feed::lane::{LanePhase, Lookup};
use crate::feed::link::Link;
use crate::feed::merge::Mode;
use crate::feed::message::{Answer, Ask, Question, Subject, Window};
use crate::feed::output::{Header, Part};
use crate::feed::questions::Outcome;
use crate::feed::request::{Origin, gap, lost};
use crate::feed::{SECOND_NS, scans};

/// A scan waits this long for another to end.
const CROWDED_NS: u64 = SECOND_NS;

fn too_many_scans(keyspace: &str) -> ErrorReply {
    let text = format!(
        "a partition of keyspace '{keyspace}' already serves its limit of {} scans; finish one, or wait until an abandoned one expires",
        scans::OPEN_MAX
    );
    ErrorReply::new("TRYAGAIN", text)
}

impl Task {
    /// Notes that a log may have grown.
    pub(in crate::feed) fn on_changed(&mut self, log: GroupId) {
        if let Some(changed) = &mut self.changed_in_job {
            changed.push(log);
        } else if let Some((index, merge)) =
            self.merge.as_mut().and_then(|it| Some((it.plan.index_of(log)?, it)))
        {
            let lane = &mut merge.plan.lanes[index];
            self.is_dirty |= !lane.lookups.is_empty();
            lane.mark_stale();
        }
    }

    /// Takes the merge back after it has run.
    pub(in crate::feed) fn on_merged(&mut self, cx: &Services<'_>, ran: Ran) {
        self.merge = Some(ran.merge);
        self.failure = ran.result.err();
        if ran.has_advanced {
            self.progress_ns = cx.now_ns();
        }
        self.is_dirty |= ran.has_started && self.purpose == Purpose::Read;
        self.changed_in_job.take().into_iter().flatten().for_each(|log| self.on_changed(log));
    }

    /// The task must not be [in a job](Task::is_in_job).
    pub(in crate::feed) fn on_answer(
        &mut self,
        cx: &mut Services<'_>,
        link: &mut Link,
        (from, subject): (NodeId, Subject),
        answer: Answer,
        payload: Vec<Bytes>,
    ) {
        match self.questions.accept(cx, from, subject, &answer) {
            Outcome::Nothing => {}
            Outcome::Progress => self.progress_ns = cx.now_ns(),
            Outcome::Answered(ask) => {
                if let Err(error) = self.take_answer(cx, link, (from, *ask), answer, payload) {
                    self.failure.get_or_insert(error);
                }
            }
        }
    }

    fn take_answer(
        &mut self,
        cx: &Services<'_>,
        link: &mut Link,
        (from, ask): (NodeId, Ask),
        answer: Answer,
        mut payload: Vec<Bytes>,
    ) -> Result<(), ErrorReply> {
        let phase = self.phase;
        let arrived_ns = self.arrived_ns;
        let merge = self.planned();
        let index = merge.plan.index_of(ask.subject.log).expect("a question ends with its plan");
        let lane = &mut merge.plan.lanes[index];
        lane.is_late = false;
        match (answer, &ask.question) {
            (Answer::Window(window), _)
                if window.is_moving && lane.is_current && phase == Phase::Measuring =>
            {
                self.questions.repeat(ask, cx.now_ns())
            }
            (Answer::Window(window), _) => self.take_window(cx, index, from, &window, payload)?,
            (Answer::Found { position }, Question::Find { id, .. }) => {
                lane.add_share((*id).into(), position, &payload.pop().unwrap_or_default())
            }
            (Answer::Undecided, Question::Find { id, .. }) if !lane.is_stale => {
                lane.lookups.insert((*id).into(), Lookup::Undecided);
            }
            // It may have committed since, and the report has overtaken this answer.
            (Answer::Undecided, _) => self.read(cx, link, index, None),
            (Answer::Absent, Question::Find { id, .. }) => {
                _ = lane.lookups.insert((*id).into(), Lookup::Absent)
            }
            (Answer::Settled { is_moving: true, .. }, _) if lane.is_current => {
                self.questions.repeat(ask, cx.now_ns())
            }
            (Answer::Settled { position, .. }, _) => {
                lane.skip_to = lane.skip_to.max(position);
                lane.end = lane.end.map(|end| end.max(position));
            }
            (Answer::Page { is_last }, _) => {
                self.take_page(cx, index, &payload.pop().unwrap_or_default(), is_last)
            }
            (Answer::TooManyScans, _) if cx.now_ns() < arrived_ns + CROWDED_NS => {
                self.questions.repeat(ask, cx.now_ns())
            }
            (Answer::TooManyScans, _) => return Err(too_many_scans(merge.plan.keyspace_of(index).name())),
            (Answer::Damaged(damage), _) => {
                let may_see_key = self.options.filter.may_see_all_keys();
                let damage = if may_see_key { &damage } else { "a value of the keyspace is damaged on disk" };
                let text = format!("{damage}; scan again once it is repaired, set or deleted");
                return Err(ErrorReply::new(DAMAGED, text));
            }
            (_, Question::Page { .. }) => {
                return Err(gap("the scan has timed out, or its replica has moved to another node"));
            }
            (answer, question) => self.take_refusal(cx, link, index, &answer, question)?,
        }
        self.is_dirty = true;
        Ok(())
    }

    fn take_window(
        &mut self,
        cx: &Services<'_>,
        index: usize,
        from: NodeId,
        window: &Window,
        records: Vec<Bytes>,
    ) -> Result<(), ErrorReply> {
        let merge = self.merge.as_mut().expect("no job has it");
        let lane = &mut merge.plan.lanes[index];
        if self.phase == Phase::Locating {
            lane.start_at(window.start);
            lane.skip_to = window.floor;
            self.frontier.extend(window.frontier.iter().map(|id| (*id).into()));
            self.scan.iter_mut().for_each(|scan| scan.parts.push((lane.group, from)));
            // The sources' records would be followed by a gap.
            if let LanePhase::Waiting(handoff) = lane.state
                && window.start.position > 0
            {
                merge.skipped_handoffs = merge.skipped_handoffs.max(handoff + 1);
            }
        }
        let is_whole = lane.add_window(window, records);
        if !is_whole && self.phase != Phase::Locating {
            return Err(lost(merge.plan.keyspace_of(index).name()));
        } else if !is_whole {
            merge.skip_source(index);
        } else if lane.goal.is_none() {
            // The switch or the thaw is near.
            self.poll_ns = self.poll_ns.min(cx.now_ns() + super::MOVING_POLL_NS);
        }
        Ok(())
    }

    fn take_page(&mut self, cx: &Services<'_>, index: usize, changes: &Bytes, is_last: bool) {
        let merge = self.merge.as_mut().expect("no job has it");
        let scan = self.scan.as_mut().expect("it asked for a page");
        let header = Header::of_scan(cx.wall_ms());
        let part = Part { changes, label: &merge.plan.keyspace_of(index).label, partitions: 1 };
        assert!(merge.output.add(&header, &[part]).is_ok(), "one partition is all of its own");
        scan.page = if is_last { 0 } else { scan.page + 1 };
        self.progress_ns = cx.now_ns();
        scan.parts.truncate(scan.parts.len() - usize::from(is_last));
    }

    /// Takes the news that a log lacks what was asked for.
    fn take_refusal(
        &mut self,
        cx: &Services<'_>,
        link: &mut Link,
        index: usize,
        answer: &Answer,
        question: &Question,
    ) -> Result<(), ErrorReply> {
        let is_oldest = matches!(self.origin, Origin::Oldest);
        let has_changes = self.has_changes();
        let merge = self.merge.as_mut().expect("no job has it");
        let name = merge.plan.keyspace_of(index).name().to_owned();
        let is_caught_up = merge.is_caught_up();
        let lane = &mut merge.plan.lanes[index];
        match (answer, question) {
            // A retired log that is no longer kept is older than the oldest start.
            (Answer::Trimmed, _) if is_oldest && self.phase == Phase::Locating && !lane.is_current => {
                lane.drop_log();
                merge.skip_source(index);
            }
            (Answer::Trimmed, Question::Settle { .. }) if is_oldest && lane.is_dropped => {}
            (Answer::Trimmed, Question::Find { id, .. }) if is_oldest && lane.is_dropped => {
                lane.lookups.insert((*id).into(), Lookup::Absent);
            }
            // The start that the leaders chose is out of date.
            _ if !has_changes && (self.phase == Phase::Locating || (is_oldest && !is_caught_up)) => {
                merge.mode = Mode::Skipping;
                self.start_over(cx, link);
            }
            // Only records that the consumer has not got may be lost.
            (Answer::Lost, _) if !has_changes && (lane.has_seen_more() || merge.mode == Mode::Skipping) => {
                self.start_over(cx, link)
            }
            (Answer::Lost, _) => return Err(lost(&name)),
            _ => {
                return Err(gap(format_args!(
                    "the cursor is behind the changes that keyspace '{name}' retains"
                )));
            }
        }
        Ok(())
    }
}
