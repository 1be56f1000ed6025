//! Recovers one partition of a running node, after a panic has left it in doubt.
//!
//! A job gives the manifest and that group's share of the data directory to a [`NodeRecovery`], as a start would. It keeps only the
//! partition, because the replica's protocol is still running.

use keypact_catalog::MANIFEST;
use keypact_data::Partition;
use keypact_log::Entry;
use keypact_protocol::{GroupId, Lsn};
use keypact_replica::{Groups, MARKS, ReloadPlan, begin_checkpoint, empty_partition, replay_entry};
use keypact_shared::api::options::NodeOptions;
use keypact_shared::api::stored::StoredState;
use keypact_shared::env::Env;
use keypact_support::plant::NodeBug;

use super::NodeRecovery;

const INCOMPLETE: &str = "the checkpoint and the log do not lead to the entry";

/// Starts the reloads that are due. The controller's tick ensures that a batch ends often enough for retries.
#[cold]
pub(crate) fn start_due(groups: &mut Groups, env: &mut Env<'_>) {
    for group in env.shared.stopped.clone() {
        let replica = groups.get_mut(group).expect("a dropped replica is not stopped");
        replica.quarantine.follow_version(&env.shared.catalog);
        if replica.quarantine.is_reload_due(&replica.storage.snapshots, env.now_ns()) {
            let stored = env.io.stored_state();
            let options = env.shared.options.clone();
            let load = move |plan| load(&plan, &*stored.ok_or("the driver cannot read its files")?, options);
            replica.quarantine.reload(load, &mut replica.core, &replica.storage.checkpoints, env);
        }
    }
}

fn load(plan: &ReloadPlan, stored: &dyn StoredState, options: NodeOptions) -> Result<Box<Partition>, String> {
    let group = plan.group;
    let mut recovery = NodeRecovery::begin_with(options, 0).map_err(|error| error.to_string())?;
    read_checkpoint(&mut recovery, MANIFEST, stored)?;
    read_checkpoint(&mut recovery, group, stored)?;
    let older = read_log(&mut recovery, plan, stored)?;
    let loaded = recovery.groups.get_mut(&group).and_then(|recovered| recovered.partition.take());
    let empty = || empty_partition(group, recovery.described.group(group), &recovery.options.config);
    let mut partition = loaded.or_else(empty).ok_or(INCOMPLETE)?;

    let spilling = recovery.spilling(group);
    let mut capture_at = plan.capture_at;
    let mut entries = older.iter().chain(&plan.recent);
    loop {
        let applied = partition.applied_index();
        if capture_at.take_if(|index| *index == applied).is_some() {
            let links = recovery.options.spill_area.as_ref().filter(|_| plan.links_checkpoint);
            begin_checkpoint(&mut partition, links);
        }
        if applied >= plan.through {
            return (applied == plan.through && capture_at.is_none())
                .then_some(partition)
                .ok_or_else(|| INCOMPLETE.to_owned());
        }
        let entry = entries.find(|entry| entry.index() == applied + 1).ok_or(INCOMPLETE)?;
        if entry.index() == plan.through && NodeBug::ReloadMissesLastEntry.is_planted() {
            partition.skip(entry.index(), entry.header().stamp_ms);
            continue;
        }
        replay_entry(&mut partition, entry, &plan.refused)?;
        if let Some(spilling) = &spilling {
            spilling.after_entry(&mut partition)?;
        }
    }
}

fn read_checkpoint(
    recovery: &mut NodeRecovery,
    group: GroupId,
    stored: &dyn StoredState,
) -> Result<(), String> {
    let mut result = None;
    stored.checkpoint(group, &mut |bytes| match result {
        None => result = Some(recovery.checkpoint(group, bytes)),
        Some(Ok(())) => result = Some(recovery.checkpoint_chunk(group, bytes)),
        Some(Err(_)) => {}
    })?;
    let Some(result) = result else { return Ok(()) };
    result.and_then(|()| recovery.checkpoint_end(group)).map_err(|error| error.to_string())
}

/// Applies the entries before the group's marks. Returns the later ones that the replica no longer has in memory.
fn read_log(
    recovery: &mut NodeRecovery,
    plan: &ReloadPlan,
    stored: &dyn StoredState,
) -> Result<Vec<Entry>, String> {
    let applied_index = |recovery: &NodeRecovery| {
        let partition = recovery.groups.get(&plan.group).and_then(|recovered| recovered.partition.as_ref());
        partition.map_or(0, |partition| partition.applied_index())
    };
    if applied_index(recovery) >= plan.base.index {
        return Ok(Vec::new());
    }
    let mut result = Ok(());
    let mut last = Lsn::ZERO;
    stored.records(plan.oldest_lsn, &mut |lsn, group, body| {
        last = lsn;
        if result.is_ok() && (group == plan.group || group == MARKS) {
            // A record would keep its whole frame in memory, with the records of the other groups.
            result = recovery.replay(lsn, group, bytes::Bytes::copy_from_slice(&body));
        }
    })?;
    result.map_err(|error| error.to_string())?;
    if let Some(damage) = recovery.groups.get(&plan.group).and_then(|recovered| recovered.damage.as_ref()) {
        return Err(damage.to_string());
    }
    let applied = applied_index(recovery);
    if applied >= plan.base.index {
        return Ok(Vec::new());
    }
    let protocol = recovery.groups.get_mut(&plan.group).and_then(|recovered| recovered.protocol.take());
    let adapter = protocol.ok_or(INCOMPLETE)?.finish(last)?;
    // Two logs that have one entry in common also agree on those before it.
    let tail = adapter.tail().filter(|tail| tail.term_at(plan.base.index) == Some(plan.base.term));
    let slots = tail.and_then(|tail| tail.slots_from(applied + 1)).ok_or(INCOMPLETE)?;
    Ok(slots.map(|slot| slot.entry.clone()).take_while(|entry| entry.index() <= plan.base.index).collect())
}
