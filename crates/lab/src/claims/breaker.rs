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
    breaker.admit(now_ns).map(|permit| breaker.record(permit, outcome, now_ns)).is_ok()
}

fn opens_at(breaker: &mut CircuitBreaker, fails: &mut dyn FnMut(u64) -> bool) -> Option<u64> {
    calls(0).find(|now_ns| call(breaker, *now_ns, fails(*now_ns)) && breaker.state() == State::Open)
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
        Ok([
            f64::from((2_000.0..=3_100.0).contains(&delay_ms)),
            delay_ms,
            f64::from(run(|second| second.is_multiple_of(4)).is_some()),
        ])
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
    let first_call = |cool_down_ns| {
        opened(cool_down_ns).map(|(mut breaker, opened_ns)| {
            let admitted_ns = calls(opened_ns).find(|now_ns| breaker.admit(*now_ns).is_ok());
            (admitted_ns.map_or(f64::NAN, |at_ns| ((at_ns - opened_ns) / MS) as f64), breaker.state())
        })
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
    |_| probe(false, (State::Closed, 10))
);

pub(super) const REOPENS: Claim = claim!(
    48,
    "A half-open breaker opens when the probe fails",
    "After a failed probe the breaker must be open and refuse the next ten calls.",
    |_| probe(true, (State::Open, 0))
);

fn probe(fails: bool, expected: (State, usize)) -> Result<Finding> {
    let after_probe = |fails| {
        opened(SECOND).map(|(mut breaker, opened_ns)| {
            call(&mut breaker, opened_ns + SECOND, fails);
            (
                breaker.state(),
                calls(opened_ns + SECOND).take(10).filter(|now_ns| breaker.admit(*now_ns).is_ok()).count(),
            )
        })
    };
    let seen = after_probe(fails)?;
    let opposite = after_probe(!fails)?;
    Ok(Finding::new(seen == expected, format!("After the probe it is {}.", seen.0))
        .figure("calls admitted, of 10", seen.1 as f64, "")
        .control("the probe has the opposite outcome", opposite != expected)
        .figure("calls admitted, of 10", opposite.1 as f64, ""))
}
