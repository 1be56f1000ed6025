//! `keypact lab`: experiments that compare the patterns.

mod claims;
mod live;
mod relay;

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use keypact_lab::calibration::Calibration;
use keypact_lab::claims::{CapEnd, CapRow, Side};
use keypact_lab::comparison::{Comparison, Selection};
use keypact_lab::report::{self, Source, Table};
use keypact_node::{Partitioning, Replication};

use crate::failure::Failure;
use crate::output::{note, say, say_json, table};
use live::Processes;

const AFTER: &str = "\
Examples:
  keypact lab compare                             one workload over each policy
  keypact lab claims --seeds 1 --html lab.html    the comparison and all claims, with plots
  keypact lab cap                                 each replication in a network partition

To choose a policy from requirements, use `keypact advise`.";

const COMPARE_AFTER: &str = "\
Examples:
  keypact lab compare
  keypact lab compare --html compare.html
  keypact lab compare --live --partitioning hash --json

Reports latency, throughput, staleness, availability during a crash and a network partition, acknowledged writes lost, and data moved \
when a node joins. With --live, nodes run in a temporary directory (TMPDIR chooses the disk) on free loopback ports.";

const CAP_AFTER: &str = "\
Examples:
  keypact lab cap
  keypact lab cap --seed 7 --json

Each replication runs on three simulated nodes. The leader, the head or one gossip replica is isolated for 5 s.";

const CALIBRATE_AFTER: &str = "\
Examples:
  keypact lab calibrate

Takes about two minutes, and needs an otherwise idle machine. Nodes run in a temporary directory (TMPDIR chooses the disk).";

/// Compare the patterns, and test common claims about them
#[derive(Args)]
#[command(after_help = AFTER)]
pub(crate) struct Lab {
    #[command(subcommand)]
    experiment: Experiment,
}

#[derive(Subcommand)]
enum Experiment {
    Compare(Compare),
    Claims(claims::Claims),
    Cap(Cap),
    Calibrate(Calibrate),
}

