//! The one allowance on which all of a node's background work draws (`docs/decisions/0098-background-work-yields.md`).
//!
//! The allowance is a share of one thread's time. Each step of work is charged its estimated time, and learns when the next may follow.
//! The steps of different tasks queue on one virtual clock, so they take turns. The share follows the
//! [latency of clients](super::client_latency) at all nodes, and without clients nothing waits.
//!
//! Invariant: no step waits longer than [`WAIT_NS_MAX`], whatever the load and the clocks, so all work finishes.

use keypact_protocol::Context;
use keypact_support::plant::NodeBug;
use keypact_support::units::MS;

use super::client_latency::{LatencyReport, Load, remaining_quiet_ms};

/// The share, in thousandths, while there are clients. It begins at the minimum, so that no queue distorts the first baseline.
const SHARE_MIN: u64 = 40;
const SHARE_MAX: u64 = 1_000;
/// The most beside many commands of unknown latency.
const UNJUDGED_SHARE_MAX: u64 = 250;
/// So few commands in a review count as no load.
const FEW_COMMANDS: u64 = 16;
/// The share shrinks if more than this fraction of the reads or of the writes were slow.
const SLOW_DIVISOR: u64 = 64;
/// The share grows by itself divided by this. Under a light load, each review without a delay halves the divisor.
const GROWTH_DIVISOR_MAX: u64 = 8;
/// How often the nodes are asked for their reports.
const REVIEW_NS: u64 = 200 * MS;
/// A report of clients holds until the next should have arrived.
const REPORT_LASTS_NS: u64 = 300 * MS;
/// Work counts as ended after this long without a step.
const IDLE_NS: u64 = 2_000 * MS;
/// Work that takes less than this in all never waits, and causes no messages.
const GRACE_NS: u64 = 5 * MS;
/// Unused allowance is kept for this long, which makes up for late timers.
const BURST_NS: u64 = 2 * MS;
/// The most that one step is charged.
const STEP_NS_MAX: u64 = 2 * MS;
/// It is below the time after which a feed's consumer repeats its question.
pub(crate) const WAIT_NS_MAX: u64 = 200 * MS;

/// One step of background work.
#[derive(Clone, Copy, Debug)]
pub enum Work {
    /// Bytes of a relocation, which all replicas of a target log and apply.
    Copy(usize),
    /// Bytes of a page of a backup or of a feed's scan.
    Page(usize),
    /// Bytes of a snapshot for a move, or of a checkpoint.
    Chunk(usize),
    /// An entry that deletes keys which have left a partition.
    Trim,
}

impl Work {
    /// The estimated time at the node that has the most to do for it.
    fn cost_ns(self) -> u64 {
        match self {
            Work::Copy(bytes) => bytes as u64 * 10,
            Work::Page(bytes) => bytes as u64 * 5,
            Work::Chunk(bytes) => bytes as u64 * 5 / 2,
            Work::Trim => STEP_NS_MAX,
        }
    }
}

/// Figures for metrics.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct BackgroundReport {
    /// The allowance as a share of one thread's time; 100 while nothing limits background work.
    pub allowance_percent: u64,
    /// The steps after which background work had to wait, since the node started.
    pub pauses: u64,
}

/// The state from the first step of some work until the node has none.
#[derive(Debug)]
struct Activity {
    /// In thousandths. `None` while no node has clients.
    share: Option<u64>,
    grace_ns: u64,
    stepped_ns: u64,
    /// When the steps so far are paid for.
    paid_ns: u64,
    /// The cost of the steps, and the sum of the reports, since the last review.
    spent_ns: u64,
    reported: LatencyReport,
    /// The sum of those reports that came from nodes under a heavy load, if any did.
    reported_heavy: Option<LatencyReport>,
    /// The load of the busiest node at the last review.
    load: Load,
    growth_divisor: u64,
    clients_until_ns: u64,
    /// A busy node's reports may be late, so its load counts as heavy until this time.
    heavy_until_ns: u64,
    ask_ns: u64,
    is_review_due: bool,
}

