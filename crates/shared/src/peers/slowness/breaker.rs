//! The circuit breaker that a node keeps for itself. Each round of pings is one call, which fails if the peers find the node slow.

use keypact_recovery::circuit_breaker::{CircuitBreaker, Config, Outcome, State, WindowKind};
use keypact_support::units::MS;

use crate::wire::slowness::Symptom;

/// The breaker opens once three quarters of a window of this many rounds have failed, for as many rounds again.
const WINDOW_ROUNDS: u32 = 15;
const BUCKET_ROUNDS: u32 = 3;
/// After its pause it closes if less than a quarter of this many rounds fail.
const PROBE_ROUNDS: u32 = 20;
/// The pause doubles with each opening, because a node without roles can look healthy although it is not.
const FIRST_PAUSE_NS: u64 = 10_000 * MS;
const DOUBLINGS_MAX: u32 = 5;
/// Earlier openings are forgotten once the breaker has been closed for this long.
const FORGET_NS: u64 = 600_000 * MS;

#[derive(Debug)]
pub(super) struct Breaker {
    circuit: CircuitBreaker,
    round_ns: u64,
    /// Why it is not closed.
    symptom: Option<Symptom>,
    doublings: u32,
    closed_ns: u64,
}

fn circuit(config: Config) -> CircuitBreaker {
    CircuitBreaker::new(Config { events_max: 0, ..config }).expect("the thresholds and sizes are in range")
}

fn closed_circuit(round_ns: u64) -> CircuitBreaker {
    let bucket_ns = u64::from(BUCKET_ROUNDS) * round_ns;
    circuit(Config {
        error_rate_percent: 75,
        window: WindowKind::Time { buckets: WINDOW_ROUNDS / BUCKET_ROUNDS, bucket_ns },
        // A slow node misses rounds.
        minimum_calls: 3,
        duration_ns: u64::from(WINDOW_ROUNDS) * round_ns,
        ..Config::default()
    })
}

impl Breaker {
    pub(super) fn new(round_ns: u64) -> Breaker {
        Breaker { circuit: closed_circuit(round_ns), round_ns, symptom: None, doublings: 0, closed_ns: 0 }
    }

    pub(super) fn symptom(&self) -> Option<Symptom> {
        self.symptom
    }

    /// Takes one round's verdict.
    pub(super) fn record(&mut self, verdict: Option<Symptom>, now_ns: u64) {
        let Ok(permit) = self.circuit.admit(now_ns) else { return };
        self.circuit.record(permit, verdict.map_or(Outcome::Success, |_| Outcome::Error), now_ns);
        match (self.symptom, self.circuit.state()) {
            (None, State::Open) if verdict.is_some() => self.open(verdict, now_ns),
            // The slowness has ended just now.
            (None, State::Open) => self.circuit.reset(now_ns),
            (Some(_), State::Closed) => {
                (self.circuit, self.symptom, self.closed_ns) = (closed_circuit(self.round_ns), None, now_ns)
            }
            _ => {}
        }
    }

    /// A circuit's pause and threshold are fixed, so each opening gets a circuit of its own.
    fn open(&mut self, symptom: Option<Symptom>, now_ns: u64) {
        if now_ns >= self.closed_ns + FORGET_NS {
            self.doublings = 0;
        }
        self.circuit = circuit(Config {
            error_rate_percent: 25,
            cool_down_ns: FIRST_PAUSE_NS << self.doublings,
            probes: PROBE_ROUNDS,
            ..Config::default()
        });
        self.circuit.force_open(now_ns);
        (self.symptom, self.doublings) = (symptom, DOUBLINGS_MAX.min(self.doublings + 1));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROUND_NS: u64 = 100 * MS;

    /// Gives the same verdict until the breaker follows it, and returns the whole seconds that this took.
    fn seconds_until(breaker: &mut Breaker, verdict: Option<Symptom>, now_ns: &mut u64) -> u64 {
        let began_ns = *now_ns;
        while breaker.symptom() != verdict {
            *now_ns += ROUND_NS;
            breaker.record(verdict, *now_ns);
        }
        (*now_ns - began_ns) / (1_000 * MS)
    }

    #[test]
    fn pauses_grow_up_to_a_limit_and_are_forgotten() {
        let mut breaker = Breaker::new(ROUND_NS);
        let mut now_ns = 0;
        let mut pause_after = |healthy_ns| {
            now_ns += healthy_ns;
            assert_eq!(seconds_until(&mut breaker, Some(Symptom::Disk), &mut now_ns), 1);
            seconds_until(&mut breaker, None, &mut now_ns)
        };
        assert_eq!(
            [0, 0, 0, 0, 0, 0, 0, FORGET_NS].map(&mut pause_after),
            [11, 21, 41, 81, 161, 321, 321, 11]
        );
    }

    #[test]
    fn brief_or_intermittent_slowness_opens_nothing() {
        for (slow_rounds, period) in [(20, 40), (1, 2), (3, 5)] {
            let mut breaker = Breaker::new(ROUND_NS);
            for round in 0..1_000 {
                let is_slow = round % period >= period - slow_rounds;
                breaker.record(is_slow.then_some(Symptom::Responses), round * ROUND_NS);
                assert_eq!(breaker.symptom(), None, "{slow_rounds} of {period}, in round {round}");
            }
        }
    }
}
