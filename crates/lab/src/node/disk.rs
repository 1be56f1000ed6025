//! A simulated node's data directory.

use keypact_protocol::{Context, Lsn};
use keypact_simulator::{Disk, DiskDamage, Loss, Random};
use keypact_storage::MemoryDisk;

use crate::cluster::AimedFaults;
use crate::node::driver::guards::Guards;
use crate::node::front::FrontModel;
use crate::node::workers::WorkerModel;

/// The wall time at which every run begins.
pub(crate) const WALL_START_MS: u64 = 1_704_067_200_000;

/// A node's data directory, which survives its crashes.
#[derive(Clone, Debug)]
pub struct NodeDisk {
    disk: MemoryDisk,
    /// The last record that the log has reported as durable.
    durable: Lsn,
    /// A segment, and the offset up to which damage in it certainly differs from a torn tail. In earlier segments, all damage does.
    provable_end: (String, u64),
    damaged: bool,
    /// How often the directory was lost. The operator who makes a new one knows that, and gives it a later incarnation.
    losses: u64,
    /// The directory's version.
    format: u32,
    /// Starts left with the old release.
    starts_before_upgrade: u32,
    /// The highest cluster version of the old release.
    old_version: u32,
    /// The period, in running time from now, in which the node is told that this disk is below its reserve. Writes still succeed.
    pub(crate) full_during_ns: core::ops::Range<u64>,
    /// The machine's workers. Like the directory, they outlast a process.
    pub(crate) workers: WorkerModel,
    pub(crate) aimed_faults: AimedFaults,
    /// For this long from the beginning of the run, each boot may lose its power while it uses a spill file.
    pub(crate) power_fails_for_ms: u64,
    /// How far the machine's wall clock is ahead, besides the simulator's own errors.
    pub(crate) clock_error_ms: i64,
    /// The error is corrected once the simulator's wall clock is this far from its start.
    pub(crate) clock_error_lasts_ms: u64,
    /// Whether the cluster must reach the newest version before the run ends.
    pub(crate) must_upgrade: bool,
    /// Whether an unknown node that asks to join is a gateway.
    pub(crate) admits_gateways: bool,
    /// Whether the node is told now and then to replace one of its files.
    pub(crate) is_repaired: bool,
    /// Whether the node takes its small segments for those of a server, and so does not compact its log after each.
    pub(crate) keeps_log: bool,
    /// Set if the node scrubs its files and has a witness.
    pub(crate) guards: Option<Guards>,
    /// Set if the node runs behind its front end.
    pub(crate) front: Option<FrontModel>,
}

impl NodeDisk {
    /// An empty directory of a node that stays at cluster version 1.
    #[must_use]
    pub fn new() -> NodeDisk {
        NodeDisk {
            disk: MemoryDisk::with_torn_pages(),
            durable: Lsn::ZERO,
            provable_end: (String::new(), 0),
            damaged: false,
            losses: 0,
            format: 1,
            starts_before_upgrade: u32::MAX,
            old_version: 1,
            full_during_ns: 0..0,
            workers: WorkerModel::default(),
            aimed_faults: AimedFaults::default(),
            power_fails_for_ms: 0,
            clock_error_ms: 0,
            clock_error_lasts_ms: u64::MAX,
            must_upgrade: false,
            admits_gateways: false,
            is_repaired: false,
            keeps_log: false,
            guards: None,
            front: None,
        }
    }

    /// An empty directory of the current release.
    pub(crate) fn current() -> NodeDisk {
        NodeDisk::released(keypact_node::CLUSTER_VERSION, None)
    }

    /// An empty directory of version `format`. Until its first restart, the node may run a release that ends at `old_version`.
    pub(crate) fn released(format: u32, old_version: Option<u32>) -> NodeDisk {
        let starts_before_upgrade = if old_version.is_some() { 1 } else { 0 };
        NodeDisk {
            format,
            starts_before_upgrade,
            old_version: old_version.unwrap_or(format),
            ..NodeDisk::new()
        }
    }

    /// The machine runs a release that ends at this cluster version, and is never upgraded.
    pub(crate) fn keep_release(&mut self, version: u32) {
        self.format = version;
        self.old_version = version;
        self.starts_before_upgrade = u32::MAX;
    }

