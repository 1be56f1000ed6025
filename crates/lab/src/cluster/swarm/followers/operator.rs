//! The workload of one follower. It starts the command, interrupts or kills it, and starts it again, until a last run has been checked.

use std::collections::VecDeque;

use keypact_migrate::failure::Failure;
use keypact_migrate::host::Stream;
use keypact_node::backup::FORMAT;
use keypact_resp::Value;
use keypact_simulator::{MILLISECOND_NS, Random, SECOND_NS, Violation};

use super::gateway::{self, Gateway};
use super::process::{Process, Program};
use super::redis::{self, Redis};
use super::rehearsal;
use crate::clients::{self, Answer, Workload};
use crate::cluster::swarm::snapshot::Snapshot;
use crate::cluster::swarm::stage::{Shared, Stage, think_ns};
use crate::node::disk::WALL_START_MS;

pub(super) type Client<'a> = clients::Client<'a, ()>;

/// The clients, by index. The timer makes no calls, and the gateway's connections follow the auditor.
const TIMER: usize = 0;
const APPLICATION: usize = 1;
const AUDITOR: usize = 2;
const FIRST_CONNECTION: usize = 3;

const HOUR_MS: i64 = 3_600_000;
const RELEASE_NS: u64 = SECOND_NS / 2;
/// How many lines of the follower's output a violation shows.
const LOG_LINES: usize = 25;

/// One of the commands, with the application that writes to its source and the checks of its copy.
pub(in crate::cluster::swarm) trait Follower {
    /// The counter of the runs that have succeeded.
    const COMPLETED: &'static str;
    /// What follows the last audit.
    const REHEARSAL: rehearsal::Script;
    /// Whether each copy is compared with a snapshot of the cluster, and not only the last. The application then stops writing at the
    /// request to finish.
    const AUDITS_EACH_RUN: bool = false;

    /// The next run of the command. With `is_last`, its copy will be audited.
    fn program(&mut self, is_last: bool, stage: &mut Stage, random: &mut Random) -> Program;

    /// Learns when that run has started.
    fn started(&mut self, _now_ns: u64) {}

    /// The server besides the cluster, if there is one.
    fn redis(&mut self) -> Option<&mut Redis>;

    /// Lets the application write to the source.
    fn write(&mut self, client: &mut Client<'_>, stage: &Stage);

    /// Takes the end of a call that [`Follower::write`] has made.
    fn written(&mut self, _: &Answer, _: &Stage) -> Result<(), Violation> {
        Ok(())
    }

    /// Takes a line of JSON that the command has printed.
    fn reported(&mut self, _: &serde_json::Value, _now_ns: u64, _: &mut Stage) -> Result<(), Violation> {
        Ok(())
    }

    /// Checks the copy after exit code 0.
    fn succeeded(
        &mut self,
        requested_ns: u64,
        stage: &mut Stage,
        random: &mut Random,
    ) -> Result<(), Violation>;

    /// Compares that copy with a later snapshot of the cluster. Returns whether that needs no repetition.
    fn audit(&mut self, cluster: &Snapshot, now_ns: u64, stage: &mut Stage) -> Result<bool, Violation>;
}

/// The running process of the command, and the signals that are planned for it.
struct RunningTool {
    process: Process,
    interrupt_at_ns: Option<u64>,
    kill_at_ns: Option<u64>,
    interruption: Option<Interruption>,
}

/// The Ctrl-C that has asked a process to finish.
#[derive(Clone, Copy)]
struct Interruption {
    at_ns: u64,
    /// Whether the faults and operations had ended by then.
    is_last: bool,
}

/// A copy of keys that reaches its node at the worst time: after a run has succeeded, and before the audit.
struct Stall {
    /// The client that holds the commands.
    client: usize,
    /// The process that has sent them, if it is frozen until then.
    frozen: Option<Process>,
}

enum ToolPhase {
    Stopped {
        until_ns: u64,
    },
    Running(RunningTool),
    /// A [`Stall`] has ended, and gets the time to do harm.
    Releasing {
        process: Option<Process>,
        until_ns: u64,
        is_last: bool,
    },
    Auditing {
        is_last: bool,
    },
    Done,
}

pub(in crate::cluster::swarm) struct Operator<F> {
    stage: Shared,
    follower: F,
    state: ToolPhase,
    gateway: Gateway,
    /// The chance that a connection to a node breaks after its commands have run.
    loss_ppm: u32,
    /// Whether a run without an epoch has been killed during a copy, which happens at most once.
    has_killed_copy: bool,
    stall: Option<Stall>,
    /// What the wall clock of the follower's machine shows at time 0.
    wall_start_ms: u64,
    /// When the timer next acts.
    wake_ns: Option<u64>,
    /// The snapshot that the auditor is reading.
    snapshot: Option<Snapshot>,
    log: VecDeque<String>,
}

impl<F: Follower> Operator<F> {
    pub(in crate::cluster::swarm) fn new(stage: Shared, follower: F, random: &mut Random) -> Operator<F> {
        let error_ms =
            random.pick(&[0, 100 * HOUR_MS, 100 * HOUR_MS, 400, -400, 100 * HOUR_MS, -100 * HOUR_MS]);
        Operator {
            stage,
            follower,
            state: ToolPhase::Stopped { until_ns: 0 },
            gateway: Gateway::default(),
            loss_ppm: random.pick(&[0, 0, 5_000, 30_000]),
            wall_start_ms: WALL_START_MS.saturating_add_signed(error_ms),
            has_killed_copy: false,
            stall: None,
            wake_ns: None,
            snapshot: None,
            log: VecDeque::new(),
        }
    }