impl Activity {
    /// Clients are presumed until the first review.
    fn new(now_ns: u64) -> Activity {
        Activity {
            share: Some(SHARE_MIN),
            grace_ns: GRACE_NS,
            stepped_ns: now_ns,
            paid_ns: now_ns,
            spent_ns: 0,
            reported: LatencyReport::default(),
            reported_heavy: None,
            load: Load::Heavy,
            growth_divisor: 1,
            clients_until_ns: 0,
            heavy_until_ns: 0,
            ask_ns: 0,
            is_review_due: false,
        }
    }

    fn note_step(&mut self, cost_ns: u64, now_ns: u64) {
        self.stepped_ns = now_ns;
        self.grace_ns = self.grace_ns.saturating_sub(cost_ns);
    }

    /// The share settles where about one review in four finds clients delayed.
    fn review(&mut self, now_ns: u64) {
        let report = core::mem::take(&mut self.reported);
        let heavy = self.reported_heavy.take();
        let spent_ns = core::mem::take(&mut self.spent_ns);
        self.load = if heavy.is_some() || now_ns < self.heavy_until_ns { Load::Heavy } else { Load::Light };
        self.share.take_if(|_| now_ns >= self.clients_until_ns);
        let Some(share) = self.share else { return };
        let is_delayed = (0..2).any(|kind| report.slow[kind] > report.judged[kind] / SLOW_DIVISOR);
        let next = if is_delayed {
            self.growth_divisor = GROWTH_DIVISOR_MAX;
            // Something else may limit the work to far less than its share.
            share.min(2_000 * spent_ns / REVIEW_NS) * 7 / 10
        } else if let Some(heavy) = heavy {
            // Busy clients that get no reply for a whole review look idle, which must not double the share.
            if heavy.commands > 0 {
                self.growth_divisor = GROWTH_DIVISOR_MAX;
            }
            let is_unjudged = heavy.judged == [0; 2] && heavy.commands > FEW_COMMANDS;
            let most = if is_unjudged { UNJUDGED_SHARE_MAX } else { SHARE_MAX };
            // A share that nothing has used has not been shown to be harmless.
            let growth = if spent_ns > 0 { share / GROWTH_DIVISOR_MAX } else { 0 };
            (share + growth).min(most)
        } else {
            let growth = share / self.growth_divisor;
            self.growth_divisor = self.growth_divisor.div_ceil(2);
            share + growth
        };
        self.share = Some(next.clamp(SHARE_MIN, SHARE_MAX));
    }
}

#[derive(Debug, Default)]
pub struct BackgroundAllowance {
    activity: Option<Activity>,
    pauses: u64,
}

impl BackgroundAllowance {
    /// Charges a step that has been made, at `factor` times its estimate. Returns when its task may make the next.
    pub(crate) fn charge(&mut self, work: Work, factor: u64, now: Context) -> u64 {
        let cost_ns = work.cost_ns().saturating_mul(factor).min(STEP_NS_MAX);
        let now_ns = now.now_ns;
        let activity = self.activity.get_or_insert_with(|| Activity::new(now_ns));
        activity.note_step(cost_ns, now_ns);
        activity.spent_ns = activity.spent_ns.saturating_add(cost_ns);
        let Some(share) = activity.share.filter(|_| activity.grace_ns == 0) else { return now_ns };
        let paid_ns = activity.paid_ns.max(now_ns.saturating_sub(BURST_NS)) + cost_ns * 1_000 / share;
        let wall_ms = now.wall_ms.saturating_add(paid_ns.saturating_sub(now_ns) / MS);
        if NodeBug::BackgroundWorkStarves.is_planted() {
            return wall_ms.saturating_mul(MS);
        }
        let resume_ns = match remaining_quiet_ms(wall_ms) {
            0 => paid_ns,
            quiet_ms => paid_ns.max(now_ns) + quiet_ms * MS,
        };
        activity.paid_ns = resume_ns.min(now_ns + WAIT_NS_MAX);
        self.pauses += u64::from(activity.paid_ns > now_ns);
        activity.paid_ns
    }

