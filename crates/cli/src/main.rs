//! The keypact binary.
//!
//! One file per command in `cmd`; what several of them need stands beside this file:
//! `config` (a node's TOML), `cluster` (folders of nodes), `ports`, `cores` (a service's directories and ports), `fleet` (node processes), `probe` (asking nodes how they are),
//! `load` (clients that record what they were told), `signals`, `input` (times, sizes and key files), `output`, `failure` (exit codes).

mod address;
mod certificates;
mod cluster;
mod cmd;
mod config;
mod connect;
mod cores;
mod default_keyspace;
mod fleet;
mod health;
mod input;
mod invocation;
mod load;
mod output;
mod owner;
mod pages;
mod ports;
mod private;
mod probe;
mod random;
mod redis_config;
mod regions;
mod signals;
mod temporary;
mod tls;
mod variables;
mod version;

use std::process::ExitCode;

use clap::{Parser, Subcommand};
use keypact_migrate::failure;

const AFTER: &str = "\
Try it:
  keypact up                         three nodes on this machine
  redis-cli -p 7001 set greeting hello
  keypact status                     nodes, leaders and lag
  keypact demo                       kills the leader under load and checks that nothing was lost

Exit codes: 0 success; 1 a check failed or the request was refused; 2 usage, configuration or connection error.";

/// A Redis-compatible data store in which each keyspace chooses its replication and partitioning.
#[derive(Parser)]
#[command(name = "keypact", version = version::VERSION, after_help = AFTER, max_term_width = 110)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    Up(cmd::up::Up),
    Status(cmd::status::Status),
    Runbook(cmd::runbook::ShowRunbook),
    Context(cmd::context::Context),
    Node(cmd::node::Node),
    Keyspace(cmd::keyspace::Keyspace),
    Rebalance(cmd::rebalance::Rebalance),
    Verify(cmd::verify::Verify),
    Feed(cmd::feed::Feed),
    Import(cmd::migrate::Import),
    Export(cmd::migrate::Export),
    Backup(cmd::backup::Backup),
    Changes(cmd::backup::Changes),
    Restore(cmd::backup::Restore),
    Recover(cmd::backup::Recover),
    Debug(cmd::debug::Diagnose),
    Demo(cmd::demo::Demo),
    Bench(cmd::bench::Bench),
    #[cfg(feature = "lab")]
    Sim(cmd::sim::Sim),
    #[cfg(feature = "lab")]
    Lab(cmd::lab::Lab),
    #[cfg(feature = "lab")]
    Advise(cmd::advise::Advise),
    Init(cmd::init::Init),
    Cert(certificates::Cert),
    OperatorPassword(cmd::operator_password::OperatorPassword),
    Serve(cmd::serve::Serve),
    RedisServer(cmd::serve::redis_server::RedisServer),
    Check(cmd::check::Check),
    Completions(cmd::completions::Completions),
    Man(cmd::man::ManualPages),
    CommandTable(cmd::command_table::CommandTable),
    Workloads(cmd::workloads::Workloads),
}

fn main() -> ExitCode {
    pages::limit_huge_pages();
    let command = invocation::parse::<Arguments>().command;
    // The supervisor has already warned for its cores.
    if !matches!(&command, Command::Serve(serve) if serve.is_core()) {
        variables::warn_of_strays();
    }
    let result = match command {
        Command::Up(up) => up.run(),
        Command::Status(status) => status.run(),
        Command::Runbook(runbook) => runbook.run(),
        Command::Context(context) => context.run(),
        Command::Node(node) => node.run(),
        Command::Keyspace(keyspace) => keyspace.run(),
        Command::Rebalance(rebalance) => rebalance.run(),
        Command::Verify(verify) => verify.run(),
        Command::Feed(feed) => feed.run(),
        Command::Import(import) => import.run(),
        Command::Export(export) => export.run(),
        Command::Backup(backup) => backup.run(),
        Command::Changes(changes) => changes.run(),
        Command::Restore(restore) => restore.run(),
        Command::Recover(recover) => recover.run(),
        Command::Debug(debug) => debug.run(),
        Command::Demo(demo) => demo.run(),
        Command::Bench(bench) => bench.run(),
        #[cfg(feature = "lab")]
        Command::Sim(sim) => sim.run(),
        #[cfg(feature = "lab")]
        Command::Lab(lab) => lab.run(),
        #[cfg(feature = "lab")]
        Command::Advise(advise) => advise.run(),
        Command::Init(init) => init.run(),
        Command::Cert(cert) => cert.run(),
        Command::OperatorPassword(password) => password.run(),
        Command::Serve(serve) => serve.run(),
        Command::RedisServer(server) => server.run(),
        Command::Check(check) => check.run(),
        Command::Completions(completions) => completions.run(),
        Command::Man(pages) => pages.run(),
        Command::CommandTable(table) => table.run(),
        Command::Workloads(workloads) => workloads.run(),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            assert!(failure.code != 0, "a failure does not exit as success");
            if !failure.text.is_empty() {
                output::note(format!("error: {}", failure.text));
            }
            ExitCode::from(failure.code)
        }
    }
}

/// The command line, for completions and manual pages.
fn command_line() -> clap::Command {
    <Arguments as clap::CommandFactory>::command()
}

#[cfg(test)]
mod tests {
    /// What a terminal shows if nobody says how wide it is.
    const WIDTH: usize = 100;

    #[test]
    fn the_command_line_is_consistent() {
        super::command_line().debug_assert();
    }

    #[test]
    fn every_command_shows_an_example() {
        let whole = super::command_line();
        let inner = || whole.get_subcommands().flat_map(clap::Command::get_subcommands);
        for command in whole.get_subcommands().chain(inner()) {
            let after = command.get_after_help().map(ToString::to_string).unwrap_or_default();
            assert!(after.contains("keypact "), "{} has no example in its help", command.get_name());
        }
        assert!(inner().count() >= 6, "commands of `node` and `lab` are looked at");
    }

    /// Whoever prints the help breaks lines where the terminal ends; a text that is broken already comes out ragged.
    #[test]
    fn help_is_not_broken_into_lines_by_hand() {
        let whole = super::command_line();
        let inner = || whole.get_subcommands().flat_map(clap::Command::get_subcommands);
        for command in whole.get_subcommands().chain(inner()).chain([&whole]) {
            let after = command.get_after_help().map(ToString::to_string).unwrap_or_default();
            for line in after.lines().filter(|line| line.len() > WIDTH) {
                assert!(!line.starts_with(' '), "{}: an example is too long: {line}", command.get_name());
                assert!(
                    line.ends_with(['.', ';', ':', ')']),
                    "{}: broken by hand: {line}",
                    command.get_name()
                );
            }
        }
    }
}
