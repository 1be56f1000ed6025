//! Runs the server's two guards of a data directory beside a node: the [`Scrub`] and the [`Witness`].
//!
//! The simulated network has no connections. So a node that starts exchanges greetings with all running nodes at once, and each frame
//! announces its sender's log position. Both go through the shared [`Machines`], where a workload can also damage or copy the files.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use keypact_data::internal::spill::{SpillArea, ValueScrub};
use keypact_protocol::{Context, Lsn, NodeId};
use keypact_simulator::MILLISECOND_NS;
use keypact_storage::scrub::{LogExtent, NeededFile, Scrub, SmallFile};
use keypact_storage::{
    DIRECTORY_VERSION, Fence, Folder, MemoryDisk, PeerPosition, StorageError, WalOptions, Witness,
};

use super::repairs::repair_event;
use super::spill::Thread;
use super::{Engine, NodeDriver, World};
use crate::node::disk::NodeDisk;

/// The time between two scrubs, and between two saves of the witness.
const ROUND_NS: u64 = 250 * MILLISECOND_NS;
/// Damaged padding at the end of the log shows only once a record follows it, so one clean scrub is not enough.
pub(crate) const CLEAN_PASSES: u32 = 2;

/// What the operator puts in place of a node's directory before its next start.
#[derive(Debug)]
pub(crate) enum Substitute {
    Copy(MemoryDisk),
    Empty,
}

/// A node's directory and guards, as of its latest start.
#[derive(Debug)]
pub(crate) struct Machine {
    pub(crate) files: MemoryDisk,
    pub(crate) is_running: bool,
    pub(crate) substitute: Option<Substitute>,
    /// As of the last round, up to where damage in the log differs from a torn write.
    pub(crate) provable_end: (String, u64),
    pub(crate) scrub: Scrub<MemoryDisk>,
    /// The consecutive scrubs that must yet find nothing wrong. To save time, none runs after those.
    pub(crate) passes_due: u32,
    pub(crate) repaired: Vec<NeededFile>,
    /// As of the last round, whether the other members could rebuild each of its replicas of disk keyspaces.
    pub(crate) may_lose_values: bool,
    /// Has all groups write checkpoints in the next round, as the repair of the log does.
    pub(crate) needs_checkpoints: bool,
    /// Whether a scrub has found a damaged value.
    pub(crate) has_found_value: bool,
    area: Option<SpillArea>,
    pub(crate) is_fenced: bool,
    /// The peers whose latest greeting it has rejected.
    pub(crate) rejected: BTreeSet<NodeId>,
    /// The positions that its peers had announced when it last saved its witness.
    pub(crate) saved: BTreeMap<NodeId, Lsn>,
    announced: BTreeMap<NodeId, Lsn>,
    connections: BTreeMap<NodeId, PeerPosition>,
    directory: Folder<MemoryDisk>,
    witness: Witness<MemoryDisk>,
    log: Arc<Mutex<LogExtent>>,
    suspects: Vec<NeededFile>,
    next_round_ns: u64,
}

impl Machine {
    /// Returns the files as a power failure would leave them, and the last record in their log.
    pub(crate) fn copy(&self) -> (MemoryDisk, Lsn) {
        let mut files = self.files.fork();
        files.lose_unsynced();
        (files, self.witness.synced())
    }

    fn admit(&mut self, peer: NodeId, greeting: &[u8]) {
        self.connections.remove(&peer);
        self.rejected.remove(&peer);
        match self.witness.admit(peer, greeting) {
            Ok(position) => {
                self.connections.insert(peer, position);
            }
            Err(Fence::Own(_)) => self.is_fenced = true,
            Err(_) => {
                self.rejected.insert(peer);
            }
        }
    }

    /// Returns the files that are known to be damaged.
    fn run_scrub(&mut self, world: &World) -> BTreeSet<NeededFile> {
        self.log.lock().unwrap_or_else(PoisonError::into_inner).update(&world.wal);
        self.provable_end = world.wal.provable_end();
        if self.passes_due == 0 {
            return BTreeSet::new();
        }
        self.scrub.review(|file| self.repaired.push(file));
        for file in self.suspects.drain(..) {
            self.scrub.confirm(file, &mut |_| true);
        }
        self.scrub.pass(|file| {
            if self.scrub.suspects(file, &mut |_| true) {
                self.suspects.push(file);
            }
            // The values of a simulation fit one turn.
            if let (NeededFile::Checkpoint(group, id), Some(area)) = (file, &self.area) {
                let read =
                    |visit: &mut dyn FnMut(&[u8]) -> bool| self.scrub.read_checkpoint(group, id, visit);
                Thread::Neither.run(|| ValueScrub::default().take_turn(area, &mut |_| true, read));
            }
        });
        let has_damaged_value = self.area.as_ref().is_some_and(SpillArea::has_damage);
        self.has_found_value |= has_damaged_value;
        let damaged = self.scrub.findings().damaged.clone();
        let is_clean = self.suspects.is_empty() && damaged.is_empty() && !has_damaged_value;
        self.passes_due = if is_clean { self.passes_due - 1 } else { CLEAN_PASSES };
        damaged
    }

