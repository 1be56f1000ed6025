//! One call of `FEED READ`, `SCAN`, `LAG`, `SAVE` or `INFO LATEST`, at the client's node. Nothing of it outlasts its reply.
//!
//! ```text
//! Planning ─▶ Locating ─▶ Paging ─▶ Settling ─▶ Merging ─▶ reply
//!    └──── a cursor ───────────────────────────────┘  └─▶ Measuring
//! ```
//! The leaders choose the points for `0`, `$` and a scan independently, so a transaction may lie partly before them. They also name a
//! frontier that includes all such transactions. The consumer starts after the last share of any of those. For `0`, it also starts after
//! every transaction with a retired group whose log is gone.

mod answers;
mod parking;

use std::sync::Arc;

use keypact_catalog::GroupSet;
use keypact_data::internal::feed::Frontier;
use keypact_protocol::{GroupId, NodeId};
use keypact_resp::{ErrorReply, Value};
use keypact_router::Services;
use keypact_shared::jobs::Lane as JobLane;
use keypact_support::plant::NodeBug;
use keypact_support::sorted::CompactSort;
use keypact_support::units::MS;
use parking::Pace;

use super::cursor::{Cursor, ScanCursor, Text};
use super::lane::LanePhase;
use super::link::Link;
use super::merge::{Merge, Mode};
use super::message::{Ask, Message, Question, Start, Subject, frontier_of, ids_of};
use super::output::{Header, Label, Output};
use super::plan::{Beginning, Plan};
use super::questions::Questions;
use super::request::{Options, Origin, Selection, gap};
use super::shared_reads::ParkedConsumers;
use super::{SECOND_NS, consumers, info, tag};