    /// Has the load measured during a step that is not charged, because a limit on its rate follows that load. Returns when its task may
    /// make the next. Under a heavy load it waits for the end of the quiet period, so that it does not raise the baseline.
    pub(crate) fn observe(&mut self, work: Work, factor: u64, now: Context) -> u64 {
        let activity = self.activity.get_or_insert_with(|| Activity::new(now.now_ns));
        activity.note_step(work.cost_ns().saturating_mul(factor), now.now_ns);
        let waits = activity.load == Load::Heavy && self.is_yielding();
        now.now_ns + if waits { remaining_quiet_ms(now.wall_ms) * MS } else { 0 }
    }

    fn share(&self) -> Option<u64> {
        self.activity.as_ref().filter(|activity| activity.grace_ns == 0)?.share
    }

    /// Whether work waits for clients at present. Its steps should then be small.
    pub fn is_yielding(&self) -> bool {
        self.share().is_some()
    }

    /// Returns whether all nodes are to be asked for their reports. The next call reviews the share by those.
    pub fn tick(&mut self, now_ns: u64) -> bool {
        self.activity.take_if(|activity| now_ns >= activity.stepped_ns + IDLE_NS);
        let Some(activity) = self.activity.as_mut().filter(|it| it.grace_ns == 0) else { return false };
        if core::mem::take(&mut activity.is_review_due) {
            activity.review(now_ns);
        }
        if now_ns >= activity.ask_ns {
            activity.ask_ns = now_ns + REVIEW_NS;
            activity.is_review_due = true;
        }
        activity.is_review_due
    }

    /// The load of the busiest node at the last review.
    pub fn reviewed_load(&self) -> Load {
        self.activity.as_ref().map_or(Load::Heavy, |activity| activity.load)
    }

    pub fn on_report(&mut self, report: LatencyReport, load: Load, now_ns: u64) {
        let Some(activity) = &mut self.activity else { return };
        activity.reported.add(report);
        if load == Load::Heavy {
            activity.reported_heavy.get_or_insert_default().add(report);
            if report.commands > 0 {
                activity.heavy_until_ns = now_ns + REPORT_LASTS_NS;
            }
        }
        if report.has_clients {
            activity.clients_until_ns = now_ns + REPORT_LASTS_NS;
            activity.share.get_or_insert(SHARE_MIN);
        }
    }

