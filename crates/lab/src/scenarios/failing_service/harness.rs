//! The set-up and the client timers that the three scenarios of the service share.

use keypact_simulator::{FaultKind, FaultSet, Limits, Random, SECOND_NS, Swarm};

/// One seed's faults: those of one process and its disk, and lost answers.
pub(crate) fn draw_swarm(random: &mut Random) -> Swarm {
    let faults = FaultSet::of(&[
        FaultKind::ClientLoss,
        FaultKind::Crash,
        FaultKind::CrashAll,
        FaultKind::Pause,
        FaultKind::Suspend,
        FaultKind::Slow,
        FaultKind::UnsyncedLost,
        FaultKind::Torn,
        FaultKind::SlowDisk,
        FaultKind::HungDisk,
        FaultKind::FailedSync,
        FaultKind::Skew,
        FaultKind::Drift,
    ]);
    let limits = Limits {
        nodes: vec![1, 1, 2, 3],
        faults,
        safety_ns: (2 * SECOND_NS, 8 * SECOND_NS),
        ..Limits::default()
    };
    let mut swarm = Swarm::draw(&limits, random);
    if swarm.faults.has(FaultKind::ClientLoss) {
        swarm.client_loss_ppm = random.pick(&[1_000, 20_000, 100_000, 300_000]);
    }
    swarm
}