/// A waiting consumer asks again this often, in case a message was lost.
const POLL_NS: u64 = SECOND_NS;
/// The same while a partition is fenced.
const MOVING_POLL_NS: u64 = 20 * MS;
/// How often it looks whether the catalog is confirmed.
const CONFIRM_NS: u64 = 2 * MS;
/// The first read of a call assumes records of this size, and each further one of the same log is twice as large.
const RECORD_BYTES: usize = 192;
const READ_BYTES_MIN: usize = 1 << 10;
/// For all logs together.
const READ_BYTES_MAX: usize = 2 << 20;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Purpose {
    Read,
    Scan,
    /// Unless it is strict, it wakes no idle group, and may miss the latest changes.
    Lag {
        is_strict: bool,
    },
    /// Finds the cursor that the origin stands for.
    Resolve,
    /// Lists the keyspaces, once the catalog is confirmed.
    Describe,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Lag {
    pub(super) bytes: u64,
    /// 0 only if `bytes` is, whatever the clocks say.
    pub(super) age_ms: u64,
    /// No leader has an unread record, or will make one, with an earlier time.
    pub(super) complete_ms: u64,
    pub(super) has_unread_closed_feed: bool,
}

/// The result of a task, by its purpose.
pub(super) enum Finished {
    Reply(Value),
    Lag(Lag),
    Cursor(Cursor),
}

impl Finished {
    pub(super) fn of_read(cx: &Services<'_>, cursor: &Cursor, transactions: Vec<Value>) -> Finished {
        Finished::Reply(Value::Array(vec![Value::bulk(cursor.to_text(cx)), Value::Array(transactions)]))
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Phase {
    Planning,
    Locating,
    Paging,
    Settling,
    Merging,
    Measuring,
}

/// What a phase has come to. `None` means that it waits.
type Step = Result<Option<Finished>, ErrorReply>;

pub(super) struct Task {
    id: u64,
    purpose: Purpose,
    selection: Selection,
    origin: Origin,
    options: Options,
    phase: Phase,
    /// `None` while planning, and while a job has it.
    merge: Option<Box<Merge>>,
    /// The logs that have changed while a job has the merge; `None` without a job.
    changed_in_job: Option<Vec<GroupId>>,
    /// Whether the merge has had input since it last ran.
    is_dirty: bool,
    questions: Questions,
    frontier: Frontier,
    scan: Option<ScanCursor>,
    /// The keyspaces of an abandoned scan, which the reply must flush first.
    rescanned: Vec<Label>,
    failure: Option<ErrorReply>,
    arrived_ns: u64,
    arrived_ms: u64,
    /// When it last advanced, or began to wait for a leader after it was caught up.
    progress_ns: u64,
    poll_ns: u64,
    /// Only a shared read has one.
    pace: Option<Pace>,
}

impl Task {
    pub(super) fn new(
        cx: &Services<'_>,
        id: u64,
        purpose: Purpose,
        selection: Selection,
        origin: Origin,
        options: Options,
    ) -> Task {
        Task {
            id,
            purpose,
            selection,
            origin,
            options,
            phase: Phase::Planning,
            merge: None,
            changed_in_job: None,
            is_dirty: false,
            questions: Questions::default(),
            frontier: Frontier::default(),
            scan: None,
            rescanned: Vec::new(),
            failure: None,
            arrived_ns: cx.now_ns(),
            arrived_ms: cx.wall_ms(),
            progress_ns: cx.now_ns(),
            poll_ns: cx.now_ns() + POLL_NS,
            pace: None,
        }
    }

    /// Whether a job has its merge. Its answers must wait until that returns.
    pub(super) fn is_in_job(&self) -> bool {
        self.changed_in_job.is_some()
    }

    /// The logs from which it awaits an answer.
    pub(super) fn asked_logs(&self) -> impl Iterator<Item = GroupId> {
        self.questions.logs()
    }

    /// Does what can be done. Returns its result, or `None` if it waits. A shared read needs its parked consumers.
    pub(super) fn advance(
        &mut self,
        cx: &mut Services<'_>,
        link: &mut Link,
        parked_consumers: Option<&Arc<ParkedConsumers>>,
    ) -> Option<Result<Finished, ErrorReply>> {
        if self.is_in_job() {
            return None;
        }
        if self.failure.is_none()
            && self.merge.as_ref().is_some_and(|it| it.plan.catalog.revision() != cx.catalog().revision())
        {
            if self.has_changes() {
                return Some(Ok(self.read_reply(cx)));
            }
            self.start_over(cx, link);
        }
        let step = loop {
            let phase = self.phase;
            let step = match (self.failure.take(), phase) {
                (Some(failure), _) => Err(failure),
                (_, Phase::Planning) => self.plan(cx, link),
                (_, Phase::Merging) => self.merge(cx, link, parked_consumers),
                (_, Phase::Paging) => self.page(cx, link),
                _ if !self.questions.is_empty() => Ok(None),
                (_, Phase::Locating) => self.located(cx, link),
                (_, Phase::Settling) => self.enter(Phase::Merging),
                (_, Phase::Measuring) => Ok(Some(Finished::Lag(self.lag()))),
            };
            let step = step.or_else(|error| self.rescan_after_flush(cx, link, error));
            if self.phase == phase || !matches!(step, Ok(None)) {
                break step;
            }
        };
        match step.transpose().or_else(|| self.time_out(cx).map(Err)) {
            // The next call meets the error again, if it lasts.
            Some(Err(_)) if self.has_changes() => Some(Ok(self.read_reply(cx))),
            Some(Err(error)) if self.phase == Phase::Locating => {
                self.abandon_scan(cx, link);
                Some(Err(error))
            }
            Some(result) => Some(result),
            None => {
                self.questions.send_due(cx, link);
                self.follow_lateness().then(|| self.advance(cx, link, parked_consumers))?
            }
        }
    }

    /// When it must be advanced without any input.
    pub(super) fn wake_ns(&self, cx: &Services<'_>) -> u64 {
        match self.phase {
            _ if self.is_in_job() => u64::MAX,
            Phase::Planning => cx.now_ns() + CONFIRM_NS,
            _ => {
                let block_ns = self.block_end_ns().filter(|end_ns| cx.now_ns() < *end_ns).unwrap_or(u64::MAX);
                // Only the merge polls, and moves that time on.
                let poll_ns = if self.phase == Phase::Merging { self.poll_ns } else { u64::MAX };
                let others_ns = self.questions.due_ns.min(poll_ns).min(self.deadline_ns(cx));
                let others_ns = self.pace.and_then(Pace::resume_ns).map_or(others_ns, |it| it.min(others_ns));
                block_ns.min(others_ns.max(cx.now_ns() + 1))
            }
        }
    }

    pub(super) fn may_block(&self) -> bool {
        self.options.block_ms.is_some()
    }

    /// Lets it reply as soon as it has caught up.
    pub(super) fn end_block(&mut self) {
        self.options.block_ms = None;
    }

    pub(super) fn block_end_ns(&self) -> Option<u64> {
        let end_ns =
            |ms: u64| if ms == 0 { u64::MAX } else { self.arrived_ns.saturating_add(ms.saturating_mul(MS)) };
        self.options.block_ms.map(end_ns)
    }

    pub(super) fn is_block_over(&self, cx: &Services<'_>) -> bool {
        self.block_end_ns().is_none_or(|end_ns| cx.now_ns() >= end_ns)
    }

    fn is_idle(&self) -> bool {
        self.phase == Phase::Merging
            && self.questions.is_empty()
            && self.merge.as_ref().is_some_and(|it| it.is_caught_up())
    }

    fn deadline_ns(&self, cx: &Services<'_>) -> u64 {
        if self.is_idle() { u64::MAX } else { self.progress_ns + cx.options().config.hold_ms * MS }
    }

    fn time_out(&mut self, cx: &mut Services<'_>) -> Option<ErrorReply> {
        if self.is_in_job() || self.questions.is_receiving(cx) {
            self.progress_ns = cx.now_ns();
        }
        if cx.now_ns() < self.deadline_ns(cx) {
            return None;
        }
        let scanning =
            self.scan.as_ref().and_then(|scan| scan.parts.last()).filter(|_| self.phase == Phase::Paging);
        if let Some((_, NodeId(node))) =
            scanning.filter(|(_, node)| *node != cx.id() && !cx.peers().is_alive(*node))
        {
            return Some(gap(format_args!("node {node}, which this scan reads from, is unreachable")));
        }
        if let Some(Value::Error(error)) =
            self.questions.leaderless(cx).map(|group| cx.no_leader_error(group))
        {
            return Some(error);
        }
        let reason = match cx.is_removed() {
            true => "this node was removed from the cluster; repeat the call at another node",
            false => {
                "the feed waits for a leader, for a transaction in doubt or for a keyspace change; repeat the call"
            }
        };
        Some(ErrorReply::fixed("TRYAGAIN", reason))
    }

    /// Tells the merge which logs not to wait for. Returns whether that is news.
    fn follow_lateness(&mut self) -> bool {
        let Some(merge) = self.merge.as_mut().filter(|_| self.phase == Phase::Merging) else { return false };
        let mut is_news = false;
        for log in self.questions.late() {
            let Some(index) = merge.plan.index_of(log) else { continue };
            is_news |= !merge.plan.lanes[index].is_late;
            merge.plan.lanes[index].is_late = true;
        }
        self.is_dirty |= is_news;
        is_news
    }

    fn has_changes(&self) -> bool {
        self.purpose == Purpose::Read
            && self.merge.as_ref().is_some_and(|merge| !merge.output.items.is_empty())
    }

    fn enter(&mut self, phase: Phase) -> Step {
        self.phase = phase;
        self.is_dirty = true;
        Ok(None)
    }

    /// Plans again, from where a read has come, or else from the call's origin. It has no changes to deliver.
    fn start_over(&mut self, cx: &Services<'_>, link: &mut Link) {
        if self.phase == Phase::Locating {
            self.abandon_scan(cx, link);
        }
        if self.is_idle() {
            self.progress_ns = cx.now_ns();
        }
        if let Some(merge) =
            self.merge.take().filter(|it| it.mode == Mode::Reading && self.purpose != Purpose::Scan)
        {
            self.origin = Origin::At(merge.plan.cursor());
        }
        self.phase = Phase::Planning;
        self.questions = Questions::default();
        self.frontier = Frontier::default();
        self.scan = None;
    }

    /// A flush may lie before a scan's start in some partitions and after it in others. No change can delete the keys of only those
    /// others, so the consumer's copy is emptied and a new scan follows. Any other failure stands.
    fn rescan_after_flush(&mut self, cx: &Services<'_>, link: &mut Link, failure: ErrorReply) -> Step {
        let merge = self.merge.as_ref().filter(|it| it.has_partial_flush && self.purpose == Purpose::Scan);
        self.rescanned = merge.ok_or(failure)?.plan.keyspaces.iter().map(|it| it.label.clone()).collect();
        self.start_over(cx, link);
        self.origin = Origin::NewScan;
        self.progress_ns = cx.now_ns();
        Ok(None)
    }

    /// Releases the scan that this call has begun, and whose cursor no client has.
    pub(super) fn abandon_scan(&mut self, cx: &Services<'_>, link: &mut Link) {
        if let Some(scan) = self.scan.take().filter(|_| self.phase == Phase::Locating) {
            link.broadcast(cx, &Message::Lease { scan: scan.scan, first: GroupId(u64::MAX), is_open: false });
        }
    }

    /// Whether the catalog has every change that preceded the call. If not, it soon will.
    fn confirm_catalog(&self, cx: &mut Services<'_>) -> bool {
        let is_confirmed = cx.leases().catalog_confirmed_ns() >= Some(self.arrived_ns);
        if !is_confirmed {
            cx.confirm_catalog();
        }
        is_confirmed
    }

    fn plan(&mut self, cx: &mut Services<'_>, link: &mut Link) -> Step {
        if self.purpose == Purpose::Describe {
            return Ok(self.confirm_catalog(cx).then(|| Finished::Reply(info(cx, true))));
        }
        if let Origin::Consumer(name) = &self.origin {
            if !self.confirm_catalog(cx) {
                return Ok(None);
            }
            self.origin = Origin::At(consumers::stored_cursor(cx, &self.selection, name)?);
        }
        let (beginning, mode) = match &self.origin {
            Origin::Oldest => (Beginning::Earliest, Mode::Skipping),
            Origin::Now => (Beginning::Latest, Mode::Skipping),
            Origin::NewScan => (Beginning::Latest, Mode::Completing),
            Origin::Scan(scan) => (Beginning::At(&scan.cursor), Mode::Completing),
            Origin::At(cursor) => (Beginning::At(cursor), Mode::Reading),
            Origin::Consumer(_) => unreachable!("replaced by its cursor"),
        };
        let plan = match Plan::new(cx.catalog(), &self.selection, beginning) {
            // The cursor, or the keyspace, may come from a node that is ahead of this one.
            Err(_) if !self.confirm_catalog(cx) => return Ok(None),
            plan => plan?,
        };
        let mut output =
            Output::new(self.options.filter.clone(), self.options.count, self.purpose == Purpose::Scan);
        for label in &self.rescanned {
            output.add_scan_flush(&Header::of_scan(cx.wall_ms()), label);
        }
        self.merge = Some(Box::new(Merge::new(plan, output, mode)));
        let start = match (&self.origin, self.purpose) {
            (Origin::Scan(scan), _) => {
                self.frontier = frontier_of(&scan.frontier);
                self.scan = Some(scan.clone());
                self.renew_scan(cx, link);
                return self.enter(Phase::Paging);
            }
            (Origin::At(cursor), Purpose::Resolve) => return Ok(Some(Finished::Cursor(cursor.clone()))),
            (Origin::At(_), Purpose::Lag { .. }) => None,
            (Origin::At(_), _) => return self.enter(Phase::Merging),
            (Origin::Oldest, _) => Some(Start::Oldest),
            _ => Some(Start::Now { scan: (self.purpose == Purpose::Scan).then(|| link.next_number(cx)) }),
        };
        if let Some(Start::Now { scan: Some(scan) }) = start {
            self.scan = Some(ScanCursor {
                scan,
                parts: Vec::new(),
                page: 0,
                cursor: Cursor::default(),
                frontier: Vec::new(),
            });
        }
        (0..self.planned().plan.lanes.len()).for_each(|lane| self.read(cx, link, lane, start));
        self.enter(if start.is_some() { Phase::Locating } else { Phase::Measuring })
    }

    fn planned(&mut self) -> &mut Merge {
        self.merge.as_mut().expect("after planning, only a job takes the merge away")
    }

    fn ask(
        &mut self,
        cx: &Services<'_>,
        link: &mut Link,
        lane: usize,
        question: Question,
        node: Option<NodeId>,
    ) {
        if self.is_idle() {
            self.progress_ns = cx.now_ns();
        }
        let task = self.id;
        let is_strict = self.purpose != Purpose::Lag { is_strict: false };
        let plan = &self.planned().plan;
        let log = plan.lanes[lane].group;
        let revision = plan.catalog.revision();
        let lineage = plan.keyspace_of(lane).lineage;
        let subject = Subject { number: link.next_number(cx), task, log };
        self.questions.push(Ask { subject, keeper: log, revision, lineage, is_strict, question }, node);
    }

    /// Asks for a lane's next records, or for those from a start that its leader chooses.
    fn read(&mut self, cx: &Services<'_>, link: &mut Link, index: usize, start: Option<Start>) {
        let wanted_bytes = self.options.count * RECORD_BYTES;
        let is_merging = self.phase == Phase::Merging;
        let lanes = &mut self.planned().plan.lanes;
        let count = lanes.len();
        let lane = &mut lanes[index];
        let largest = (READ_BYTES_MAX / count).max(16 * READ_BYTES_MIN);
        if is_merging || matches!(start, Some(Start::Oldest)) {
            lane.read_bytes = (2 * lane.read_bytes).max(wanted_bytes / count).clamp(READ_BYTES_MIN, largest);
        }
        lane.is_stale = false;
        let start = start.unwrap_or(Start::At(lane.place()));
        let fences = lane.fences.iter().map(|it| it.0).collect();
        let question = Question::Read { start, max_bytes: lane.read_bytes, fences };
        self.ask(cx, link, index, question, None);
    }

    fn located(&mut self, cx: &Services<'_>, link: &mut Link) -> Step {
        let cursor = self.planned().plan.cursor();
        let frontier = ids_of(&self.frontier);
        let Some(scan) = &mut self.scan else { return self.settle(cx, link) };
        scan.cursor = cursor;
        scan.frontier = frontier;
        scan.parts.compact_sort_by(|a, b| b.cmp(a));
        self.origin = Origin::Scan(scan.clone());
        self.renew_scan(cx, link);
        self.enter(Phase::Paging)
    }

    fn settle(&mut self, cx: &Services<'_>, link: &mut Link) -> Step {
        let frontier = ids_of(&self.frontier);
        let count = self.planned().plan.lanes.len();
        let unreadable = match self.origin {
            Origin::Oldest => self.planned().plan.unreadable_groups(),
            _ => GroupSet::default(),
        };
        let may_cut = count > 1 && !(frontier.is_empty() && unreadable.is_empty());
        for lane in (0..count).filter(|_| may_cut) {
            let from = self.planned().plan.lanes[lane].place();
            let question =
                Question::Settle { frontier: frontier.clone(), unreadable: unreadable.clone(), from };
            self.ask(cx, link, lane, question, None);
        }
        self.enter(Phase::Settling)
    }

    /// The parts from this call's origin on must stay, so that it can be repeated.
    fn renew_scan(&self, cx: &Services<'_>, link: &mut Link) {
        if let (Origin::Scan(origin), Some(scan)) = (&self.origin, &self.scan) {
            let first = origin.parts.last().map_or(GroupId(u64::MAX), |(group, _)| *group);
            link.broadcast(cx, &Message::Lease { scan: scan.scan, first, is_open: !scan.parts.is_empty() });
        }
    }

    /// Takes one page of each part, and goes on to the next part only after a last page.
    fn page(&mut self, cx: &Services<'_>, link: &mut Link) -> Step {
        let (Some(scan), Origin::Scan(origin)) = (&self.scan, &self.origin) else {
            unreachable!("only a scan has pages")
        };
        if !self.questions.is_empty() {
            return Ok(None);
        }
        let Some(&(group, node)) = scan.parts.last() else {
            self.renew_scan(cx, link);
            return self.settle(cx, link);
        };
        let has_unfinished_part =
            scan.page > 0 && (scan.page, scan.parts.len()) != (origin.page, origin.parts.len());
        let count = self.options.count;
        let pattern = self.options.filter.pattern.as_ref().map(|it| it.to_vec());
        let question = Question::Page { scan: scan.scan, number: scan.page, count, pattern };
        if has_unfinished_part || self.planned().output.is_full() {
            return Ok(Some(self.scan_reply(cx)));
        }
        let lane = self
            .planned()
            .plan
            .index_of(group)
            .ok_or_else(|| gap("the scan does not match the partitions"))?;
        self.ask(cx, link, lane, question, Some(node));
        Ok(None)
    }

    fn merge(
        &mut self,
        cx: &mut Services<'_>,
        link: &mut Link,
        parked_consumers: Option<&Arc<ParkedConsumers>>,
    ) -> Step {
        let is_idle = self.is_idle();
        if cx.now_ns() >= self.poll_ns {
            self.poll_ns = cx.now_ns() + POLL_NS;
            self.planned().plan.lanes.iter_mut().for_each(|lane| lane.mark_stale());
            self.is_dirty = true;
        }
        self.progress_ns = if is_idle { cx.now_ns() } else { self.progress_ns };
        while self.is_dirty {
            self.is_dirty = false;
            let mut merge = self.merge.take().expect("no job has it");
            let id = self.id;
            merge.parked_consumers = parked_consumers.cloned();
            let cost_ns = merge.cost_ns();
            if !cx.jobs_mut().admit_inline(cost_ns) {
                self.changed_in_job = Some(Vec::new());
                cx.submit_job(tag::MERGE, JobLane::Payloads, cost_ns, move || (id, Ran::of(merge)));
                return Ok(None);
            }
            self.on_merged(cx, Ran::of(merge));
            self.failure.take().map_or(Ok(()), Err)?;
        }
        let is_over = self.is_block_over(cx);
        let has_changes = self.has_changes();
        let merge = self.merge.as_ref().expect("no job has it");
        let has_started = merge.mode == Mode::Reading;
        let is_full = merge.output.is_full();
        let is_caught_up = merge.is_caught_up();
        match self.purpose {
            Purpose::Scan if has_started || is_full => return Ok(Some(self.scan_reply(cx))),
            Purpose::Lag { .. } | Purpose::Resolve if has_started => {
                self.start_over(cx, link);
                return Ok(None);
            }
            Purpose::Read if is_full || (is_caught_up && (has_changes || is_over)) => {
                return Ok(Some(self.read_reply(cx)));
            }
            _ => self.ask_for_merge(cx, link),
        }
        Ok((has_changes && self.questions.are_all_late()).then(|| self.read_reply(cx)))
    }

    fn ask_for_merge(&mut self, cx: &Services<'_>, link: &mut Link) {
        if self.must_pause(cx.now_ns()) {
            return;
        }
        for index in 0..self.planned().plan.lanes.len() {
            let lane = &self.merge.as_ref().expect("no job has it").plan.lanes[index];
            match lane.wanted.filter(|id| lane.state == LanePhase::Active && !lane.lookups.contains_key(id)) {
                _ if self.questions.has(lane.group) => {}
                Some(id) if !lane.is_starved() => {
                    self.ask(cx, link, index, Question::Find { id: id.into(), from: lane.place() }, None)
                }
                _ if lane.wants_records() => self.read(cx, link, index, None),
                _ => {}
            }
        }
    }

    fn read_reply(&mut self, cx: &Services<'_>) -> Finished {
        let Merge { plan, output, .. } = self.planned();
        Finished::of_read(cx, &plan.cursor(), core::mem::take(&mut output.items))
    }

    fn scan_reply(&mut self, cx: &Services<'_>) -> Finished {
        let scan = self.scan.take().expect("a scan has its cursor");
        let Merge { plan, output, mode, .. } = self.planned();
        let (next, cursor) = match mode {
            Mode::Reading => (Value::bulk("0"), Value::bulk(plan.cursor().to_text(cx))),
            _ => (Value::bulk(ScanCursor { cursor: plan.cursor(), ..scan }.to_text(cx)), Value::Null),
        };
        Finished::Reply(Value::Array(vec![next, Value::Array(core::mem::take(&mut output.items)), cursor]))
    }

    fn lag(&mut self) -> Lag {
        let now_ms = self.arrived_ms;
        let plan = &self.planned().plan;
        let mut lag = Lag { complete_ms: now_ms, ..Lag::default() };
        for lane in &plan.lanes {
            let time_ms = lane.next_time_ms.unwrap_or(now_ms);
            let bytes = lane.end.unwrap_or(0).saturating_sub(lane.position());
            lag.complete_ms = lag.complete_ms.min(time_ms);
            if bytes > 0 {
                let keyspace = plan.catalog.keyspace(plan.keyspaces[lane.keyspace].id);
                lag.has_unread_closed_feed |= keyspace.is_some_and(|it| it.is_closed());
                let least_ms = u64::from(!NodeBug::LagByClock.is_planted());
                lag.age_ms = lag.age_ms.max(now_ms.saturating_sub(time_ms)).max(least_ms);
                lag.bytes += bytes;
            }
        }
        lag
    }
}

/// A merge that has run, on the main thread or in a job.
pub(super) struct Ran {
    merge: Box<Merge>,
    result: Result<(), ErrorReply>,
    has_advanced: bool,
    /// It has stopped at the consumer's start.
    has_started: bool,
}

impl Ran {
    fn of(mut merge: Box<Merge>) -> Ran {
        let steps = merge.steps;
        let mode = merge.mode;
        let result = merge.run();
        merge.parked_consumers = None;
        Ran { result, has_advanced: merge.steps > steps, has_started: merge.mode != mode, merge }
    }
}