    /// Counts a start, and adjusts the options to this directory's version and incarnation, and to the machine's workers.
    pub(crate) fn boot(&mut self, options: &mut keypact_node::NodeOptions) {
        options.format = self.format;
        self.workers.configure(options);
        if self.starts_before_upgrade > 0 {
            self.starts_before_upgrade -= 1;
            options.highest_version = self.old_version;
        }
        let node = &mut options.config;
        node.founder &= self.losses == 0;
        node.incarnation.0 += self.losses;
        for member in node.members.iter_mut().filter(|member| member.id == node.id.0) {
            member.incarnation += self.losses;
        }
    }

    /// The clocks as this machine shows them.
    pub(crate) fn clocks(&self, context: Context) -> Context {
        let is_wrong = context.wall_ms.saturating_sub(WALL_START_MS) < self.clock_error_lasts_ms;
        let error_ms = if is_wrong { self.clock_error_ms } else { 0 };
        Context { wall_ms: context.wall_ms.saturating_add_signed(error_ms), ..context }
    }

    pub(crate) fn raise_format(&mut self, version: u32) {
        self.format = version;
    }

    pub(crate) fn note_synced(&mut self, durable: Lsn, provable_end: (String, u64)) {
        if self.durable < durable {
            self.durable = durable;
            self.provable_end = provable_end;
        }
    }

    /// The directory's files.
    pub fn memory(&mut self) -> &mut MemoryDisk {
        &mut self.disk
    }

    /// The last record that the log has reported as durable, in any process of the node.
    #[must_use]
    pub fn durable(&self) -> Lsn {
        self.durable
    }

    /// Whether it was damaged beyond what a crash does.
    #[must_use]
    pub fn is_damaged(&self) -> bool {
        self.damaged
    }

    /// Puts other files in place of the directory's own. Nothing is known to be durable there.
    pub(crate) fn replace_files(&mut self, files: MemoryDisk) {
        self.disk = files;
        self.durable = Lsn::ZERO;
        self.provable_end = (String::new(), 0);
        self.damaged = false;
    }

    /// Empties the directory, so that the node returns as a new incarnation.
    pub(crate) fn lose(&mut self) {
        self.replace_files(MemoryDisk::with_torn_pages());
        self.losses += 1;
    }
}

/// Flips a bit of the log where damage can be told from a torn tail for certain. Returns the file's name.
pub(crate) fn rot_log(
    files: &mut MemoryDisk,
    provable_end: &(String, u64),
    random: &mut Random,
) -> Option<String> {
    let names = keypact_storage::Disk::list(files).ok()?;
    let (last, end) = provable_end;
    let is_provable = |name: &String| name.starts_with("wal-") && name.ends_with(".log") && name <= last;
    let logs: Vec<String> = names.into_iter().filter(is_provable).collect();
    if logs.is_empty() {
        return None;
    }
    let name = &logs[random.index(logs.len())];
    let content = files.content(name)?;
    let whole = content.iter().rposition(|byte| *byte != 0).map_or(0, |at| at as u64 + 1);
    let end = if name == last { *end } else { whole };
    if end == 0 {
        return None;
    }
    // Most of the log is padding, so prefer a byte that is not zero.
    let offsets = [(); 32].map(|()| random.below(end));
    let in_use = offsets.iter().find(|at| content.get(**at as usize).is_some_and(|byte| *byte != 0));
    let offset = *in_use.unwrap_or(&offsets[0]);
    let bit = 1 << random.below(8);
    let is_flipped = files.rot(name, offset, bit);
    is_flipped.then(|| name.clone())
}

impl Default for NodeDisk {
    fn default() -> Self {
        NodeDisk::new()
    }
}

impl Disk for NodeDisk {
    fn crash(&mut self, loss: Loss, random: &mut Random) {
        if let Some(guards) = &self.guards {
            guards.crashed();
        }
        match loss {
            Loss::Nothing => self.disk.kill(),
            Loss::Unsynced => self.disk.lose_unsynced(),
            Loss::Part => self.disk.crash(|below| random.below(below)),
        }
    }

    fn damage(&mut self, damage: DiskDamage, random: &mut Random) -> bool {
        match damage {
            DiskDamage::BitRot => {
                let done = rot_log(&mut self.disk, &self.provable_end, random).is_some();
                self.damaged |= done;
                done
            }
            DiskDamage::Lost => {
                self.lose();
                true
            }
            // A full disk stops the node, as a failed sync does; giving up leadership and reading on comes with a later version.
            DiskDamage::Full | DiskDamage::MisdirectedWrite => false,
        }
    }

    fn heal(&mut self) {
        self.disk.limit(None);
    }
}
