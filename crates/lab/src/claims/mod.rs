//! Common claims about the patterns, each tested by an experiment and a control.
//!
//! A claim's `how` states its criterion, and the verdict follows from the figures alone. The control applies that criterion to a set-up
//! whose outcome is known, usually one in which the claim is false. Claims about a running system use whole nodes ([`crate::testbed`]).

mod breaker;
mod cap;
mod chain;
mod crdt;
mod experiment;
mod finding;
mod gossip;
mod idempotency;
mod leader_follower;
mod list;
mod locality;
mod majority;
mod maps;
mod ordering;
mod raft;
mod rebalancing;
mod released;
mod retry;
mod transactions;

use std::collections::BTreeSet;
use std::fmt;
use std::time::Instant;

use serde::Serialize;

use crate::report::Source;

pub use cap::{CapEnd, CapReport, CapRow, Side, cap};
pub use finding::{Control, Figure, Finding, Line, Plot, Verdict};
pub use list::{CLAIMS, NOT_HERE};

/// How much is measured.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Effort {
    /// How many seeds each simulated figure is taken from.
    pub seeds: u64,
    /// The first of them.
    pub first_seed: u64,
}

impl Default for Effort {
    fn default() -> Effort {
        Effort { seeds: 5, first_seed: 1 }
    }
}

impl Effort {
    /// The seeds.
    pub fn seeds(self) -> impl Iterator<Item = u64> {
        self.first_seed..self.first_seed.saturating_add(self.seeds)
    }
}

/// One claim of the textbook.
#[derive(Clone, Copy, Debug)]
pub struct Claim {
    /// Its number, 1 to 53.
    pub number: u8,
    /// The part of the subject.
    pub part: &'static str,
    /// What is claimed.
    pub text: &'static str,
    /// What is done and measured.
    pub how: &'static str,
    /// Measures it.
    pub measure: fn(Effort) -> Finding,
}

/// A claim that is not measured here.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
pub struct NotHere {
    /// Its number.
    pub number: u8,
    /// What is claimed.
    pub claim: &'static str,
    /// Why it is not measured here.
    pub why: &'static str,
}

/// A claim with what was found.
#[derive(Clone, Debug, Serialize)]
pub struct Measured {
    /// Its number.
    pub number: u8,
    /// The part of the subject.
    pub part: &'static str,
    /// What is claimed.
    pub claim: &'static str,
    /// What was done and measured.
    pub how: &'static str,
    /// What was found.
    #[serde(flatten)]
    pub finding: Finding,
    /// The first seed.
    pub first_seed: u64,
    /// Wall seconds.
    pub seconds: f64,
    /// The command that repeats it.
    pub command: String,
}

impl Measured {
    /// The pattern that the claim is about.
    #[must_use]
    pub fn subject(&self) -> &'static str {
        match self.number {
            1..=4 => "Leader-follower replication",
            5..=8 => "Gossip replication",
            9..=13 => "Chain replication",
            14..=17 => "Range partitioning",
            18..=21 => "Hash partitioning",
            22..=26 => "Ring partitioning",
            27..=30 => "Two-phase commit",
            31..=35 => "Raft",
            36..=38 => "CRDTs",
            39..=41 => "Idempotency",
            42..=44 => "Retry",
            45..=48 => "Circuit breaker",
            49..=52 => "Message order",
            _ => "Network partitions",
        }
    }

    /// Whether it claims a `benefit`, a `drawback`, or a `rule` of the pattern.
    #[must_use]
    pub fn kind(&self) -> &'static str {
        match self.number {
            2..=4 | 7 | 8 | 11 | 12 | 16 | 17 | 20 | 21 | 25 | 26 | 28..=30 | 33 | 52 | 53 => "drawback",
            40..=42 | 44..=48 => "rule",
            _ => "benefit",
        }
    }

    /// Where its figures come from.
    #[must_use]
    pub fn source(&self) -> Source {
        match self.number {
            14 | 18 | 19 | 22 | 23 | 25 | 26 | 37 => Source::Measured,
            _ => Source::Simulated,
        }
    }
}

/// The claims alone as a self-contained page. [`crate::report::page`] adds the comparison.
#[must_use]
pub fn html(report: &ClaimsReport) -> String {
    crate::report::page(None, Some(report))
}

/// What `keypact lab claims --json` prints. Fields are added, never renamed.
#[derive(Clone, Debug, Serialize)]
pub struct ClaimsReport {
    /// What was measured.
    pub claims: Vec<Measured>,
    /// What is not.
    pub not_here: Vec<NotHere>,
}

/// A claim that can't be measured.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ClaimError {
    /// There is no claim with this number.
    Unknown(u8),
    /// It is not measured here.
    NotHere(NotHere),
    /// No seed at all.
    NoSeeds,
}

impl fmt::Display for ClaimError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ClaimError::Unknown(number) => {
                write!(f, "no claim has the number {number}; `keypact lab claims --list` shows all")
            }
            ClaimError::NotHere(claim) => {
                write!(f, "claim {} is not measured here: {}", claim.number, claim.why)
            }
            ClaimError::NoSeeds => f.write_str("at least one seed is needed"),
        }
    }
}

impl std::error::Error for ClaimError {}

/// Measures the claims with these numbers, in order; all of them if there are none. `each` sees every one as it is done.
///
/// # Errors
/// [`ClaimError`], before anything is measured.
pub fn claims(
    numbers: &[u8],
    effort: Effort,
    mut each: impl FnMut(&Measured),
) -> Result<ClaimsReport, ClaimError> {
    if effort.seeds == 0 {
        return Err(ClaimError::NoSeeds);
    }
    let wanted: BTreeSet<u8> = numbers.iter().copied().collect();
    for number in &wanted {
        if !CLAIMS.iter().any(|claim| claim.number == *number) {
            let not_here = NOT_HERE.iter().find(|claim| claim.number == *number);
            return Err(not_here.map_or(ClaimError::Unknown(*number), |claim| ClaimError::NotHere(*claim)));
        }
    }
    let mut measured = Vec::new();
    for claim in CLAIMS.iter().filter(|claim| wanted.is_empty() || wanted.contains(&claim.number)) {
        let one = measure(claim, effort);
        each(&one);
        measured.push(one);
    }
    Ok(ClaimsReport { claims: measured, not_here: NOT_HERE.to_vec() })
}

fn measure(claim: &Claim, effort: Effort) -> Measured {
    let begun = Instant::now();
    let finding = (claim.measure)(effort);
    let Effort { seeds, first_seed } = effort;
    let command = if effort == Effort::default() {
        format!("keypact lab claims {}", claim.number)
    } else {
        format!("keypact lab claims {} --seeds {seeds} --first-seed {first_seed}", claim.number)
    };
    Measured {
        number: claim.number,
        part: claim.part,
        claim: claim.text,
        how: claim.how,
        finding,
        first_seed,
        seconds: begun.elapsed().as_secs_f64(),
        command,
    }
}

#[cfg(test)]
mod tests;
