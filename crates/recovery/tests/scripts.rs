//! Runs the golden interaction scripts of the three patterns. `UPDATE=1` rewrites their expected output.
//!
//! A script starts with a line of `key=value` settings. Times are in milliseconds, and `at T` sets the clock.
//! Each interpreter lists its own commands.

#[path = "interpreters/circuit_breaker.rs"]
mod circuit_breaker;
#[path = "interpreters/idempotency.rs"]
mod idempotency;
#[path = "interpreters/retry.rs"]
mod retry;

use keypact_simulator::script::{replay_lines, run_files};

/// A script interpreter, which executes one command at a time and appends its output.
trait Interpreter: Default {
    fn execute(&mut self, words: &[&str], out: &mut Vec<String>) -> Result<(), String>;
}

fn run<S: Interpreter>(name: &str) {
    let directory = format!("{}/../../tests/interaction/{name}", env!("CARGO_MANIFEST_DIR"));
    run_files(directory, |text| {
        let mut interpreter = S::default();
        replay_lines(text, |line, out| {
            let words: Vec<&str> = line.split_whitespace().collect();
            interpreter.execute(&words, out)
        })
    });
}

#[test]
fn idempotency_scripts() {
    run::<idempotency::Ledgers>("idempotency");
}

#[test]
fn retry_scripts() {
    run::<retry::Retries>("retry");
}

#[test]
fn circuit_breaker_scripts() {
    run::<circuit_breaker::Breaker>("circuit-breaker");
}

/// Returns the value of `key=value` among `words`.
fn setting<'a>(words: &[&'a str], key: &str) -> Option<&'a str> {
    words.iter().find_map(|word| word.strip_prefix(key)?.strip_prefix('='))
}

fn number(text: &str) -> Result<u64, String> {
    text.parse().map_err(|_| format!("{text} is not a number"))
}

/// Returns the numeric setting `key`, or `default` if it is absent.
fn number_or(words: &[&str], key: &str, default: u64) -> Result<u64, String> {
    setting(words, key).map_or(Ok(default), number)
}
