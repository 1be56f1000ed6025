//! Breaker behaviour that the scripts in `tests/interaction/circuit-breaker` do not cover.

use alloc::vec;
use alloc::vec::Vec;

use super::*;

fn breaker(config: Config) -> CircuitBreaker {
    CircuitBreaker::new(config).expect("a valid configuration")
}

fn small() -> Config {
    Config {
        window: WindowKind::Count { calls: 4 },
        minimum_calls: 2,
        cool_down_ns: 100,
        probe_timeout_ns: 50,
        ..Config::default()
    }
}

fn call(breaker: &mut CircuitBreaker, outcome: Outcome, now_ns: u64) -> bool {
    let Ok(permit) = breaker.admit(now_ns) else { return false };
    breaker.record(permit, outcome, now_ns);
    breaker.assert_invariants();
    true
}

#[test]
fn invalid_configurations_are_rejected() {
    let rows = [
        (Config { error_rate_percent: 0, ..small() }, ConfigError::Threshold),
        (Config { slow_rate_percent: 101, ..small() }, ConfigError::Threshold),
        (Config { window: WindowKind::Count { calls: 0 }, ..small() }, ConfigError::Window),
        (Config { window: WindowKind::Count { calls: 65_537 }, ..small() }, ConfigError::Window),
        (Config { window: WindowKind::Time { buckets: 3, bucket_ns: 0 }, ..small() }, ConfigError::Window),
        (Config { minimum_calls: 0, ..small() }, ConfigError::MinimumCalls),
        (Config { minimum_calls: 5, ..small() }, ConfigError::MinimumCalls),
        (Config { probes: 0, ..small() }, ConfigError::Probes),
    ];
    for (config, error) in rows {
        assert_eq!(CircuitBreaker::new(config).err(), Some(error));
    }
}

#[test]
fn the_fast_path_reads_no_clock() {
    let clock = || -> u64 { panic!("the clock was read") };
    let mut breaker = breaker(small());
    for _ in 0..10 {
        let permit = breaker.admit(clock).expect("it is closed");
        breaker.record(permit, Outcome::Success, clock);
    }
    let permit = breaker.admit(clock).expect("it is closed");
    breaker.record(permit, Outcome::Error, clock);
    assert_eq!(breaker.rates(0), Rates { calls: 4, errors: 1, slow: 0 });
}

/// An old call that fails while the breaker is half-open must not end the probing.
#[test]
fn results_of_an_earlier_state_are_disregarded() {
    let mut breaker = breaker(small());
    let old = breaker.admit(0).expect("closed");
    let older = breaker.admit(0).expect("closed");
    call(&mut breaker, Outcome::Error, 1);
    call(&mut breaker, Outcome::Error, 1);
    assert_eq!(breaker.state(), State::Open);
    breaker.record(old, Outcome::Success, 2);
    let probe = breaker.admit(101).expect("the cool-down is over");
    breaker.record(older, Outcome::Error, 102);
    assert_eq!(breaker.state(), State::HalfOpen);
    breaker.record(probe, Outcome::Success, 103);
    assert_eq!((breaker.state(), breaker.counts().late), (State::Closed, 2));
}

#[test]
fn a_probe_that_never_answers_does_not_hold_it_half_open() {
    let mut breaker = breaker(small());
    breaker.force_open(0);
    let probe = breaker.admit(100).expect("the cool-down is over");
    assert_eq!(breaker.admit(149), Err(Rejected { state: State::HalfOpen, retry_after_ns: 1 }));
    assert_eq!(breaker.admit(150), Err(Rejected { state: State::Open, retry_after_ns: 100 }));
    breaker.record(probe, Outcome::Success, 160);
    assert_eq!(breaker.state(), State::Open);
    assert!(call(&mut breaker, Outcome::Success, 250));
    assert_eq!(breaker.state(), State::Closed);
}

#[test]
fn events_report_transitions_and_are_bounded() {
    let mut breaker = breaker(Config { duration_ns: 10, events_max: 3, ..small() });
    for now_ns in [1, 2, 5, 12] {
        call(&mut breaker, Outcome::Error, now_ns);
    }
    assert!(call(&mut breaker, Outcome::Success, 112));
    let mut told = Vec::new();
    while let Some(event) = breaker.take_event() {
        told.push(match event {
            Event::Changed { from, to, why, at_ns, .. } => (from, to, Some(why), at_ns),
            Event::AboveThreshold { at_ns, .. } | Event::BelowThreshold { at_ns, .. } => {
                (State::Closed, State::Closed, None, at_ns)
            }
        });
    }
    let expected = vec![
        (State::Closed, State::Open, Some(Why::Errors), 12),
        (State::Open, State::HalfOpen, Some(Why::CooledDown), 112),
        (State::HalfOpen, State::Closed, Some(Why::ProbesSucceeded), 112),
    ];
    assert_eq!(told, expected);
    assert_eq!(breaker.counts().events_lost, 1, "the AboveThreshold event was discarded");
}

