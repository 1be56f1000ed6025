//! Applies entries while the log is read, so that recovery holds few of them.
//!
//! It always does so at a mark. While the entries in memory exceed their limit, it also does so at a
//! hint, and at Raft's commit records.
//!
//! A hint can be wrong, because an asynchronous failover replaces entries that were applied. A protocol empties its tail when it
//! replays a record that replaces compacted entries. So the hinted entry stays in the tail, and an empty tail shows that the group's
//! state is spoiled. Recovery then begins again, and ignores the group's hints up to that record.

use bytes::Bytes;
use keypact_catalog::CATALOG;
use keypact_catalog::Feature;
use keypact_catalog::Refusals;
use keypact_data::Partition;
use keypact_data::internal::quarantine::discard_state;
use keypact_log::{CheckpointMeta, Position, Tail};
use keypact_protocol::{GroupId, Lsn};
use keypact_replica::{Label, Marks, ReplayError, decode_hints, empty_partition};
use keypact_support::plant::NodeBug;

use super::{GroupRecovery, NodeRecovery, StartError, spilling};

impl GroupRecovery {
    fn tail(&self) -> Option<&Tail> {
        self.protocol.as_ref()?.recovering().tail()
    }
}

impl NodeRecovery {
    /// Lets recovery follow hints. The driver must then call [`NodeRecovery::begin_again`].
    #[doc(hidden)]
    pub fn allow_hints(&mut self) {
        self.follows_hints = true;
    }

    /// Call it after the last record. If it returns true, recovery needs all checkpoints and records once more.
    #[doc(hidden)]
    pub fn begin_again(&mut self) -> bool {
        let is_spoiled = self.groups.values().any(|recovery| recovery.is_spoiled);
        if is_spoiled {
            let refuted = core::mem::take(&mut self.refuted);
            *self = NodeRecovery {
                refuted,
                follows_hints: true,
                ..NodeRecovery::new(self.options.clone(), self.seed)
            };
        }
        is_spoiled
    }

    /// Drops the group's state. The next attempt ignores its hints up to `lsn`.
    fn spoil(&mut self, group: GroupId, lsn: Lsn) {
        self.groups.insert(group, GroupRecovery { is_spoiled: true, ..GroupRecovery::default() });
        self.refuted.insert(group, lsn);
    }

    /// Gives a record to its group's protocol.
    pub(super) fn replay_in_group(
        &mut self,
        lsn: Lsn,
        group: GroupId,
        body: Bytes,
    ) -> Result<(), StartError> {
        let mut recovery = self.groups.entry(group).or_default();
        if recovery.is_spoiled {
            return Ok(());
        }
        if recovery.protocol.is_none() {
            self.protocol(group)?;
            recovery = self.groups.entry(group).or_default();
        }
        let protocol = recovery.protocol.as_mut().expect("it was just begun");
        let result = protocol.replay(lsn, body);
        let committed = protocol.recovering().committed();
        if recovery.relies_on_hint && (result.is_err() || recovery.tail().is_some_and(Tail::is_empty)) {
            self.spoil(group, lsn);
            return Ok(());
        }
        result?;
        recount(recovery, &mut self.tail_bytes);
        committed.map_or(Ok(()), |position| self.shorten_log(lsn, group, position))
    }

    pub(super) fn follow_hint(&mut self, lsn: Lsn, body: &[u8]) -> Result<(), StartError> {
        let undecodable = || StartError::Record { lsn, what: String::from("a hint cannot be decoded") };
        let (group, position) = decode_hints(body).ok_or_else(undecodable)?;
        self.shorten_log(lsn, group, position)
    }

