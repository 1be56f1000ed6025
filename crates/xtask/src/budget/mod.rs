//! `cargo xtask budget`: the instructions and allocations of fixed workloads, compared with a checked-in record.

mod callgrind;
mod record;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use clap::Args;

use self::record::{Count, Record, Round};
use crate::binary::existing_file;
use crate::process::{Failure, Task, read_file, write_file};
use crate::repository::{Build, Repository};

/// The checked-in counts.
pub(crate) const RECORD_FILE: &str = "crates/xtask/budget.json";

const AFTER_HELP: &str = "\
Examples:
  cargo xtask budget
  cargo xtask budget --profile set
  cargo xtask budget --reason \"SET checks the quota of its user\"";

#[derive(Args)]
#[command(after_help = AFTER_HELP)]
pub(crate) struct Options {
    /// Rewrites the record. The counts that have changed by over 2 % get this reason.
    #[arg(long, value_name = "TEXT", value_parser = reason)]
    reason: Option<String>,
    /// Counts only this workload, and prints the instructions of each function.
    #[arg(long, value_name = "WORKLOAD", conflicts_with = "reason")]
    profile: Option<String>,
    /// Counts this binary instead of building the test binary.
    #[arg(long, value_name = "PATH", value_parser = existing_file)]
    binary: Option<PathBuf>,
}

fn reason(text: &str) -> Result<String, &'static str> {
    Some(text.trim().to_string()).filter(|text| !text.is_empty()).ok_or("the reason is empty")
}

/// Checks the budget, rewrites it, or prints a profile.
pub(crate) fn run(repository: &Repository, options: &Options) -> Result<(), Failure> {
    // Before the build, which takes minutes.
    let platform = platform(repository)?;
    let binary = options.binary.clone().map_or_else(|| repository.keypact(Build::Test), Ok)?;
    if let Some(workload) = &options.profile {
        return print_profile(repository, &binary, workload);
    }
    let Some(reason) = &options.reason else {
        return check(repository, &binary).map(|summary| println!("{summary}"));
    };
    let record = read_record(repository)?;
    let record = record.updated(&count_all(repository, &binary, &record)?, platform, reason);
    let text = serde_json::to_string_pretty(&record).expect("a record has only text and numbers");
    write_file(&repository.root.join(RECORD_FILE), &(text + "\n"))?;
    println!("wrote {RECORD_FILE}");
    Ok(())
}

/// Fails unless all counts of `binary` are within the tolerance, on any platform. Returns a summary.
pub(crate) fn check(repository: &Repository, binary: &Path) -> Result<String, Failure> {
    let (platform, record) = (platform(repository)?, read_record(repository)?);
    let counts = count_all(repository, binary, &record)?;
    let mut found = record.differences(&counts);
    if found.is_empty() {
        let note = if platform == record.platform { "" } else { ", whose record is from another platform" };
        return Ok(format!("{} workloads{note}", counts.len()));
    }
    if platform != record.platform {
        found.insert(0, format!("the record is from {}, but this is {platform}", record.platform));
        found.push("If only the platform explains this, use the record's or `verify --skip budget`.".into());
    }
    found.push("`cargo xtask budget --profile WORKLOAD` shows the instructions of each function.".into());
    found.push("`cargo xtask budget --reason TEXT` records the new counts.".into());
    Err(Failure::Found(found))
}

fn read_record(repository: &Repository) -> Result<Record, Failure> {
    serde_json::from_str(&read_file(&repository.root.join(RECORD_FILE))?)
        .map_err(|error| Failure::found(format!("{RECORD_FILE}: {error}")))
}

/// Counts all workloads, and prints them beside their record.
fn count_all(
    repository: &Repository,
    binary: &Path,
    record: &Record,
) -> Result<BTreeMap<String, Count>, Failure> {
    let all = callgrind::measure(repository, binary, None)?;
    let mut table = format!("  {:26} instructions   recorded   change  allocations   recorded\n", "workload");
    for measured in &all {
        let (name, Count { instructions, allocations, round }) = (&measured.workload, measured.count);
        table += &match record.workloads.get(name).map(|row| row.count) {
            None => format!("  {name:26} {instructions:12} {allocations:32.2}\n"),
            Some(Count { instructions: old, allocations: old_allocations, .. }) => {
                let percent = (instructions as f64 / old as f64 - 1.0) * 100.0;
                let start = format!("  {name:26} {instructions:12} {old:10} {percent:+6.1} %");
                format!("{start} {allocations:12.2} {old_allocations:10.2}\n")
            }
        };
        if let Some(Round { syncs, frames, flushes }) = round {
            table += &format!("    a round: {syncs} syncs, {frames} frames, {flushes} flushes\n");
        }
    }
    print!("{table}");
    Ok(all.into_iter().map(|measured| (measured.workload, measured.count)).collect())
}

fn print_profile(repository: &Repository, binary: &Path, workload: &str) -> Result<(), Failure> {
    for measured in callgrind::measure(repository, binary, Some(workload))? {
        let Count { instructions, allocations, .. } = measured.count;
        println!("{workload}: {instructions} instructions and {allocations:.2} allocations per operation");
        for (function, total) in callgrind::functions(&read_file(&measured.profile)?) {
            // The rest is a long list of what runs once in a pipeline.
            if total * 1_000 >= instructions * u64::from(measured.operations) {
                println!("{:10.1}  {function}", total as f64 / f64::from(measured.operations));
            }
        }
        let path = repository.shown(&measured.profile);
        println!("For callers and callees: callgrind_annotate --tree=both {path}");
    }
    Ok(())
}

/// Valgrind presents one CPU model on all x86-64 machines with AVX2, so the routines that are chosen at run time are the same there.
fn platform(repository: &Repository) -> Result<String, Failure> {
    let valgrind = Task::new(repository, "valgrind").argument("--version").output();
    let valgrind = valgrind.map_err(|failure| Failure::found(format!("install valgrind: {failure}")))?;
    let library = Task::new(repository, "getconf").argument("GNU_LIBC_VERSION").output();
    let library = library.unwrap_or_else(|_| "no glibc".to_string());
    #[cfg(target_arch = "x86_64")]
    let cpu = if is_x86_feature_detected!("avx2") { "x86_64 with AVX2" } else { "x86_64" };
    #[cfg(not(target_arch = "x86_64"))]
    let cpu = std::env::consts::ARCH;
    Ok([cpu, repository.compiler()?.trim(), library.trim(), valgrind.trim()].join(", "))
}
