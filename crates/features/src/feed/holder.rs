//! Answers consumers' questions from the logs of the partitions that this node leads.

use bytes::Bytes;
use keypact_catalog::Feature;
use keypact_coordination::two_phase_commit::TransactionId;
use keypact_data::Partition;
use keypact_data::internal::feed::{Log, Point};
use keypact_data::internal::spill::{Block, PinnedBlock};
use keypact_protocol::{Bug, GroupId, NodeId};
use keypact_resp::Value;
use keypact_router::Services;
use keypact_shared::env::notices::{Notice, Outcome};
use keypact_shared::jobs::{Lane, Output};
use keypact_shared::peers::inquiry::Outstanding;
use keypact_support::sorted::{SortedMap, SortedSet};

use super::history::{Chain, History, Obstacle};
use super::link::Link;
use super::message::{Answer, Ask, Message, Place, Question, Start, Subject, Window, frontier_of, ids_of};
use super::retention::{Anchor, Loaded, Retention};
use super::scans::Scans;
use super::tag;

/// Further questions are dropped, and their consumers ask again.
const WAITING_MAX: usize = 65_536;
/// A read of the oldest records loads this much more, because writes trim the log while the job runs.
const TRIMMED_MEANWHILE_BYTES: u64 = 512 << 10;

type Reply = Result<(Answer, Vec<Bytes>), Obstacle>;

/// A question that waits for a read barrier, for its partition, for segments from disk, or for the allowance for background work.
struct Waiting {
    from: NodeId,
    ask: Box<Ask>,
    loaded: Loaded,
    /// The segments of the log itself that were read from spill files.
    pinned: Vec<PinnedBlock>,
}

#[derive(Default)]
pub(super) struct Holder {
    /// By tag, and the same as a set.
    waiting: Outstanding<Waiting>,
    subjects: SortedSet<(NodeId, Subject)>,
    /// Those that wait for the allowance, by the time at which they continue.
    paused: SortedSet<(u64, u64)>,
    /// The nodes to tell when a group's log grows.
    watchers: SortedMap<GroupId, SortedSet<NodeId>>,
    pub(super) scans: Scans,
    pub(super) retention: Retention,
}

/// `None` for a retired log of which the partition has no copy.
fn log_of<'a>(partition: &'a Partition, ask: &Ask) -> Result<Option<&'a Log>, Answer> {
    match ask.keeper == ask.subject.log {
        true => partition.feed().log().map(Some).ok_or(Answer::NotYet),
        false => Ok(partition.feed().archived_log(ask.subject.log)),
    }
}

/// The earliest time that the log's next record can have. An earlier release would take it for that of an unread record.
fn next_time_ms(cx: &Services<'_>, ask: &Ask) -> Option<u64> {
    let offset_ms = cx.partition(ask.keeper)?.clock_offset_ms();
    let is_told = ask.keeper == ask.subject.log && cx.catalog().supports(Feature::FeedTimes);
    is_told.then(|| cx.group_wall_ms(ask.keeper).saturating_sub(offset_ms))
}

impl Holder {
    pub(super) fn ask(&mut self, cx: &mut Services<'_>, link: &mut Link, from: NodeId, ask: Box<Ask>) {
        let group = ask.keeper;
        let subject = ask.subject;
        // A scan stays with the replica that began it.
        let is_page = matches!(ask.question, Question::Page { .. });
        let resume_ns =
            if let Question::Page { scan, .. } = ask.question { self.scans.resume_ns(scan) } else { 0 };
        if !is_page && !cx.leads(group) {
            let leader = cx.view(group).and_then(|view| view.leader);
            return link.send(from, Message::Answer(subject, Answer::Elsewhere(leader)), Vec::new());
        }
        let needs_barrier = ask.is_strict && !is_page;
        let waiting = Waiting { from, ask, loaded: Loaded::new(), pinned: Vec::new() };
        if cx.now_ns() < resume_ns {
            let paused = self.wait(waiting).map(|tag| (resume_ns, tag));
            self.paused.extend(paused);
            return cx.set_timer_no_later(tag::PAUSES, resume_ns);
        }
        if cx.is_lent(group) {
            link.send(from, Message::Answer(subject, Answer::Working), Vec::new());
        } else if !needs_barrier {
            return self.answer(cx, link, waiting);
        }
        match self.wait(waiting) {
            Some(tag) if needs_barrier => cx.read_barrier(group, tag),
            Some(tag) => self.resume(cx, link, group, tag, Outcome::Applied(Value::ok())),
            None => {}
        }
    }

