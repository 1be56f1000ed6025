//! Merges the logs of several partitions into one sequence of whole transactions.
//!
//! A record is delivered after those before it in its log. A share is the exception: its transaction is delivered when one share is
//! next in its log, and in each other log everything before the prepare is delivered. The locks were held from then on, so the records
//! that it overtakes do not conflict with it. The targets of a relocation begin once the sources are delivered up to their fences.
//!
//! A transaction has the time of its last prepare, which lies between its request and its reply. Before cluster version 5, stamps do not
//! follow their causes, so it is raised to the last time that its logs have delivered. A log that owes a share therefore delivers
//! nothing later meanwhile, or that time would pass to the transaction and to all that follows it in the other logs.
//!
//! Invariant: the merge cannot deadlock. It waits only for leaders, and for records that committed before the waiting one had all its locks.

use core::cmp::Reverse;
use std::collections::BinaryHeap;
use std::sync::Arc;

use keypact_catalog::Feature;
use keypact_data::internal::feed::{Point, Record, Share};
use keypact_protocol::Bug;
use keypact_resp::ErrorReply;
use keypact_support::plant::NodeBug;
use smallvec::SmallVec;

use super::lane::{LanePhase, Lookup};
use super::output::{Header, Output, Part};
use super::plan::Plan;
use super::request::{gap, lost};
use super::shared_reads::ParkedConsumers;

/// A transaction's time is raised to that of its predecessors by at most this much, so that one wrong clock does not last.
const RAISE_MS_MAX: u64 = 5_000;

/// What happens to the records before the lanes' `skip_to`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Mode {
    /// There are none left.
    Reading,
    /// They are dropped. Some shares of their transactions lie before the start.
    Skipping,
    /// They are delivered without those shares, which a scan has shown. The merge ends with them.
    Completing,
}

/// What a lane's next record waits for.
enum Wait {
    Lane(usize),
    /// An answer, a handoff, or a later catalog.
    Outside,
}

/// By the time of their next record: the lane, and the position that it had.
type Queue = BinaryHeap<Reverse<(u64, usize, u64)>>;

pub(super) struct Merge {
    pub(super) plan: Plan,
    pub(super) output: Output,
    pub(super) mode: Mode,
    /// The number of handoffs that are passed.
    passed: usize,
    /// The number that must be passed before reading begins.
    pub(super) skipped_handoffs: usize,
    /// Counts what was delivered, skipped or passed.
    pub(super) steps: u64,
    /// Whether it has failed at a flush of only some of a keyspace's partitions.
    pub(super) has_partial_flush: bool,
    /// Set while a shared read's merge runs. That has no output, and stops before a transaction that any of these consumers wants.
    pub(super) parked_consumers: Option<Arc<ParkedConsumers>>,
    /// The consumers for which it has stopped.
    pub(super) concerned: Vec<u64>,
}

impl Merge {
    pub(super) fn new(plan: Plan, output: Output, mode: Mode) -> Merge {
        Merge {
            plan,
            output,
            mode,
            passed: 0,
            skipped_handoffs: 0,
            steps: 0,
            has_partial_flush: false,
            parked_consumers: None,
            concerned: Vec::new(),
        }
    }

    #[inline]
    fn must_stop(&self) -> bool {
        self.output.is_full() || !self.concerned.is_empty()
    }

    /// Whether everything is delivered that had committed when the call first heard from each log.
    pub(super) fn is_caught_up(&self) -> bool {
        let mut active = self.plan.lanes.iter().filter(|lane| lane.state == LanePhase::Active);
        self.mode == Mode::Reading
            && self.passed == self.plan.handoffs.len()
            && active.all(|lane| lane.goal.is_some_and(|goal| goal <= lane.position()))
    }

    /// Starts after the handoffs whose fences this lane lacks.
    pub(super) fn skip_source(&mut self, index: usize) {
        let lane = &mut self.plan.lanes[index];
        lane.is_truncated = true;
        for (epoch, position) in lane.fences.iter_mut().filter(|(_, position)| position.is_none()) {
            let handoff = self.plan.handoffs.iter().position(|(_, handoff)| handoff.fence_epoch == *epoch);
            self.skipped_handoffs = self.skipped_handoffs.max(handoff.map_or(0, |handoff| handoff + 1));
            *position = Some(0);
        }
    }

    /// An estimate for [`Merge::run`].
    pub(super) fn cost_ns(&self) -> u64 {
        const BYTE_NS: u64 = 5;
        const CONSUMERS_PER_NS: u64 = 2;
        let byte_ns =
            BYTE_NS + self.parked_consumers.as_ref().map_or(0, |it| it.len() as u64 / CONSUMERS_PER_NS);
        self.plan.lanes.iter().map(|lane| 50 + lane.backlog_bytes() * byte_ns).sum()
    }

