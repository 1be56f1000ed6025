//! The circuit breaker's state machine.

use alloc::collections::VecDeque;
use core::fmt;

use super::config::{Config, ConfigError, WindowKind};
use super::event::{Event, Why};
use super::window::{Rates, Window};
use crate::Now;
use crate::plant::{Plant, planted};

/// The state of a circuit breaker.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum State {
    /// Calls are admitted and their results are measured.
    Closed,
    /// Calls are rejected until the cool-down ends.
    Open,
    /// A limited number of probe calls test whether the service has recovered.
    HalfOpen,
}

impl fmt::Display for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            State::Closed => "closed",
            State::Open => "open",
            State::HalfOpen => "half-open",
        })
    }
}

/// What a finished call indicates about the service's health.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Outcome {
    /// The service handled the call.
    Success,
    /// The service failed or timed out. Counts towards the error rate.
    Error,
    /// The call says nothing about the service, for example because it was invalid or cancelled. It is
    /// excluded from the rates.
    Ignored,
}

/// Permission to make one call. Return it through [`CircuitBreaker::record`] or [`CircuitBreaker::cancel`].
/// Dropping a probe's permit leaves the probe outstanding until it times out.
#[derive(PartialEq, Eq, Debug)]
#[must_use = "the call's outcome has to be recorded"]
pub struct Permit {
    generation: u64,
    /// The admission time. May be 0 if slow calls are not tracked.
    begun_ns: u64,
}

impl Permit {
    #[cfg(feature = "std")]
    pub(super) fn closed(generation: u64) -> Permit {
        Permit { generation, begun_ns: 0 }
    }

    #[cfg(feature = "std")]
    pub(super) fn generation(&self) -> u64 {
        self.generation
    }
}

/// The error for a call that the breaker did not admit. The call was not made.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Rejected {
    /// [`State::Open`], or [`State::HalfOpen`] if all probes have been admitted.
    pub state: State,
    /// The remaining cool-down or probe timeout, in nanoseconds: a hint for when to try again.
    pub retry_after_ns: u64,
}

impl fmt::Display for Rejected {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "circuit breaker is {}: not asked; try again in {} ms",
            self.state,
            self.retry_after_ns / 1_000_000
        )
    }
}

impl core::error::Error for Rejected {}

/// Cumulative statistics since a breaker was created.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Counts {
    /// Calls admitted while half-open.
    pub probes: u64,
    /// Calls that were not admitted.
    pub rejected: u64,
    /// Calls recorded as successful, unless the state changed after their admission.
    pub successes: u64,
    /// Calls recorded as failed, unless the state changed after their admission.
    pub errors: u64,
    /// Successes and errors that exceeded [`Config::slow_call_ns`].
    pub slow: u64,
    /// Calls that were ignored or cancelled, unless the state changed after their admission.
    pub ignored: u64,
    /// Calls whose result was disregarded because the state changed after their admission.
    pub late: u64,
    /// The number of times the breaker opened.
    pub opened: u64,
    /// Events discarded because the queue had reached [`Config::events_max`].
    pub events_lost: u64,
}

/// The breaker's state together with its state-specific data.
#[derive(Clone, Copy, Debug)]
enum Phase {
    /// `above_since_ns` is the time since which a rate has continuously been at or above its threshold.
    Closed { above_since_ns: Option<u64> },
    /// `until_ns` is the end of the cool-down.
    Open { until_ns: u64 },
    /// The number of probes admitted, their results so far, and the deadline of the latest one.
    HalfOpen { admitted: u32, results: Rates, until_ns: u64 },
}

/// A circuit breaker as a pure state machine. Call [`admit`](Self::admit) before each call and
/// [`record`](Self::record) after it. The caller makes the call and supplies the time.
#[derive(Clone, Debug)]
pub struct CircuitBreaker {
    config: Config,
    phase: Phase,
    window: Window,
    /// The number of state changes. Only permits of the current generation affect the rates.
    generation: u64,
    counts: Counts,
    events: VecDeque<Event>,
    /// The number of successes plus errors, from which [`Counts::successes`] is derived.
    ended: u64,
    /// Whether slow-call tracking or a time window needs the clock for every call. Constant.
    needs_clock: bool,
    /// The current generation while the fast path applies: the breaker is closed, no rate has reached its
    /// threshold, and no clock is needed. Otherwise [`NO_FAST_PATH`].
    fast_path: u64,
}

