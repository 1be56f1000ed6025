//! The library that instrumented code calls. This file is its source in the instrumented copy, and the tasks compile it only for their tests.
//!
//! A probe's number is appended to the log when the probe is first reached, so a process that is killed loses none.

use std::fs::{File, OpenOptions};
use std::io::Write;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicBool, Ordering};

/// The numbers of all probes are below this.
const CAPACITY: usize = 1 << 17;

static REACHED: [AtomicBool; CAPACITY] = [const { AtomicBool::new(false) }; CAPACITY];

static LOG: LazyLock<Option<File>> = LazyLock::new(|| {
    let path = std::env::var_os("PROBES_LOG")?;
    OpenOptions::new().append(true).open(path).ok()
});

static ENABLED: LazyLock<Vec<usize>> = LazyLock::new(|| {
    let numbers = std::env::var("PROBES_MUTANTS").unwrap_or_default();
    numbers
        .split_whitespace()
        .map(|number| number.parse().expect("a mutant is named by its number"))
        .collect()
});

/// Records that a probe was reached.
#[inline]
pub fn reach(probe: usize) {
    if !REACHED[probe].load(Ordering::Relaxed) {
        record(probe);
    }
}

/// Records that a mutant was reached, and returns whether it is enabled.
pub fn is_enabled(probe: usize) -> bool {
    reach(probe);
    ENABLED.contains(&probe)
}

#[cold]
#[inline(never)]
fn record(probe: usize) {
    REACHED[probe].store(true, Ordering::Relaxed);
    if let Some(mut log) = LOG.as_ref() {
        // Some tests limit the size of files. Their probes then count as unreached.
        log.write_all(format!("{probe}\n").as_bytes()).ok();
    }
}
