//! Repository tasks: what is run beside `cargo build` and `cargo test`.

mod bench;
mod binary;
mod budget;
mod dist;
mod e2e;
mod instrument;
mod process;
mod ratchet;
mod release;
mod repository;
mod verify;

use std::ffi::OsStr;
use std::process::ExitCode;

use clap::{Parser, Subcommand, ValueEnum};

use binary::Choice;
use process::{Failure, Task};
use repository::{Build, Repository};

#[derive(Parser)]
#[command(
    name = "cargo xtask",
    bin_name = "cargo xtask",
    about = "Repository tasks.",
    after_help = "Examples:\n  cargo xtask verify             everything that must hold, in one run\n  \
                  cargo xtask verify --long      the long checks that your changes touch\n  cargo xtask sim -- --scenario cluster\n  cargo xtask fix\n  cargo xtask peers etcd --rounds 5"
)]
struct Arguments {
    #[command(subcommand)]
    task: TaskName,
}

#[derive(Subcommand)]
enum TaskName {
    /// Checks everything that must hold; prints a table, exits 1 if any step failed.
    Verify(verify::Options),
    /// Checks that changes to the public Rust API do not break the latest release, and records them for the gate.
    Api,
    /// Builds a Linux archive, a Debian package, a Python wheel and a container image, and prints their paths.
    Dist(dist::Options),
    /// Writes the licences and third-party notices that must accompany the binary, and prints their paths.
    Notices(dist::notices::Options),
    /// Builds the binary of the packages, with profile-guided optimization, and prints its path.
    Pgo,
    /// Formats, applies clippy's own repairs, and writes improved style figures down.
    #[command(after_help = "Example:\n  cargo xtask fix")]
    Fix,
    /// Builds the binary with every planted bug in it, for `keypact sim --plant`.
    #[command(after_help = "Example:\n  cargo xtask plant && keypact sim --plant quorum-off-by-one")]
    Plant,
    /// Builds the release binary that `e2e`, `chaos` and `verify --long` use, and prints its path.
    Server,
    /// Builds the optimized binary that `verify` serves and simulates with, and prints its path.
    TestBinary,
    /// Builds a barely optimized, incremental binary that serves and has the injected bugs, and prints its path.
    Quick,
    /// Runs `keypact sim` with the binary of `quick`.
    #[command(after_help = "Example:\n  cargo xtask sim -- --scenario cluster --seeds 1..20")]
    Sim {
        /// Arguments for `keypact sim`.
        #[arg(last = true)]
        more: Vec<String>,
    },
    /// Finds a seed that catches each injected bug, and records it for the gate.
    #[command(after_help = "Examples:\n  cargo xtask seeds\n  cargo xtask seeds raft chain-dirty-read")]
    Seeds {
        /// Only these bugs, or the bugs of these scenarios.
        names: Vec<String>,
        #[command(flatten)]
        choice: Choice,
    },
    /// Finds the seeds that raise the coverage counters which the gate's own seeds leave at zero, and records them for the gate.
    #[command(after_help = "Examples:\n  cargo xtask rare-seeds\n  cargo xtask rare-seeds swarm")]
    RareSeeds {
        /// Only these scenarios.
        names: Vec<String>,
        #[command(flatten)]
        choice: Choice,
    },
    /// Runs the end-to-end tests against a release build. Needs Linux and root for network namespaces.
    #[command(after_help = "Examples:\n  cargo xtask e2e\n  cargo xtask e2e -- -k backup")]
    E2e {
        #[command(flatten)]
        choice: Choice,
        /// Arguments for pytest.
        #[arg(last = true)]
        more: Vec<String>,
    },
    /// Kills, pauses and partitions real nodes under load, and checks each keyspace against its contract.
    #[command(after_help = "Examples:\n  cargo xtask chaos\n  cargo xtask chaos --rounds 10 --seed 7")]
    Chaos {
        /// Each round injects every kind of fault once, and takes about half a minute.
        #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
        rounds: u32,
        /// Chooses the order and the targets of faults.
        #[arg(long, default_value_t = 1)]
        seed: u64,
        #[command(flatten)]
        choice: Choice,
    },
    /// Counts instructions and allocations per command, and compares them with the checked-in budget.
    Budget(budget::Options),
    /// Measures which branches of the server 500 seeds of `swarm` reach, and compares that with the checked-in record.
    Branches(instrument::branches::Options),
    /// Measures how many of 60 random mutants of the server the checks catch.
    Mutants(instrument::mutants::Options),
    /// Runs the microbenchmarks briefly; prints one table.
    #[command(
        after_help = "Examples:\n  cargo xtask bench\n  cargo xtask bench resp    names that contain `resp`"
    )]
    Bench {
        /// Only benchmarks whose name contains this.
        filter: Option<String>,
    },
    /// Measures Keypact beside another system, in alternating rounds on this machine.
    #[command(
        after_help = "Examples:\n  cargo xtask peers etcd\n  cargo xtask peers redis --rounds 9 --json"
    )]
    Peers {
        /// What to measure against.
        peer: Peer,
        /// Prints JSON instead of tables.
        #[arg(long)]
        json: bool,
        /// How often both sides are measured, in turn.
        #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=100))]
        rounds: u32,
        /// Further arguments for the measuring program.
        #[arg(last = true)]
        more: Vec<String>,
    },
}

