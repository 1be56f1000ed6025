//! The set-up and the client timers that the three scenarios of the service share.

use keypact_simulator::{
    ClientEffects, ClientId, FaultKind, FaultSet, Limits, MILLISECOND_NS, Random, SECOND_NS, Swarm,
};

use super::{Service, ServiceConfig};

/// The simulator's Unix time at the start of a run, in milliseconds.
const WALL_START_MS: u64 = 1_704_067_200_000;
/// Marks a wake-up as the timeout of an attempt. The low bits name the client's step, and the token 0 starts an operation.
pub(crate) const TIMEOUT: u64 = 1 << 62;
/// The most clients that wait for one service.
const CLIENTS_MAX: u64 = 12;

/// The Unix time in milliseconds on a client's clock, which is exact.
pub(crate) fn wall_ms(now_ns: u64) -> u64 {
    WALL_START_MS + now_ns / MILLISECOND_NS
}

/// The longest that a client waits for any of these services while it is healthy.
pub(crate) fn slowest_healthy_ns(configs: &[ServiceConfig], swarm: &Swarm) -> u64 {
    let waits_ns = configs.iter().map(|config| config.healthy_ns(swarm, CLIENTS_MAX));
    waits_ns.max().expect("the scenario has at least one service")
}

/// Lets each client start an operation at a random time within `spread_ns` from now.
pub(crate) fn wake_clients(
    count: u32,
    now_ns: u64,
    spread_ns: u64,
    random: &mut Random,
    out: &mut ClientEffects<Service>,
) {
    for id in 0..count {
        out.wake_at(now_ns + random.below(spread_ns), ClientId(id), 0);
    }
}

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
