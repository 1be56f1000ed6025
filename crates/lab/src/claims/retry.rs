//! Claims about retries, run against the library in virtual time.

use std::collections::BTreeMap;

use keypact_recovery::retry::{Failure, Jitter, Policy};
use keypact_simulator::Random;

use super::experiment::claim;
use super::{Claim, Effort, Finding};
use crate::testbed::{MS, Result, SECOND};

const PLAIN: Policy = Policy {
    base_ns: SECOND,
    max_ns: 60 * SECOND,
    jitter: Jitter::Added { jitter_ns: 0 },
    retries_max: 4,
    deadline_ns: None,
};

/// The wait before each retry of an operation that always fails, up to 100.
fn waits(policy: &Policy, random: &mut Random) -> Vec<u64> {
    let mut retry = policy.begin(true, 0_u64);
    std::iter::from_fn(|| retry.failed(Failure::NotApplied, None, 0_u64, random.bits()).ok())
        .take(100)
        .collect()
}

pub(super) const SCHEDULE: Claim = claim!(
    42,
    "Retries wait 0, 1, 2, 4, 8 s, then give up",
    "An operation always fails under a policy with a base of 1 s, four retries and no jitter. The first attempt does not wait.",
    schedule
);

fn with_waits(mut finding: Finding, waits_s: &[f64]) -> Finding {
    for (retry, wait_s) in (1..).zip(waits_s) {
        finding = finding.figure(format!("wait before retry {retry}"), *wait_s, "s");
    }
    finding
}

fn schedule(effort: Effort) -> Result<Finding> {
    const EXPECTED: [f64; 4] = [1.0, 2.0, 4.0, 8.0];
    let [plain, jittered] = [PLAIN, Policy { jitter: Jitter::Full, ..PLAIN }].map(|policy| {
        waits(&policy, &mut Random::new(effort.first_seed))
            .into_iter()
            .map(|ns| ns as f64 / SECOND as f64)
            .collect::<Vec<_>>()
    });
    let finding = Finding::new(plain == EXPECTED, format!("After the first attempt it waits {plain:?} s."));
    let finding = with_waits(finding, &plain).control("full jitter", jittered != EXPECTED);
    Ok(with_waits(finding, &jittered))
}

pub(super) const HERD: Claim = claim!(
    43,
    "Jitter avoids the thundering herd",
    "10,000 clients fail within 50 ms and retry four times, with a base of 1 s. Each kind of jitter must halve the attempts \
     in the busiest 100 ms.",
    herd
);

fn peak(jitter: Jitter, seed: u64) -> f64 {
    let mut random = Random::new(seed);
    let mut attempts = BTreeMap::new();
    for _ in 0..10_000 {
        let mut at_ns = random.below(50 * MS);
        for wait_ns in waits(&Policy { jitter, ..PLAIN }, &mut random) {
            at_ns += wait_ns;
            *attempts.entry(at_ns / (100 * MS)).or_insert(0.0) += 1.0;
        }
    }
    attempts.into_values().fold(0.0, f64::max)
}

fn herd(effort: Effort) -> Result<Finding> {
    let added = |jitter_ns| Jitter::Added { jitter_ns };
    let kinds = [added(0), added(100 * MS), added(SECOND), Jitter::Equal, Jitter::Full, Jitter::Decorrelated];
    let [none, narrow, peaks @ ..] = effort.median(&|seed| Ok(kinds.map(|jitter| peak(jitter, seed))))?;
    let worst = peaks.into_iter().fold(0.0, f64::max);
    let mut finding = Finding::new(
        worst < none / 2.0,
        format!("Jitter lowers the peak from {none} attempts to at most {worst}."),
    )
    .figure("peak without jitter", none, "");
    for (name, peak) in ["up to 1 s of added", "equal", "full", "decorrelated"].into_iter().zip(peaks) {
        finding = finding.figure(format!("peak with {name} jitter"), peak, "");
    }
    Ok(finding.control("jitter of only a tenth of the base", narrow >= none / 2.0).figure("peak", narrow, ""))
}

pub(super) const FORMULA: Claim = claim!(
    44,
    "backoff = min(max, base * 2^attempt) + random(0, jitter): the longest wait is max + jitter",
    "80 retries under each of 250 random policies. Every wait must lie within the formula's bounds.",
    formula
);

fn formula(effort: Effort) -> Result<Finding> {
    let check = |is_capped| {
        effort.total(&|seed| {
            let mut random = Random::new(seed);
            let mut outside = 0.0;
            let mut inside = 0.0;
            for _ in 0..250 {
                let base_ns = random.between(1, SECOND);
                let jitter_ns = random.below(SECOND);
                let cap_ns = base_ns * random.between(1, 1_000);
                let max_ns = if is_capped { cap_ns } else { u64::MAX };
                let policy =
                    Policy { base_ns, max_ns, jitter: Jitter::Added { jitter_ns }, retries_max: 80, ..PLAIN };
                for (attempt, wait_ns) in waits(&policy, &mut random).into_iter().enumerate() {
                    let least_ns = (u128::from(base_ns) << attempt).min(cap_ns.into()) as u64;
                    if (least_ns..=least_ns + jitter_ns).contains(&wait_ns) {
                        inside += 1.0;
                    } else {
                        outside += 1.0;
                    }
                }
            }
            Ok([outside, inside])
        })
    };
    let [outside, inside] = check(true)?;
    let [uncapped, _] = check(false)?;
    Ok(Finding::new(
        outside == 0.0 && inside > 0.0,
        format!("{outside} of {} waits are out of bounds.", outside + inside),
    )
    .figure("waits out of bounds", outside, "")
    .figure("waits checked", outside + inside, "")
    .control("the same policies without a maximum", uncapped > 0.0)
    .figure("waits out of bounds", uncapped, ""))
}
