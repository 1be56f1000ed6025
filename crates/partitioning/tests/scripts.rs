//! Runs the golden interaction scripts in `tests/interaction/{range,hash,ring}/*.txt`.

use crate::interpreter::Interpreter;
use keypact_simulator::script::{replay_lines, run_files};

fn run(directory: &str) {
    let path = format!("{}/../../tests/interaction/{directory}", env!("CARGO_MANIFEST_DIR"));
    run_files(path, |text| {
        let mut interpreter = Interpreter::default();
        replay_lines(text, |line, output| {
            let words: Vec<&str> = line.split_whitespace().collect();
            interpreter.execute(&words, output)
        })
    });
}

#[test]
fn range() {
    run("range");
}

#[test]
fn hash() {
    run("hash");
}

#[test]
fn ring() {
    run("ring");
}