    fn rewrite(&self, file: SmallFile, world: &mut World) -> Result<(), StorageError> {
        match file {
            SmallFile::LogMarker => world.wal.rewrite_extent()?,
            SmallFile::Witness => self.witness.request_rewrite(),
            SmallFile::Format | SmallFile::Identity | SmallFile::Inventory => {
                world.checkpoints.write_inventory()?;
                self.directory.rewrite()?;
            }
        }
        Ok(())
    }
}

/// The machines of one cluster. Clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct Machines(Arc<Mutex<BTreeMap<NodeId, Machine>>>);

impl Machines {
    /// Gives the nodes with these disks their guards.
    pub(crate) fn install(disks: &mut [NodeDisk]) -> Machines {
        let machines = Machines::default();
        for (id, disk) in (1..).zip(disks) {
            disk.guards = Some(Guards { id: NodeId(id), machines: machines.clone() });
        }
        machines
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, BTreeMap<NodeId, Machine>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn with<T>(&self, id: NodeId, act: impl FnOnce(&mut Machine) -> T) -> T {
        act(self.lock().get_mut(&id).expect("the node has started"))
    }
}

/// One node's access to the [`Machines`].
#[derive(Clone, Debug)]
pub(crate) struct Guards {
    id: NodeId,
    machines: Machines,
}

impl Guards {
    /// Opens the directory as the server does, lets `start` recover the node, and greets its peers.
    pub(crate) fn start(
        &self,
        wal: WalOptions,
        disk: &mut NodeDisk,
        boot_id: u64,
        start: impl FnOnce(WalOptions, &mut NodeDisk) -> Result<NodeDriver<dyn Engine>, String>,
    ) -> Result<NodeDriver<dyn Engine>, Box<dyn std::error::Error>> {
        let mut machines = self.machines.lock();
        let previous = machines.remove(&self.id);
        match previous.and_then(|machine| machine.substitute) {
            Some(Substitute::Copy(files)) => disk.replace_files(files),
            Some(Substitute::Empty) => disk.lose(),
            None => {}
        }
        let files = disk.memory().clone();
        let mut directory = Folder::open(files.clone())?;
        if directory.identity().is_none() {
            directory.write_identity(self.id.to_string().as_bytes())?;
            directory.raise_version(DIRECTORY_VERSION)?;
        }
        let witness = Witness::open(files.clone())?;
        let had_log = directory.expect_log()?;
        let driver = start(WalOptions { had_log, durable_at_least: witness.synced(), ..wal }, disk)?;
        directory.log_was_made()?;
        witness.begin_boot(driver.node().config().incarnation, boot_id, driver.wal().durable())?;
        let log = Arc::default();
        let mut own = Machine {
            scrub: Scrub::new(files.clone(), Arc::clone(&log), driver.world().feed_files.extents()),
            files,
            is_running: true,
            substitute: None,
            provable_end: driver.wal().provable_end(),
            passes_due: CLEAN_PASSES,
            repaired: Vec::new(),
            may_lose_values: false,
            needs_checkpoints: false,
            has_found_value: false,
            area: driver.node().options().spill_area.clone(),
            is_fenced: false,
            rejected: BTreeSet::new(),
            saved: BTreeMap::new(),
            announced: BTreeMap::new(),
            connections: BTreeMap::new(),
            directory,
            witness,
            log,
            suspects: Vec::new(),
            next_round_ns: 0,
        };
        for (id, peer) in machines.iter_mut().filter(|(_, peer)| peer.is_running) {
            let greeting = own.witness.greeting(*id);
            own.admit(*id, &peer.witness.greeting(self.id));
            peer.admit(self.id, &greeting);
        }
        machines.insert(self.id, own);
        Ok(driver)
    }

    /// Takes the announcement that precedes a frame. Returns whether the two nodes are connected.
    pub(crate) fn accepts_frame(&self, from: NodeId) -> bool {
        let synced = self.machines.with(from, |peer| peer.witness.synced());
        self.machines.with(self.id, |own| {
            let Some(position) = own.connections.get(&from) else { return false };
            position.announce(synced);
            own.announced.insert(from, synced);
            true
        })
    }

    /// Call it after the batch has ended, since a change of the log's segment syncs too.
    pub(crate) fn note_synced(&self, synced: Lsn) {
        self.machines.with(self.id, |own| own.witness.set_synced(synced));
    }

    /// Does the work of the server's background threads. Call it before the batch ends.
    pub(crate) fn step(&self, driver: &mut NodeDriver<dyn Engine>, context: Context) {
        self.machines.with(self.id, |own| {
            if context.now_ns < own.next_round_ns {
                return;
            }
            own.next_round_ns = context.now_ns + ROUND_NS;
            let node = driver.node();
            own.may_lose_values =
                node.catalog().topology().placed_on(self.id, node.config().incarnation).all(|(group, _)| {
                    !group.policy.is_on_disk() || group.has_quorum_among(&|member| member != self.id)
                });
            if std::mem::take(&mut own.needs_checkpoints) {
                driver.step(keypact_node::Event::LogDamaged, context);
            }
            for file in own.run_scrub(driver.world()) {
                if let NeededFile::Small(file) = file {
                    let world = driver.world_mut();
                    if own.rewrite(file, world).is_err() {
                        world.failed = true;
                    }
                } else {
                    driver.step(repair_event(file), context);
                }
            }
            if own.witness.save().is_ok() {
                own.saved.clone_from(&own.announced);
            }
        });
    }

    pub(crate) fn crashed(&self) {
        self.machines.with(self.id, |own| own.is_running = false);
    }
}
