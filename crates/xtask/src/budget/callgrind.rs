//! Runs `keypact workloads` under callgrind, and reads its profiles.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::record::{Count, Round};
use crate::process::{Failure, Task, read_file};
use crate::repository::Repository;

/// Each call of this function in the server gives one profile.
const COUNTED: &str = "keypact_server::runtime::counting::counted";
/// The calls of this function are left out of it.
const UNCOUNTED: &str = "keypact_server::runtime::counting::uncounted";
/// So is Luau's garbage collector, which paces its cycles by the real clock.
const COLLECTOR: &str = "luaC_step*";
/// Where Rust code enters mimalloc, and where C and C++ code enters the C library's allocator.
const ALLOCATORS: [&str; 11] = [
    "mi_malloc",
    "mi_wmalloc_small",
    "mi_zalloc",
    "mi_wzalloc_small",
    "mi_realloc",
    "mi_malloc_aligned",
    "mi_zalloc_aligned",
    "mi_realloc_aligned",
    "malloc",
    "calloc",
    "realloc",
];
/// This only detects a hang. The gate counts at the lowest priority.
const LIMIT: Duration = Duration::from_secs(30 * 60);

/// What one workload has cost.
pub(super) struct Measured {
    pub(super) workload: String,
    pub(super) operations: u32,
    pub(super) count: Count,
    pub(super) profile: PathBuf,
}

/// Counts all workloads, or only one. Their profiles replace those in `target/budget`.
pub(super) fn measure(
    repository: &Repository,
    binary: &Path,
    only: Option<&str>,
) -> Result<Vec<Measured>, Failure> {
    let directory = repository.target.join("budget");
    let failed = |source: io::Error| Failure::File { path: directory.clone(), source };
    if directory.exists() {
        fs::remove_dir_all(&directory).map_err(failed)?;
    }
    fs::create_dir_all(directory.join("raw")).map_err(failed)?;
    let task = task(repository, binary, &directory).arguments(only.map(|name| format!("--only={name}")));
    let command = task.shown();
    let unexpected = |reason: String| Failure::Output { command: command.clone(), reason };
    let mut all = Vec::new();
    for (line, part) in task.output()?.lines().zip(1..) {
        let (workload, operations, round) = parse_line(line).ok_or_else(|| unexpected(line.to_string()))?;
        let profile = directory.join(format!("{workload}.out"));
        // The main thread has the number 1.
        fs::rename(directory.join(format!("raw/out.{part}-01")), &profile)
            .map_err(|error| unexpected(format!("no profile of `{COUNTED}` for {workload}: {error}")))?;
        let count = count(&read_file(&profile)?, operations)
            .map_err(|reason| unexpected(format!("the profile of {workload} {reason}")))?;
        let count = Count { round, ..count };
        all.push(Measured { workload: workload.to_string(), operations, count, profile });
    }
    fs::remove_dir_all(directory.join("raw")).map_err(failed)?;
    Ok(all)
}

/// A workload's name, its number of operations, and the cost of one round if it has rounds.
fn parse_line(line: &str) -> Option<(&str, u32, Option<Round>)> {
    let (name, numbers) = line.split_once(' ')?;
    let numbers: Vec<u32> = numbers.split(' ').map(|number| number.parse().ok()).collect::<Option<_>>()?;
    match numbers[..] {
        [operations] => Some((name, operations, None)),
        [operations, rounds @ (1..), syncs, frames, flushes] => {
            let [syncs, frames, flushes] =
                [syncs, frames, flushes].map(|total| hundredths(f64::from(total) / f64::from(rounds)));
            Some((name, operations, Some(Round { syncs, frames, flushes })))
        }
        _ => None,
    }
}

fn hundredths(number: f64) -> f64 {
    (number * 100.0).round() / 100.0
}

