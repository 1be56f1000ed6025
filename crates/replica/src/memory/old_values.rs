//! Limits the old values that a partition keeps for backups and scans.
//!
//! Once the node has too many, jobs copy the partition ahead of those readers, into blocks that can move to disk. If writes outrun that
//! too, they are paced: each byte that they add must be earned by copying.

use keypact_shared::env::Env;
use keypact_shared::resources::budgets::CHUNK_BYTES;

use crate::replica::Core;

/// Writes never wait for more copying than this, because the size of an old collection can be far above what it really takes.
const OWED_BYTES_MAX: u64 = 16 << 20;

#[derive(Debug, Default)]
pub(crate) struct OldValues {
    bytes: u64,
    /// Their size plus that of the data. A deletion does not change it.
    footprint_bytes: u64,
    /// What must be copied before the next write.
    owed_bytes: u64,
}

impl OldValues {
    #[inline]
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    #[inline]
    pub(crate) fn holds_back_writes(&self) -> bool {
        self.owed_bytes > 0
    }

    /// Measures the old values, and decides whether the next job copies ahead.
    #[inline]
    pub(crate) fn update(&mut self, core: &mut Core, env: &Env<'_>) {
        if self.bytes > 0 || core.partition().is_some_and(|partition| partition.walks().has_export_or_scan())
        {
            self.review(core, env);
        }
    }

    fn review(&mut self, core: &mut Core, env: &Env<'_>) {
        let Some(partition) = core.partition_mut() else { return };
        let shared = &*env.shared;
        let Some(area) = &shared.options.spill_area else { return };
        self.bytes = partition.storage().old_value_bytes();
        let footprint_bytes = self.bytes + partition.storage().occupancy().resident_bytes;
        let growth_bytes = footprint_bytes.saturating_sub(self.footprint_bytes);
        self.footprint_bytes = footprint_bytes;

        let is_due = shared.should_copy_ahead(self.bytes, env.now_ns());
        let step_bytes = match is_due && !shared.memory.blocks.is_behind() {
            true => shared.options.checkpoint_chunk_bytes.min(CHUNK_BYTES),
            false => 0,
        };
        let copied_bytes = partition.walker().copy_ahead(area, step_bytes);
        self.owed_bytes = match shared.memory.copying_per_written_byte(shared.stored_bytes()) {
            Some(ratio) if is_due => {
                let owed_bytes = self.owed_bytes.saturating_add(growth_bytes.saturating_mul(ratio));
                owed_bytes.min(OWED_BYTES_MAX).saturating_sub(copied_bytes)
            }
            _ => 0,
        };
    }
}
