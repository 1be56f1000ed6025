//! Judges one breaker by what it let through and what came back. It keeps every result since the breaker closed, and counts anew each time.

use keypact_recovery::circuit_breaker::{Config, Outcome, State, WindowKind};
use keypact_simulator::Violation;

use crate::scenarios::failing_service::Reached;
use crate::scenarios::judge::FirstViolation;

/// A call that was let through: when, and in which period.
#[derive(Clone, Copy, Debug)]
pub(super) struct Seen {
    at_ns: u64,
    period: u64,
}

#[derive(Clone, Copy, Debug)]
struct CallResult {
    at_ns: u64,
    error: bool,
    slow: bool,
}

/// The totals of some results.
#[derive(Clone, Copy, Debug)]
struct Totals {
    calls: u64,
    errors: u64,
    slow: u64,
}

impl Totals {
    fn of<'a>(results: impl Iterator<Item = &'a CallResult>) -> Totals {
        let mut totals = Totals { calls: 0, errors: 0, slow: 0 };
        for result in results {
            totals.calls += 1;
            totals.errors += u64::from(result.error);
            totals.slow += u64::from(result.slow);
        }
        totals
    }
}

/// Checks one breaker against its configuration.
#[derive(Debug)]
pub(super) struct Referee {
    config: Config,
    /// Counts changes of state.
    period: u64,
    /// Results of this period.
    results: Vec<CallResult>,
    /// Probes let through in this period, less those given back.
    probes: u32,
    /// When the last of them was.
    probe_ns: u64,
    /// When this period began.
    since_ns: u64,
    /// Since when a rate has been too high.
    above_since_ns: Option<u64>,
    violation: FirstViolation,
    reached: Reached,
}

impl Referee {
    pub(super) fn new(config: Config, reached: Reached) -> Referee {
        Referee {
            config,
            period: 0,
            results: Vec::new(),
            probes: 0,
            probe_ns: 0,
            since_ns: 0,
            above_since_ns: None,
            violation: FirstViolation::default(),
            reached,
        }
    }

    pub(super) fn verdict(&self) -> Result<(), Violation> {
        self.violation.verdict()
    }

    /// The totals of those results that are in the window at `now_ns`.
    fn in_window(&self, results: &[CallResult], now_ns: u64) -> Totals {
        match self.config.window {
            WindowKind::Count { calls } => Totals::of(results.iter().rev().take(calls as usize)),
            WindowKind::Time { buckets, bucket_ns } => {
                let is_recent =
                    |result: &&CallResult| now_ns / bucket_ns - result.at_ns / bucket_ns < u64::from(buckets);
                Totals::of(results.iter().filter(is_recent))
            }
        }
    }

    fn has_too_many_errors(&self, totals: Totals) -> bool {
        percent(totals.errors, totals.calls) >= f64::from(self.config.error_rate_percent)
    }

    fn has_too_many_slow_calls(&self, totals: Totals) -> bool {
        self.config.slow_call_ns.is_some()
            && percent(totals.slow, totals.calls) >= f64::from(self.config.slow_rate_percent)
    }

    fn reaches_a_threshold(&self, totals: Totals) -> bool {
        self.has_too_many_errors(totals) || self.has_too_many_slow_calls(totals)
    }

    fn begin_period(&mut self, now_ns: u64) {
        self.period += 1;
        self.results.clear();
        self.probes = 0;
        self.since_ns = now_ns;
        self.above_since_ns = None;
    }

    /// A call was let through.
    pub(super) fn admitted(&mut self, now_ns: u64, before: State, after: State) -> Seen {
        let open_for_ns = now_ns - self.since_ns;
        if before != after {
            if (before, after) != (State::Open, State::HalfOpen) {
                self.violation.record(
                    "no-other-change",
                    format!("admitting a call changed the breaker from {before} to {after}"),
                );
            }
            if open_for_ns < self.config.cool_down_ns {
                self.violation.record(
                    "open-until-cooled-down",
                    format!(
                        "the breaker became half-open after {open_for_ns} ns, before its cool-down ended"
                    ),
                );
            }
            self.begin_period(now_ns);
        }
        if after == State::Open {
            self.violation.record(
                "open-lets-nothing-through",
                format!("the open breaker admitted a call {open_for_ns} ns after it opened"),
            );
        }
        if after == State::HalfOpen {
            self.probes += 1;
            self.probe_ns = now_ns;
            if self.probes > self.config.probes {
                let detail = format!(
                    "the half-open breaker admitted {} probes, but the limit is {}",
                    self.probes, self.config.probes
                );
                self.violation.record("probes-only", detail);
            }
        }
        Seen { at_ns: now_ns, period: self.period }
    }

