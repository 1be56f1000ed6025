//! Each pattern as somebody meets it who wants no other: one crate with one feature, which brings little with it, and a short example that runs.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, BufRead, BufReader, Write};
use std::net::TcpListener;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::thread;
use std::time::{Duration, Instant};

use super::Context;
use crate::process::{Failure, Task, none_found};

/// An example is shorter.
const LINES: usize = 100;
/// So many packages of others a pattern may bring, those aside that only build it.
const PACKAGES_MAX: usize = 10;
/// So long an example may run; most take a second or two.
const RUN: Duration = Duration::from_secs(60);

/// Crate, feature that has the pattern alone (empty: the crate is about nothing else), example.
const PATTERNS: [(&str, &str, &str); 15] = [
    ("replication", "leader-follower", "leader_follower"),
    ("replication", "gossip", "gossip"),
    ("replication", "chain", "chain"),
    ("partitioning", "range", "range"),
    ("partitioning", "hash", "hash"),
    ("partitioning", "ring", "ring"),
    ("coordination", "two-phase-commit", "two_phase_commit_udp"),
    ("coordination", "raft", "raft"),
    ("crdt", "", "udp"),
    ("recovery", "idempotency", "transfer_funds"),
    ("recovery", "retry", "guarded"),
    ("recovery", "circuit-breaker", "guarded"),
    ("ordering", "fifo", "broadcast"),
    ("ordering", "causal", "broadcast"),
    ("ordering", "total", "broadcast"),
];

/// Checks that each pattern builds by itself, and with how much from others. Returns how many there are.
pub(super) fn alone(context: &Context) -> Result<usize, Failure> {
    let mut found = Vec::new();
    for (package, feature, _) in PATTERNS {
        let name = format!("keypact-{package}");
        let alone = ["-p", &name, "--no-default-features", "--features", feature];
        Task::cargo(context.repository, ["check", "--quiet"]).arguments(alone).run()?;
        let tree = Task::cargo(context.repository, ["tree", "--quiet", "--edges", "normal,no-proc-macro"])
            .arguments(["--prefix", "none", "--format", "{p}"])
            .arguments(alone)
            .output()?;
        let others = others_in(&tree);
        if others.len() > PACKAGES_MAX {
            found.push(format!("{package}/{feature} brings {} packages: {others:?}", others.len()));
        }
    }
    none_found(found)?;
    Ok(PATTERNS.len())
}

/// The packages that are not ours, each once, in lines of `name version ..`.
fn others_in(tree: &str) -> BTreeSet<&str> {
    let names = tree.lines().filter_map(|line| line.split_whitespace().next());
    names.filter(|name| !name.starts_with("keypact-")).collect()
}

/// Checks that each pattern's example is short, uses a socket and a file, and comes to its end, also when it finds the files of the run before.
pub(super) fn examples(context: &Context) -> Result<String, Failure> {
    let repository = context.repository;
    let files = repository.target.join("examples-files");
    // What an interrupted run left would hide whether a first start works.
    let _ = fs::remove_dir_all(&files);
    fs::create_dir_all(&files).map_err(|source| Failure::File { path: files.clone(), source })?;
    let (mut found, mut seen) = (Vec::new(), BTreeSet::new());
    for (package, feature, example) in PATTERNS {
        if seen.insert(example) {
            let path_in = |package| repository.root.join(format!("crates/{package}/examples/{example}.rs"));
            let path = if path_in(package).exists() { path_in(package) } else { path_in("driver") };
            let source = fs::read_to_string(&path).map_err(|source| Failure::File { path, source })?;
            found.extend(faults_of(&source).map(|fault| format!("{example} {fault}")));
            // Without naming the package, as `cargo test` builds it.
            Task::cargo(repository, ["build", "--quiet", "--example", example]).run()?;
        } else if package != "ordering" {
            continue;
        }
        let program =
            repository.target.join(format!("debug/examples/{example}{}", std::env::consts::EXE_SUFFIX));
        let ended = if package == "ordering" {
            converse(&program, feature, &files)
        } else {
            let run = || Task::new(repository, &program).variable("TMPDIR", &files).within(RUN).output();
            run().and_then(|_| run()).map(drop)
        };
        // The others are run all the same.
        found.extend(ended.err().map(|failure| failure.to_string()));
    }
    none_found(found)?;
    Ok(format!("{} examples of {} patterns", seen.len(), PATTERNS.len()))
}