/// A sentinel that no generation reaches.
const NO_FAST_PATH: u64 = u64::MAX;

/// The result of recording a call on the fast path.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum FastPath {
    /// No rate has reached its threshold.
    Continues,
    /// A rate has reached its threshold, so the window must be evaluated.
    Ends,
}

impl CircuitBreaker {
    /// Creates a closed breaker.
    ///
    /// # Errors
    /// [`ConfigError`] if `config` is invalid.
    pub fn new(config: Config) -> Result<CircuitBreaker, ConfigError> {
        config.check()?;
        let needs_clock = config.slow_call_ns.is_some() || matches!(config.window, WindowKind::Time { .. });
        Ok(CircuitBreaker {
            config,
            phase: Phase::Closed { above_since_ns: None },
            window: Window::new(config.window),
            generation: 0,
            counts: Counts::default(),
            events: VecDeque::new(),
            ended: 0,
            needs_clock,
            fast_path: if needs_clock { NO_FAST_PATH } else { 0 },
        })
    }

    /// Requests permission to make a call. This also applies any transition that is due: to half-open after
    /// the cool-down, or back to open after a probe timeout. A closed breaker evaluates `now` only if it
    /// tracks slow calls.
    ///
    /// # Errors
    /// [`Rejected`] if the breaker is open or has admitted all its probes. The call must not be made.
    #[inline]
    pub fn admit(&mut self, now: impl Now) -> Result<Permit, Rejected> {
        if let Phase::Closed { .. } = self.phase {
            let begun_ns = if self.config.slow_call_ns.is_some() { now.now_ns() } else { 0 };
            return Ok(Permit { generation: self.generation, begun_ns });
        }
        self.admit_probe(now.now_ns())
    }

    fn admit_probe(&mut self, now_ns: u64) -> Result<Permit, Rejected> {
        if let Phase::Open { until_ns } = self.phase
            && now_ns >= until_ns
        {
            let until_ns = now_ns.saturating_add(self.config.probe_timeout_ns);
            let half_open = Phase::HalfOpen { admitted: 0, results: Rates::default(), until_ns };
            self.change(half_open, Why::CooledDown, now_ns, Rates::default());
        }
        assert!(self.state() != State::Closed, "a closed breaker admits calls without probing");
        if let Phase::HalfOpen { admitted, results, until_ns } = self.phase
            && now_ns >= until_ns
            && admitted > results.calls
        {
            self.open(Why::ProbesTimedOut, now_ns, results);
        }
        let probes = self.config.probes;
        match &mut self.phase {
            Phase::HalfOpen { admitted, until_ns, .. } => {
                if *admitted >= probes && !planted(Plant::HalfOpenAdmitsAll) {
                    let retry_after_ns = until_ns.saturating_sub(now_ns);
                    self.counts.rejected += 1;
                    return Err(Rejected { state: State::HalfOpen, retry_after_ns });
                }
                *admitted += 1;
                // With little traffic, admitting all probes can take long. Restart the timeout, so that only
                // an unanswered probe triggers it.
                *until_ns = now_ns.saturating_add(self.config.probe_timeout_ns);
                self.counts.probes += 1;
                Ok(Permit { generation: self.generation, begun_ns: now_ns })
            }
            Phase::Open { until_ns } => {
                self.counts.rejected += 1;
                Err(Rejected { state: State::Open, retry_after_ns: *until_ns - now_ns })
            }
            Phase::Closed { .. } => unreachable!("admit handles the closed state"),
        }
    }

    /// Records the outcome of the call admitted with `permit`, which may open or close the breaker. The
    /// outcome is disregarded if the state has changed since admission.
    ///
    /// A closed breaker evaluates `now` only for slow-call tracking, a time window, or a rate at its
    /// threshold.
    #[inline]
    pub fn record(&mut self, permit: Permit, outcome: Outcome, now: impl Now) {
        self.record_unchanged(permit, outcome, now);
    }

    /// Like [`CircuitBreaker::record`], and returns `true` if the call stayed on the fast path, so the state
    /// is unchanged. `false` means that the state may have changed.
    #[inline]
    pub(super) fn record_unchanged(&mut self, permit: Permit, outcome: Outcome, now: impl Now) -> bool {
        match self.record_fast(&permit, outcome) {
            Some(FastPath::Continues) => return true,
            Some(FastPath::Ends) => self.evaluate(now.now_ns()),
            None => self.record_slow(permit, outcome, now),
        }
        false
    }