    /// Returns its tag, unless too many wait or it repeats one of them.
    fn wait(&mut self, waiting: Waiting) -> Option<u64> {
        // The limit comes first, because a subject is recorded only for a question that waits.
        if self.waiting.len() >= WAITING_MAX {
            return None;
        }
        let is_new = self.subjects.insert((waiting.from, waiting.ask.subject));
        if !is_new {
            return None;
        }
        Some(self.waiting.begin(waiting))
    }

    /// Continues with the scans whose pause has ended.
    pub(super) fn resume_paused(&mut self, cx: &mut Services<'_>, link: &mut Link) {
        let ended: Vec<_> = self.paused.extract_if(..(cx.now_ns() + 1, 0), |_| true).collect();
        for (_, tag) in ended {
            if let Some(group) = self.waiting.get_mut(tag).map(|waiting| waiting.ask.keeper) {
                self.resume(cx, link, group, tag, Outcome::Applied(Value::ok()));
            }
        }
        if let Some((at_ns, _)) = self.paused.first() {
            cx.set_timer(tag::PAUSES, *at_ns);
        }
    }

    /// Continues with the questions whose segments have been loaded.
    pub(super) fn resume_loaded(&mut self, cx: &mut Services<'_>, link: &mut Link) {
        for (tag, loaded) in self.retention.take_finished() {
            let Some(waiting) = self.waiting.get_mut(tag) else { continue };
            let group = waiting.ask.keeper;
            let may_answer = !loaded.is_empty() && cx.leads(group);
            waiting.loaded.extend(loaded);
            self.resume(
                cx,
                link,
                group,
                tag,
                if may_answer { Outcome::Applied(Value::ok()) } else { Outcome::NotApplied },
            );
        }
    }

    /// Has a job read the log's segments between two positions.
    fn pin(&mut self, cx: &mut Services<'_>, mut waiting: Waiting, start: u64, mut end: u64) {
        if matches!(waiting.ask.question, Question::Read { start: Start::Oldest, .. }) {
            waiting.pinned.clear();
            end += TRIMMED_MEANWHILE_BYTES;
        }
        let log =
            cx.partition(waiting.ask.keeper).and_then(|partition| log_of(partition, &waiting.ask).ok()?);
        let blocks = log.expect("the log has just asked for them").blocks_between(start, end);
        let Some(question) = self.wait(waiting) else { return };
        cx.submit_job(tag::PINS, Lane::ReadAhead, end - start, move || {
            (question, blocks.iter().filter_map(Block::pin).collect::<Vec<_>>())
        });
    }

    /// Continues with the question of such a job.
    pub(super) fn resume_pinned(&mut self, cx: &mut Services<'_>, link: &mut Link, output: Output) {
        let (question, pinned): (u64, Vec<PinnedBlock>) = output.take();
        let Some(waiting) = self.waiting.get_mut(question) else { return };
        waiting.pinned.extend(pinned);
        let group = waiting.ask.keeper;
        let outcome = if cx.leads(group) { Outcome::Applied(Value::ok()) } else { Outcome::NotApplied };
        self.resume(cx, link, group, question, outcome);
    }

    /// Continues with a question whose read barrier has ended, once the partition is here.
    pub(super) fn resume(
        &mut self,
        cx: &mut Services<'_>,
        link: &mut Link,
        group: GroupId,
        tag: u64,
        outcome: Outcome,
    ) {
        if cx.is_lent(group) {
            return cx.postpone(group, Notice::Done { group, tag, outcome });
        }
        let Some(waiting) = self.waiting.end(tag) else { return };
        self.subjects.remove(&(waiting.from, waiting.ask.subject));
        match outcome {
            Outcome::Applied(_) => self.answer(cx, link, waiting),
            _ => link.send(waiting.from, Message::Answer(waiting.ask.subject, Answer::NotYet), Vec::new()),
        }
    }

    fn answer(&mut self, cx: &mut Services<'_>, link: &mut Link, waiting: Waiting) {
        let (answer, payload) = match self.decide(cx, link, &waiting.ask, &waiting.loaded) {
            Ok(reply) => reply,
            Err(Obstacle::Refusal(refusal)) => (refusal, Vec::new()),
            Err(Obstacle::Unloaded(ends)) if self.retention.has_capacity() => {
                let log = waiting.ask.subject.log;
                return self
                    .wait(waiting)
                    .into_iter()
                    .for_each(|tag| self.retention.load(cx, link, tag, log, &ends));
            }
            Err(Obstacle::Spilled(start, end)) => return self.pin(cx, waiting, start, end),
            Err(Obstacle::Unloaded(_)) => (Answer::NotYet, Vec::new()),
        };
        let Waiting { from, ask, .. } = waiting;
        if ask.is_strict
            && ask.keeper == ask.subject.log
            && matches!(answer, Answer::Window(_) | Answer::Undecided)
        {
            self.watchers.entry(ask.keeper).or_default().insert(from);
            if let Some(replica) = cx.replica_mut(ask.keeper) {
                replica.change_feed.watch(replica.core);
            }
        }
        link.send(from, Message::Answer(ask.subject, answer), payload);
    }