#[test]
fn keys_are_bounded_and_open_breakers_stay() {
    let mut breakers = Breakers::new(small(), 2).expect("a valid configuration");
    let fail = |breakers: &mut Breakers<&'static str>, key, now_ns: u64| {
        let permit = breakers.admit(&key, now_ns).expect("let through");
        breakers.record(permit, Outcome::Error, now_ns);
    };
    fail(&mut breakers, "a", 0);
    fail(&mut breakers, "a", 0);
    fail(&mut breakers, "b", 0);
    let late = breakers.admit(&"b", 0).expect("closed");
    fail(&mut breakers, "c", 0);
    assert_eq!(breakers.keys().copied().collect::<Vec<_>>(), ["a", "c"], "b was evicted, a is open");
    breakers.record(late, Outcome::Error, 0);
    assert_eq!(breakers.breaker_mut(&"c").map(|c| c.rates(0).calls), Some(1), "b's call is not c's");
    fail(&mut breakers, "c", 0);
    assert_eq!(breakers.admit(&"d", 0).err(), Some(KeyRefused::Full), "both are open");
    assert_eq!(breakers.evicted(), 1);
    let cooled_ns = small().cool_down_ns;
    assert_eq!(breakers.admit(&"d", cooled_ns - 1).err(), Some(KeyRefused::Full));
    fail(&mut breakers, "d", cooled_ns);
    assert_eq!(breakers.evicted(), 2, "an idle breaker is evicted after its cool-down");
}

/// A key in use keeps its window. The victim is a key unused since the previous eviction.
#[test]
fn keys_in_use_stay() {
    let mut breakers = Breakers::new(small(), 3).expect("a valid configuration");
    // The eviction for d finds all keys used, clears their marks and takes the first; the next resumes there.
    for key in ["a", "b", "c", "d", "b", "e"] {
        drop(breakers.admit(&key, 0).expect("closed"));
    }
    assert_eq!(breakers.keys().copied().collect::<Vec<_>>(), ["b", "d", "e"]);
}

#[test]
fn no_calls_have_no_rate() {
    assert!(!Rates::default().errors_reach(1) && !Rates::default().slowness_reaches(1));
}

/// Guards against stepping through every bucket of a long idle period.
#[test]
fn a_long_idle_period_is_skipped() {
    let window = WindowKind::Time { buckets: 3, bucket_ns: 1 };
    let mut breaker = breaker(Config { window, ..small() });
    assert!(call(&mut breaker, Outcome::Error, 0));
    assert_eq!(breaker.rates(1 << 62), Rates::default());
}

/// Guards against a lock-free rejection that ignores the end of the cool-down.
#[cfg(feature = "std")]
#[test]
fn a_shared_breaker_admits_a_probe_after_the_cool_down() {
    let config = Config { cool_down_ns: 1, probe_timeout_ns: 60_000_000_000, ..small() };
    let breaker = SharedBreaker::new(config).expect("a valid configuration");
    breaker.with(|breaker, now_ns| breaker.force_open(now_ns));
    let begun = std::time::Instant::now();
    while breaker.call(|| Ok::<_, ()>(1)).is_err() {
        assert!(begun.elapsed().as_secs() < 10, "the 1 ns cool-down has ended");
    }
    assert_eq!(breaker.with(|breaker, _| breaker.state()), State::Closed);
}

#[cfg(feature = "std")]
#[test]
fn threads_share_a_breaker_and_a_dropped_permit_is_ignored() {
    let config = Config { cool_down_ns: 60_000_000_000, ..small() };
    let breaker = SharedBreaker::new(config).expect("a valid configuration");
    drop(breaker.admit().expect("closed"));
    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| (0..1_000).for_each(|_| assert_eq!(breaker.call(|| Ok::<_, ()>(1)), Ok(1))));
        }
    });
    let counts = breaker.with(|breaker, _| breaker.counts());
    assert_eq!((counts.successes, counts.ignored), (4_000, 1));
    for _ in 0..2 {
        assert_eq!(breaker.call(|| Err::<(), _>("no")), Err(Called::Failed("no")));
    }
    assert!(matches!(breaker.call(|| Ok::<_, ()>(1)), Err(Called::Rejected(_))));
}

