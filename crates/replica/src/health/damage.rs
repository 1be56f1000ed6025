//! Follows the damage in a replica's spill files, and tells damaged peers whether this replica can stand in for them.
//!
//! | the damaged bytes | remedy |
//! |---|---|
//! | belong to no key any more | a new checkpoint, which does not refer to them |
//! | belong to a key | the controller has the replica rebuilt from its peers, or a client sets or deletes the key |
//!
//! A peer may have damage that nobody has found yet. So before a damaged replica is given up, a peer *inspects* itself: it reads all of
//! its values, by hashing its state.

use keypact_data::Partition;
use keypact_data::internal::spill::{DamageReview, DamagedValue, SpillArea, shown_key};
use keypact_protocol::GroupId;
use keypact_shared::api::io::LogLevel;
use keypact_shared::env::{Env, Shared};
use keypact_shared::jobs::{Lane, Owner};
use keypact_support::units::MS;
use serde::{Deserialize, Serialize};

use crate::replica::Core;

/// The pause between two reviews. An error of the disk counts as damage only if it lasts about this long.
const REVIEW_NS: u64 = 500 * MS;
/// An inspection is trusted for this long after its end.
const TRUSTED_NS: u64 = 30_000 * MS;

/// What a replica knows about its values.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Soundness {
    Damaged,
    /// It knows of no damage.
    Unchecked,
    /// It has just read all of them.
    Intact,
}

#[derive(Clone, Copy, Default)]
enum Inspection {
    #[default]
    None,
    /// It begins once the partition is here, and hashes nothing else.
    Due,
    Running,
    PassedAt(u64),
}

#[derive(Default)]
pub struct DamageWatch {
    values: Vec<DamagedValue>,
    review_ns: u64,
    /// The checkpoint may refer to damaged bytes that no key needs.
    needs_checkpoint: bool,
    /// The checkpoint that is being written has begun since that was found.
    is_replacing_checkpoint: bool,
    inspection: Inspection,
}

impl DamageWatch {
    /// Some of the values that the replica cannot read.
    pub fn values(&self) -> &[DamagedValue] {
        &self.values
    }

    /// Whether the replica must be flushed now and then, even without input.
    #[inline]
    pub fn is_active(&self, shared: &Shared) -> bool {
        shared.options.spill_area.as_ref().is_some_and(SpillArea::has_damage)
            || !self.values.is_empty()
            || self.needs_checkpoint
            || matches!(self.inspection, Inspection::Due | Inspection::Running)
    }

    pub(crate) fn on_checkpointed(&mut self) {
        if core::mem::take(&mut self.is_replacing_checkpoint) {
            self.needs_checkpoint = false;
        }
    }

    /// Answers a damaged peer. With `needs_proof`, the replica begins an inspection unless it has passed one lately.
    pub fn soundness(&mut self, needs_proof: bool, now_ns: u64) -> Soundness {
        if !self.values.is_empty() {
            return Soundness::Damaged;
        }
        match self.inspection {
            Inspection::PassedAt(at_ns) if now_ns < at_ns + TRUSTED_NS => return Soundness::Intact,
            Inspection::None | Inspection::PassedAt(_) if needs_proof => self.inspection = Inspection::Due,
            _ => {}
        }
        Soundness::Unchecked
    }

    /// Whether [`DamageWatch::review`] is due. It needs the partition.
    #[inline]
    pub(crate) fn is_review_due(&self, core: &Core, env: &Env<'_>) -> bool {
        self.is_active(env.shared) && env.now_ns() >= self.review_ns && !core.is_lent()
    }

    /// Looks at the notes of damage, and advances an inspection. Returns whether the replica must ask for a new checkpoint.
    pub(crate) fn review(&mut self, is_checkpointing: bool, core: &mut Core, env: &mut Env<'_>) -> bool {
        self.review_ns = env.now_ns() + REVIEW_NS;
        if let Some(recheck) = env.shared.options.spill_area.as_ref().and_then(SpillArea::plan_recheck) {
            env.shared.jobs.submit(Owner::Nobody, Lane::ReadAhead, MS, recheck);
        }
        let group = core.group;
        let Some(partition) = core.partition_mut() else { return false };
        let DamageReview { values, has_unused } = partition.spiller().review_damage();
        self.replace_values(values, group, env);
        self.advance_inspection(partition, env.now_ns());
        if has_unused {
            self.needs_checkpoint = true;
            self.is_replacing_checkpoint = false;
        }
        let asks = self.needs_checkpoint && !is_checkpointing;
        self.is_replacing_checkpoint |= asks;
        asks
    }

    fn replace_values(&mut self, values: Vec<DamagedValue>, group: GroupId, env: &mut Env<'_>) {
        for value in values.iter().filter(|value| !self.values.contains(value)) {
            let key = value.key.as_ref().map(|key| format!(" of key '{}'", shown_key(key)));
            let message = format!("a value{} is damaged: {}", key.unwrap_or_default(), value.cause);
            env.log(LogLevel::Error, "damage", Some(group), message);
        }
        if values.is_empty() && !self.values.is_empty() {
            env.log_group("damage", group, format_args!("has no known damaged value any more"));
        }
        self.values = values;
    }

    fn advance_inspection(&mut self, partition: &mut Partition, now_ns: u64) {
        self.inspection = match self.inspection {
            _ if !self.values.is_empty() => Inspection::None,
            inspection if partition.is_hashing() => inspection,
            Inspection::Due => {
                partition.begin_hashing();
                Inspection::Running
            }
            Inspection::Running if partition.finished_hash().is_some() => Inspection::PassedAt(now_ns),
            // It has met damage, or the partition was replaced.
            Inspection::Running => Inspection::None,
            inspection => inspection,
        };
    }
}