    /// Delivers what it can. It stops when it has reached the consumer's start.
    pub(super) fn run(&mut self) -> Result<(), ErrorReply> {
        self.plan.lanes.iter_mut().for_each(|lane| lane.decode());
        loop {
            let before = (self.steps, self.skipped_handoffs);
            while self.pass_handoff() {}
            if self.mode != Mode::Reading && self.has_reached_start() {
                self.mode = Mode::Reading;
                self.steps += 1;
                return Ok(());
            }
            // The next record of such a lane may be the earliest.
            let awaits_records = self.plan.lanes.iter().any(|lane| lane.is_starved() && !lane.is_late);
            if self.must_stop() || (self.mode == Mode::Reading && awaits_records) {
                return Ok(());
            }
            self.drain()?;
            if (self.steps, self.skipped_handoffs) == before {
                return Ok(());
            }
        }
    }

    /// The lanes of a handoff's sources, each with the position of its fence if that is known.
    fn sources(&self, handoff: usize) -> impl Iterator<Item = (usize, Option<u64>)> {
        self.plan.handoffs.get(handoff).into_iter().flat_map(|(_, handoff)| {
            handoff.sources.iter().filter_map(|source| self.plan.index_of(*source)).map(|index| {
                let fence =
                    self.plan.lanes[index].fences.iter().find(|(epoch, _)| *epoch == handoff.fence_epoch);
                (index, fence.and_then(|(_, position)| *position))
            })
        })
    }

    fn pass_handoff(&mut self) -> bool {
        let lanes = &self.plan.lanes;
        let is_reached =
            |(lane, fence): (usize, Option<u64>)| fence.is_some_and(|it| it <= lanes[lane].position());
        let Some((keyspace, handoff)) = self.plan.handoffs.get(self.passed) else { return false };
        let is_due = self.sources(self.passed).all(is_reached)
            || (Bug::FeedHandoffSkipped.is_planted() && self.mode == Mode::Reading);
        if !is_due {
            return false;
        }
        let sources: Vec<usize> = self.sources(self.passed).map(|(lane, _)| lane).collect();
        let time_ms = sources.iter().map(|lane| lanes[*lane].progress.time_ms).max().unwrap_or(0);
        let retired = if handoff.retires_sources { &sources[..] } else { &[] };
        retired.iter().for_each(|lane| self.plan.lanes[*lane].state = LanePhase::Finished);
        for lane in self.plan.lanes.iter_mut().filter(|lane| lane.state == LanePhase::Waiting(self.passed)) {
            lane.state = LanePhase::Active;
            lane.progress.time_ms = time_ms;
        }
        let followed = &mut self.plan.keyspaces[*keyspace];
        followed.revision = handoff.revision;
        followed.partitions = followed.partitions + handoff.targets.len() - retired.len();
        self.passed += 1;
        self.steps += 1;
        true
    }

    /// Also extends what is skipped to the fences of the handoffs that must be passed.
    fn has_reached_start(&mut self) -> bool {
        let behind = || self.plan.lanes.iter().filter(|lane| lane.position() < lane.skip_to);
        let handoffs = behind()
            .filter_map(|lane| if let LanePhase::Waiting(it) = lane.state { Some(it + 1) } else { None });
        self.skipped_handoffs = handoffs.fold(self.skipped_handoffs, usize::max);
        if self.passed >= self.skipped_handoffs {
            return behind().all(|lane| lane.state == LanePhase::Finished);
        }
        for (lane, fence) in self.sources(self.passed).collect::<Vec<_>>() {
            let lane = &mut self.plan.lanes[lane];
            lane.skip_to = lane.skip_to.max(fence.unwrap_or(0));
        }
        false
    }

    #[inline]
    fn enqueue(&self, index: usize, queue: &mut Queue) {
        let lane = &self.plan.lanes[index];
        if lane.state == LanePhase::Active && (self.mode == Mode::Reading || lane.position() < lane.skip_to) {
            queue.extend(lane.head().map(|head| Reverse((head.time_ms, index, head.start))));
        }
    }

    /// Delivers transactions in the order of their times, until the lanes or the handoffs need another look.
    fn drain(&mut self) -> Result<(), ErrorReply> {
        let count = self.plan.lanes.len();
        let mut queue = Queue::new();
        let mut involved = Vec::new();
        let mut waiters = vec![Vec::new(); count];
        let mut fences = vec![u64::MAX; count];
        for (lane, fence) in self.sources(self.passed) {
            fences[lane] =
                fence.filter(|fence| self.plan.lanes[lane].position() < *fence).unwrap_or(u64::MAX);
        }
        for lane in &mut self.plan.lanes {
            lane.wanted = None;
            lane.owes_share = false;
        }
        (0..count).for_each(|lane| self.enqueue(lane, &mut queue));
        while let Some(Reverse((_, index, position))) = queue.pop() {
            let lane = &self.plan.lanes[index];
            if lane.position() != position || lane.owes_share {
                continue;
            }
            match self.gather(index, &mut involved)? {
                None => self.deliver(&involved)?,
                Some(Wait::Outside) => continue,
                Some(Wait::Lane(other)) => {
                    // While skipping, that lane may have had no reason to advance.
                    if waiters[other].is_empty() && self.mode != Mode::Reading {
                        self.enqueue(other, &mut queue);
                    }
                    if !waiters[other].contains(&index) {
                        waiters[other].push(index);
                    }
                    continue;
                }
            }
            for &index in &involved {
                let lane = &self.plan.lanes[index];
                if lane.position() >= fences[index]
                    || (lane.is_starved() && !lane.is_late)
                    || self.must_stop()
                {
                    return Ok(());
                }
                waiters[index].drain(..).chain([index]).for_each(|lane| self.enqueue(lane, &mut queue));
            }
        }
        Ok(())
    }

