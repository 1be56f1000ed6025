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

use super::client_latency::{LatencyReport, remaining_quiet_ms};

/// The share, in thousandths, while there are clients. It begins at the minimum, so that no queue distorts the first baseline.
const SHARE_MIN: u64 = 40;
const SHARE_MAX: u64 = 1_000;
/// The most beside many commands of unknown latency.
const UNJUDGED_SHARE_MAX: u64 = 250;
/// So few commands in a review count as no load.
const FEW_COMMANDS: u64 = 16;
/// The share shrinks if more than this fraction of the reads or of the writes were slow.
const SLOW_DIVISOR: u64 = 64;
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
    clients_until_ns: u64,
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
            clients_until_ns: 0,
            ask_ns: 0,
            is_review_due: false,
        }
    }

    /// The share settles where about one review in four finds clients delayed.
    fn review(&mut self, now_ns: u64) {
        let report = core::mem::take(&mut self.reported);
        let spent_ns = core::mem::take(&mut self.spent_ns);
        self.share = self.share.filter(|_| now_ns < self.clients_until_ns).map(|share| {
            let is_delayed = (0..2).any(|kind| report.slow[kind] > report.judged[kind] / SLOW_DIVISOR);
            let next = if is_delayed {
                // Something else may limit the work to far less than its share.
                share.min(2_000 * spent_ns / REVIEW_NS) * 7 / 10
            } else if report.judged == [0; 2] && report.commands > FEW_COMMANDS {
                (share + share / 8).min(UNJUDGED_SHARE_MAX)
            } else {
                share + share / 8
            };
            next.clamp(SHARE_MIN, SHARE_MAX)
        });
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
        (activity.stepped_ns, activity.spent_ns) = (now_ns, activity.spent_ns.saturating_add(cost_ns));
        activity.grace_ns = activity.grace_ns.saturating_sub(cost_ns);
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

    pub fn on_report(&mut self, report: LatencyReport, now_ns: u64) {
        let Some(activity) = &mut self.activity else { return };
        activity.reported.add(report);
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
    use keypact_protocol::NodeId;

    use super::*;
    use crate::resources::budgets::ClientLatency;

    const STEP: Work = Work::Copy(25_000);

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
            if now_ms % 50 == 0 {
                clients.tick(now.now_ns);
                if allowance.tick(now.now_ns) {
                    allowance.on_report(clients.report_to(NodeId(1), now.now_ns), now.now_ns);
                }
            }
        }
        latencies_ms.sort_unstable();
        (spent_ns.iter().map(|ns| ns / (10 * MS)).collect(), latencies_ms[latencies_ms.len() * 99 / 100])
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
    fn short_work_neither_waits_nor_causes_messages() {
        let mut allowance = BackgroundAllowance::default();
        let now = Context { now_ns: MS, wall_ms: 0 };
        assert!((0..10).all(|_| allowance.charge(STEP, 1, now) == now.now_ns));
        assert!(!allowance.tick(now.now_ns) && !allowance.is_yielding());
    }
}
