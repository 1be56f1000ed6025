//! Recognizes the commands with which the test itself disturbs the cluster, whichever workload or tool has sent them.

use keypact_data::Command;
use keypact_data::containment::injected::{IN_EDIT, IN_EXPIRY, IN_UNDO, WORD};

use super::record::{Fault, FaultRecord};

const DEFAULT: &str = "default";

fn text(bytes: Option<&[u8]>) -> String {
    String::from_utf8_lossy(bytes.unwrap_or_default()).into_owned()
}

pub(super) fn prefix_of(key: &[u8]) -> String {
    text(key.split(|byte| *byte == b':').next())
}

fn has_word(command: &Command, word: &str) -> bool {
    command.arguments().iter().any(|argument| argument.eq_ignore_ascii_case(word.as_bytes()))
}

fn contains(command: &Command, part: &str) -> bool {
    command.arguments().iter().any(|argument| str::from_utf8(argument).is_ok_and(|text| text.contains(part)))
}

fn is_flush(command: &Command) -> bool {
    matches!(command.spec().name, "flushdb" | "flushall")
}

fn operations(command: &Command) -> Vec<Fault> {
    let name = || text(command.argument(2));
    match command.spec().name {
        "keyspace|create" | "keyspace|drop" if has_word(command, "ADOPT") || has_word(command, "KEEP") => {
            vec![Fault::FeedRestart(name()), Fault::FeedRestart(DEFAULT.to_owned())]
        }
        // Until then, the prefix has belonged to `default`.
        "keyspace|create" => vec![Fault::Change(name()), Fault::Change(DEFAULT.to_owned())],
        "keyspace|drop" => vec![Fault::FeedRestart(name())],
        "keyspace|alter" | "keyspace|failover" | "keyspace|split" | "keyspace|merge" | "keyspace|move" => {
            vec![Fault::Change(name())]
        }
        // `BACKUP RESTORE format KEYSPACE name`
        "backup|restore" => vec![Fault::Operation, Fault::FeedRestart(text(command.argument(4)))],
        "backup|begin" | "backup|read" | "backup|load" | "backup|finish" | "backup|abort"
        | "client|pause" | "keyspace|drain" | "keyspace|rebalance" | "keyspace|refuse" | "shutdown"
        | "swapdb" => {
            vec![Fault::Operation]
        }
        _ if command.any_part(is_flush) => vec![Fault::Operation],
        _ => Vec::new(),
    }
}

/// Records the command, if it is an operation or causes a panic.
pub(super) fn note(command: &Command, record: &mut FaultRecord, now_ns: u64) {
    for fault in operations(command) {
        record.add(fault, now_ns, now_ns);
    }
    let name = command.spec().name;
    let panics_now = name.starts_with("panic.")
        || (name == "eval" && ["panic.", IN_EDIT, IN_UNDO].iter().any(|part| contains(command, part)));
    let Some(key) = command.keys().next() else { return };
    if panics_now {
        record.add(Fault::Panic(prefix_of(key)), now_ns, now_ns);
    }
    // Such a key or value stays, and panics whenever it expires or is indexed.
    if contains(command, IN_EXPIRY) {
        record.add(Fault::Panic(prefix_of(key)), now_ns, u64::MAX);
    }
    if contains(command, WORD) {
        record.add(Fault::Poison(prefix_of(key)), now_ns, u64::MAX);
    }
}
