//! `keypact demo`: kills the leader under load, and lets a checker say whether anything was lost.

use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::thread;
use std::time::{Duration, Instant};

use clap::Args;
use keypact_checker::format::write_jsonl;
use keypact_checker::report::Judgement;
use keypact_checker::{History, Limits, ModelKind, Operation, Outcome, Report, Value, check_history};
use keypact_node::internal::sorted::{SortedMap, SortedSet};
use keypact_node::{Policy, Reads, Replication};
use serde::Serialize;

use crate::cluster::{self, Plan};
use crate::failure::Failure;
use crate::fleet::{Event, Fleet};
use crate::input::duration::{self, MILLISECOND, SECOND};
use crate::load::{Load, Promised, Recorded, longest_gap_ns, quantile};
use crate::output::{agreeing, counted, grouped, note, say, say_json, table};
use crate::regions::{LOCAL_RTT_MS, Spread};
use crate::temporary::Temporary;
use crate::{ports, probe, random, signals};

mod regions;

const AFTER: &str = "\
Examples:
  keypact demo
  keypact demo --replication chain
  keypact demo --regions
  keypact demo --json
  keypact demo --seconds 20 --clients 64

Three nodes run in a temporary directory (TMPDIR chooses the disk) on free ports. Clients read and write while the leader (a chain's \
head, or one gossip replica) is killed with SIGKILL and later restarted. The exit code is 0 if no acknowledged write is missing and the \
history is linearizable (gossip: if the replicas converge). Otherwise it is 1, and the directory is kept.
With --regions, each region has one node. The home region is lost, and returns only after the others have acknowledged writes.";

const NODES: u16 = 3;
/// How long the checker may take.
const CHECK_LIMIT: Duration = Duration::from_secs(60);
/// More operations would only make the check long.
const OPERATIONS_MAX: u64 = 400_000;
/// How long all keys may take to be read back.
const READ_BACK_LIMIT: Duration = Duration::from_secs(20);
/// How long after the restart clients may wait for their first write.
const WRITES_AGAIN_LIMIT: Duration = Duration::from_secs(20);
/// How long a killed process may take to be gone.
const END_LIMIT: Duration = Duration::from_secs(10);

/// Kill the leader under load, and check that nothing was lost
#[derive(Args)]
#[command(after_help = AFTER)]
pub(crate) struct Demo {
    /// How long the load lasts
    #[arg(long, default_value_t = 6, value_parser = duration::within::<u64>(SECOND, 2..=600))]
    seconds: u64,
    /// How many clients
    #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u16).range(1..=256))]
    clients: u16,
    /// How Raft answers reads: lease or read-index (stale reads are not linearizable and would fail the check)
    #[arg(long, default_value = "lease", value_parser = crate::cmd::init::parse_reads)]
    reads: Reads,
    /// raft, chain, leader-follower (with one follower's acknowledgement) or gossip
    #[arg(long, value_name = "NAME", default_value = "raft", value_parser = parse_replication)]
    replication: Replication,
    /// Run in these regions, and lose the first [default names: us,eu,ap]
    #[arg(long, value_name = "NAME,..", num_args = 0..=1, default_missing_value = "us,eu,ap")]
    #[arg(value_delimiter = ',', value_parser = crate::regions::parse_name)]
    regions: Vec<String>,
    /// The simulated round trip between the regions
    #[arg(long, value_name = "MS", requires = "regions", default_value_t = LOCAL_RTT_MS)]
    #[arg(value_parser = duration::within::<u16>(MILLISECOND, 0..=400))]
    rtt_ms: u16,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

fn parse_replication(text: &str) -> Result<Replication, String> {
    Replication::from_name(text).ok_or_else(|| format!("one of {}", Replication::NAMES.join(", ")))
}

/// What was seen.
#[derive(Debug, Serialize)]
struct Figures {
    replication: &'static str,
    /// For gossip: whether all nodes gave the same values at the end.
    converged: Option<bool>,
    /// Asked by clients, the reads at the end among them.
    operations: u64,
    /// Of those: told that it was done.
    acknowledged: u64,
    /// Acknowledged writes that are not there at the end.
    lost: u64,
    /// The longest time without an acknowledged write around the kill.
    write_gap_ms: f64,
    p50_us: u64,
    p99_us: u64,
    /// The checker's: linearizable, not-linearizable, undecided.
    verdict: Judgement,
    /// Told that it was not done.
    not_applied: u64,
    /// Told neither, or nothing: it may have been done.
    uncertain: u64,
    keys: usize,
    clients: u16,
    killed_node: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    lost_region: Option<String>,
    seconds: f64,
    check_ms: f64,
    /// Where the history and the nodes' folders are, if something was wrong.
    kept: Option<PathBuf>,
}

impl Demo {
    pub(crate) fn run(self) -> Result<(), Failure> {
        self.check_regions()?;
        let (sender, events) = channel();
        let signals = sender.clone();
        signals::watch(move |name| {
            let _ = signals.send(Event::Signal(name));
        })?;
        let folder = Temporary::new(std::env::temp_dir(), "keypact-demo")?;
        let members = ports::free_members(NODES.max(self.regions.len() as u16))?;
        let regions = Spread { names: &self.regions, rtt_ms: self.rtt_ms };
        let policy = Policy::parse(&["REPLICATION", self.replication.name()]).map_err(Failure::cannot)?;
        let policy = (self.replication != Replication::Raft).then_some(policy);
        let plan =
            Plan { name: "demo", members: &members, regions, reads: self.reads, policy, password: None };
        let places = cluster::form(&folder.path, &plan)?;
        let mut fleet = Fleet::new(places, sender)?;
        for index in 0..members.len() {
            fleet.start(index)?;
        }
        let ran = self.run_on(&mut fleet, &events);
        fleet.stop(&events);
        let seen = ran.inspect_err(|failure| {
            if failure.code != 130 {
                folder.keep();
                note(format!("the nodes' directories are kept in {}", folder.path.display()));
            }
        })?;
        self.judge(seen, &folder)
    }

    fn tell(&self, text: impl AsRef<str>) {
        if !self.json {
            note(text);
        }
    }

    /// The load, the kill, the restart, the reading back.
    fn run_on(&self, fleet: &mut Fleet, events: &Receiver<Event>) -> Result<Seen, Failure> {
        fleet.wait_until_serving(events)?;
        self.place(fleet, events)?;
        self.tell(format!(
            "{} nodes are ready; {} {} for {} s",
            fleet.running(),
            counted(self.clients, "client"),
            agreeing(self.clients, "reads and writes", "read and write"),
            self.seconds
        ));
        let addresses: Vec<String> = fleet.places().map(|place| place.member.resp.clone()).collect();
        let mut load = Load::new(addresses.clone(), fleet.asking.password.clone(), OPERATIONS_MAX);
        load.appends = self.replication != Replication::Gossip;
        let seed = random::number().map_err(|error| Failure::cannot(format!("no random number: {error}")))?;
        let (told, recorded) = thread::scope(|scope| {
            let client = |index: usize| {
                let load = &load;
                scope.spawn(move || load.client(index, seed.wrapping_mul(2 * index as u64 + 1)))
            };
            let clients: Vec<_> = (0..usize::from(self.clients)).map(client).collect();
            let told = self.disturb(fleet, events, &load, &addresses);
            load.stop.store(true, Ordering::Relaxed);
            let recorded = clients.into_iter().map(|client| client.join());
            let joined = recorded.collect::<Result<Vec<Recorded>, _>>();
            (told, joined.map_err(|_| Failure::cannot("a client failed, which is a bug")))
        });
        let killed = told?;
        let mut seen = Seen::new(recorded?, killed, load.now_ns());
        if self.replication == Replication::Gossip {
            seen.converged = Some(converges(&load, addresses.len(), &seen.keys(), events)?);
        }
        seen.read_back(&load, addresses.len())?;
        Ok(seen)
    }

    /// Kills the leader after a third of the time, and starts it again after two thirds.
    fn disturb(
        &self,
        fleet: &mut Fleet,
        events: &Receiver<Event>,
        load: &Load,
        addresses: &[String],
    ) -> Result<Killed, Failure> {
        let third = Duration::from_secs(self.seconds) / 3;
        pass(events, third)?;
        let answers = fleet.asking.ask_all(addresses);
        let leader = probe::best_view(probe::DEFAULT_GROUP, &answers.iter().flatten().collect::<Vec<_>>())
            .and_then(|group| group.leader);
        // Every gossip replica calls itself the leader.
        let has_no_home = self.replication == Replication::Gossip && !self.regions.is_empty();
        let leader = if has_no_home { Some(fleet.place(0).member.id) } else { leader };
        let node =
            leader.ok_or_else(|| Failure::wrong("there is no leader, although all nodes are running"))?;
        let index = fleet.places().position(|place| place.member.id == node).expect("the leader is a member");
        let pid =
            fleet.pid(index).ok_or_else(|| Failure::wrong("the leader's process exited unexpectedly"))?;
        let killed_ns = load.now_ns();
        fleet.kill(index)?;
        let role = match self.replication {
            Replication::Chain => "the head",
            Replication::Gossip => "one replica",
            _ => "the leader",
        };
        self.tell(format!(
            "killed node {node}, {role} (process {pid}), after {}",
            counted(load.operations(), "operation")
        ));
        wait_for_end(fleet, events, index, pid)?;
        let region = self.regions.get(index).cloned();
        if let Some(region) = &region {
            self.tell(format!("region {region} is lost"));
            // Replies that were on their way prove nothing.
            wait_for_write(load, load.now_ns() + 2 * u64::from(self.rtt_ms) * 1_000_000, events)?;
            self.tell("the other regions acknowledge writes");
        }
        pass(events, third)?;
        fleet.start(index)?;
        self.tell(format!("restarted node {node}"));
        let restarted = Instant::now();
        fleet.wait_until_serving(events)?;
        pass(events, third.saturating_sub(restarted.elapsed()))?;
        wait_for_write(load, killed_ns, events)?;
        Ok(Killed { node, region, from_ns: killed_ns })
    }

    fn judge(&self, mut seen: Seen, folder: &Temporary) -> Result<(), Failure> {
        let lost = seen.promised.lost(&seen.found);
        self.tell(format!(
            "checking the history of {}: {}",
            counted(self.clients, "client"),
            counted(seen.operations.len(), "operation")
        ));
        let history = History::merge(std::mem::take(&mut seen.operations));
        let history = history
            .map_err(|problem| Failure::cannot(format!("the recorded history is malformed: {problem}")))?;
        let limits = Limits { time: Some(CHECK_LIMIT), ..Limits::default() };
        let report = check_history(&history, &ModelKind::Kv, &Value::Nil, &limits);
        let report = report.inspect_err(|_| folder.keep()).map_err(|error| {
            Failure::wrong(format!("the recorded history contains an invalid reply: {error}"))
        });
        let right = report.as_ref().is_ok_and(|report| {
            lost == 0 && seen.converged.unwrap_or(report.verdict == Judgement::Linearizable)
        });
        let kept = if right { None } else { Some(keep(folder, &history)?) };
        let report = report?;
        let figures = seen.figures(self, &history, lost, &report, kept);
        match self.json {
            true => say_json(&figures)?,
            false => figures.say(),
        }
        if right {
            return Ok(());
        }
        if let Some(violation) = &report.violation {
            note(&violation.text);
        }
        let kept = figures.kept.unwrap_or_default();
        Err(Failure::wrong(format!(
            "{} lost, verdict {}; the history and the nodes' directories are kept in {}",
            counted(lost, "acknowledged write"),
            verdict_text(report.verdict),
            kept.display()
        )))
    }
}

fn wait_for_write(load: &Load, after_ns: u64, events: &Receiver<Event>) -> Result<(), Failure> {
    let deadline = Instant::now() + WRITES_AGAIN_LIMIT;
    while load.last_write_ns() < after_ns {
        if Instant::now() > deadline {
            return Err(Failure::wrong("no write was acknowledged after the leader was killed"));
        }
        pass(events, Duration::from_millis(10))?;
    }
    Ok(())
}

/// Whether all nodes come to give the same values for these keys.
fn converges(load: &Load, nodes: usize, keys: &[String], events: &Receiver<Event>) -> Result<bool, Failure> {
    let deadline = Instant::now() + READ_BACK_LIMIT;
    let values = |node| load.read_back(node, keys).map(|(values, _)| values);
    while Instant::now() < deadline {
        let first = values(0);
        if first.is_ok() && (1..nodes).all(|node| values(node) == first) {
            return Ok(true);
        }
        pass(events, Duration::from_millis(100))?;
    }
    Ok(false)
}

/// Writes the history down, and keeps the folder.
fn keep(folder: &Temporary, history: &History) -> Result<PathBuf, Failure> {
    folder.keep();
    let file = folder.path.join("history.jsonl");
    let written = std::fs::write(&file, write_jsonl(history));
    written.map_err(|error| Failure::cannot(format!("cannot write {}: {error}", file.display())))?;
    Ok(folder.path.clone())
}

/// Lets time go by; the end of a process that nobody killed, or a signal, ends the demo.
fn pass(events: &Receiver<Event>, time: Duration) -> Result<(), Failure> {
    match events.recv_timeout(time) {
        Err(RecvTimeoutError::Timeout) => Ok(()),
        Ok(Event::Signal(_)) => Err(Failure::interrupted()),
        Ok(Event::Ended { pid, .. }) => {
            Err(Failure::wrong(format!("a node (process {pid}) exited unexpectedly")))
        }
        Err(RecvTimeoutError::Disconnected) => unreachable!("the fleet holds a sender"),
    }
}

fn wait_for_end(fleet: &mut Fleet, events: &Receiver<Event>, index: usize, pid: u32) -> Result<(), Failure> {
    match events.recv_timeout(END_LIMIT) {
        Ok(Event::Ended { pid: ended, .. }) if ended == pid => fleet.reap(index, pid).map(drop),
        Ok(Event::Ended { pid, .. }) => {
            Err(Failure::wrong(format!("a node (process {pid}) exited unexpectedly")))
        }
        Ok(Event::Signal(_)) => Err(Failure::interrupted()),
        Err(_) => Err(Failure::cannot(format!("process {pid} is still there after SIGKILL"))),
    }
}

struct Killed {
    node: u64,
    region: Option<String>,
    from_ns: u64,
}

/// All that the clients saw.
struct Seen {
    converged: Option<bool>,
    operations: Vec<Operation>,
    latencies_us: Vec<u64>,
    writes_ns: Vec<u64>,
    promised: Promised,
    found: SortedMap<String, Value>,
    killed: Killed,
    /// When the clients stopped.
    end_ns: u64,
}

impl Seen {
    fn new(recorded: Vec<Recorded>, killed: Killed, end_ns: u64) -> Seen {
        let mut seen = Seen {
            converged: None,
            operations: Vec::new(),
            latencies_us: Vec::new(),
            writes_ns: Vec::new(),
            promised: Promised::default(),
            found: SortedMap::new(),
            killed,
            end_ns,
        };
        for client in recorded {
            seen.operations.extend(client.operations);
            seen.latencies_us.extend(client.latencies_us);
            seen.writes_ns.extend(client.writes_ns);
            seen.promised.add(client.promised);
        }
        seen
    }

    fn keys(&self) -> Vec<String> {
        let keys: SortedSet<&str> = self.operations.iter().map(|operation| &*operation.key).collect();
        keys.into_iter().map(str::to_owned).collect()
    }

    /// Reads every key, from one node after the other until one answers for all.
    fn read_back(&mut self, load: &Load, nodes: usize) -> Result<(), Failure> {
        let keys = self.keys();
        let deadline = Instant::now() + READ_BACK_LIMIT;
        for node in (0..nodes).cycle() {
            match load.read_back(node, &keys) {
                Ok((found, operations)) => {
                    self.found = found;
                    self.operations.extend(operations);
                    return Ok(());
                }
                Err(error) if Instant::now() > deadline => {
                    return Err(Failure::wrong(format!("the data can't be read back at the end: {error}")));
                }
                Err(_) => thread::sleep(Duration::from_millis(20)),
            }
        }
        unreachable!("the nodes are asked in a circle")
    }

    fn figures(
        &mut self,
        demo: &Demo,
        history: &History,
        lost: u64,
        report: &Report,
        kept: Option<PathBuf>,
    ) -> Figures {
        let count =
            |of: fn(&Outcome) -> bool| history.operations.iter().filter(|o| of(&o.outcome)).count() as u64;
        let gap_ns = longest_gap_ns(&mut self.writes_ns, self.killed.from_ns, self.end_ns);
        Figures {
            replication: demo.replication.name(),
            converged: self.converged,
            operations: history.operations.len() as u64,
            acknowledged: count(|outcome| matches!(outcome, Outcome::Ok(_))),
            lost,
            write_gap_ms: (gap_ns as f64 / 1e5).round() / 10.0,
            p50_us: quantile(&mut self.latencies_us, 0.5),
            p99_us: quantile(&mut self.latencies_us, 0.99),
            verdict: report.verdict,
            not_applied: count(|outcome| *outcome == Outcome::Failed),
            uncertain: count(|outcome| *outcome == Outcome::Unknown),
            keys: report.keys,
            clients: demo.clients,
            killed_node: self.killed.node,
            lost_region: self.killed.region.clone(),
            seconds: (self.end_ns as f64 / 1e7).round() / 100.0,
            check_ms: (report.elapsed_ms * 10.0).round() / 10.0,
            kept,
        }
    }
}

fn verdict_text(verdict: Judgement) -> &'static str {
    match verdict {
        Judgement::Linearizable => "linearizable",
        Judgement::NotLinearizable => "not linearizable",
        Judgement::Undecided => "undecided",
    }
}

impl Figures {
    fn say(&self) {
        let rows = [
            ("replication", self.replication.to_owned()),
            ("operations", grouped(self.operations)),
            ("  acknowledged", grouped(self.acknowledged)),
            ("  not applied", grouped(self.not_applied)),
            ("  uncertain", grouped(self.uncertain)),
            ("acknowledged writes lost", grouped(self.lost)),
            ("longest pause of writes", format!("{:.1} ms", self.write_gap_ms)),
            ("latency, median", format!("{} us", grouped(self.p50_us))),
            ("latency, 99 %", format!("{} us", grouped(self.p99_us))),
            ("keys", grouped(self.keys as u64)),
            ("check took", format!("{:.1} ms", self.check_ms)),
            ("verdict", verdict_text(self.verdict).to_owned()),
        ];
        let rows: Vec<Vec<String>> =
            rows.into_iter().map(|(name, value)| vec![name.to_owned(), value]).collect();
        say(table(&["what", "seen"], &["seen"], &rows));
        if let Some(converged) = self.converged {
            let outcome = if converged { "converged" } else { "did NOT converge" };
            say(format!("Gossip promises convergence, not linearizability: the replicas {outcome}."));
        }
    }
}