    /// If the consumer is behind the records in memory: its position, and the end of the chain of segments that it needs first.
    fn locate_chain(
        &mut self,
        cx: &mut Services<'_>,
        link: &mut Link,
        ask: &Ask,
    ) -> Result<Option<(u64, Point)>, Answer> {
        let group = ask.subject.log;
        let log = log_of(cx.partition(ask.keeper).ok_or(Answer::NotYet)?, ask)?;
        let Some(position) = ask.question.retained_position() else { return Ok(None) };
        let anchor = match log.map(Log::first) {
            Some(first) if position >= first.position => return Ok(None),
            Some(first) => first.into(),
            None => Anchor::Fence(cx.catalog().topology().final_fence_epoch(group).ok_or(Answer::Trimmed)?),
        };
        match self.retention.locate(cx, link, group, position, anchor) {
            // The log in memory refuses the question itself.
            Err(Answer::Trimmed) => Ok(None),
            located => located.map(|end| Some((position, end))),
        }
    }

    fn decide(&mut self, cx: &mut Services<'_>, link: &mut Link, ask: &Ask, loaded: &Loaded) -> Reply {
        if let Question::Page { scan, number, count, pattern } = &ask.question {
            if let Some(damage) = cx.partition(ask.keeper).and_then(|it| it.walks().feed_scan_damage(*scan)) {
                return Err(Answer::Damaged(damage.to_string()).into());
            }
            let page = self.scans.page(cx, (*scan, ask.keeper), *number, *count, pattern.as_deref());
            return page
                .map(|page| (Answer::Page { is_last: page.is_last }, vec![page.changes]))
                .ok_or(Answer::Trimmed.into());
        }
        if cx.catalog().revision() < ask.lineage[1] {
            return Err(Answer::NotYet.into());
        }
        let is_moving = ask.keeper == ask.subject.log && cx.may_have_moved_since(ask.keeper, ask.revision);
        let start = self.begin_read(cx, ask, is_moving)?;
        let chain = self.locate_chain(cx, link, ask)?;
        let chain = chain.map(|(position, end)| Chain {
            index: self.retention.index(ask.subject.log),
            loaded,
            position,
            end,
        });
        let partition = cx.partition(ask.keeper).ok_or(Answer::NotYet)?;
        let history = History { log: log_of(partition, ask)?, chain };
        let is_own = ask.keeper == ask.subject.log;
        let mut undecided = undecided_in(partition).filter(|_| is_own);
        match &ask.question {
            Question::Find { id, from } => {
                history.check(*from)?;
                Ok(match history.find((*id).into(), from.position)? {
                    Some((position, record)) => (Answer::Found { position }, vec![record]),
                    None if undecided.any(|(other, _)| other == (*id).into()) => {
                        (Answer::Undecided, Vec::new())
                    }
                    None => (Answer::Absent, Vec::new()),
                })
            }
            Question::Settle { frontier, unreadable, from } => {
                // Otherwise a share that follows the consumer's start may be gone.
                history.check(*from)?;
                let frontier = frontier_of(frontier);
                let is_unreadable = |group: &GroupId| unreadable.contains(*group);
                if undecided.any(|(id, groups)| frontier.contains(id) || groups.iter().any(is_unreadable)) {
                    return Err(Answer::NotYet.into());
                }
                let after_unreadable = history.log.map_or(0, |log| log.end_of_shares_with(is_unreadable));
                let position = history.end_of_shares(&frontier)?.max(after_unreadable);
                Ok((Answer::Settled { position, is_moving }, Vec::new()))
            }
            Question::Read { start: wanted, max_bytes, fences } => {
                let fences = fences.iter().map(|epoch| history.fence_position(*epoch)).collect();
                let end = history.end_position();
                let time_ms = None;
                let frontier = Vec::new();
                let start = start.or(history.log.map(Log::end)).unwrap_or_default();
                let mut window = Window { start, end, time_ms, is_moving, fences, frontier, floor: 0 };
                choose_start(&mut window, &history, ask, *wanted, undecided.map(|(id, _)| id))?;
                window.time_ms = history.time_at(window.start.position).or_else(|| next_time_ms(cx, ask));
                if *max_bytes == 0 {
                    let share_ms = earliest_share_ms(cx, ask, history.log, window.start.position);
                    window.time_ms = window.time_ms.map(|time_ms| time_ms.min(share_ms));
                }
                let records = history.read(window.start.position, *max_bytes)?;
                Ok((Answer::Window(Box::new(window)), records))
            }
            Question::Page { .. } => unreachable!("answered above"),
        }
    }