    /// Records a call on the fast path. Returns `None`, changing nothing, if that path does not apply.
    #[inline]
    fn record_fast(&mut self, permit: &Permit, outcome: Outcome) -> Option<FastPath> {
        if permit.generation != self.fast_path || outcome == Outcome::Ignored {
            return None;
        }
        let error = outcome == Outcome::Error;
        self.ended += 1;
        self.counts.errors += u64::from(error);
        let calls = self.window.add_call(error, false);
        // A success cannot raise a rate, but it may be the call that reaches `minimum_calls`.
        let may_be_high = error || calls == self.config.minimum_calls;
        Some(if may_be_high && self.too_high().is_some() { FastPath::Ends } else { FastPath::Continues })
    }

    fn record_slow(&mut self, permit: Permit, outcome: Outcome, now: impl Now) {
        if permit.generation != self.generation {
            assert!(permit.generation < self.generation, "the permit belongs to this breaker");
            self.counts.late += 1;
            return;
        }
        if outcome == Outcome::Ignored {
            return self.ignore();
        }
        let error = outcome == Outcome::Error;
        let Phase::Closed { above_since_ns } = self.phase else {
            return self.record_probe(permit, error, now.now_ns());
        };
        assert!(
            above_since_ns.is_some() || self.needs_clock,
            "without a clock, the slow path is used only while a rate is at its threshold"
        );
        let now_ns = now.now_ns();
        let slow = self.is_slow(&permit, now_ns);
        self.count(error, slow);
        self.advance(now_ns);
        self.window.add(now_ns, error, slow);
        self.evaluate(now_ns);
    }

    /// Returns the permit of a call that was abandoned or never made. Equivalent to recording
    /// [`Outcome::Ignored`].
    pub fn cancel(&mut self, permit: Permit) {
        self.record(permit, Outcome::Ignored, 0);
    }

    fn ignore(&mut self) {
        self.counts.ignored += 1;
        if let Phase::HalfOpen { admitted, .. } = &mut self.phase {
            assert!(*admitted > 0, "an ignored probe was admitted");
            *admitted -= 1;
        }
    }

    #[inline]
    fn is_slow(&self, permit: &Permit, now_ns: u64) -> bool {
        self.config.slow_call_ns.is_some_and(|slow_ns| now_ns.saturating_sub(permit.begun_ns) > slow_ns)
    }

    #[inline]
    fn count(&mut self, error: bool, slow: bool) {
        self.ended += 1;
        self.counts.errors += u64::from(error);
        self.counts.slow += u64::from(slow);
    }

    /// Returns which rate is at or above its threshold, if the window has enough calls.
    #[inline]
    fn too_high(&self) -> Option<Why> {
        let rates = self.window.rates();
        if rates.calls < self.config.minimum_calls { None } else { self.too_high_in(rates) }
    }

    #[inline]
    fn too_high_in(&self, rates: Rates) -> Option<Why> {
        if rates.errors_reach(self.config.error_rate_percent) {
            return Some(Why::Errors);
        }
        // Without slow-call tracking this is never true: no call is slow, and the threshold is at least 1.
        rates.slowness_reaches(self.config.slow_rate_percent).then_some(Why::Slowness)
    }

    /// Advances a time window bucket by bucket. A rate that drops as calls expire ends the period above the
    /// threshold, even if no call observed the drop. Otherwise one error before an idle period and one after
    /// it would count as a continuously high rate.
    #[inline]
    fn advance(&mut self, now_ns: u64) {
        while self.window.step(now_ns) {
            if self.above_since_ns().is_some() && self.too_high().is_none() {
                self.fall_below(now_ns);
            }
        }
    }

    fn fall_below(&mut self, now_ns: u64) {
        assert!(self.above_since_ns().is_some(), "a rate was at its threshold");
        self.enter(Phase::Closed { above_since_ns: None });
        self.emit(Event::BelowThreshold { at_ns: now_ns, rates: self.window.rates() });
    }

