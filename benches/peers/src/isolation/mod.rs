//! Long commands: what they cost other keyspaces, how fast they are beside Valkey, and what their handling costs short commands.

mod bystander;
mod client;
mod large;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use clap::{Args, ValueEnum};

use crate::compare::{Cell, Placement, Row, Samples, Settings, Side, Spread, System};
use crate::error::Failure;
use crate::generator::Op;
use crate::keypact::Cluster;
use crate::report::Report;
use crate::targets::Target;

const P99_MS_MAX: f64 = 10.0;
const TURN_MS_MAX: f64 = 10.0;
const LARGE_RATIO_MAX: f64 = 1.5;
const SHORT_RATIO_MIN: f64 = 0.97;

#[derive(Args)]
#[group(id = "isolation")]
pub(crate) struct Options {
    /// Parts of the run. `short` needs --baseline.
    #[arg(long, value_delimiter = ',', default_value = "bystander,large,short")]
    parts: Vec<Part>,
    /// Another `keypact` binary, with which short commands are compared.
    #[arg(long)]
    baseline: Option<PathBuf>,
    /// The elements of each large value.
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(100..=10_000_000))]
    elements: u64,
    /// The nodes of the clusters in `bystander` and `short`.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=7))]
    nodes: u16,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Part {
    /// GET and SET in one keyspace while another loops commands of about a second.
    Bystander,
    /// Commands on large values, on one node and on Valkey.
    Large,
    /// GET and SET beside the baseline.
    Short,
}

/// Milliseconds over the rounds, and those of what they are compared with.
#[derive(Clone, Debug)]
pub(crate) struct Timing {
    pub(crate) name: String,
    pub(crate) ours_ms: Vec<f64>,
    pub(crate) theirs_ms: Vec<f64>,
}

impl Timing {
    fn new(name: String) -> Timing {
        Timing { name, ours_ms: Vec::new(), theirs_ms: Vec::new() }
    }

    pub(crate) fn ours(&self) -> Option<Spread> {
        Spread::of(self.ours_ms.iter().copied())
    }

    pub(crate) fn theirs(&self) -> Option<Spread> {
        Spread::of(self.theirs_ms.iter().copied())
    }

    pub(crate) fn ratio(&self) -> Option<Spread> {
        Spread::of(self.ours_ms.iter().zip(&self.theirs_ms).map(|(ours, theirs)| ours / theirs))
    }
}

/// Adds the timings, rows and targets of the selected parts.
///
/// # Errors
/// If a server does not start, or a command gets a wrong reply.
pub(crate) async fn measure(
    options: &Options,
    settings: &Settings,
    report: &mut Report,
) -> Result<(), Failure> {
    let binary =
        settings.keypact.as_deref().ok_or_else(|| Failure::Usage(String::from("--keypact is needed")))?;
    let has = |part| options.parts.contains(&part);
    let (mut latencies, mut times, mut turns) = (Vec::new(), Vec::new(), Vec::new());
    if has(Part::Bystander) {
        let cluster = Cluster::start(binary, settings.folder("bystander")?, options.nodes, "lease").await?;
        let measured = bystander::measure(&cluster, settings, options.elements).await?;
        report.timings.extend(measured.durations);
        latencies = measured.latencies;
        turns.extend(measured.turns);
    }
    if has(Part::Large) {
        let node = Cluster::start(binary, settings.folder("large")?, 1, "lease").await?;
        let measured = large::measure(&node, settings, options.elements).await?;
        report.sides.push(("valkey", format!("Valkey {} without persistence", measured.version)));
        times = measured.times;
        turns.extend(measured.turns);
    }
    if let Some(baseline) = options.baseline.as_deref().filter(|_| has(Part::Short)) {
        report.rows = short(binary, baseline, settings, options.nodes).await?;
    }
    let worst = |figures: &mut dyn Iterator<Item = Option<f64>>| figures.flatten().reduce(f64::max);
    let p99_ms = worst(&mut latencies.iter().map(|timing| Some(timing.ours()?.median)));
    let turn_ms = worst(&mut turns.iter().map(|timing| Some(timing.ours()?.max)));
    let large = worst(&mut times.iter().map(|timing| Some(timing.ratio()?.median)));
    let short = report.rows.iter().filter_map(|row| Some(row.ratio?.median)).reduce(f64::min);
    report.targets = vec![
        Target::at_most(String::from("p99 beside long commands, ms: at most"), P99_MS_MAX, p99_ms),
        Target::at_most(String::from("longest turn, ms of CPU time: at most"), TURN_MS_MAX, turn_ms),
        Target::at_most(String::from("large commands, time over Valkey's: at most"), LARGE_RATIO_MAX, large),
        Target::at_least(
            String::from("short commands, rate over the baseline's: at least"),
            SHORT_RATIO_MIN,
            short,
        ),
    ];
    report.timings.extend([latencies, times, turns].into_iter().flatten());
    Ok(())
}

/// Each round has new clusters, because a process keeps its luck in memory layout and placement.
async fn short(ours: &Path, baseline: &Path, settings: &Settings, nodes: u16) -> Result<Vec<Row>, Failure> {
    const NAMES: [&str; 2] = ["keypact", "baseline"];
    const VALUE_BYTES: usize = 64;
    let (ops, mut samples) = ([("get", Op::Get), ("set", Op::Set)], Samples::default());
    for round in 0..settings.rounds {
        let mut systems = Vec::new();
        for (name, binary) in NAMES.into_iter().zip([ours, baseline]) {
            let system =
                System::Keypact(Cluster::start(binary, settings.folder(name)?, nodes, "lease").await?);
            system.fill(VALUE_BYTES).await?;
            systems.push((name, system));
        }
        let sides: Vec<Side<'_>> =
            systems.iter().map(|(name, system)| Side { name, system, wait: false }).collect();
        for ((_, op), pipelining) in ops.into_iter().flat_map(|op| [(op, 1), (op, 16)]) {
            let cell =
                Cell { op, value_bytes: VALUE_BYTES, placement: Placement::Leader, pipelining, clients: 50 };
            samples.measure(settings, cell, &sides, round).await?;
        }
    }
    Ok(ops.into_iter().flat_map(|(name, op)| samples.rows(name, op, NAMES[0], NAMES[1])).collect())
}

/// The most CPU time that a node's main thread has used in one turn since the last call.
async fn take_longest_turn_ms(addresses: &[SocketAddr]) -> Result<f64, Failure> {
    let mut longest_ms = 0.0;
    for address in addresses {
        let mut client = client::Client::connect(*address).await?;
        let info = client.call("INFO everything").await?.last;
        let field =
            info.lines().find_map(|line| line.strip_prefix("longest_turn_cpu_usec:")?.parse::<f64>().ok());
        longest_ms = f64::max(
            longest_ms,
            field.ok_or(Failure::Malformed("INFO without longest_turn_cpu_usec"))? / 1e3,
        );
        client.call("CONFIG RESETSTAT").await?;
    }
    Ok(longest_ms)
}