    /// Checks that a new reader can start now. If it wants a scan, opens that and returns its place in the log.
    fn begin_read(
        &mut self,
        cx: &mut Services<'_>,
        ask: &Ask,
        is_moving: bool,
    ) -> Result<Option<Point>, Answer> {
        match ask.question {
            Question::Read { start: Start::At(_), .. } => Ok(None),
            Question::Read { .. } if lacks_setting(cx, ask.keeper) => Err(Answer::NotYet),
            Question::Read { start: Start::Now { .. }, .. } if is_moving => Err(Answer::NotYet),
            Question::Read { start: Start::Now { scan: Some(scan) }, .. } => {
                if cx.replica(ask.keeper).is_some_and(|replica| replica.core.has_provisional_deadlines()) {
                    return Err(Answer::NotYet);
                }
                self.scans.open(cx, (scan, ask.keeper), ask.revision).map(Some)
            }
            _ => Ok(None),
        }
    }

    /// Tells the nodes that wait for the group's log.
    pub(super) fn report_change(&mut self, link: &mut Link, group: GroupId) {
        for node in self.watchers.remove(&group).unwrap_or_default() {
            link.send(node, Message::Changed(group), Vec::new());
        }
    }
}

/// Sets where the window's records begin, and what a consumer must know of a start that the leader has chosen. For [`Start::Now`], the
/// window has its start already.
fn choose_start(
    window: &mut Window,
    history: &History<'_>,
    ask: &Ask,
    wanted: Start,
    undecided: impl Iterator<Item = TransactionId>,
) -> Result<(), Obstacle> {
    match (wanted, history.log) {
        // The metrics ask often, and are not worth the load of a segment for its tag.
        (Start::At(place), _) if !ask.is_strict && history.chain.is_some() => {
            window.start = Point { position: place.position, tag: 0 }
        }
        (Start::At(place), _) => window.start = locate(history, place)?,
        (_, None) => return Err(Answer::Trimmed.into()),
        (Start::Oldest, Some(log)) => {
            window.start = log.first();
            window.floor = log.last_fence_position(ask.lineage[0]);
            window.frontier = ids_of(log.dropped_transactions());
        }
        (Start::Now { .. }, Some(log)) => {
            log.check(window.start.position, window.start)?;
            let mut frontier = log.committed_transactions().clone();
            frontier.extend(undecided);
            window.frontier = ids_of(&frontier);
        }
    }
    Ok(())
}

fn locate(history: &History<'_>, place: Place) -> Result<Point, Obstacle> {
    match (history.check(place), history.log) {
        (Err(Obstacle::Refusal(Answer::Trimmed)), Some(log)) if Bug::FeedGapUnnoticed.is_planted() => {
            Ok(log.first())
        }
        (checked, _) => checked.map(|()| Point { position: place.position, tag: 0 }),
    }
}

/// Bounds the times of the shares from `position` on, recorded or not. Their transactions may have been acknowledged already.
fn earliest_share_ms(cx: &Services<'_>, ask: &Ask, log: Option<&Log>, position: u64) -> u64 {
    let partition = cx.partition(ask.keeper).filter(|_| ask.keeper == ask.subject.log);
    let prepared = partition.into_iter().flat_map(|partition| {
        undecided_in(partition).filter_map(|(id, _)| partition.feed().prepared_time_ms(id))
    });
    let log =
        log.filter(|log| position >= log.first().position && log.committed_transactions().ids().len() > 0);
    prepared.chain(log.and_then(|log| log.earliest_time_from(position))).min().unwrap_or(u64::MAX)
}

/// Whether the local replica has yet to apply the option `FEED` as the catalog has it.
fn lacks_setting(cx: &Services<'_>, group: GroupId) -> bool {
    cx.replica(group).is_none_or(|replica| replica.change_feed.lacks_setting(replica.core))
}

/// The transactions that are prepared in the partition, and whose share may yet be recorded, with their participants.
fn undecided_in(partition: &Partition) -> impl Iterator<Item = (TransactionId, &[GroupId])> {
    partition
        .prepared()
        .filter(|prepared| !prepared.is_committed_early())
        .map(|prepared| (prepared.attempt.transaction, &prepared.writers[..]))
}