/// Run one workload over each replication and partitioning
#[derive(Args)]
#[command(after_help = COMPARE_AFTER)]
struct Compare {
    /// Use real processes instead of the simulator; takes about 15 s for each of the 14 policies
    #[arg(long)]
    live: bool,
    /// Only raft, chain, leader-follower or gossip
    #[arg(long, value_name = "NAME", value_parser = |name: &str| Replication::from_name(name).ok_or_else(|| one_of(Replication::NAMES)))]
    replication: Option<Replication>,
    /// Only hash, range or ring
    #[arg(long, value_name = "NAME", value_parser = |name: &str| Partitioning::from_name(name).ok_or_else(|| one_of(Partitioning::NAMES)))]
    partitioning: Option<Partitioning>,
    /// The simulation's seed
    #[arg(long, value_name = "N", default_value_t = 1, conflicts_with = "live")]
    seed: u64,
    /// Also write the table as a self-contained page
    #[arg(long, value_name = "FILE")]
    html: Option<PathBuf>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Simulate a network partition: availability on each side, convergence time and lost writes
#[derive(Args)]
#[command(after_help = CAP_AFTER)]
struct Cap {
    /// The simulation's seed
    #[arg(long, value_name = "N", default_value_t = 1)]
    seed: u64,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// State the simulator's error against real processes on this machine
#[derive(Args)]
#[command(after_help = CALIBRATE_AFTER)]
struct Calibrate {
    /// Print JSON
    #[arg(long)]
    json: bool,
}

impl Lab {
    pub(crate) fn run(self) -> Result<(), Failure> {
        match self.experiment {
            Experiment::Compare(compare) => compare.run(),
            Experiment::Claims(claims) => claims.run(),
            Experiment::Cap(cap) => cap.run(),
            Experiment::Calibrate(calibrate) => calibrate.run(),
        }
    }
}

fn one_of(names: &[&str]) -> String {
    format!("expected one of {}", names.join(", "))
}

pub(super) fn say_table(results: &Table) {
    let cells = table(&results.header, &results.header[results.text_columns..], &results.rows);
    say(format!("{}\n\n{cells}\n\n{}", results.caption, results.notes.join("\n")));
}

fn cannot_write(path: &Path, error: &std::io::Error) -> Failure {
    Failure::cannot(format!("cannot write {}: {error}", path.display()))
}

/// Finds a bad path before a long run, and leaves the file as it was.
fn check_writable(path: Option<&Path>) -> Result<(), Failure> {
    let Some(path) = path else { return Ok(()) };
    crate::owner::require_file(path)?;
    let existed = path.symlink_metadata().is_ok();
    let opened = std::fs::OpenOptions::new().append(true).create(true).open(path);
    opened
        .and_then(|_| if existed { Ok(()) } else { std::fs::remove_file(path) })
        .map_err(|error| cannot_write(path, &error))
}

fn write_page(path: &Path, page: &str) -> Result<(), Failure> {
    std::fs::write(path, page).map_err(|error| cannot_write(path, &error))?;
    note(format!("wrote {}", path.display()));
    Ok(())
}

impl Compare {
    fn run(self) -> Result<(), Failure> {
        check_writable(self.html.as_deref())?;
        let mut selection = Selection::default();
        (selection.replication, selection.partitioning) = (self.replication, self.partitioning);
        let comparison = match self.live {
            true => Processes::run(|launcher| Comparison::measure(&selection, launcher, &|step| note(step)))?,
            false => {
                Comparison::simulate(&selection, self.seed, &|step| note(step)).map_err(Failure::cannot)?
            }
        };
        match self.json {
            true => say_json(&comparison)?,
            false => say_table(&comparison.table()),
        }
        self.html.map_or(Ok(()), |path| write_page(&path, &report::page(Some(&comparison), None)))
    }
}

impl Calibrate {
    fn run(self) -> Result<(), Failure> {
        let calibration = Processes::run(|launcher| Calibration::run(launcher, &|step| note(step)))?;
        if self.json {
            return say_json(&calibration);
        }
        say_table(&calibration.table());
        Ok(())
    }
}

impl Cap {
    fn run(self) -> Result<(), Failure> {
        let report = keypact_lab::claims::cap(self.seed);
        if self.json {
            let mut json = serde_json::json!(report);
            json["source"] = Source::Simulated.name().into();
            return say_json(&json);
        }
        say(format!(
            "The leader, the head or one gossip replica is cut off from the other two nodes for {} s. All figures are simulated.\n",
            report.cut_s
        ));
        let seconds =
            |value: Option<f64>| value.map_or_else(|| String::from("-"), |value| format!("{value:.2} s"));
        let cells = |row: &CapRow| {
            let side = if row.side == Side::One { "isolated" } else { "majority" };
            [
                row.replication.to_owned(),
                side.to_owned(),
                row.operation.to_owned(),
                format!("{:.0} %", row.available_percent),
                seconds(row.stopped_after_s),
                seconds(row.resumed_after_s),
                seconds(row.after_healing_s),
            ]
            .to_vec()
        };
        let head = [
            "replication",
            "side",
            "operation",
            "available",
            "stops after",
            "resumes after",
            "after recovery",
        ];
        say(table(&head, &head[3..], &report.rows.iter().map(cells).collect::<Vec<_>>()));
        say("\nGossip offers no strict reads, so none are attempted.\n\nAfter the partition heals:\n");
        let cells = |end: &CapEnd| {
            [
                end.replication.to_owned(),
                seconds(end.agree_after_s),
                end.acknowledged.to_string(),
                end.lost.to_string(),
            ]
            .to_vec()
        };
        let head = ["replication", "converged after", "acknowledged", "lost"];
        say(table(&head, &head[1..], &report.ends.iter().map(cells).collect::<Vec<_>>()));
        Ok(())
    }
}
