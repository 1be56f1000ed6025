//! Rebuilds a node from its directory.

use std::sync::mpsc::sync_channel;
use std::sync::{Mutex, PoisonError};

use keypact_data::internal::spill::FoundFiles;
use keypact_node::internal::{CheckpointLinks, CheckpointLoad};
use keypact_node::{Node, NodeOptions, NodeRecovery, StartError};
use keypact_protocol::Incarnation;
use keypact_storage::{
    Checkpoints, FileDisk, Folder, Record, Recovered, StorageError, Wal, WalOptions, Witness,
};

use crate::platform::{clock, random};
use crate::{Identity, ServeError, Settings};

/// What the directory held.
pub(crate) struct Opened {
    pub(crate) node: Node,
    pub(crate) recovered: Recovered<FileDisk>,
    pub(crate) checkpoints: Checkpoints<FileDisk>,
    pub(crate) links: CheckpointLinks,
    /// The spill files of earlier runs. Those that no checkpoint names are deleted only if the node runs.
    pub(crate) found_files: FoundFiles,
    pub(crate) folder: Folder<FileDisk>,
    pub(crate) witness: Witness<FileDisk>,
    pub(crate) disk: FileDisk,
}

/// The most checkpoints that are loaded at a time. Their threads mostly wait for the disk, so there may be more than cores.
const LOADING_THREADS: usize = 8;

/// Gives each load the chunks of its checkpoint, on several threads. Returns the loads in any order.
fn load_in_parallel(
    loads: Vec<CheckpointLoad>,
    checkpoints: &Checkpoints<FileDisk>,
    bad: &(dyn Fn(StartError) -> ServeError + Sync),
) -> Result<Vec<CheckpointLoad>, ServeError> {
    let threads = loads.len().min(LOADING_THREADS);
    let waiting = Mutex::new(loads);
    let waiting = || waiting.lock().unwrap_or_else(PoisonError::into_inner);
    let next = || waiting().pop();
    let complete = |mut load: CheckpointLoad| -> Result<CheckpointLoad, ServeError> {
        let reader = checkpoints.newest(load.group()).expect("its checkpoint has begun");
        for chunk in reader.chunks() {
            load.chunk(chunk?).map_err(bad)?;
        }
        Ok(load)
    };
    // After a failure, the other threads begin no further checkpoint.
    let work = || {
        let loaded: Result<Vec<_>, ServeError> = std::iter::from_fn(next).map(complete).collect();
        loaded.inspect_err(|_| waiting().clear())
    };
    std::thread::scope(|scope| {
        // If a thread cannot be started, the others do its share.
        let spawn =
            |_| std::thread::Builder::new().name("recovery".to_owned()).spawn_scoped(scope, work).ok();
        let helpers: Vec<_> = (1..threads).filter_map(spawn).collect();
        let mut loaded = work()?;
        for helper in helpers {
            loaded.extend(helper.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?);
        }
        Ok(loaded)
    })
}

/// The reader of the log hands its records over in batches of about this size.
const BATCH_BYTES: usize = 1 << 20;