    fn log(&mut self, now_ns: u64, line: &str) {
        self.log.push_back(format!("\n    {} ms: {line}", now_ns / MILLISECOND_NS));
        if self.log.len() > LOG_LINES {
            self.log.pop_front();
        }
    }

    fn with_log(&self, text: &str) -> String {
        format!("{text}{}", self.log.iter().map(String::as_str).collect::<String>())
    }

    fn stop(&mut self, client: &mut Client<'_>) {
        let pause_ns = client.random.between(1, SECOND_NS / 3);
        self.state = ToolPhase::Stopped { until_ns: client.now_ns + pause_ns };
    }

    fn start(&mut self, client: &mut Client<'_>, stage: &mut Stage) {
        let now_ns = client.now_ns;
        let is_last = client.is_healed();
        let random = &mut *client.random;
        let program = self.follower.program(is_last, stage, random);
        let longest_ns = random.pick(&[SECOND_NS / 3, 2 * SECOND_NS, 4 * SECOND_NS, 10 * SECOND_NS]);
        let end_ns = now_ns + random.below(longest_ns);
        let (interrupt_at_ns, kill_at_ns) = match random.below(10) {
            0..=2 => (None, Some(end_ns)),
            3 => (Some(end_ns), Some(end_ns + random.below(SECOND_NS / 3))),
            _ => (Some(end_ns), None),
        };
        let process = Process::start(program, now_ns, self.wall_start_ms, random.fork());
        self.state =
            ToolPhase::Running(RunningTool { process, interrupt_at_ns, kill_at_ns, interruption: None });
        self.follower.started(now_ns);
        self.log(now_ns, "(started)");
    }

