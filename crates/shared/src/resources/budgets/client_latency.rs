//! Measures whether background work delays this node's clients.
//!
//! No setting states what latency is normal. All nodes pause their background work in the same *quiet period* of each second, by their
//! wall clocks, and the commands that arrive then give the *baseline*. A latency that has another cause is part of the baseline, so it
//! does not slow background work. LEDBAT++ and BBR measure their base delays in such pauses too.
//!
//! What a delay costs depends on the [`Load`]. Clients that mostly wait for replies lose throughput in proportion to it, however short it
//! is. Clients that are mostly idle lose only the delay itself, so a short one does not count.

use std::ops::Range;

use keypact_protocol::{Context, NodeId};
use keypact_support::sorted::SortedMap;
use keypact_support::units::MS;
use serde::{Deserialize, Serialize};

/// Not a whole second, so that the quiet period does not keep meeting a client's periodic work.
const CYCLE_MS: u64 = 1_024;
const QUIET_MS: u64 = 128;
/// The part of the quiet period in which earlier work has drained, and later work does not catch up with a command.
const BASELINE_MS: Range<u64> = 32..120;
/// A node has clients for this long after it has answered a command.
const PRESENCE_NS: u64 = 500 * MS;
/// Measuring ends when no node has asked for this long.
const MEASURING_NS: u64 = 5_000 * MS;
/// The weight of a baseline's samples is halved at this interval, if it has at least so many.
const AGING_NS: u64 = 8_000 * MS;
const AGING_SAMPLES_MIN: u64 = 256;
/// A baseline with fewer samples judges no command.
const SAMPLES_MIN: u64 = 8;
/// The weight of a new sample. It is above 1 so that halving does not erase the rare latencies.
const SAMPLE_WEIGHT: u64 = 16;
/// Under a light load, a command is slow only if it exceeds the baseline's threshold by this much.
const TOLERANCE_NS: u64 = 2 * MS;
/// The load is light while the latencies of a node's commands add up to less than this part of the time. By Little's law, that part is
/// the mean number of commands in flight, so one client that sends its commands back to back exceeds it.
const LIGHT_PERCENT_MAX: u64 = 75;
/// A command counts for at least this long in that sum, because the node cannot see its time in the sockets.
const WAIT_NS_MIN: u64 = MS / 10;
/// The news that the whole cluster's load is light holds until the next should have arrived.
const LIGHT_LASTS_NS: u64 = 300 * MS;
/// Latencies are clamped to these powers of two, in microseconds. Each power has four buckets.
const EXPONENTS: Range<u32> = 8..24;
const BUCKETS: usize = 4 * (EXPONENTS.end - EXPONENTS.start) as usize;

/// What remains of the quiet period at this wall time; 0 outside of it.
pub(super) fn remaining_quiet_ms(wall_ms: u64) -> u64 {
    QUIET_MS.saturating_sub(wall_ms % CYCLE_MS)
}

/// How much of their time some clients spend waiting for replies.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Load {
    /// They are mostly idle, or there are none.
    Light,
    /// Their throughput depends on the latency, or nothing is known of them.
    Heavy,
}

/// What some clients have experienced since the previous report. Each array has reads first, and then writes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct LatencyReport {
    pub(super) has_clients: bool,
    pub(super) commands: u64,
    /// The commands that were compared with a baseline, and those of them that were much slower.
    pub(super) judged: [u64; 2],
    pub(super) slow: [u64; 2],
}

impl LatencyReport {
    fn combine(self, other: LatencyReport, combine: fn(u64, u64) -> u64) -> LatencyReport {
        LatencyReport {
            has_clients: self.has_clients || other.has_clients,
            commands: combine(self.commands, other.commands),
            judged: [0, 1].map(|kind| combine(self.judged[kind], other.judged[kind])),
            slow: [0, 1].map(|kind| combine(self.slow[kind], other.slow[kind])),
        }
    }

    pub(super) fn add(&mut self, other: LatencyReport) {
        *self = self.combine(other, u64::saturating_add);
    }
}

/// The counts since the measurement began. A report is the difference of two.
#[derive(Clone, Copy, Debug, Default)]
struct Totals {
    report: LatencyReport,
    /// The reads and the writes that were slow by more than [`TOLERANCE_NS`].
    noticeably_slow: [u64; 2],
    waited_ns: u64,
}

impl Totals {
    fn since(self, before: Totals, elapsed_ns: u64) -> (LatencyReport, Load) {
        let report = self.report.combine(before.report, u64::saturating_sub);
        if self.waited_ns - before.waited_ns > elapsed_ns / 100 * LIGHT_PERCENT_MAX {
            return (report, Load::Heavy);
        }
        let slow = [0, 1].map(|kind| self.noticeably_slow[kind] - before.noticeably_slow[kind]);
        (LatencyReport { slow, ..report }, Load::Light)
    }
}

/// A histogram of normal latencies.
#[derive(Debug)]
struct Baseline {
    weights: [u64; BUCKETS],
    /// A command that takes longer is slow.
    threshold_ns: Option<u64>,
}

impl Baseline {
    const EMPTY: Baseline = Baseline { weights: [0; BUCKETS], threshold_ns: None };

    fn record(&mut self, latency_ns: u64) {
        let micros = (latency_ns / 1_000).clamp(1 << EXPONENTS.start, (1 << EXPONENTS.end) - 1);
        let exponent = micros.ilog2();
        let quarter = (micros >> (exponent - 2)) & 3;
        self.weights[4 * (exponent - EXPONENTS.start) as usize + quarter as usize] += SAMPLE_WEIGHT;
    }