fn task(repository: &Repository, binary: &Path, directory: &Path) -> Task {
    Task::new(repository, "valgrind")
        .arguments(["--command-line-only=yes", "--tool=callgrind", "--quiet", "--vgdb=no"])
        .arguments(["--separate-threads=yes", "--compress-strings=no", "--compress-pos=no"])
        .arguments([format!("--zero-before={COUNTED}"), format!("--dump-after={COUNTED}")])
        .arguments([UNCOUNTED, COLLECTOR].map(|function| format!("--toggle-collect={function}")))
        // After those options, which turn it off.
        .argument("--collect-atstart=yes")
        .argument(format!("--callgrind-out-file={}", directory.join("raw/out").display()))
        .argument(binary)
        .arguments(["workloads", "--dir"])
        .argument(directory.join("raw/data"))
        .variable("KEYPACT_PORTABLE", "1")
        // mimalloc would return free pages to the system by the real clock.
        .variable("MIMALLOC_PURGE_DELAY", "-1")
        .without_variable("GLIBC_TUNABLES")
        .within(LIMIT)
}

/// The cost of one operation, from a profile whose names are not compressed.
fn count(profile: &str, operations: u32) -> Result<Count, &'static str> {
    let number = |text: &str| text.split_whitespace().next()?.parse::<u64>().ok();
    let (mut instructions, mut allocations, mut callee) = (0, 0, "");
    for line in profile.lines() {
        if let Some(name) = line.strip_prefix("cfn=") {
            // A suffix such as `'2` marks a recursive call.
            callee = name.split('\'').next().unwrap_or(name);
        } else if let Some(calls) = line.strip_prefix("calls=").filter(|_| ALLOCATORS.contains(&callee)) {
            allocations += number(calls).ok_or("has a malformed count of calls")?;
        } else if let Some(total) = line.strip_prefix("totals:") {
            instructions = number(total).ok_or("has a malformed total")?;
        }
    }
    if instructions == 0 || operations == 0 {
        return Err("is empty");
    }
    let per_operation = |total: u64| total as f64 / f64::from(operations);
    Ok(Count {
        instructions: per_operation(instructions).round() as u64,
        allocations: hundredths(per_operation(allocations)),
        round: None,
    })
}

/// Each function's own instructions in a profile, largest first.
pub(super) fn functions(profile: &str) -> Vec<(&str, u64)> {
    let (mut totals, mut function) = (std::collections::BTreeMap::new(), "");
    let mut lines = profile.lines();
    while let Some(line) = lines.next() {
        if let Some(name) = line.strip_prefix("fn=") {
            function = name;
        } else if line.starts_with("calls=") {
            // The next line has the cost of the call, which belongs to other functions.
            lines.next();
        } else if line.starts_with(|first: char| first.is_ascii_digit()) {
            let cost = line.split(' ').nth(1).and_then(|cost| cost.parse::<u64>().ok());
            *totals.entry(function).or_insert(0) += cost.unwrap_or(0);
        }
    }
    let mut functions: Vec<_> = totals.into_iter().collect();
    functions.sort_by_key(|(_, instructions)| std::cmp::Reverse(*instructions));
    functions
}

#[cfg(test)]
mod tests {
    use super::*;

    const PROFILE: &str = "\
events: Ir
summary: 1000

fn=parse
0 100
cfn=mi_malloc_aligned
calls=5 0
0 500
cfn=malloc'2
calls=2 0
0 0
7 200

fn=mi_malloc_aligned
0 200
cfn=mi_theap_malloc_aligned
calls=5 0
0 500

fn=mi_theap_malloc_aligned
0 500

totals: 1000
";

    #[test]
    fn an_allocation_counts_once_where_it_enters_the_allocator() {
        assert_eq!(count(PROFILE, 3), Ok(Count { instructions: 333, allocations: 2.33, round: None }));
        assert_eq!(count("events: Ir\ntotals: 0\n", 3), Err("is empty"));
        assert_eq!(count(&PROFILE.replace("calls=2", "calls=x"), 3), Err("has a malformed count of calls"));
    }

    #[test]
    fn the_totals_of_rounds_are_divided_by_their_number() {
        let round = Round { syncs: 2.33, frames: 3.0, flushes: 10.0 };
        assert_eq!(parse_line("set 150 3 7 9 30"), Some(("set", 150, Some(round))));
        assert_eq!(parse_line("set 150"), Some(("set", 150, None)));
        for line in ["set", "set x", "set 150 3", "set 150 0 7 9 30"] {
            assert_eq!(parse_line(line), None, "{line}");
        }
    }

    #[test]
    fn a_function_is_not_charged_for_its_calls() {
        let expected = [("mi_theap_malloc_aligned", 500), ("parse", 300), ("mi_malloc_aligned", 200)];
        assert_eq!(functions(PROFILE), expected);
    }
}