    /// Evaluates the window after a result in the closed state, and opens the breaker if a rate has been at
    /// its threshold for the configured duration.
    fn evaluate(&mut self, now_ns: u64) {
        let why = self.too_high();
        let Phase::Closed { above_since_ns } = self.phase else {
            unreachable!("only a closed breaker evaluates its window");
        };
        let rates = self.window.rates();
        let Some(why) = why else {
            if above_since_ns.is_some() {
                self.fall_below(now_ns);
            }
            return;
        };
        let since_ns = match above_since_ns {
            Some(since_ns) => since_ns,
            None => {
                self.enter(Phase::Closed { above_since_ns: Some(now_ns) });
                if self.config.duration_ns > 0 {
                    self.emit(Event::AboveThreshold { at_ns: now_ns, rates });
                }
                now_ns
            }
        };
        assert!(rates.calls >= self.config.minimum_calls, "rates are evaluated only with enough calls");
        if now_ns.saturating_sub(since_ns) >= self.config.duration_ns {
            self.open(why, now_ns, rates);
        }
    }

    fn record_probe(&mut self, permit: Permit, error: bool, now_ns: u64) {
        let slow = self.is_slow(&permit, now_ns);
        self.count(error, slow);
        let probes = self.config.probes;
        let Phase::HalfOpen { admitted, results, .. } = &mut self.phase else {
            unreachable!("an open breaker issues no permits");
        };
        results.add(error, slow);
        assert!(results.calls <= *admitted, "every probe result was admitted");
        let results = *results;
        if results.calls < probes {
            return;
        }
        if self.too_high_in(results).is_some() || planted(Plant::ProbeSuccessLeavesOpen) {
            return self.open(Why::ProbesFailed, now_ns, results);
        }
        self.change(Phase::Closed { above_since_ns: None }, Why::ProbesSucceeded, now_ns, results);
    }

    fn open(&mut self, why: Why, now_ns: u64, rates: Rates) {
        let until_ns = now_ns.saturating_add(self.config.cool_down_ns);
        self.counts.opened += 1;
        self.change(Phase::Open { until_ns }, why, now_ns, rates);
        assert!(self.window.rates().calls == 0, "an open breaker has no results");
    }

    fn change(&mut self, phase: Phase, why: Why, at_ns: u64, rates: Rates) {
        let from = self.state();
        self.generation += 1;
        self.enter(phase);
        self.window.clear();
        let to = self.state();
        assert!(from != to || why == Why::Told, "only a manual transition may keep the state");
        self.emit(Event::Changed { from, to, why, at_ns, rates });
        self.assert_invariants();
    }

    fn enter(&mut self, phase: Phase) {
        assert!(self.generation < NO_FAST_PATH, "the generation never reaches the sentinel");
        self.phase = phase;
        let fast_path = matches!(phase, Phase::Closed { above_since_ns: None }) && !self.needs_clock;
        self.fast_path = if fast_path { self.generation } else { NO_FAST_PATH };
    }

    fn emit(&mut self, event: Event) {
        if self.events.len() >= self.config.events_max {
            self.counts.events_lost += 1;
            if self.events.pop_front().is_none() {
                return;
            }
        }
        self.events.push_back(event);
        assert!(self.events.len() <= self.config.events_max, "events are bounded");
    }

    /// Opens the breaker for one cool-down from `now_ns`, for example when the service is known to be down.
    pub fn force_open(&mut self, now_ns: u64) {
        let rates = self.window.rates();
        self.open(Why::Told, now_ns, rates);
    }

    /// Closes the breaker and clears its window. Outstanding permits are disregarded; [`Counts`] are kept.
    pub fn reset(&mut self, now_ns: u64) {
        let rates = self.window.rates();
        self.change(Phase::Closed { above_since_ns: None }, Why::Told, now_ns, rates);
    }

    /// Returns the state as of the last operation. An open breaker becomes half-open only at the first
    /// [`admit`](Self::admit) after the cool-down.
    #[must_use]
    #[inline]
    pub fn state(&self) -> State {
        match self.phase {
            Phase::Closed { .. } => State::Closed,
            Phase::Open { .. } => State::Open,
            Phase::HalfOpen { .. } => State::HalfOpen,
        }
    }

    /// Advances the window to `now_ns` and returns its counts, or the probes' results while half-open. A
    /// closed breaker acts on the counts only from [`Config::minimum_calls`] calls.
    #[must_use]
    pub fn rates(&mut self, now_ns: u64) -> Rates {
        self.advance(now_ns);
        match self.phase {
            Phase::HalfOpen { results, .. } => results,
            Phase::Closed { .. } | Phase::Open { .. } => self.window.rates(),
        }
    }

