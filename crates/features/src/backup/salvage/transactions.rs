//! Keeps transactions whole although the surviving logs end at different moments.
//!
//! One log may hold a commit whose prepare never reached another. The first is then cut before that commit, if that costs
//! little. A transaction that is left prepared commits if some log says so and no writer lacks it, and aborts otherwise.

use std::collections::BTreeMap;

use keypact_catalog::Catalog;
use keypact_coordination::two_phase_commit::{Attempt, CoordinatorBody, End, ParticipantBody};
use keypact_data::Command;
use keypact_data::transaction::{Record, records_of};
use keypact_protocol::GroupId;
use keypact_support::sorted::{SortedMap, SortedSet};
use serde::Serialize;

use super::{Log, payload};
use crate::backup::layout;

/// The most that is cut from the end of a log. Followers lag by milliseconds; a copy that is far behind is not worth matching.
const CUT_MS_MAX: u64 = 1_000;

/// What became of a transaction.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct TransactionReport {
    /// As in `TXN LIST`.
    pub id: String,
    /// `committed`; `aborted`, although its client may have seen it commit; or `partial`.
    pub outcome: &'static str,
    /// The partitions whose share is lost.
    pub missing: Vec<String>,
}

#[derive(Default)]
struct Trace {
    writers: Vec<GroupId>,
    /// The index of the prepare in each log; 0 if it is in the checkpoint. An abort removes it.
    prepares: Vec<(GroupId, u64)>,
    /// The index and stamp of the commit in each log; 0 if it is in the checkpoint.
    commits: Vec<(GroupId, u64, u64)>,
    is_decided: bool,
}

/// What the logs say about the attempts in them.
#[derive(Default)]
pub(super) struct Evidence(BTreeMap<Attempt, Trace>);

impl Trace {
    fn missing(&self) -> impl Iterator<Item = GroupId> {
        self.writers.iter().copied().filter(|writer| self.prepares.iter().all(|(group, _)| group != writer))
    }

    fn is_torn(&self, logs: &SortedMap<GroupId, Log>) -> bool {
        !self.commits.is_empty() && self.missing().any(|group| logs.contains_key(&group))
    }
}

/// Cuts the logs of `lossy` groups. Call it before the entries are applied.
///
/// A group is dropped with its keys, or replaced when it has no transaction in doubt, so such a one lacks no share.
pub(super) fn cut(
    logs: &mut SortedMap<GroupId, Log>,
    lossy: &SortedSet<GroupId>,
    is_replaced: &dyn Fn(GroupId) -> bool,
) -> Evidence {
    let mut evidence = Evidence::default();
    logs.iter().for_each(|(group, log)| evidence.read_log(*group, log));
    evidence.read_checkpoints(logs);
    evidence.0.values_mut().for_each(|trace| trace.writers.retain(|writer| !is_replaced(*writer)));
    let earliest_ms: SortedMap<GroupId, u64> = lossy
        .iter()
        .filter_map(|group| {
            Some((*group, logs.get(group)?.entries.last()?.header().stamp_ms.saturating_sub(CUT_MS_MAX)))
        })
        .collect();
    let may_cut =
        |(group, _, stamp_ms): &(GroupId, u64, u64)| earliest_ms.get(group).is_some_and(|ms| stamp_ms > ms);
    // A cut can remove the prepare of another transaction. Each pass removes at least one commit.
    loop {
        let mut cuts = SortedMap::<GroupId, u64>::new();
        let torn =
            evidence.0.values().filter(|trace| trace.commits.iter().all(may_cut) && trace.is_torn(logs));
        for &(group, index, _) in torn.flat_map(|trace| &trace.commits) {
            cuts.entry(group).and_modify(|cut| *cut = index.min(*cut)).or_insert(index);
        }
        if cuts.is_empty() {
            return evidence;
        }
        let is_kept = |group: &GroupId, index: u64| cuts.get(group).is_none_or(|cut| index < *cut);
        for (group, log) in logs.iter_mut() {
            let kept = log.entries.partition_point(|entry| is_kept(group, entry.index()));
            assert!(kept == log.entries.len() || lossy.contains(group), "a complete log is never cut");
            log.discarded += log.entries.drain(kept..).count();
        }
        for trace in evidence.0.values_mut() {
            trace.prepares.retain(|(group, index)| is_kept(group, *index));
            trace.commits.retain(|(group, index, _)| is_kept(group, *index));
        }
    }
}

