//! Claims about the circuit breaker, run against the library in virtual time with a call every 10 ms.

use keypact_recovery::circuit_breaker::{CircuitBreaker, Config, Outcome, State, WindowKind};
use keypact_simulator::Random;

use super::experiment::claim;
use super::{Claim, Effort, Finding};
use crate::testbed::{Error, MS, Result, SECOND};

fn breaker(cool_down_ns: u64) -> CircuitBreaker {
    let window = WindowKind::Time { buckets: 10, bucket_ns: SECOND / 10 };
    let config = Config {
        error_rate_percent: 50,
        window,
        minimum_calls: 10,
        duration_ns: 2 * SECOND,
        cool_down_ns,
        probes: 1,
        ..Config::default()
    };
    CircuitBreaker::new(config).expect("the settings are valid")
}

/// The times of a minute's calls.
fn calls(after_ns: u64) -> impl Iterator<Item = u64> {
    (1..=6_000).map(move |call| after_ns + call * 10 * MS)
}

/// Returns whether the call was admitted.
fn call(breaker: &mut CircuitBreaker, now_ns: u64, fails: bool) -> bool {
    let outcome = if fails { Outcome::Error } else { Outcome::Success };
    let Ok(permit) = breaker.admit(now_ns) else { return false };
    breaker.record(permit, outcome, now_ns);
    true
}

fn opens_at(breaker: &mut CircuitBreaker, fails: &mut dyn FnMut(u64) -> bool) -> Option<u64> {
    for now_ns in calls(0) {
        let is_admitted = call(breaker, now_ns, fails(now_ns));
        if is_admitted && breaker.state() == State::Open {
            return Some(now_ns);
        }
    }
    None
}

fn opened(cool_down_ns: u64) -> Result<(CircuitBreaker, u64)> {
    let mut breaker = breaker(cool_down_ns);
    let at_ns =
        opens_at(&mut breaker, &mut |_| true).ok_or_else(|| Error::new("the breaker does not open"))?;
    Ok((breaker, at_ns))
}

pub(super) const OPENS: Claim = claim!(
    45,
    "A breaker opens when the error rate exceeds the threshold for a duration",
    "The error rate jumps from 2 % to 80 %. With a threshold of 50 % over a 1 s window and a duration of 2 s, the breaker \
     must open 2 to 3.1 s later.",
    opens
);

fn opens(effort: Effort) -> Result<Finding> {
    let runs = Effort { seeds: effort.seeds.saturating_mul(20), ..effort };
    let [in_time, total_ms, after_bursts] = runs.total(&|seed| {
        let mut random = Random::new(seed);
        let mut run = |is_failing: fn(u64) -> bool| {
            opens_at(&mut breaker(SECOND), &mut |now_ns| {
                random.chance(if is_failing(now_ns / SECOND) { 800_000 } else { 20_000 })
            })
        };
        let delay_ms = run(|second| second >= 10).map_or(f64::NAN, |at_ns| (at_ns / MS) as f64 - 10_000.0);
        let is_in_time = (2_000.0..=3_100.0).contains(&delay_ms);
        let opens_after_bursts = run(|second| second.is_multiple_of(4)).is_some();
        Ok([f64::from(is_in_time), delay_ms, f64::from(opens_after_bursts)])
    })?;
    Ok(Finding::new(
        in_time == runs.seeds as f64,
        format!("It opens in time in {in_time} of {} runs.", runs.seeds),
    )
    .figure("mean time to open", total_ms / runs.seeds as f64, "ms")
    .control("errors in one second of every four", after_bursts == 0.0)
    .figure("runs in which it opens", after_bursts, ""))
}

pub(super) const COOLS_DOWN: Claim = claim!(
    46,
    "An open breaker is half-open after the cool-down",
    "An open breaker with a cool-down of 5 s must admit its first call after that time, and be half-open then.",
    cools_down
);

fn cools_down(_: Effort) -> Result<Finding> {
    let first_call = |cool_down_ns| -> Result<(f64, State)> {
        let (mut breaker, opened_ns) = opened(cool_down_ns)?;
        let admitted_ns = calls(opened_ns).find(|now_ns| breaker.admit(*now_ns).is_ok());
        let after_ms = admitted_ns.map_or(f64::NAN, |at_ns| ((at_ns - opened_ns) / MS) as f64);
        Ok((after_ms, breaker.state()))
    };
    let (after_ms, state) = first_call(5 * SECOND)?;
    let (shorter_ms, _) = first_call(SECOND)?;
    Ok(Finding::new(
        after_ms == 5_000.0 && state == State::HalfOpen,
        format!("It admits a call after {after_ms} ms, and is then {state}."),
    )
    .figure("first call admitted", after_ms, "ms")
    .control("a cool-down of 1 s", shorter_ms == 1_000.0)
    .figure("first call admitted", shorter_ms, "ms"))
}

pub(super) const CLOSES: Claim = claim!(
    47,
    "A half-open breaker closes when the probe succeeds",
    "After a successful probe the breaker must be closed and admit the next ten calls.",
    |_| probe(false, AfterProbe { state: State::Closed, admitted: 10 })
);

pub(super) const REOPENS: Claim = claim!(
    48,
    "A half-open breaker opens when the probe fails",
    "After a failed probe the breaker must be open and refuse the next ten calls.",
    |_| probe(true, AfterProbe { state: State::Open, admitted: 0 })
);

/// A breaker's state after its probe, and how many of the next ten calls it admits.
#[derive(PartialEq, Eq)]
struct AfterProbe {
    state: State,
    admitted: usize,
}

fn after_probe(fails: bool) -> Result<AfterProbe> {
    let (mut breaker, opened_ns) = opened(SECOND)?;
    call(&mut breaker, opened_ns + SECOND, fails);
    let state = breaker.state();
    let mut admitted = 0;
    for now_ns in calls(opened_ns + SECOND).take(10) {
        if breaker.admit(now_ns).is_ok() {
            admitted += 1;
        }
    }
    Ok(AfterProbe { state, admitted })
}

fn probe(fails: bool, expected: AfterProbe) -> Result<Finding> {
    let seen = after_probe(fails)?;
    let opposite = after_probe(!fails)?;
    Ok(Finding::new(seen == expected, format!("After the probe it is {}.", seen.state))
        .figure("calls admitted, of 10", seen.admitted as f64, "")
        .control("the probe has the opposite outcome", opposite != expected)
        .figure("calls admitted, of 10", opposite.admitted as f64, ""))
}