    pub fn report(&self) -> BackgroundReport {
        BackgroundReport { allowance_percent: self.share().unwrap_or(SHARE_MAX) / 10, pauses: self.pauses }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use keypact_protocol::NodeId;

    use super::*;
    use crate::resources::budgets::ClientLatency;

    const STEP: Work = Work::Copy(25_000);

    /// Does what the controller does in a cluster of one node.
    fn tick(allowance: &mut BackgroundAllowance, clients: &mut ClientLatency, now_ns: u64) {
        if !now_ns.is_multiple_of(50 * MS) {
            return;
        }
        clients.tick(now_ns);
        if allowance.tick(now_ns) {
            let (report, load) = clients.report_to(NodeId(1), now_ns);
            allowance.on_report(report, load, now_ns);
        }
    }

    /// Runs `tasks` for 30 s beside one write a millisecond. `latency_ms` maps the share that was used in the last 20 ms to the write's
    /// latency, or to `None` for no write. Returns the share that each task got in the last 10 s, and the writes' 99th percentile then.
    fn run(tasks: usize, latency_ms: fn(u64) -> Option<u64>) -> (Vec<u64>, u64) {
        let mut allowance = BackgroundAllowance::default();
        let mut clients = ClientLatency::default();
        let mut resume_ns = vec![0; tasks];
        let mut spent_ns = vec![0; tasks];
        let mut recent_ns = [0; 20];
        let mut latencies_ms = vec![0];
        for now_ms in 1_000..31_000 {
            let now = Context { now_ns: now_ms * MS, wall_ms: now_ms };
            let is_counted = now_ms >= 21_000;
            let slot = now_ms as usize % recent_ns.len();
            recent_ns[slot] = 0;
            for task in 0..tasks {
                while resume_ns[task] <= now.now_ns && recent_ns[slot] < 2 * MS {
                    resume_ns[task] = allowance.charge(STEP, 1, now);
                    assert!(resume_ns[task] <= now.now_ns + WAIT_NS_MAX);
                    recent_ns[slot] += STEP.cost_ns();
                    spent_ns[task] += u64::from(is_counted) * STEP.cost_ns();
                }
            }
            if let Some(taken_ms) = latency_ms(recent_ns.iter().sum::<u64>() / 20_000) {
                let answered = Context { now_ns: now.now_ns + taken_ms * MS, wall_ms: now_ms + taken_ms };
                clients.record(now.now_ns, true, answered);
                latencies_ms.extend(is_counted.then_some(taken_ms));
            }
            tick(&mut allowance, &mut clients, now.now_ns);
        }
        latencies_ms.sort_unstable();
        (spent_ns.iter().map(|ns| ns / (10 * MS)).collect(), latencies_ms[latencies_ms.len() * 99 / 100])
    }

    /// Runs one task for `seconds` beside `count` writers, which each pause for `pause_us` after a reply. A write takes 400 µs, and up to
    /// `delay_us` more in proportion to the share that was used in the last 20 ms. Returns the task's mean share, and the writes a second.
    fn run_closed_loop(seconds: u64, count: usize, pause_us: u64, delay_us: u64) -> (u64, u64) {
        const STEP_US: u64 = 50;
        let mut allowance = BackgroundAllowance::default();
        let mut clients = ClientLatency::default();
        let mut resume_ns = 0;
        let mut steps_ns = VecDeque::new();
        let mut spent_ns = 0;
        let mut next_write_us = vec![0; count];
        let mut writes = 0;
        let at = |now_us: u64| Context { now_ns: now_us * 1_000, wall_ms: now_us / 1_000 };
        for now_us in (1_000_000..(1 + seconds) * 1_000_000).step_by(STEP_US as usize) {
            let now = at(now_us);
            if resume_ns <= now.now_ns {
                resume_ns = allowance.charge(STEP, 1, now).max(now.now_ns + STEP.cost_ns());
                steps_ns.push_back(now.now_ns);
                spent_ns += STEP.cost_ns();
            }
            steps_ns.pop_front_if(|step_ns| *step_ns + 20 * MS <= now.now_ns);
            let taken_us = 400 + delay_us * steps_ns.len() as u64 * STEP.cost_ns() / (20 * MS);
            for due_us in next_write_us.iter_mut().filter(|due_us| **due_us <= now_us) {
                clients.record(now.now_ns, true, at(now_us + taken_us));
                *due_us = now_us + taken_us + pause_us;
                writes += 1;
            }
            tick(&mut allowance, &mut clients, now.now_ns);
        }
        (spent_ns / (seconds * MS), writes / seconds)
    }

    #[test]
    fn a_short_delay_of_an_idle_client_does_not_slow_the_work() {
        let (share, _) = run_closed_loop(4, 1, 1_000, 1_500);
        assert!(share > 600, "{share}");
    }

    #[test]
    fn the_same_delay_slows_the_work_beside_clients_that_wait_for_every_reply() {
        for count in [1, 50] {
            let (_, undisturbed) = run_closed_loop(1, count, 0, 0);
            let (share, writes) = run_closed_loop(20, count, 0, 1_500);
            assert!(share < 120 && writes > undisturbed * 7 / 10, "{share}, {writes} of {undisturbed}");
        }
    }

    #[test]
    fn a_long_delay_of_an_idle_client_slows_the_work() {
        let (share, _) = run_closed_loop(20, 1, 10_000, 20_000);
        assert!(share < 200, "{share}");
    }

    #[test]
    fn without_clients_nothing_waits() {
        assert_eq!(run(1, |_| None).0, [2_000]);
    }

    #[test]
    fn the_share_settles_where_clients_begin_to_be_delayed() {
        let (shares, p99_ms) = run(1, |used| Some(10 + used.saturating_sub(200) / 10));
        assert!((120..260).contains(&shares[0]) && p99_ms <= 20, "{shares:?}, {p99_ms} ms");
    }

    #[test]
    fn a_latency_that_has_another_cause_does_not_slow_the_work() {
        assert!(run(1, |_| Some(300)).0[0] > 800);
    }

    #[test]
    fn tasks_divide_the_minimum_although_clients_stay_delayed() {
        let (shares, _) = run(3, |used| Some(if used > 0 { 100 } else { 1 }));
        assert!(shares.iter().all(|share| (10..15).contains(share)), "{shares:?}");
    }

    #[test]
    fn observed_work_waits_only_in_the_quiet_period_and_earns_no_share_under_a_heavy_load() {
        for (load, expected) in [(Load::Heavy, (128 * MS, 4)), (Load::Light, (0, 100))] {
            let mut allowance = BackgroundAllowance::default();
            let report = LatencyReport { has_clients: true, ..LatencyReport::default() };
            let mut longest_ns = 0;
            for now_ms in 200..3_000 {
                let now = Context { now_ns: now_ms * MS, wall_ms: now_ms };
                longest_ns = longest_ns.max(allowance.observe(STEP, 1, now) - now.now_ns);
                if now_ms % 50 == 0 && allowance.tick(now.now_ns) {
                    allowance.on_report(report, load, now.now_ns);
                }
            }
            assert_eq!((longest_ns, allowance.report().allowance_percent), expected, "{load:?}");
        }
    }

    #[test]
    fn busy_clients_that_get_no_replies_are_not_taken_for_a_light_load() {
        let mut allowance = BackgroundAllowance::default();
        let mut clients = ClientLatency::default();
        for now_ms in 1_000..2_450 {
            let now = Context { now_ns: now_ms * MS, wall_ms: now_ms };
            allowance.observe(STEP, 1, now);
            if now_ms < 2_000 {
                clients.record(now.now_ns - 5 * MS, true, now);
            }
            tick(&mut allowance, &mut clients, now.now_ns);
            assert_eq!(allowance.reviewed_load(), Load::Heavy, "at {now_ms} ms");
        }
    }

    #[test]
    fn one_late_report_of_a_busy_node_does_not_make_the_load_light() {
        let mut allowance = BackgroundAllowance::default();
        let report = LatencyReport { has_clients: true, commands: 1_000, ..LatencyReport::default() };
        let loads = [0, 50, 200, 250, 400, 450].map(|now_ms| {
            let now = Context { now_ns: now_ms * MS, wall_ms: now_ms };
            allowance.observe(Work::Chunk(8 << 20), 1, now);
            allowance.tick(now.now_ns);
            if now_ms == 0 {
                allowance.on_report(report, Load::Heavy, now.now_ns);
            }
            allowance.reviewed_load()
        });
        assert_eq!(loads[3..], [Load::Heavy, Load::Heavy, Load::Light]);
    }

    #[test]
    fn short_work_neither_waits_nor_causes_messages() {
        let mut allowance = BackgroundAllowance::default();
        let now = Context { now_ns: MS, wall_ms: 0 };
        assert!((0..10).all(|_| allowance.charge(STEP, 1, now) == now.now_ns));
        assert!(!allowance.tick(now.now_ns) && !allowance.is_yielding());
    }
}
