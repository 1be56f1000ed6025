//! Measures how much of its time this process is kept from running, as under a container's CPU limit.
//!
//! Pings miss such stalls, because a throttled process settles into sending them while it runs. A *stall* is a timer that fires much too
//! late, although the process has used little CPU time since it set the timer.

use keypact_support::units::MS;

use crate::api::options::NodeOptions;

/// The interval between probes while they are on time. It drifts through the usual periods of throttling.
const RARE_PROBE_NS: u64 = 137 * MS;
/// After a late probe, this many fit into the shortest stall,
const PROBES_PER_STALL: u64 = 5;
/// for this long.
const WATCH_NS: u64 = 1_000 * MS;
/// The shortest period over which the share of stalls is measured.
const PERIOD_NS: u64 = 500 * MS;
/// A process that has run for more than this share of a delay is late because of its own work.
const WORKING_PERCENT: u64 = 25;

#[derive(Clone, Copy, Debug)]
struct Probe {
    set_ns: u64,
    due_ns: u64,
    /// The process's CPU time when it was set.
    cpu_ns: u64,
}

#[derive(Debug)]
pub struct StallMeter {
    /// `None` if stalls are not measured.
    cpu_clock: Option<fn() -> u64>,
    shortest_ns: u64,
    probe: Option<Probe>,
    watch_until_ns: u64,
    period_began_ns: u64,
    /// The sum of the stalls in the current period.
    stalled_ns: u64,
    percent: u8,
}

impl StallMeter {
    pub(super) fn new(options: &NodeOptions) -> StallMeter {
        StallMeter {
            cpu_clock: options.cpu_clock.filter(|_| options.slow_node_ms > 0),
            shortest_ns: options.slow_node_ms * MS,
            probe: None,
            watch_until_ns: 0,
            period_began_ns: 0,
            stalled_ns: 0,
            percent: 0,
        }
    }

    /// The share of the last period that was lost to stalls.
    pub fn percent(&self) -> u8 {
        self.percent
    }

    /// Takes the probe that is due, and returns the time of the next.
    pub fn probe(&mut self, now_ns: u64) -> Option<u64> {
        let cpu_ns = self.cpu_clock?();
        if let Some(probe) = self.probe {
            self.judge(probe, cpu_ns, now_ns);
        }
        let period_ns = now_ns.saturating_sub(self.period_began_ns);
        if period_ns >= PERIOD_NS {
            self.percent = (core::mem::take(&mut self.stalled_ns) / (period_ns / 100)).min(100) as u8;
            self.period_began_ns = now_ns;
        }
        let is_watching = now_ns < self.watch_until_ns;
        let due_ns = now_ns + if is_watching { self.shortest_ns / PROBES_PER_STALL } else { RARE_PROBE_NS };
        self.probe = Some(Probe { set_ns: now_ns, due_ns, cpu_ns });
        Some(due_ns)
    }

    fn judge(&mut self, probe: Probe, cpu_ns: u64, now_ns: u64) {
        let late_ns = now_ns.saturating_sub(probe.due_ns);
        // A rare probe sees only the end of a stall.
        if late_ns >= self.shortest_ns / 2 {
            self.watch_until_ns = now_ns + WATCH_NS;
        }
        let worked_ns = cpu_ns.saturating_sub(probe.cpu_ns);
        if late_ns >= self.shortest_ns && worked_ns <= (now_ns - probe.set_ns) / 100 * WORKING_PERCENT {
            self.stalled_ns += late_ns;
        }
    }
}