    /// Returns the time, in nanoseconds, since which a rate has continuously been at or above its threshold.
    /// `None` if no rate is, or the breaker is not closed.
    #[must_use]
    pub fn above_since_ns(&self) -> Option<u64> {
        match self.phase {
            Phase::Closed { above_since_ns } => above_since_ns,
            Phase::Open { .. } | Phase::HalfOpen { .. } => None,
        }
    }

    /// Removes and returns the oldest queued event.
    pub fn take_event(&mut self) -> Option<Event> {
        self.events.pop_front()
    }

    /// Returns the statistics since the breaker was created.
    #[must_use]
    pub fn counts(&self) -> Counts {
        assert!(self.counts.errors <= self.ended, "errors are a subset of the finished calls");
        Counts { successes: self.ended - self.counts.errors, ..self.counts }
    }

    /// Returns the breaker's configuration.
    #[must_use]
    pub fn config(&self) -> &Config {
        &self.config
    }

    /// Returns the generation if permits can be issued without consulting the breaker: it is closed and does
    /// not track slow calls.
    #[cfg(feature = "std")]
    pub(super) fn admitting_generation(&self) -> Option<u64> {
        let fast_path = self.state() == State::Closed && self.config.slow_call_ns.is_none();
        fast_path.then_some(self.generation)
    }

    /// Returns the generation if no number of successes can change the state: the fast path applies and the
    /// window has `minimum_calls` calls.
    #[cfg(feature = "std")]
    pub(super) fn steady_generation(&self) -> Option<u64> {
        let steady = self.fast_path != NO_FAST_PATH && self.window.rates().calls >= self.config.minimum_calls;
        steady.then_some(self.generation)
    }

    /// Records a batch of successes of the steady generation. O(min(successes, window size)).
    #[cfg(feature = "std")]
    pub(super) fn add_successes(&mut self, successes: u32) {
        if successes == 0 {
            return;
        }
        assert!(self.steady_generation().is_some(), "successes are batched only in a steady generation");
        self.ended += u64::from(successes);
        self.window.add_successes(successes);
        assert!(self.too_high().is_none(), "a success raises no rate");
    }

    /// Returns the end of the cool-down if the breaker is open.
    #[cfg(feature = "std")]
    pub(super) fn open_until_ns(&self) -> Option<u64> {
        if let Phase::Open { until_ns } = self.phase { Some(until_ns) } else { None }
    }

    /// Counts calls that the lock-free path rejected while the breaker was open.
    #[cfg(feature = "std")]
    pub(super) fn add_rejected(&mut self, rejected: u64) {
        assert!(
            rejected == 0 || self.state() == State::Open,
            "only an open breaker rejects without the lock"
        );
        self.counts.rejected += rejected;
    }

    /// Returns whether evicting this breaker loses no more than its window: it is closed with no rate at its
    /// threshold, or the cool-down or probe timeout, current or impending, has already passed.
    pub(super) fn is_evictable(&self, now_ns: u64) -> bool {
        match self.phase {
            Phase::Closed { above_since_ns: None } => true,
            Phase::Closed { above_since_ns: Some(since_ns) } => {
                let wait_ns = self.config.duration_ns.saturating_add(self.config.cool_down_ns);
                now_ns >= since_ns.saturating_add(wait_ns)
            }
            Phase::Open { until_ns } | Phase::HalfOpen { until_ns, .. } => now_ns >= until_ns,
        }
    }

    /// Checks the breaker's internal consistency.
    ///
    /// # Panics
    /// If an invariant is violated, which indicates a bug.
    pub fn assert_invariants(&self) {
        self.window.assert_invariants();
        let fast_path = matches!(self.phase, Phase::Closed { above_since_ns: None }) && !self.needs_clock;
        assert!(
            self.fast_path == if fast_path { self.generation } else { NO_FAST_PATH },
            "the fast path matches the state"
        );
        assert!(
            self.counts.errors <= self.ended && self.counts.slow <= self.ended,
            "errors and slow calls are subsets of the finished calls"
        );
        assert!(self.events.len() <= self.config.events_max, "events are bounded");
        if let Phase::HalfOpen { admitted, results, .. } = self.phase {
            assert!(
                admitted <= self.config.probes || planted(Plant::HalfOpenAdmitsAll),
                "probes are bounded"
            );
            assert!(results.calls <= admitted, "every probe result was admitted");
            assert!(results.calls < self.config.probes, "the last probe result ends the half-open state");
        }
    }
}