impl Evidence {
    fn trace(&mut self, attempt: Attempt) -> &mut Trace {
        self.0.entry(attempt).or_default()
    }

    fn prepare(&mut self, attempt: Attempt, writers: Vec<GroupId>, at: (GroupId, u64)) {
        let trace = self.trace(attempt);
        trace.writers = writers;
        trace.prepares.push(at);
    }

    fn commit(&mut self, attempt: Attempt, at: (GroupId, u64, u64)) {
        let trace = self.trace(attempt);
        trace.commits.push(at);
        trace.is_decided = true;
    }

    fn read_log(&mut self, group: GroupId, log: &Log) {
        for prepared in log.partition.prepared() {
            self.prepare(prepared.attempt, prepared.writers.clone(), (group, 0));
            if prepared.is_committed_early() {
                self.commit(prepared.attempt, (group, 0, 0));
            }
        }
        for entry in &log.entries {
            for record in Command::decode(payload(entry)).iter().flat_map(records_of) {
                self.read_record(record, (group, entry.index(), entry.header().stamp_ms));
            }
        }
    }

    fn read_record(&mut self, record: Record, at @ (group, index, _): (GroupId, u64, u64)) {
        if let Record::Coordinator(record) = &record
            && let CoordinatorBody::Commit { attempt, .. } = record.body
        {
            self.trace(attempt).is_decided = true;
        }
        let Record::Participant(record) = record else { return };
        match record.body {
            ParticipantBody::Prepare { attempt, writers, .. } => {
                self.prepare(attempt, writers, (group, index))
            }
            ParticipantBody::Finish { attempt, commit: true, .. } => self.commit(attempt, at),
            // An early commit.
            ParticipantBody::Once { attempt, work } if !work.writes() => self.commit(attempt, at),
            ParticipantBody::Finish { attempt, .. } => {
                self.trace(attempt).prepares.retain(|(other, _)| *other != group)
            }
            _ => {}
        }
    }

    /// Adds what happened before a log's first entry.
    fn read_checkpoints(&mut self, logs: &SortedMap<GroupId, Log>) {
        for (&attempt, trace) in &mut self.0 {
            let coordinator = logs.get(&attempt.transaction.coordinator);
            trace.is_decided |= coordinator.is_some_and(|log| log.partition.has_committed(attempt));
            for group in trace.missing().collect::<Vec<_>>() {
                let Some(table) = logs.get(&group).map(|log| log.partition.participant_table()) else {
                    continue;
                };
                let has_committed = match table.finished_of(attempt.transaction) {
                    Some(finished) => finished.attempt == attempt && finished.end != End::Aborted,
                    None => trace.is_decided && table.is_forgotten(attempt.transaction),
                };
                if has_committed {
                    trace.prepares.push((group, 0));
                    trace.commits.push((group, 0, 0));
                }
            }
        }
    }

    /// Ends every prepared transaction. Call it after the entries are applied.
    pub(super) fn settle(
        self,
        logs: &mut SortedMap<GroupId, Log>,
        catalog: &Catalog,
    ) -> Vec<TransactionReport> {
        let commits = |trace: &Trace| {
            !trace.commits.is_empty() || (trace.is_decided && trace.missing().next().is_none())
        };
        let mut in_doubt = SortedSet::new();
        for Log { partition, .. } in logs.values_mut() {
            for attempt in partition.prepared().map(|prepared| prepared.attempt).collect::<Vec<_>>() {
                let entry = partition.finish_entry_for(attempt, self.0.get(&attempt).is_some_and(commits));
                partition.apply(partition.applied_index() + 1, partition.applied_stamp_ms(), 0, &entry);
                in_doubt.insert(attempt);
            }
            assert!(partition.prepared_count() == 0, "every transaction is settled");
        }
        let notable =
            self.0.iter().filter(|(attempt, trace)| in_doubt.contains(*attempt) || trace.is_torn(logs));
        let reports = notable.map(|(attempt, trace)| {
            let missing: Vec<String> =
                trace.missing().map(|group| layout::describe(catalog, group)).collect();
            let outcome = match commits(trace) {
                true if missing.is_empty() => "committed",
                true => "partial",
                false => "aborted",
            };
            TransactionReport { id: attempt.transaction.to_string(), outcome, missing }
        });
        reports.collect()
    }
}