/// [`Wal::recover`], with a thread that reads and verifies the next records while `replay` runs.
fn read_log(
    disk: &FileDisk,
    options: WalOptions,
    mut replay: impl FnMut(Record),
) -> Result<Recovered<FileDisk>, StorageError> {
    let (sender, batches) = sync_channel::<Vec<Record>>(0);
    let read = move || {
        let mut batch = Vec::new();
        let mut bytes = 0;
        // A send fails only after a panic of the receiver.
        let recovered = Wal::recover(disk.clone(), options, |record| {
            bytes += size_of::<Record>() + record.body.len();
            batch.push(record);
            if bytes >= BATCH_BYTES {
                bytes = 0;
                let _ = sender.send(std::mem::take(&mut batch));
            }
        });
        let _ = sender.send(batch);
        recovered
    };
    std::thread::scope(|scope| {
        let Ok(reader) = std::thread::Builder::new().name("recovery".to_owned()).spawn_scoped(scope, read)
        else {
            return Wal::recover(disk.clone(), options, replay);
        };
        batches.into_iter().flatten().for_each(&mut replay);
        reader.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

/// Gives `recovery` all checkpoints and records.
fn read_files(
    recovery: &mut NodeRecovery,
    checkpoints: &Checkpoints<FileDisk>,
    disk: &FileDisk,
    options: WalOptions,
    bad: &(dyn Fn(StartError) -> ServeError + Sync),
) -> Result<Recovered<FileDisk>, ServeError> {
    let mut loads = Vec::new();
    let groups: Vec<_> = checkpoints.groups().collect();
    for group in groups {
        let Some(reader) = checkpoints.newest(group) else { continue };
        recovery.checkpoint(group, reader.meta()).map_err(bad)?;
        if let Some(load) = recovery.detach_checkpoint(group) {
            loads.push((reader.len_bytes(), load));
            continue;
        }
        for chunk in reader.chunks() {
            recovery.checkpoint_chunk(group, chunk?).map_err(bad)?;
        }
        recovery.checkpoint_end(group).map_err(bad)?;
    }
    // The largest are taken first, so that the threads end at about the same time.
    loads.sort_by_key(|(bytes, _)| *bytes);
    for load in load_in_parallel(loads.into_iter().map(|(_, load)| load).collect(), checkpoints, bad)? {
        recovery.end_detached_checkpoint(load).map_err(bad)?;
    }
    let mut replayed: Result<(), StartError> = Ok(());
    let recovered = read_log(disk, options, |record| {
        if replayed.is_ok() {
            replayed = recovery.replay(record.lsn, record.group, record.body);
        }
    })?;
    replayed.map_err(bad)?;
    Ok(recovered)
}

/// Loads the checkpoints and replays the log. Missing or truncated files are found here, before the node can vote.
pub(crate) fn recover(
    settings: &Settings,
    identity: &Identity,
    mut options: NodeOptions,
    disk: &FileDisk,
    folder: Folder<FileDisk>,
) -> Result<Opened, ServeError> {
    let began_ns = clock::now_ns();
    let had_log = folder.expect_log()?;
    let bad = |source| ServeError::Recovery { folder: settings.folder.display().to_string(), source };
    let found_files = super::spill::configure(&mut options, disk)?;
    let mut recovery = NodeRecovery::begin_with(options, random::number()).map_err(bad)?;
    let witness = Witness::open(disk.clone())?;
    let checkpoints = Checkpoints::open(disk.clone())?;
    let options = WalOptions {
        segment_bytes: settings.limits.segment_bytes,
        // What is kept takes no more room than the log may.
        spares_max: usize::try_from(settings.limits.log_bytes / settings.limits.segment_bytes)
            .unwrap_or(usize::MAX),
        // Another one for each folder, the same in each life.
        seed: identity.node
            ^ u64::from_le_bytes(*identity.cluster_id.first_chunk().expect("it has 16 bytes")),
        had_log,
        durable_at_least: witness.synced(),
        ..WalOptions::default()
    };
    recovery.allow_hints();
    let recovered = loop {
        let recovered = read_files(&mut recovery, &checkpoints, disk, options, &bad)?;
        if !recovery.begin_again() {
            break recovered;
        }
        tracing::info!("reading the log again, because some entries could not be applied early");
    };
    let durable = recovered.wal.durable();
    let links = recovery.take_links();
    let node = recovery.finish(durable).map_err(bad)?;
    assert!(durable == recovered.wal.written(), "what was recovered is durable");
    folder.log_was_made()?;
    witness.begin_boot(Incarnation(identity.incarnation), random::number(), durable)?;
    tracing::info!(
        node = identity.node,
        cluster = identity.cluster,
        directory = ?settings.folder,
        records = recovered.report.records,
        truncated_bytes = recovered.report.cut_bytes,
        milliseconds = (clock::now_ns() - began_ns) / 1_000_000,
        "recovered"
    );
    if let Some(reason) = disk.direct_io_fallback() {
        tracing::info!(reason, "direct I/O is unavailable: the log is written through the page cache");
    }
    Ok(Opened { node, recovered, checkpoints, links, found_files, folder, witness, disk: disk.clone() })
}
