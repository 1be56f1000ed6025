//! Answers readers' questions from the logs of the partitions that this node leads.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use keypact_data::Partition;
use keypact_data::internal::feed::{Log, Missing, Point};
use keypact_protocol::{Bug, GroupId, NodeId};

use super::link::Link;
use super::message::{Answer, Ask, Message, Place, Question, Start, Subject, Window, frontier_of, ids_of};
use super::scans::Scans;
use crate::catalog::Feature;
use crate::services::{Outcome, Services};
use crate::session::leads;

/// Further questions are dropped, and their readers ask again.
const WAITING_MAX: usize = 65_536;

type Reply = Result<(Answer, Vec<Bytes>), Answer>;

#[derive(Default)]
pub(super) struct Holder {
    /// The questions that wait for a read barrier or for a partition, by tag, and the same as a set.
    waiting: BTreeMap<u64, (NodeId, Box<Ask>)>,
    subjects: BTreeSet<(NodeId, Subject)>,
    last_tag: u64,
    /// The nodes to tell when a group's log grows.
    watchers: BTreeMap<GroupId, BTreeSet<NodeId>>,
    pub(super) scans: Scans,
}

fn check(log: &Log, Place { position, seen }: Place) -> Result<(), Answer> {
    log.check(position, seen).map_err(|missing| match missing {
        Missing::Trimmed => Answer::Trimmed,
        Missing::Lost => Answer::Lost,
    })
}