/// With a time window, no result is counted on the lock-free path.
#[cfg(feature = "std")]
#[test]
fn a_shared_breaker_opens_with_a_time_window() {
    let window = WindowKind::Time { buckets: 10, bucket_ns: 60_000_000_000 };
    let config = Config { window, cool_down_ns: 60_000_000_000, ..small() };
    let breaker = SharedBreaker::new(config).expect("a valid configuration");
    for _ in 0..config.minimum_calls {
        assert_eq!(breaker.call(|| Err::<(), _>("no")), Err(Called::Failed("no")));
    }
    assert!(matches!(breaker.call(|| Ok::<_, ()>(1)), Err(Called::Rejected(_))));
}

/// The lock-free paths must give the same results as locking for every call.
#[test]
fn a_shared_breaker_matches_a_plain_one() {
    let mut bits = 0x2545_f491_4f6c_dd1d_u64;
    let mut random = move |below: u64| {
        bits ^= bits << 13;
        bits ^= bits >> 7;
        bits ^= bits << 17;
        bits % below
    };
    let (mut opened, mut rejected) = (0, 0);
    for round in 0..300 {
        let calls = 1 + random(70) as u32;
        let config = Config {
            window: WindowKind::Count { calls },
            minimum_calls: 1 + random(u64::from(calls)) as u32,
            error_rate_percent: 20 + random(60) as u32,
            cool_down_ns: 3_600_000_000_000,
            ..Config::default()
        };
        let shared = SharedBreaker::new(config).expect("a valid configuration");
        let mut plain = CircuitBreaker::new(config).expect("a valid configuration");
        for call in 0..random(400) {
            let outcome = match random(10) {
                0..7 => Outcome::Success,
                7..9 => Outcome::Error,
                _ => Outcome::Ignored,
            };
            match (shared.admit(), plain.admit(0)) {
                (Ok(one), Ok(other)) => {
                    one.record(outcome);
                    plain.record(other, outcome, 0);
                }
                (Err(one), Err(other)) => assert_eq!(one.state, other.state),
                (one, other) => panic!("round {round}, call {call}: {one:?} differs from {other:?}"),
            }
            if random(20) == 0 {
                shared.with(|shared, now_ns| {
                    shared.assert_invariants();
                    assert_eq!(shared.counts(), plain.counts(), "round {round}, call {call}");
                    assert_eq!(shared.rates(now_ns), plain.rates(0), "round {round}, call {call}");
                });
            }
            if plain.state() == State::Open && random(50) == 0 {
                shared.with(|shared, now_ns| shared.reset(now_ns));
                plain.reset(0);
            }
        }
        opened += plain.counts().opened;
        rejected += plain.counts().rejected;
    }
    assert!(opened > 30 && rejected > 300, "{opened} times open, {rejected} rejected");
}

#[test]
fn no_result_is_lost_between_threads() {
    let config = Config {
        window: WindowKind::Count { calls: 100 },
        minimum_calls: 10,
        error_rate_percent: 100,
        ..Config::default()
    };
    let breaker = SharedBreaker::new(config).expect("a valid configuration");
    // Start with successes, because an initial run of errors would open the breaker.
    (0..100).for_each(|_| assert_eq!(breaker.call(|| Ok::<_, ()>(1)), Ok(1)));
    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| {
                for call in 0..10_000 {
                    let _ = breaker.call(|| if call % 5 == 0 { Err("no") } else { Ok(1) });
                }
            });
        }
    });
    let counts = breaker.with(|breaker, _| breaker.counts());
    assert_eq!((counts.successes, counts.errors, counts.late), (100 + 32_000, 8_000, 0));
}

/// Guards against admitting calls after a forced open whose closure panicked before the state was published.
#[test]
fn a_forced_open_survives_a_panic() {
    let breaker = SharedBreaker::new(Config { cool_down_ns: 60_000_000_000, ..small() })
        .expect("a valid configuration");
    (0..10).for_each(|_| assert_eq!(breaker.call(|| Ok::<_, ()>(1)), Ok(1)));
    let permit = breaker.admit().expect("closed");
    let panicked = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
        breaker.with(|breaker, now_ns| {
            breaker.force_open(now_ns);
            panic!("on purpose");
        })
    }));
    assert!(panicked.is_err());
    permit.record(Outcome::Success);
    assert!(matches!(breaker.call(|| Ok::<_, ()>(1)), Err(Called::Rejected(_))));
    let counts = breaker.with(|breaker, _| breaker.counts());
    assert_eq!((counts.successes, counts.late, counts.rejected), (10, 1, 1));
}