#[derive(Clone, Copy, ValueEnum)]
enum Peer {
    Etcd,
    Redis,
    /// Long commands: beside other keyspaces, beside Valkey, and short ones beside another build.
    Isolation,
    RaftRs,
    Recovery,
    /// Crates that partition: hashring, conhash, jumphash, anchorhash, maglev. In process.
    Partitioning,
}

impl Peer {
    fn name(self) -> &'static str {
        match self {
            Peer::Etcd => "etcd",
            Peer::Redis => "redis",
            Peer::Isolation => "isolation",
            Peer::RaftRs => "raft-rs",
            Peer::Recovery => "recovery",
            Peer::Partitioning => "partitioning",
        }
    }
}

fn main() -> ExitCode {
    if let Some(code) = dist::pgo::wrap_compiler() {
        return code;
    }
    let arguments = Arguments::parse();
    match run(&arguments.task) {
        Ok(code) => code,
        Err(failure) => {
            eprintln!("error: {failure}");
            ExitCode::FAILURE
        }
    }
}

fn run(task: &TaskName) -> Result<ExitCode, Failure> {
    let repository = Repository::find()?;
    match task {
        TaskName::Verify(options) => return verify::verify(&repository, options),
        TaskName::Sim { more } => return simulate(&repository, more),
        TaskName::Api => verify::record_api(&repository)?,
        TaskName::Seeds { names, choice } => verify::rewrite_seeds(&repository, choice, names)?,
        TaskName::RareSeeds { names, choice } => verify::rewrite_rare_seeds(&repository, choice, names)?,
        TaskName::Dist(options) => drop(dist::build(&repository, options)?),
        TaskName::Notices(options) => dist::notices::write(&repository, options)?,
        TaskName::Pgo => println!("{}", dist::pgo::build(&repository)?.display()),
        TaskName::Fix => fix(&repository)?,
        TaskName::Plant => build(&repository, Build::Plant)?,
        TaskName::Server => build(&repository, Build::Server)?,
        TaskName::TestBinary => build(&repository, Build::Test)?,
        TaskName::Quick => build(&repository, Build::Quick)?,
        TaskName::E2e { choice, more } => e2e::test(&repository, choice, more)?,
        TaskName::Chaos { rounds, seed, choice } => e2e::chaos(&repository, choice, *rounds, *seed)?,
        TaskName::Budget(options) => budget::run(&repository, options)?,
        TaskName::Branches(options) => drop(instrument::branches::run(&repository, options)?),
        TaskName::Mutants(options) => instrument::mutants::run(&repository, options)?,
        TaskName::Bench { filter } => bench::bench(&repository, filter.as_deref())?,
        TaskName::Peers { peer, json, rounds, more } => peers(&repository, *peer, *json, *rounds, more)?,
    }
    Ok(ExitCode::SUCCESS)
}

/// Returns the simulator's exit code, so that a violation differs from invalid arguments.
fn simulate(repository: &Repository, arguments: &[String]) -> Result<ExitCode, Failure> {
    let task = Task::new(repository, repository.keypact(Build::Quick)?).argument("sim").arguments(arguments);
    match task.run() {
        Err(Failure::Exit { status, .. }) if status.code() == Some(2) => Ok(ExitCode::from(2)),
        result => result.map(|()| ExitCode::SUCCESS),
    }
}

fn build(repository: &Repository, build: Build) -> Result<(), Failure> {
    println!("{}", repository.keypact(build)?.display());
    Ok(())
}

fn fix(repository: &Repository) -> Result<(), Failure> {
    let clippy = ["clippy", "--workspace", "--all-targets", "--fix", "--allow-dirty", "--allow-staged"];
    Task::cargo(repository, clippy).run()?;
    Task::cargo(repository, ["fmt"]).run()?;
    println!("{}", ratchet::write_improved(repository)?);
    Ok(())
}

fn peers(
    repository: &Repository,
    peer: Peer,
    json: bool,
    rounds: u32,
    more: &[String],
) -> Result<(), Failure> {
    if let Peer::Partitioning = peer {
        return peers_in_process(repository, "keypact-peers-partitioning", json, rounds, more);
    }
    let needs_server = matches!(peer, Peer::Etcd | Peer::Redis | Peer::Isolation);
    let binary = needs_server.then(|| repository.keypact(Build::Dist)).transpose()?;
    // The measuring program has a lockfile of its own, so that no peer's library reaches our dependency graph.
    let task = Task::cargo(repository, ["run", "--release", "--locked", "--manifest-path"])
        .argument(repository.root.join("benches/peers/Cargo.toml"))
        .argument("--target-dir")
        .argument(repository.target.join("peers"))
        .arguments(["--", peer.name(), "--rounds", &rounds.to_string()])
        .arguments(binary.iter().flat_map(|path| [OsStr::new("--keypact"), path.as_os_str()]))
        .arguments(json.then_some("--json"))
        .arguments(more);
    task.run()
}

/// A measuring program of its own, which needs no server: it builds in a moment.
fn peers_in_process(
    repository: &Repository,
    package: &str,
    json: bool,
    rounds: u32,
    more: &[String],
) -> Result<(), Failure> {
    let task = Task::cargo(repository, ["run", "--release", "--locked", "--manifest-path"])
        .argument(repository.root.join("benches/peers/Cargo.toml"))
        .argument("--target-dir")
        .argument(repository.target.join("peers"))
        .arguments(["-p", package, "--", "--rounds", &rounds.to_string()])
        .arguments(json.then_some("--json"))
        .arguments(more);
    task.run()
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    #[test]
    fn the_command_line_is_well_formed() {
        super::Arguments::command().debug_assert();
    }
}