    /// Starts, interrupts or kills the process if that is due. After the faults, it is interrupted at once and never killed.
    fn signal(&mut self, client: &mut Client<'_>, stage: &mut Stage) {
        let now_ns = client.now_ns;
        let is_healed = client.is_healed();
        let is_due = |at_ns: Option<u64>| at_ns.is_some_and(|at_ns| at_ns <= now_ns);
        match &mut self.state {
            ToolPhase::Stopped { until_ns } if *until_ns <= now_ns => self.start(client, stage),
            ToolPhase::Releasing { until_ns, is_last, .. } if *until_ns <= now_ns => {
                self.state = ToolPhase::Auditing { is_last: *is_last };
                client.wake(AUDITOR, now_ns);
            }
            ToolPhase::Running(tool) if is_due(tool.kill_at_ns) && !is_healed => {
                stage.counters.add("follower-killed", 1);
                self.log(now_ns, "(killed)");
                self.stop(client);
            }
            ToolPhase::Running(tool)
                if tool.interruption.is_none() && (is_healed || is_due(tool.interrupt_at_ns)) =>
            {
                // A process that does not handle the signal yet is tried again at the next call.
                let is_handled = tool.process.interrupt();
                if is_handled {
                    tool.interruption = Some(Interruption { at_ns: now_ns, is_last: is_healed });
                    self.log(now_ns, "(interrupted)");
                }
            }
            _ => {}
        }
    }

    /// Sometimes has a node execute the keys that the process has just sent late. Returns whether it did.
    fn disturb_copy(&mut self, client: &mut Client<'_>, stage: &mut Stage) -> bool {
        let slot = client.index - FIRST_CONNECTION;
        let is_possible = matches!(self.state, ToolPhase::Running(_))
            && self.stall.is_none()
            && !stage.have_faults_ended
            && !client.is_healed()
            && self.gateway.is_copying(slot);
        if !is_possible || !client.random.chance(500_000) {
            return false;
        }
        if self.gateway.is_attached(slot) {
            let frozen = self.abandon_copy(slot, client, stage);
            self.stall = Some(Stall { client: client.index, frozen });
            return true;
        }
        if self.has_killed_copy {
            return false;
        }
        self.has_killed_copy = true;
        // Below cluster version 5, the next run waits only for the command timeout.
        self.kill_during_copy(client, stage);
        let delay_ns = client.random.below(SECOND_NS);
        client.wake(client.index, client.now_ns + delay_ns);
        true
    }

    /// Kills the process, breaks its connection, or freezes it. Returns it in the last case.
    fn abandon_copy(&mut self, slot: usize, client: &mut Client<'_>, stage: &mut Stage) -> Option<Process> {
        match client.random.below(5) {
            0 => self.kill_during_copy(client, stage),
            1 | 2 => {
                self.log(client.now_ns, "(a copy is stalled, and its connection reset)");
                self.gateway.reset(slot);
            }
            _ => {
                self.log(client.now_ns, "(frozen during a copy)");
                let state = std::mem::replace(&mut self.state, ToolPhase::Done);
                self.stop(client);
                if let ToolPhase::Running(tool) = state {
                    return Some(tool.process);
                }
            }
        }
        None
    }

    fn kill_during_copy(&mut self, client: &mut Client<'_>, stage: &mut Stage) {
        stage.counters.add("follower-killed-during-copy", 1);
        self.log(client.now_ns, "(killed during a copy)");
        self.stop(client);
    }

    fn exited(
        &mut self,
        exit: Result<(), Failure>,
        interruption: Option<Interruption>,
        client: &mut Client<'_>,
        stage: &mut Stage,
    ) -> Result<(), Violation> {
        self.stop(client);
        if let Err(Failure { code, text }) = exit {
            stage.counters.add("follower-failed", 1);
            self.log(client.now_ns, &format!("(exit code {code}) {text}"));
            // Nobody else writes to a standby.
            return clients::require(!text.contains("failed at the target"), "copy-is-usable", || text);
        }
        self.log(client.now_ns, "(exit code 0)");
        let unasked = || Violation::new("success-is-complete", "the follower has ended without a request");
        let Interruption { at_ns: requested_ns, is_last } = interruption.ok_or_else(unasked)?;
        stage.counters.add(F::COMPLETED, 1);
        if let Some(stall) = self.stall.take() {
            stage.counters.add("follower-stall-released", 1);
            let until_ns = client.now_ns + RELEASE_NS;
            self.state = ToolPhase::Releasing { process: stall.frozen, until_ns, is_last };
            client.wake(stall.client, client.now_ns);
        } else if is_last || F::AUDITS_EACH_RUN {
            self.state = ToolPhase::Auditing { is_last };
            client.wake(AUDITOR, client.now_ns);
        }
        self.follower.succeeded(requested_ns, stage, client.random)
    }