/// What is wrong with an example's source.
fn faults_of(source: &str) -> impl Iterator<Item = String> {
    let lines = source.lines().count();
    let uses = |item: &str| source.contains(item) || source.contains("keypact_driver");
    let faults = [
        (lines >= LINES, format!("has {lines} lines, not below {LINES}")),
        (!uses("UdpSocket"), "uses no socket".to_string()),
        (!uses("File"), "uses no file".to_string()),
    ];
    faults.into_iter().filter_map(|(is_fault, what)| is_fault.then_some(what))
}

/// Runs three members of a broadcast, twice over the same files. They end with their input.
fn converse(program: &Path, order: &str, files: &Path) -> Result<(), Failure> {
    let command = format!("{} {order}", program.file_name().unwrap_or_default().to_string_lossy());
    let failed = |source| Failure::Start { command: command.clone(), source };
    let sockets: Vec<TcpListener> =
        (0..3).map(|_| TcpListener::bind("127.0.0.1:0")).collect::<io::Result<_>>().map_err(failed)?;
    let ports = sockets.iter().map(|socket| Ok(socket.local_addr()?.port().to_string()));
    let ports: Vec<String> = ports.collect::<io::Result<_>>().map_err(failed)?;
    drop(sockets);
    for run in 1..=2 {
        let mut members = Members(Vec::new());
        for id in 1..=3 {
            let mut member = Command::new(program);
            member.arg(order).arg(id.to_string()).args(&ports).env("TMPDIR", files);
            let mut member = member.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().map_err(failed)?;
            let said = writeln!(member.stdin.as_mut().expect("it is piped"), "run {run} of {id}");
            members.0.push(member);
            said.map_err(failed)?;
        }
        members.hear_all(run).map_err(|what| Failure::found(format!("{command}: {what}")))?;
    }
    Ok(())
}

/// Processes; none outlives this.
struct Members(Vec<Child>);

impl Drop for Members {
    fn drop(&mut self) {
        for member in &mut self.0 {
            // It may have ended by itself, which is as good.
            let _ = member.kill();
            let _ = member.wait();
        }
    }
}

impl Members {
    /// Waits until each has printed what each has said, then ends their input, and waits for their ends.
    fn hear_all(&mut self, run: u32) -> Result<(), String> {
        let (heard, lines) = channel();
        let mut missing = BTreeSet::new();
        for (to, member) in (1..).zip(&mut self.0) {
            missing.extend((1..=3).map(|id| (to, format!("run {run} of {id}"))));
            let (heard, output) = (heard.clone(), member.stdout.take().expect("it is piped"));
            thread::spawn(move || {
                BufReader::new(output)
                    .lines()
                    .map_while(Result::ok)
                    .try_for_each(|line| heard.send((to, line)))
            });
        }
        drop(heard);
        let deadline = Instant::now() + RUN;
        loop {
            match lines.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
                Ok((to, line)) => missing.retain(|(member, word)| *member != to || !line.ends_with(word)),
                Err(RecvTimeoutError::Disconnected) => break,
                Err(RecvTimeoutError::Timeout) => {
                    return Err(format!("not done within {RUN:?}: {missing:?}"));
                }
            }
            if missing.is_empty() {
                self.0.iter_mut().for_each(|member| drop(member.stdin.take()));
            }
        }
        let ends = self.0.iter_mut().map(Child::wait).collect::<io::Result<Vec<_>>>();
        match ends.map_err(|error| error.to_string())?.iter().find(|end| !end.success()) {
            Some(end) => Err(format!("a member ended with {end}")),
            None if missing.is_empty() => Ok(()),
            None => Err(format!("never heard: {missing:?}")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn others_are_counted_once_and_ours_are_not() {
        let tree = "keypact-log v0.1.0 (/somewhere/log)\nbytes v1.12.0\nserde v1.0.2\nbytes v1.12.0 (*)\n\n";
        assert_eq!(others_in(tree).into_iter().collect::<Vec<_>>(), ["bytes", "serde"]);
    }

    #[test]
    fn an_example_is_short_and_uses_a_socket_and_a_file() {
        let whole = "use std::{fs::File, net::UdpSocket};\n";
        assert_eq!(faults_of(&whole.repeat(99)).count(), 0);
        assert_eq!(faults_of(&whole.repeat(100)).collect::<Vec<_>>(), ["has 100 lines, not below 100"]);
        assert_eq!(faults_of("fn main() {}").collect::<Vec<_>>(), ["uses no socket", "uses no file"]);
    }
}
