//! Reports a failure with the commands that led to it, and aborts.
//!
//! If `KEYPACT_FUZZ_FINDINGS` names a directory, the run continues instead, and the first input with each kind of failure is saved there.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::path::Path;

use keypact_data::Command;

const PRINTED_ARGUMENTS: usize = 24;
const PRINTED_BYTES: usize = 200;

#[derive(Default)]
struct Findings {
    input: Vec<u8>,
    commands: Vec<Command>,
    has_failed: bool,
    kinds: BTreeSet<String>,
}

thread_local!(static FINDINGS: RefCell<Findings> = RefCell::default());

/// A hook sees a panic before anything can catch it.
pub fn watch_panics() {
    std::panic::set_hook(Box::new(|panic| {
        let place = panic.location().map(ToString::to_string).unwrap_or_default();
        report(&format!("panic at {place}"), panic.payload_as_str().unwrap_or_default());
    }));
}

pub fn begin_input(input: &[u8]) {
    FINDINGS.with_borrow_mut(|findings| {
        findings.input = input.to_vec();
        findings.commands.clear();
        findings.has_failed = false;
    });
}

pub fn note(command: &Command) {
    FINDINGS.with_borrow_mut(|findings| findings.commands.push(command.clone()));
}

pub fn has_failed() -> bool {
    FINDINGS.with_borrow(|findings| findings.has_failed)
}

pub fn report(kind: &str, details: &str) {
    FINDINGS.with_borrow_mut(|findings| {
        findings.has_failed = true;
        if !findings.kinds.insert(kind.to_owned()) {
            return;
        }
        findings.commands.iter().for_each(print);
        eprintln!("FINDING {kind}: {details}");
        let Some(directory) = std::env::var_os("KEYPACT_FUZZ_FINDINGS") else { std::process::abort() };
        let name = kind.replace(|character: char| !character.is_ascii_alphanumeric(), "-");
        std::fs::write(Path::new(&directory).join(name), &findings.input).expect("the directory is writable");
    });
}

fn print(command: &Command) {
    eprint!("  {}", command.spec().name);
    for argument in command.arguments().iter().skip(1).take(PRINTED_ARGUMENTS) {
        eprint!(" {:?}", String::from_utf8_lossy(&argument[..argument.len().min(PRINTED_BYTES)]));
    }
    eprintln!(" ({} arguments, {} bytes)", command.arguments().len(), command.encoded_len());
}