    /// If memory is short, applies the entries before `end` and continues as if from a mark there.
    fn shorten_log(&mut self, lsn: Lsn, group: GroupId, end: Position) -> Result<(), StartError> {
        if self.tail_bytes <= self.limits.tail_bytes
            || !self.follows_hints
            || group == CATALOG
            || !Feature::LogMarks.is_in(self.options.format)
            || self.refuted.get(&group).is_some_and(|refuted| lsn <= *refuted)
        {
            return Ok(());
        }
        let Some((recovery, entry)) = self.groups.get_mut(&group).zip(self.manifest.entry(group)) else {
            return Ok(());
        };
        let has_end =
            |tail: &Tail| end.index > tail.base().index + 1 && tail.term_at(end.index) == Some(end.term);
        if !recovery.tail().is_some_and(has_end) {
            return Ok(());
        }
        if recovery.partition.is_none() {
            recovery.partition = empty_partition(group, self.described.group(group), &self.options.config);
        }
        recovery.marks.get_or_insert_with(|| Marks::without_label(Lsn(entry.start_lsn)));
        recovery.relies_on_hint = true;
        // Unlike a mark, a hint can cover an entry that was delivered and then failed. The running replica deals with that.
        if self.apply_through(lsn, group, end.index - 1).is_err() {
            self.spoil(group, Lsn(u64::MAX));
        }
        Ok(())
    }

    /// Applies the entries before a mark, and continues as if from a checkpoint there.
    pub(super) fn follow_mark(&mut self, lsn: Lsn, body: Bytes) -> Result<(), StartError> {
        let bad = |what: &str| StartError::Record { lsn, what: what.to_owned() };
        let (label, meta) = Label::split(body);
        let (label, CheckpointMeta { position: end, .. }) =
            label.zip(CheckpointMeta::decode(&meta)).ok_or_else(|| bad("a mark cannot be decoded"))?;
        let group = GroupId(label.group);
        let Some(recovery) = self.groups.get_mut(&group) else { return Ok(()) };
        if !recovery.marks.as_mut().is_some_and(|marks| marks.accept(label)) {
            return Ok(());
        }
        let tail = recovery.tail().ok_or_else(|| bad("a mark follows no entry"))?;
        // A mark that has waited for a checkpoint can be older than a hint.
        if recovery.relies_on_hint && end.index < tail.base().index {
            return Ok(());
        }
        if tail.term_at(end.index) != Some(end.term) {
            return Err(bad("the log lacks entries that a mark covers"));
        }
        recovery.relies_on_hint = false;
        self.apply_through(lsn, group, end.index)
    }

    fn apply_through(&mut self, lsn: Lsn, group: GroupId, index: u64) -> Result<(), StartError> {
        let values = self.spilling(group);
        let recovery = self.groups.entry(group).or_default();
        let is_hinted = recovery.relies_on_hint;
        let GroupRecovery {
            protocol: Some(protocol),
            partition: Some(partition),
            marks: Some(marks),
            damage,
            ..
        } = recovery
        else {
            return Err(StartError::Record { lsn, what: format!("{group} has no state for its entries") });
        };
        self.options.spill_area.iter().for_each(|area| partition.feed_mut().allow_spills(area));
        let after_entry = |partition: &mut Partition| {
            // The feed's files have most of the segments that were trimmed before a mark.
            if !is_hinted {
                partition.feed_mut().limit_trimmed_segments();
            }
            spilling::limit_blocks(&self.options, self.limits);
            values.as_ref().map_or(Ok(()), |it| it.after_entry(partition))
        };
        let tail = protocol.recovering().tail().expect("a group with a partition has a log");
        let skipped = tail.slot(index).filter(|_| is_hinted && NodeBug::HintSkipsEntry.is_planted());
        if damage.is_none() {
            let refused = Refusals::of(self.described.tables(), group);
            match marks.recover(index - u64::from(skipped.is_some()), tail, &refused, partition, &after_entry)
            {
                Ok(()) => {
                    skipped.into_iter().for_each(|slot| partition.skip(index, slot.entry.header().stamp_ms))
                }
                Err(ReplayError::Damage(found)) => *damage = Some(found),
                Err(ReplayError::Other(what)) => return Err(StartError::Record { lsn, what }),
            }
        }
        if damage.is_some() {
            discard_state(partition, index);
            partition.reclaim(usize::MAX);
        }
        marks.on_recovered(protocol.recovering_mut().compact(index, is_hinted), index);
        recount(recovery, &mut self.tail_bytes);
        Ok(())
    }
}

/// Updates the group's part of `total_bytes`.
fn recount(recovery: &mut GroupRecovery, total_bytes: &mut u64) {
    let bytes =
        recovery.tail().map_or(0, |tail| tail.len_bytes() + tail.len() * Tail::ENTRY_OVERHEAD_BYTES) as u64;
    *total_bytes = *total_bytes - core::mem::replace(&mut recovery.tail_bytes, bytes) + bytes;
}