    /// Sets the threshold to a quarter above the end of the bucket that has the 99th percentile.
    fn update(&mut self, ages: bool) {
        let total: u64 = self.weights.iter().sum();
        let mut above = 0;
        let bucket = self.weights.iter().rposition(|weight| {
            above += weight;
            above > total / 100
        });
        self.threshold_ns = bucket.filter(|_| total >= SAMPLES_MIN * SAMPLE_WEIGHT).map(|bucket| {
            let end_micros = (5 + bucket as u64 % 4) << (bucket as u32 / 4 + EXPONENTS.start - 2);
            end_micros * 1_250
        });
        if ages && total >= AGING_SAMPLES_MIN * SAMPLE_WEIGHT {
            self.weights.iter_mut().for_each(|weight| *weight /= 2);
        }
    }
}

/// A node's last question.
#[derive(Clone, Copy, Debug)]
struct Asked {
    at_ns: u64,
    totals: Totals,
    /// Whether the commands in the answer made a heavy load.
    was_busy: bool,
}

#[derive(Debug)]
struct Measurement {
    /// Of reads and of writes.
    baselines: [Baseline; 2],
    aged_ns: u64,
    totals: Totals,
    askers: SortedMap<NodeId, Asked>,
}

impl Measurement {
    fn record(&mut self, latency_ns: u64, is_write: bool, wall_ms: u64) {
        let totals = &mut self.totals;
        totals.report.commands += 1;
        totals.waited_ns = totals.waited_ns.saturating_add(latency_ns.max(WAIT_NS_MIN));
        // A read that is answered in the turn of its arrival has waited only in its socket, where the node cannot see it.
        if latency_ns == 0 {
            return;
        }
        let kind = usize::from(is_write);
        let phase_ms = wall_ms.saturating_sub(latency_ns / MS) % CYCLE_MS;
        let baseline = &mut self.baselines[kind];
        if BASELINE_MS.contains(&phase_ms) {
            baseline.record(latency_ns);
        } else if let Some(threshold_ns) = baseline.threshold_ns {
            totals.report.judged[kind] += 1;
            totals.report.slow[kind] += u64::from(latency_ns > threshold_ns);
            totals.noticeably_slow[kind] += u64::from(latency_ns > threshold_ns + TOLERANCE_NS);
        }
    }
}

/// The latency of the commands that this node has received from clients, wherever they were executed.
#[derive(Debug, Default)]
pub struct ClientLatency {
    /// When a command was last answered; 0 before the first.
    answered_ns: u64,
    /// `None` while no node has background work.
    measurement: Option<Box<Measurement>>,
    /// Until when the load counts as light at all nodes.
    light_until_ns: Option<u64>,
}

impl ClientLatency {
    /// A client's command was answered.
    #[inline]
    pub fn record(&mut self, arrived_ns: u64, is_write: bool, now: Context) {
        self.answered_ns = now.now_ns;
        if let Some(measurement) = &mut self.measurement {
            measurement.record(now.now_ns.saturating_sub(arrived_ns), is_write, now.wall_ms);
        }
    }

    /// What has happened since this node last asked. The first question begins the measurement.
    pub fn report_to(&mut self, asker: NodeId, now_ns: u64) -> (LatencyReport, Load) {
        let measurement = self.measurement.get_or_insert_with(|| {
            Box::new(Measurement {
                baselines: [Baseline::EMPTY; 2],
                aged_ns: now_ns,
                totals: Totals::default(),
                askers: SortedMap::default(),
            })
        });
        let totals = measurement.totals;
        let has_clients = self.answered_ns > 0 && now_ns < self.answered_ns + PRESENCE_NS;
        let before = measurement.askers.get(&asker).copied();
        let (report, mut load) = match before {
            Some(before) => totals.since(before.totals, now_ns.saturating_sub(before.at_ns)),
            None if has_clients => (LatencyReport::default(), Load::Heavy),
            None => (LatencyReport::default(), Load::Light),
        };
        // A wait is counted only at its reply, so busy clients look idle while all of them are stalled.
        let is_stalled = has_clients && report.commands == 0 && before.is_some_and(|before| before.was_busy);
        if is_stalled {
            load = Load::Heavy;
        }
        let was_busy = is_stalled || (load == Load::Heavy && report.commands > 0);
        measurement.askers.insert(asker, Asked { at_ns: now_ns, totals, was_busy });
        (LatencyReport { has_clients, ..report }, load)
    }

    /// A node with background work has found the load light at all nodes.
    pub fn on_light_cluster(&mut self, now_ns: u64) {
        self.light_until_ns = Some(now_ns + LIGHT_LASTS_NS);
    }

    /// The load of the busiest node. It is known only while some node has background work.
    #[inline]
    pub fn cluster_load(&self) -> Load {
        if self.light_until_ns.is_some() { Load::Light } else { Load::Heavy }
    }

    /// Updates the baselines, or ends the measurement. Call it several times a second.
    pub fn tick(&mut self, now_ns: u64) {
        self.light_until_ns.take_if(|until_ns| now_ns >= *until_ns);
        let Some(measurement) = &mut self.measurement else { return };
        let ages = now_ns >= measurement.aged_ns + AGING_NS;
        if ages {
            measurement.aged_ns = now_ns;
        }
        measurement.baselines.iter_mut().for_each(|baseline| baseline.update(ages));
        measurement.askers.retain(|_, asked| now_ns < asked.at_ns + MEASURING_NS);
        self.measurement.take_if(|measurement| measurement.askers.is_empty());
    }
}