    fn run_process(&mut self, client: &mut Client<'_>, stage: &mut Stage) -> Result<(), Violation> {
        let process = match &self.state {
            ToolPhase::Running(tool) => &tool.process,
            ToolPhase::Releasing { process: Some(process), .. } => process,
            _ => return Ok(()),
        };
        let activity = process.run(client.now_ns)?;
        for pipe in activity.opened {
            match self.follower.redis() {
                Some(redis) if pipe.address == redis::ADDRESS => redis.accept(pipe),
                _ => self.gateway.accept(pipe, stage.nodes),
            }
        }
        for (stream, line) in activity.lines {
            self.log(client.now_ns, &line);
            if stream == Stream::Output {
                let status = serde_json::from_str(&line).expect("the followers run with --json");
                self.follower.reported(&status, client.now_ns, stage)?;
            }
        }
        let Some(exit) = activity.exit else { return Ok(()) };
        match &mut self.state {
            ToolPhase::Running(tool) => {
                let interruption = tool.interruption;
                self.exited(exit, interruption, client, stage)
            }
            ToolPhase::Releasing { process, .. } => {
                *process = None;
                clients::require(exit.is_err(), "success-is-complete", || {
                    "a superseded run has succeeded".to_owned()
                })
            }
            _ => Ok(()),
        }
    }

    /// Does everything that is due, and sets the timer.
    fn advance(&mut self, client: &mut Client<'_>, stage: &mut Stage) -> Result<(), Violation> {
        let now_ns = client.now_ns;
        self.signal(client, stage);
        if let Some(redis) = self.follower.redis() {
            redis.advance(now_ns, !stage.have_faults_ended);
        }
        self.run_process(client, stage)?;
        let redis_ns = self.follower.redis().and_then(|redis| redis.receive(now_ns));
        for slot in self.gateway.take_ready() {
            client.wake(FIRST_CONNECTION + slot, now_ns);
        }
        self.set_timer(client, redis_ns);
        Ok(())
    }

    /// Has the timer act at the next deadline, unless it will act earlier. `redis_ns` is when something next arrives at or from Redis.
    fn set_timer(&mut self, client: &mut Client<'_>, redis_ns: Option<u64>) {
        let now_ns = client.now_ns;
        let own_ns = match &self.state {
            ToolPhase::Stopped { until_ns } => [Some(*until_ns), None, None],
            ToolPhase::Running(tool) => [tool.process.deadline_ns(), tool.interrupt_at_ns, tool.kill_at_ns],
            ToolPhase::Releasing { process, until_ns, .. } => {
                [process.as_ref().and_then(Process::deadline_ns), Some(*until_ns), None]
            }
            ToolPhase::Auditing { .. } | ToolPhase::Done => [None; 3],
        };
        let next_ns = own_ns.into_iter().chain([redis_ns]).flatten().filter(|at_ns| *at_ns > now_ns).min();
        self.wake_ns.take_if(|wake_ns| *wake_ns <= now_ns);
        if let Some(next_ns) = next_ns
            && self.wake_ns.is_none_or(|wake_ns| next_ns < wake_ns)
        {
            self.wake_ns = Some(next_ns);
            client.wake(TIMER, next_ns);
        }
    }

    fn is_writing(&self) -> bool {
        let is_checking = matches!(
            self.state,
            ToolPhase::Running(RunningTool { interruption: Some(_), .. })
                | ToolPhase::Releasing { .. }
                | ToolPhase::Auditing { .. }
        );
        !(F::AUDITS_EACH_RUN && is_checking)
    }

    fn read_snapshot(&mut self, client: &mut Client<'_>, stage: &Stage) {
        if !matches!(self.state, ToolPhase::Auditing { .. }) {
            return;
        }
        if self.snapshot.is_some() {
            stage.call(client, 0, (), &["BACKUP READ".to_owned()], 0);
        } else {
            client.connect_anywhere(1_000_000);
            stage.call(client, 0, (), &[format!("BACKUP BEGIN {FORMAT}")], 0);
        }
    }