    /// A call was not.
    pub(super) fn rejected(&mut self, now_ns: u64, before: State, after: State) {
        if before == State::Closed || after == State::Closed {
            self.violation.record(
                "closed-lets-through",
                format!("a closed breaker rejected a call (state before: {before}, after: {after})"),
            );
        }
        if (before, after) == (State::HalfOpen, State::Open) {
            self.reached.add("probes-timed-out");
            let waited_ns = now_ns - self.probe_ns;
            if waited_ns < self.config.probe_timeout_ns || self.probes as usize == self.results.len() {
                self.violation.record(
                    "probes-have-their-time",
                    format!("the breaker reopened {waited_ns} ns after the last of {} probes, although none had timed out", self.probes),
                );
            }
            return self.begin_period(now_ns);
        }
        if before != after {
            self.violation.record(
                "no-other-change",
                format!("rejecting a call changed the breaker from {before} to {after}"),
            );
        }
        let open_for_ns = now_ns - self.since_ns;
        if after == State::Open && open_for_ns >= self.config.cool_down_ns {
            self.violation.record(
                "half-open-after-cool-down",
                format!("the breaker rejected a call {open_for_ns} ns after it opened, past its cool-down"),
            );
        }
        if after == State::HalfOpen && self.probes < self.config.probes {
            self.violation.record(
                "probes-are-let-through",
                format!("the half-open breaker rejected a call after only {} probes", self.probes),
            );
        }
    }

    /// A call has ended.
    pub(super) fn recorded(
        &mut self,
        now_ns: u64,
        seen: Seen,
        outcome: Outcome,
        before: State,
        after: State,
    ) {
        if seen.period != self.period || outcome == Outcome::Ignored {
            if seen.period != self.period {
                self.reached.add("late");
            } else {
                self.reached.add("ignored");
                if before == State::HalfOpen {
                    // An ignored probe is given back.
                    self.probes -= 1;
                }
            }
            if before != after {
                self.violation.record(
                    "no-other-change",
                    format!("a late or ignored result changed the breaker from {before} to {after}"),
                );
            }
            return;
        }
        let slow = self.config.slow_call_ns.is_some_and(|slow_ns| now_ns - seen.at_ns > slow_ns);
        self.results.push(CallResult { at_ns: now_ns, error: outcome == Outcome::Error, slow });
        match before {
            State::Closed => self.recorded_closed(now_ns, after),
            State::HalfOpen => self.recorded_probe(now_ns, after),
            State::Open => self.violation.record(
                "open-lets-nothing-through",
                String::from("a result arrived for a call admitted while the breaker was open"),
            ),
        }
    }

    /// Whether so many are enough for a rate, and one is too high.
    fn above(&self, totals: Totals) -> bool {
        totals.calls >= u64::from(self.config.minimum_calls) && self.reaches_a_threshold(totals)
    }

    /// Whether no rate was too high at some time between the last two results, because calls had left the window.
    fn dipped(&self, now_ns: u64) -> bool {
        let WindowKind::Time { buckets, bucket_ns } = self.config.window else { return false };
        let (_, earlier) = self.results.split_last().expect("at least one result is recorded");
        let Some(last) = earlier.last() else { return true };
        let from = last.at_ns / bucket_ns + 1;
        // With so many buckets gone, nothing is left.
        let to = (now_ns / bucket_ns).min(from + u64::from(buckets));
        (from..=to).any(|bucket| !self.above(self.in_window(earlier, bucket * bucket_ns)))
    }

    fn recorded_closed(&mut self, now_ns: u64, after: State) {
        let totals = self.in_window(&self.results, now_ns);
        if self.above_since_ns.is_some() && self.dipped(now_ns) {
            self.reached.add("dipped-in-silence");
            self.above_since_ns = None;
        }
        if self.above(totals) {
            self.above_since_ns.get_or_insert(now_ns);
        } else {
            self.above_since_ns = None;
        }
        let above_ns = self.above_since_ns.map(|since_ns| now_ns - since_ns);
        let must_open = above_ns.is_some_and(|above_ns| above_ns >= self.config.duration_ns);
        let expected = if must_open { State::Open } else { State::Closed };
        if after != expected {
            let property = if must_open { "opens-in-time" } else { "opens-with-cause-only" };
            let Totals { calls, errors, slow } = totals;
            let detail = format!(
                "the breaker is {after}, expected {expected}: of {calls} calls, {errors} failed and {slow} were slow; ns at or above a threshold: {above_ns:?}"
            );
            self.violation.record(property, detail);
        }
        if after != State::Closed {
            self.reached.add("opened");
            if self.config.duration_ns > 0 {
                self.reached.add("opened-after-duration");
            }
            if self.has_too_many_slow_calls(totals) && !self.has_too_many_errors(totals) {
                self.reached.add("opened-by-slowness");
            }
            self.begin_period(now_ns);
        }
    }

    fn recorded_probe(&mut self, now_ns: u64, after: State) {
        let calls = self.results.len() as u64;
        let expected = if calls < u64::from(self.config.probes) {
            State::HalfOpen
        } else if self.reaches_a_threshold(Totals::of(self.results.iter())) {
            State::Open
        } else {
            State::Closed
        };
        if after != expected {
            let property = if expected == State::Closed { "closes-again" } else { "probes-decide" };
            self.violation.record(
                property,
                format!("the breaker is {after} after {calls} probes, expected {expected}"),
            );
        }
        if after != State::HalfOpen {
            self.reached.add(if after == State::Closed { "closed-again" } else { "probe-failed" });
            self.begin_period(now_ns);
        }
    }
}

fn percent(count: u64, calls: u64) -> f64 {
    100.0 * count as f64 / calls.max(1) as f64
}
