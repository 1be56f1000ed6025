//! Sequences of valid commands, transactions, scripts and queries, on a partition with indexes.
//!
//! The input decides each choice of a [`Generator`]. A run fails on any panic, even one that a node would contain, and on a step whose
//! time or memory far exceeds its estimate.

#![no_main]

mod findings;
mod generator;
mod grammar;
mod replica;
mod usage;

use libfuzzer_sys::Corpus;

use self::generator::Generator;
use self::replica::Replica;

/// An input that has taken this long ends, and is not mutated further.
const INPUT_NS_MAX: u64 = 30_000_000;
const STORED_BYTES_MAX: u64 = 32 << 20;

fn run(input: &[u8]) -> Corpus {
    let started_ns = usage::cpu_ns();
    let mut generator = Generator::new(input);
    let mut replica = Replica::new(generator.choices.one_in(3));
    for command in generator.setup() {
        replica.execute(&command);
    }
    while !generator.choices.is_exhausted() {
        match generator.choices.below(16) {
            0 => replica.execute_transaction(&generator.commands()),
            1 => replica.execute_as_script(&generator.commands()),
            _ => generator.command().iter().for_each(|command| replica.execute(command)),
        }
        if usage::cpu_ns() - started_ns > INPUT_NS_MAX || replica.stored_bytes() > STORED_BYTES_MAX {
            return Corpus::Reject;
        }
    }
    replica.finish();
    Corpus::Keep
}

libfuzzer_sys::fuzz_target!(init: findings::watch_panics(), |input: &[u8]| -> Corpus {
    findings::begin_input(input);
    let verdict = std::panic::catch_unwind(|| run(input));
    verdict.ok().filter(|_| !findings::has_failed()).unwrap_or(Corpus::Reject)
});