fn log_of<'a>(partition: &'a Partition, ask: &Ask) -> Result<&'a Log, Answer> {
    match ask.keeper == ask.subject.log {
        true => partition.feed_log().ok_or(Answer::NotYet),
        false => partition.archived_feed_log(ask.subject.log).ok_or(Answer::Trimmed),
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
        let (group, subject) = (ask.keeper, ask.subject);
        // A scan stays with the replica that began it.
        let is_page = matches!(ask.question, Question::Page { .. });
        if !is_page && !leads(cx, group) {
            let leader = cx.view(group).and_then(|view| view.leader);
            return link.send(from, Message::Answer(subject, Answer::Elsewhere(leader)), Vec::new());
        }
        let needs_barrier = ask.is_strict && !is_page;
        if cx.is_lent(group) {
            link.send(from, Message::Answer(subject, Answer::Working), Vec::new());
        } else if !needs_barrier {
            return self.answer(cx, link, from, &ask);
        }
        if self.waiting.len() < WAITING_MAX && self.subjects.insert((from, subject)) {
            self.last_tag += 1;
            self.waiting.insert(self.last_tag, (from, ask));
            match needs_barrier {
                true => cx.read_barrier(group, self.last_tag),
                false => {
                    self.resume(cx, link, group, self.last_tag, Outcome::Applied(keypact_resp::Value::ok()))
                }
            }
        }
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
            return cx.postpone(group, crate::services::Notice::Done { group, tag, outcome });
        }
        let Some((from, ask)) = self.waiting.remove(&tag) else { return };
        self.subjects.remove(&(from, ask.subject));
        match outcome {
            Outcome::Applied(_) => self.answer(cx, link, from, &ask),
            _ => link.send(from, Message::Answer(ask.subject, Answer::NotYet), Vec::new()),
        }
    }

    fn answer(&mut self, cx: &mut Services<'_>, link: &mut Link, from: NodeId, ask: &Ask) {
        let (answer, payload) = self.decide(cx, ask).unwrap_or_else(|refusal| (refusal, Vec::new()));
        if ask.is_strict
            && ask.keeper == ask.subject.log
            && matches!(answer, Answer::Window(_) | Answer::Undecided)
        {
            self.watchers.entry(ask.keeper).or_default().insert(from);
            cx.watch_feed(ask.keeper);
        }
        link.send(from, Message::Answer(ask.subject, answer), payload);
    }

    fn decide(&mut self, cx: &mut Services<'_>, ask: &Ask) -> Reply {
        if let Question::Page { scan, number, count, pattern } = &ask.question {
            let page = self.scans.page(cx, (*scan, ask.keeper), *number, *count, pattern.as_deref());
            return page
                .map(|page| (Answer::Page { is_last: page.is_last }, vec![page.changes]))
                .ok_or(Answer::Trimmed);
        }
        if cx.catalog().revision() < ask.lineage[1] {
            return Err(Answer::NotYet);
        }
        let is_moving = ask.keeper == ask.subject.log && cx.may_have_moved_since(ask.keeper, ask.revision);
        let start = match ask.question {
            Question::Read { start: Start::At(_), .. } => None,
            Question::Read { .. } if cx.lacks_feed_setting(ask.keeper) => return Err(Answer::NotYet),
            Question::Read { start: Start::Now { .. }, .. } if is_moving => return Err(Answer::NotYet),
            Question::Read { start: Start::Now { scan: Some(scan) }, .. } => {
                Some(self.scans.open(cx, (scan, ask.keeper), ask.revision)?)
            }
            _ => None,
        };
        let partition = cx.partition(ask.keeper).ok_or(Answer::NotYet)?;
        let (log, is_own) = (log_of(partition, ask)?, ask.keeper == ask.subject.log);
        let mut undecided = partition.undecided_transactions().filter(|_| is_own);
        match &ask.question {
            Question::Find { id, from } => {
                check(log, *from)?;
                Ok(match log.find((*id).into(), from.position) {
                    Some((position, record)) => (Answer::Found { position }, vec![record]),
                    None if undecided.any(|(other, _)| other == (*id).into()) => {
                        (Answer::Undecided, Vec::new())
                    }
                    None => (Answer::Absent, Vec::new()),
                })
            }
            Question::Settle { frontier, unreadable, from } => {
                // Otherwise a share that follows the reader's start may be gone.
                check(log, *from)?;
                let frontier = frontier_of(frontier);
                let is_unreadable = |group: &GroupId| unreadable.contains(*group);
                if undecided.any(|(id, groups)| frontier.contains(id) || groups.iter().any(is_unreadable)) {
                    return Err(Answer::NotYet);
                }
                let position = log.end_of_shares(&frontier).max(log.end_of_shares_with(is_unreadable));
                Ok((Answer::Settled { position, is_moving }, Vec::new()))
            }
            Question::Read { start: wanted, max_bytes, fences } => {
                let fences = fences.iter().map(|epoch| log.fence_position(*epoch)).collect();
                let (start, end, time_ms, frontier) =
                    (start.unwrap_or(log.end()), log.end_position(), None, Vec::new());
                let mut window = Window { start, end, time_ms, is_moving, fences, frontier, floor: 0 };
                match wanted {
                    Start::At(place) => window.start = locate(log, *place)?,
                    Start::Oldest => {
                        (window.start, window.floor) = (log.first(), log.last_fence_position(ask.lineage[0]));
                        window.frontier = ids_of(log.dropped_transactions());
                    }
                    Start::Now { .. } => {
                        check(log, Place { position: start.position, seen: start })?;
                        let mut frontier = log.committed_transactions().clone();
                        frontier.extend(undecided.map(|(id, _)| id));
                        window.frontier = ids_of(&frontier);
                    }
                }
                window.time_ms = log.time_at(window.start.position).or_else(|| next_time_ms(cx, ask));
                let records = log.read(window.start.position, *max_bytes);
                Ok((Answer::Window(Box::new(window)), records))
            }
            Question::Page { .. } => unreachable!("answered above"),
        }
    }

    /// Tells the nodes that wait for the group's log.
    pub(super) fn report_change(&mut self, link: &mut Link, group: GroupId) {
        for node in self.watchers.remove(&group).unwrap_or_default() {
            link.send(node, Message::Changed(group), Vec::new());
        }
    }
}

fn locate(log: &Log, place: Place) -> Result<Point, Answer> {
    match check(log, place) {
        Err(Answer::Trimmed) if Bug::FeedGapUnnoticed.is_planted() => Ok(log.first()),
        checked => checked.map(|()| Point { position: place.position, tag: 0 }),
    }
}