    fn take_page(
        &mut self,
        client: &mut Client<'_>,
        reply: &Value,
        stage: &mut Stage,
    ) -> Result<(), Violation> {
        match (reply, self.snapshot.take()) {
            (Value::Error(_), _) => client.disconnect(),
            (_, None) => self.snapshot = Some(Snapshot::default()),
            (Value::Null, Some(mut snapshot)) => {
                snapshot.finish()?;
                let is_last = matches!(self.state, ToolPhase::Auditing { is_last: true });
                self.stop(client);
                let is_conclusive = self.follower.audit(&snapshot, client.now_ns, stage)?;
                if is_conclusive && is_last {
                    self.state = ToolPhase::Done;
                    rehearsal::run(F::REHEARSAL, client.random.clone().fork(), &mut stage.counters)?;
                    stage.counters.add("follower-rehearsed", 1);
                }
            }
            (page, Some(snapshot)) => {
                let snapshot = self.snapshot.insert(snapshot);
                snapshot.add_page(page)?;
            }
        }
        Ok(())
    }
}

impl<F: Follower> Workload for Operator<F> {
    type Purpose = ();

    fn clients(&self) -> usize {
        FIRST_CONNECTION + gateway::CONNECTIONS
    }

    fn act(&mut self, client: &mut Client<'_>) {
        let shared = Shared::clone(&self.stage);
        let stage = &mut *shared.borrow_mut();
        match client.index {
            TIMER => {}
            APPLICATION if self.is_writing() && !client.is_healed() => self.follower.write(client, stage),
            APPLICATION => {}
            AUDITOR => self.read_snapshot(client, stage),
            index => {
                let is_delayed = self.disturb_copy(client, stage);
                if !is_delayed {
                    // A follower's own timeouts would outlast the faults, so its connection is reset sooner.
                    let timeout_ns = stage.timeout_ns() * client.random.pick(&[1, 1, 1, 4]) + SECOND_NS / 4;
                    self.gateway.act(index - FIRST_CONNECTION, client, timeout_ns);
                }
            }
        }
        if let Err(violation) = self.advance(client, stage) {
            client.report(Violation::new(violation.property, self.with_log(&violation.detail)));
        }
    }

    fn answered(&mut self, client: &mut Client<'_>, (): (), answer: Answer) -> Result<(), Violation> {
        let shared = Shared::clone(&self.stage);
        let stage = &mut *shared.borrow_mut();
        let result = match client.index {
            APPLICATION => self.follower.written(&answer, stage),
            AUDITOR => self.take_page(client, answer.last(), stage),
            index => {
                let slot = index - FIRST_CONNECTION;
                if !stage.have_faults_ended && client.random.chance(self.loss_ppm) {
                    self.gateway.lose_replies(slot, client);
                } else {
                    self.gateway.answered(slot, client, answer);
                }
                Ok(())
            }
        };
        let result = result.and_then(|()| self.advance(client, stage));
        result.map_err(|violation| Violation::new(violation.property, self.with_log(&violation.detail)))
    }

    /// The application's first action also starts the follower.
    fn pause_ns(&mut self, client: &mut Client<'_>) -> Option<u64> {
        match client.index {
            APPLICATION if client.is_healed() => self.log.is_empty().then_some(0),
            APPLICATION => think_ns(client, 60),
            AUDITOR if matches!(self.state, ToolPhase::Auditing { .. }) => {
                let pause_ns = think_ns(client, 100);
                // The pages of a snapshot follow each other at once.
                if self.snapshot.is_some() { Some(0) } else { pause_ns }
            }
            _ => None,
        }
    }

    fn unfinished(&self) -> Option<String> {
        (!matches!(self.state, ToolPhase::Done)).then(|| self.with_log("the last run of a follower"))
    }
}