    /// Finds the lanes that have a share of this lane's next transaction, this one first, or what it must wait for.
    #[inline]
    fn gather(&mut self, index: usize, involved: &mut Vec<usize>) -> Result<Option<Wait>, ErrorReply> {
        involved.clear();
        involved.push(index);
        let share = self.plan.lanes[index].head().and_then(|head| head.share.clone());
        let Some(share) = share.filter(|_| !Bug::FeedShareDeliveredAlone.is_planted()) else {
            return Ok(None);
        };
        let Share { id, participants, .. } = *share;
        let mut wait = None;
        for group in participants {
            let Some(other) = self.plan.index_of(group) else {
                // It may turn out to be a partition of a followed keyspace.
                wait = wait.or(self.plan.catalog.topology().may_activate(group).then_some(Wait::Outside));
                continue;
            };
            let lane = &mut self.plan.lanes[other];
            let is_reading = self.mode == Mode::Reading;
            let prepared_at =
                lane.share(id).and_then(|record| record.share.as_ref()).map(|it| it.prepared_at);
            match (lane.state, prepared_at, lane.lookups.get(&id)) {
                _ if other == index => {}
                (LanePhase::Waiting(handoff), ..) => {
                    self.skipped_handoffs =
                        self.skipped_handoffs.max(if is_reading { 0 } else { handoff + 1 });
                    wait = wait.or(Some(Wait::Outside));
                }
                (LanePhase::Active, Some(at), _)
                    if at <= lane.position() || Bug::FeedDependencySkipped.is_planted() =>
                {
                    involved.push(other)
                }
                (LanePhase::Active, Some(at), _) => {
                    lane.skip_to = lane.skip_to.max(at);
                    wait = Some(Wait::Lane(other));
                }
                (LanePhase::Finished, ..) | (_, _, Some(Lookup::Absent)) if !is_reading => {}
                (LanePhase::Finished, ..) | (_, _, Some(Lookup::Absent)) => {
                    return Err(lost(self.plan.keyspace_of(other).name()));
                }
                (_, _, lookup) => {
                    lane.wanted = lane.wanted.or(lookup.is_none().then_some(id));
                    lane.owes_share = is_reading;
                    wait = wait.or(Some(Wait::Outside));
                }
            }
        }
        Ok(wait)
    }

    #[inline]
    fn deliver(&mut self, involved: &[usize]) -> Result<(), ErrorReply> {
        let plan = &self.plan;
        let first = &self.plan.lanes[involved[0]];
        let head = first.head().expect("a queued lane has a record");
        let id = head.share.as_ref().map(|share| share.id);
        let others = involved[1..].iter().filter_map(|lane| plan.lanes[*lane].share(id?));
        let records: SmallVec<[&Record; 4]> = [head].into_iter().chain(others).collect();
        debug_assert!(
            records.len() == involved.len(),
            "each involved lane has a share, so the two lists pair up"
        );
        let own_ms = records.iter().map(|record| record.time_ms).max().unwrap_or(0);
        let earlier_ms = involved.iter().map(|lane| plan.lanes[*lane].progress.time_ms).max().unwrap_or(0);
        let time_ms = match plan.catalog.supports(Feature::ClusterTime) {
            true => own_ms,
            false => earlier_ms.clamp(own_ms, own_ms + RAISE_MS_MAX),
        };
        if let Some(parked_consumers) = &self.parked_consumers {
            self.concerned = parked_consumers.concerned_by(&records);
            if !self.concerned.is_empty() && !NodeBug::SharedReadOvershoots.is_planted() {
                return Ok(());
            }
        } else if self.mode != Mode::Skipping {
            let parts = involved.iter().zip(&records).map(|(lane, record)| {
                let keyspace = plan.keyspace_of(*lane);
                Part { changes: &record.changes, label: &keyspace.label, partitions: keyspace.partitions }
            });
            let header = Header {
                id: id.map_or_else(
                    || self.output.single_id(first.group.0, head.start),
                    |id| id.to_string().into(),
                ),
                time_ms,
            };
            self.output.add(&header, &parts.collect::<SmallVec<[_; 4]>>()).map_err(|label| {
                self.has_partial_flush = true;
                gap(format_args!(
                    "only some partitions of keyspace '{}' were flushed at once",
                    label.name.escape_ascii()
                ))
            })?;
        }
        let extent = |record: &Record| (record.start, Point { position: record.end, tag: record.tag });
        let extents: SmallVec<[_; 4]> = records.into_iter().map(extent).collect();
        for (lane, (start, end)) in involved.iter().zip(extents) {
            let lane = &mut self.plan.lanes[*lane];
            lane.deliver(start, end, time_ms);
            if let Some(id) = id {
                lane.lookups.remove(&id);
            }
        }
        self.steps += 1;
        Ok(())
    }
}
