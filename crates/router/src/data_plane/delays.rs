//! Reports this node's [delays](keypact_shared::peers::delays) to its peers, and has the replicas' timeouts follow those of all nodes.

use keypact_catalog::Feature;
use keypact_replica::Groups;
use keypact_shared::api::io::Traffic;
use keypact_shared::env::Env;
use keypact_shared::timers::TimerKey;
use keypact_shared::wire::slowness::DelayReport;
use keypact_shared::wire::{Frame, Signal};

pub fn probe_for_stalls(env: &mut Env<'_>) {
    if let Some(due_ns) = env.shared.peers.stalls.probe(env.context.now_ns) {
        env.shared.timers.set(TimerKey::StallProbe, due_ns);
    }
}

/// Runs with each round of pings. O(1) in a healthy cluster, and otherwise O(peers + groups).
pub(super) fn round(groups: &mut Groups, round_ns: u64, env: &mut Env<'_>) {
    let now_ns = env.now_ns();
    let own = env.id();
    let version = env.shared.catalog.version();
    // No group waits for an edge or a gateway.
    let is_awaited = !env.shared.options.location.is_edge() && !env.shared.options.gateway;
    let peers = &env.shared.peers;
    let mut report = DelayReport::default();
    if is_awaited && Feature::DelayReports.is_in(version.max(peers.directory_version())) {
        report.synced_ms = groups.sync_timer.slow_sync_ms(now_ns);
        report.syncing_ms = groups.sync_timer.observe(round_ns, now_ns);
        report.stalled_percent = peers.stalls.percent();
    }
    if report != DelayReport::default() || report != peers.delays.of(own) {
        let receives =
            |id: &_| peers.is_reachable(*id) && peers.understands(*id, Feature::DelayReports, version);
        for peer in peers.others().filter(receives).collect::<Vec<_>>() {
            env.send(peer, Traffic::Control, Frame::Signal(Signal::Delays(report)));
        }
        env.shared.peers.delays.record(own, report, now_ns);
    }
    let peers = &mut env.shared.peers;
    if !peers.delays.is_empty() {
        let absent = peers.others().filter(|id| !peers.is_alive(*id)).collect();
        peers.delays.end_round(absent, now_ns);
        groups.unordered_mut().for_each(|replica| replica.core.adapter.follow_sync_times(&peers.delays));
    }
}
