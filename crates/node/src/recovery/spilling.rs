//! Keeps disk keyspaces and feeds within memory while the node starts. Nothing is served yet, so this waits for the disk.

use bytes::Bytes;
use keypact_catalog::{Catalog, Feature};
use keypact_data::internal::spill::SpillArea;
use keypact_data::{Loader, Partition};
use keypact_protocol::GroupId;
use keypact_replica::Manifest;
use keypact_shared::api::options::NodeOptions;
use keypact_shared::resources::memory::Budget;

/// The size of the other data is not known yet, so the values of all disk keyspaces get only this fraction of the limit.
const LIMIT_DIVISOR: u64 = 4;

/// What recovery may hold besides the data. The data's size is not known yet, so they are parts of the budget of a full node.
#[derive(Clone, Copy)]
pub(super) struct Limits {
    /// For the entries that are not applied yet.
    pub(super) tail_bytes: u64,
    block_bytes: u64,
}

impl Limits {
    pub(super) fn new(options: &NodeOptions) -> Limits {
        let budget = Budget::new(options, Budget::new(options, 0, 0).data, 0);
        let limit = |bytes| match options.spill_area {
            Some(_) => options.resident_buffer_bytes.unwrap_or(bytes),
            None => u64::MAX,
        };
        Limits { tail_bytes: limit(budget.total / 5), block_bytes: limit(budget.feeds) }
    }
}

/// A node can start although the disk refuses blocks. It then reports that, and tries again.
pub(super) fn limit_blocks(options: &NodeOptions, limits: Limits) {
    options.spill_area.iter().for_each(|area| _ = area.spill_blocks(limits.block_bytes, u64::MAX));
}

pub(super) struct Spilling {
    area: SpillArea,
    kept_bytes: u64,
    /// Without linked checkpoints, the log can be as long as the data is large, and its replay must not fill the disk.
    compacts: bool,
}

impl Spilling {
    /// Returns `None` unless the group's values may be on disk.
    pub(super) fn of(
        group: GroupId,
        manifest: &Manifest,
        catalog: &Catalog,
        options: &NodeOptions,
    ) -> Option<Spilling> {
        let is_on_disk =
            |group| catalog.group(group).is_some_and(|descriptor| descriptor.policy.is_on_disk());
        let area = options.spill_area.clone().filter(|_| is_on_disk(group))?;
        let count = manifest.entries().filter(|(group, _)| is_on_disk(*group)).count().max(1) as u64;
        let bytes = options.resident_value_bytes.unwrap_or(Budget::new(options, 0, 0).data / LIMIT_DIVISOR);
        let compacts = !Feature::LinkedCheckpoints.is_in(options.format);
        Some(Spilling { area, kept_bytes: bytes / count, compacts })
    }

    pub(super) fn loader(self) -> Loader {
        Loader::spilling(self.area, self.kept_bytes)
    }

    pub(super) fn after_entry(&self, partition: &mut Partition) -> Result<(), String> {
        partition.spiller().allow_spills(&self.area);
        if partition.storage().occupancy().spillable_bytes > self.kept_bytes {
            // Choosing the least recently used values would take several passes over all keys.
            let mut spiller = partition.spiller();
            let spilled = if self.compacts { spiller.spill_down_to(0) } else { spiller.spill_all() };
            spilled.map_err(|error| write_failure(&error))?;
        }
        self.area.failure().map_or(Ok(()), |failure| Err(failure.to_owned()))
    }
}

/// Loads a chunk, and writes the values that should then leave memory.
pub(super) fn load_chunk(loader: &mut Loader, chunk: Bytes) -> Result<(), String> {
    loader.chunk(chunk).map_err(|error| error.to_string())?;
    let Some(spilled) = loader.plan_spill().map(|spill| spill.run()) else { return Ok(()) };
    let result = spilled.error().map_or(Ok(()), |error| Err(write_failure(error)));
    drop(loader.finish_spill(spilled));
    result
}

fn write_failure(error: &str) -> String {
    format!("it is intact, but its values cannot be written to a spill file: {error}")
}
