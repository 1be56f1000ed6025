//! Starts the jobs that write [blocks](keypact_shared::resources::memory::blocks) to spill files.

use keypact_shared::api::io::LogLevel;
use keypact_shared::env::Env;
use keypact_shared::jobs::{Lane, Output, Owner};
use keypact_shared::resources::memory::blocks::BLOCK_WRITE_BYTES;

#[inline]
pub(super) fn spill(env: &mut Env<'_>) {
    let now_ns = env.now_ns();
    let shared = &mut *env.shared;
    let Some(area) = &shared.options.spill_area else { return };
    let resident_bytes = area.block_bytes();
    if resident_bytes == 0 && shared.memory.blocks.resident_bytes() == 0 {
        return;
    }
    // The log needs the last of the disk more.
    if shared.disks.is_own_exhausted() {
        shared.memory.blocks.pause(now_ns);
    }
    let allowed_bytes = shared.memory.allowed_block_bytes(&shared.options);
    shared.memory.blocks.update(resident_bytes, allowed_bytes, now_ns);
    while shared.memory.blocks.begin_write(now_ns) {
        let area = area.clone();
        let cost_ns = (resident_bytes - allowed_bytes).min(BLOCK_WRITE_BYTES);
        shared.jobs.submit(Owner::Blocks, Lane::Spills, cost_ns, move || {
            area.spill_blocks(allowed_bytes, BLOCK_WRITE_BYTES)
        });
    }
}

pub fn on_blocks_spilled(output: Output, env: &mut Env<'_>) {
    env.shared.memory.blocks.end_write();
    if let Err(error) = output.take::<Result<(), String>>() {
        env.shared.memory.blocks.pause(env.context.now_ns);
        let message = format!("cannot write a spill file, so feeds and backups take more memory: {error}");
        env.log(LogLevel::Warn, "disk", None, message);
    }
}
