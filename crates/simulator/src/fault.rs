//! Fault kinds, and the parameters that each seed draws.

use crate::Random;

macro_rules! faults {
    ($($(#[$doc:meta])* $kind:ident = $name:literal,)*) => {
        /// A kind of fault that the simulator can inject.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
        #[repr(u8)]
        pub enum FaultKind {
            $($(#[$doc])* $kind,)*
        }

        impl FaultKind {
            /// All fault kinds, in declaration order.
            pub const ALL: &'static [FaultKind] = &[$(FaultKind::$kind,)*];

            /// Returns the kind's name in reports and traces, such as `message-lost`.
            #[must_use]
            pub fn name(self) -> &'static str {
                match self {
                    $(FaultKind::$kind => $name,)*
                }
            }
        }
    };
}

faults! {
    /// A message between nodes is lost.
    Loss = "message-lost",
    /// A message between nodes is delivered twice.
    Duplicate = "message-duplicated",
    /// A message between nodes is delayed, so that later ones can overtake it.
    Reorder = "message-delayed",
    /// A client's request or its reply is lost.
    ClientLoss = "client-message-lost",
    /// The nodes are split into two groups that cannot communicate.
    Partition = "partition",
    /// One node cannot send to some others, or cannot receive from them. The opposite direction works.
    OneWay = "partition-one-way",
    /// A partial partition: two nodes cannot reach each other, but both reach the rest.
    Partial = "partition-partial",
    /// The nodes form a line in which each can reach only its neighbours.
    Chained = "partition-chained",
    /// A node receives an "unreachable" hint about a random peer, which may well be running.
    FalseHint = "hint-false",
    /// A node receives no "unreachable" hint about a crashed peer.
    MissingHint = "hint-missing",
    /// A process is killed and later restarted.
    Crash = "crash",
    /// All processes are killed at once.
    CrashAll = "crash-all",
    /// A process is paused while its inputs queue up, as with SIGSTOP.
    Pause = "pause",
    /// A machine is suspended: its process is paused and messages to it are lost, while its clocks keep
    /// running.
    Suspend = "suspend",
    /// A process's steps take 10 to 1,000 times as long.
    Slow = "slow",
    /// A crash loses all unsynced writes.
    UnsyncedLost = "disk-unsynced-lost",
    /// A crash loses some of the unsynced writes.
    Torn = "disk-torn",
    /// A disk's jobs take 5 to 200 times as long.
    SlowDisk = "disk-slow",
    /// A disk completes no job until the fault ends or the process restarts.
    HungDisk = "disk-hung",
    /// An fsync fails, after which the process must stop.
    FailedSync = "disk-fsync-failed",
    /// Durable data is corrupted; see [`crate::DiskDamage::BitRot`].
    BitRot = "disk-bit-rot",
    /// A write lands in the wrong place; see [`crate::DiskDamage::MisdirectedWrite`].
    MisdirectedWrite = "disk-misdirected-write",
    /// A disk runs out of space; see [`crate::DiskDamage::Full`].
    DiskFull = "disk-full",
    /// A disk loses all its data; see [`crate::DiskDamage::Lost`].
    DiskLost = "disk-lost",
    /// A wall clock starts with an offset of up to one second.
    Skew = "clock-skew",
    /// A wall clock jumps forwards or backwards.
    Jump = "clock-jump",
    /// A monotonic clock runs fast or slow.
    Drift = "clock-drift",
}

/// A set of fault kinds.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct FaultSet(u64);

impl FaultSet {
    /// The empty set.
    pub const NONE: FaultSet = FaultSet(0);
    /// The set of all fault kinds.
    pub const ALL: FaultSet = FaultSet((1 << FaultKind::ALL.len()) - 1);

    /// Returns the set that contains exactly `kinds`.
    #[must_use]
    pub const fn of(kinds: &[FaultKind]) -> FaultSet {
        let mut bits = 0;
        let mut at = 0;
        while at < kinds.len() {
            bits |= 1 << kinds[at] as u8;
            at += 1;
        }
        FaultSet(bits)
    }

    /// Returns the set difference: the kinds in `self` that are not in `other`.
    #[must_use]
    pub const fn without(self, other: FaultSet) -> FaultSet {
        FaultSet(self.0 & !other.0)
    }

    /// Returns the intersection of the two sets.
    #[must_use]
    pub const fn and(self, other: FaultSet) -> FaultSet {
        FaultSet(self.0 & other.0)
    }

    /// Returns whether the set contains `kind`.
    #[must_use]
    #[inline]
    pub fn has(self, kind: FaultKind) -> bool {
        self.0 & (1 << kind as u8) != 0
    }

    /// Iterates over the set's kinds in declaration order.
    pub fn iter(self) -> impl Iterator<Item = FaultKind> {
        FaultKind::ALL.iter().copied().filter(move |kind| self.has(*kind))
    }

    /// Returns a random subset that keeps each kind with probability 1/2.
    #[must_use]
    pub fn half(self, random: &mut Random) -> FaultSet {
        FaultSet(self.0 & random.bits())
    }
}

/// The number of injected faults of each kind.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FaultCounts([u64; FaultKind::ALL.len()]);

impl Default for FaultCounts {
    fn default() -> Self {
        FaultCounts([0; FaultKind::ALL.len()])
    }
}

impl FaultCounts {
    /// Increments the count of `kind`.
    #[inline]
    pub fn add(&mut self, kind: FaultKind) {
        self.0[kind as usize] += 1;
    }

    /// Returns the count of `kind`.
    #[must_use]
    pub fn of(&self, kind: FaultKind) -> u64 {
        self.0[kind as usize]
    }

    /// Iterates over all kinds with their counts, including zeros.
    pub fn iter(&self) -> impl Iterator<Item = (FaultKind, u64)> {
        FaultKind::ALL.iter().map(|kind| (*kind, self.of(*kind)))
    }

    /// Adds the counts of `other` to these.
    pub fn merge(&mut self, other: &FaultCounts) {
        for (mine, theirs) in self.0.iter_mut().zip(other.0) {
            *mine += theirs;
        }
    }
}

/// A scenario's bounds, within which [`Swarm::draw`] chooses each seed's parameters.
#[derive(Clone, Debug)]
pub struct Limits {
    /// The cluster sizes to choose from. Repeat a size to make it more likely.
    pub nodes: Vec<usize>,
    /// The fault kinds that a seed may enable.
    pub faults: FaultSet,
    /// The maximum drift of a monotonic clock, in parts per million. Two clocks can diverge at twice this
    /// rate.
    pub drift_max_ppm: u32,
    /// The minimum and maximum length of the safety phase, in simulated nanoseconds.
    pub safety_ns: (u64, u64),
    /// The time allowed after the faults end to serve every client and converge, in simulated nanoseconds.
    pub liveness_ns: u64,
    /// The maximum duration of one fault, in simulated nanoseconds.
    pub fault_max_ns: u64,
    /// Whether faults may exceed the system's tolerance by damaging any number of disks instead of a
    /// minority. Clients then need not be served in the end, but all answers must still be correct.
    pub beyond: bool,
}

impl Default for Limits {
    fn default() -> Self {
        Limits {
            nodes: vec![1, 3, 3, 3, 5, 5],
            faults: FaultSet::ALL,
            drift_max_ppm: 500,
            safety_ns: (SECOND_NS, 8 * SECOND_NS),
            liveness_ns: 10 * SECOND_NS,
            fault_max_ns: 2 * SECOND_NS,
            beyond: false,
        }
    }
}

/// Nanoseconds in a second.
pub const SECOND_NS: u64 = 1_000_000_000;
/// Nanoseconds in a millisecond.
pub const MILLISECOND_NS: u64 = 1_000_000;
/// Nanoseconds in a microsecond.
pub const MICROSECOND_NS: u64 = 1_000;

/// One seed's cluster size, latencies and faults. As in swarm testing, each seed disables some fault kinds,
/// so that the others are explored more deeply. Durations are in simulated nanoseconds.
#[derive(Clone, Debug)]
pub struct Swarm {
    /// The number of nodes.
    pub nodes: usize,
    /// The length of the safety phase, during which faults are injected.
    pub safety_ns: u64,
    /// The time allowed after the faults end to serve every client and converge.
    pub liveness_ns: u64,
    /// The enabled fault kinds.
    pub faults: FaultSet,
    /// The mean interval between injected faults, apart from those on individual messages.
    pub fault_gap_ns: u64,
    /// The maximum duration of one fault.
    pub fault_max_ns: u64,
    /// The maximum number of lasting faults at once. A cluster that is always impaired makes too little
    /// progress to expose bugs.
    pub active_max: usize,
    /// The probability that a peer message is lost, in parts per million.
    pub loss_ppm: u32,
    /// The probability that a peer message is duplicated, in parts per million.
    pub duplicate_ppm: u32,
    /// The probability that a peer message is delayed by up to `delay_tail_ns`, in parts per million.
    pub reorder_ppm: u32,
    /// The probability that a client's request or reply is lost, in parts per million.
    pub client_loss_ppm: u32,
    /// The probability that a process crashes right after a step that sent a message, in parts per million.
    pub crash_after_send_ppm: u32,
    /// The maximum delay between a process's start and its first step.
    pub start_max_ns: u64,
    /// The minimum one-way latency of a message.
    pub delay_min_ns: u64,
    /// The maximum random latency added to every message.
    pub delay_spread_ns: u64,
    /// The maximum extra latency of a delayed message or a duplicate.
    pub delay_tail_ns: u64,
    /// Whether messages in flight when a partition starts still arrive, as if from a downstream buffer.
    /// Otherwise they are lost.
    pub outlives_cut: bool,
    /// Whether each connection delivers in order, as TCP does. Injected delays and duplicates can still
    /// arrive out of order.
    pub ordered: bool,
    /// Whether every peer message is encoded and decoded, to test its wire format.
    pub wire: bool,
    /// The minimum duration of a disk sync. A random amount of up to as much again is added, plus a cost per
    /// byte.
    pub sync_ns: u64,
    /// The base processing time of each step.
    pub step_ns: u64,
    /// The maximum drift of a monotonic clock, in parts per million.
    pub drift_max_ppm: u32,
    /// Whether faults may exceed the system's tolerance; see [`Limits::beyond`].
    pub beyond: bool,
    /// The CPU and bandwidth model for measurements. All zero when searching for bugs.
    pub costs: Costs,
}

/// A model of CPU time and bandwidth, for performance experiments. With the default of all zeros, a step
/// takes only [`Swarm::step_ns`] and links have unlimited bandwidth.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Costs {
    /// The processing time per input in a batch, in nanoseconds.
    pub input_ns: u64,
    /// The processing time per applied command or answered read, in nanoseconds.
    pub work_ns: u64,
    /// The processing time per message sent to a peer, in nanoseconds.
    pub send_ns: u64,
    /// The processing time per reply to a client, in nanoseconds.
    pub reply_ns: u64,
    /// A node's outgoing bandwidth in bytes per second, or 0 for unlimited.
    pub link_bytes_per_s: u64,
    /// The bytes added to each peer message's encoding, and the assumed size of a client reply.
    pub overhead_bytes: u64,
    /// Whether to count the bytes sent to peers even with unlimited bandwidth.
    pub count_bytes: bool,
}

impl Costs {
    /// Returns whether the sizes of messages are counted.
    pub(crate) fn needs_bytes(&self) -> bool {
        self.count_bytes || self.link_bytes_per_s > 0
    }

    /// Returns the transmission time of `bytes`.
    pub(crate) fn link_ns(&self, bytes: u64) -> u64 {
        match self.link_bytes_per_s {
            0 => 0,
            rate => bytes.saturating_mul(SECOND_NS) / rate,
        }
    }
}

impl Swarm {
    /// Returns fault-free parameters for a cluster of `nodes`, with low latencies, a 2 s safety phase and a
    /// 10 s liveness limit.
    #[must_use]
    pub fn calm(nodes: usize) -> Swarm {
        Swarm {
            nodes,
            safety_ns: 2 * SECOND_NS,
            liveness_ns: 10 * SECOND_NS,
            faults: FaultSet::NONE,
            fault_gap_ns: SECOND_NS,
            fault_max_ns: SECOND_NS,
            active_max: 1,
            loss_ppm: 0,
            duplicate_ppm: 0,
            reorder_ppm: 0,
            client_loss_ppm: 0,
            crash_after_send_ppm: 0,
            start_max_ns: MILLISECOND_NS,
            delay_min_ns: 50 * MICROSECOND_NS,
            delay_spread_ns: 100 * MICROSECOND_NS,
            delay_tail_ns: 50 * MILLISECOND_NS,
            outlives_cut: false,
            ordered: true,
            wire: false,
            sync_ns: 200 * MICROSECOND_NS,
            step_ns: 5 * MICROSECOND_NS,
            drift_max_ppm: 0,
            beyond: false,
            costs: Costs::default(),
        }
    }

    /// Draws random parameters within `limits`. About 15% of seeds enable all allowed fault kinds, and the
    /// rest a random half.
    #[must_use]
    pub fn draw(limits: &Limits, random: &mut Random) -> Swarm {
        let nodes = random.pick(&limits.nodes);
        let faults = if random.chance(150_000) { limits.faults } else { limits.faults.half(random) };
        let rate = |kind, random: &mut Random, choices: &[u32]| {
            if faults.has(kind) { random.pick(choices) } else { 0 }
        };
        let loss_ppm = rate(FaultKind::Loss, random, &[1_000, 10_000, 50_000, 200_000]);
        let duplicate_ppm = rate(FaultKind::Duplicate, random, &[1_000, 10_000, 100_000]);
        let reorder_ppm = rate(FaultKind::Reorder, random, &[1_000, 20_000, 200_000]);
        let client_loss_ppm = rate(FaultKind::ClientLoss, random, &[1_000, 20_000]);
        let crash_after_send_ppm = rate(FaultKind::Crash, random, &[0, 0, 300, 3_000, 20_000]);
        Swarm {
            nodes,
            safety_ns: random.between(limits.safety_ns.0, limits.safety_ns.1),
            liveness_ns: limits.liveness_ns,
            faults,
            fault_gap_ns: random.pick(&[20, 60, 200, 600]) * MILLISECOND_NS,
            fault_max_ns: limits.fault_max_ns / random.pick(&[1, 4, 10]),
            active_max: random.pick(&[1, 1, 2, 3, 5]),
            loss_ppm,
            duplicate_ppm,
            reorder_ppm,
            client_loss_ppm,
            crash_after_send_ppm,
            start_max_ns: random.pick(&[1, 20]) * MILLISECOND_NS,
            delay_min_ns: random.pick(&[10, 50, 200, 1_000]) * MICROSECOND_NS,
            delay_spread_ns: random.pick(&[20, 200, 2_000, 10_000]) * MICROSECOND_NS,
            delay_tail_ns: random.pick(&[20, 200, 1_500]) * MILLISECOND_NS,
            outlives_cut: random.chance(500_000),
            ordered: random.chance(500_000),
            wire: random.chance(250_000),
            sync_ns: random.pick(&[5, 100, 1_000, 8_000]) * MICROSECOND_NS,
            step_ns: random.pick(&[1, 5, 30]) * MICROSECOND_NS,
            drift_max_ppm: limits.drift_max_ppm,
            beyond: limits.beyond,
            costs: Costs::default(),
        }
    }
}
