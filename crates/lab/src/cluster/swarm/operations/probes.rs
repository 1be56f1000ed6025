//! Puts a whole cluster through [faults that stay](super::standing_faults), one at a time, once all other faults and operations have ended.
//!
//! Meanwhile, *probes* read and write each keyspace that keeps its quorum, and run transactions across them. They connect to the nodes that
//! the fault has spared, whatever those nodes believe.
//!
//! | property | must hold |
//! |---|---|
//! | `redundancy-is-restored` | before each fault, all replicas serve again, and asynchronous followers have caught up |
//! | `served-during-fault` | no probe goes without success for longer than the fault's bound; if disks are only slow, none gets an error |

use std::collections::VecDeque;

use keypact_protocol::NodeId;
use keypact_simulator::{MILLISECOND_NS, SECOND_NS, Violation};

use super::standing_faults::{COMMAND_TIMEOUT_MS, StandingFault};
use crate::clients::{self, Answer, Workload, has_error_code, is_unavailable, parse_command, require};
use crate::cluster::swarm::features::Feature;
use crate::cluster::swarm::layouts::{self, Layout};
use crate::cluster::swarm::stage::{Shared, Stage, think_ns};
use crate::exemptions::Exemption;

type Client<'a> = clients::Client<'a, ()>;

/// The probes are the first clients. There are enough for all keyspaces and the transaction.
const PROBES: usize = 9;
/// This client begins and ends the faults.
const OPERATOR: usize = PROBES;
/// The workloads with scripts that may run beside slow disks.
const SCRIPTED: [Feature; 4] = [Feature::Scripts, Feature::Transactions, Feature::Tracking, Feature::Users];
const RECOVERY_NS: u64 = 40 * SECOND_NS;
/// Every fault stays for this long and four syncs, so that the nodes have noticed it before the last calls.
const SHORTEST_FAULT_NS: u64 = 1_500 * MILLISECOND_NS;
/// Once a partition has resumed, a router waits up to this long for the old leader before it resends a command.
const RESEND_NS: u64 = 250 * MILLISECOND_NS;

#[derive(Debug)]
struct Probe {
    /// With several, its commands are transactions.
    keyspaces: Vec<Layout>,
    writes_next: bool,
    /// When its time is up, if it awaits a success.
    deadline_ns: Option<u64>,
    successes: u32,
    is_done: bool,
}

impl Probe {
    /// How long after its deadline it may still wait for another client's transaction, which begins once the partition has resumed.
    fn lock_wait_ns(&self, fault: StandingFault) -> u64 {
        match (fault, &self.keyspaces[..]) {
            (StandingFault::CrashOnSlowDisks { .. }, [only]) => {
                fault.bound_ns(None) - fault.bound_ns(Some(only.replication))
            }
            _ => 0,
        }
    }

    fn command(&self, client: &mut Client<'_>) -> String {
        // These names fall on both sides of a split, and into all hash partitions.
        let suffix = format!("k{}-probe-{}", client.random.below(4), client.index);
        let value = client.now_ns.to_string();
        let (verb, value) = match &self.keyspaces[..] {
            [_] if !self.writes_next => ("GET", ""),
            // A full cache may refuse a new key.
            [only] if only.has_memory_limit => ("DEL", ""),
            [_] => ("SET", &*value),
            _ if self.writes_next => ("MSET", &*value),
            _ => ("MGET", ""),
        };
        let mut command = verb.to_owned();
        for keyspace in &self.keyspaces {
            command += &format!(" {}:{suffix} {value}", keyspace.name);
        }
        command
    }
}

struct Trial {
    fault: StandingFault,
    began_ns: u64,
    spared: Vec<NodeId>,
    probes: Vec<Probe>,
}

impl Trial {
    fn send(&mut self, client: &mut Client<'_>) {
        let probe = &mut self.probes[client.index];
        let deadline_ns = *probe.deadline_ns.get_or_insert_with(|| {
            // It stays with this node until it is served.
            let node = client.random.pick(&self.spared);
            client.connect(node);
            let replication = (probe.keyspaces.len() == 1).then(|| probe.keyspaces[0].replication);
            client.now_ns + self.fault.bound_ns(replication)
        });
        let commands = vec![parse_command(&probe.command(client))];
        let may_be_resent = matches!(self.fault, StandingFault::Links) && client.now_ns < deadline_ns;
        let mut timeout_ns = (deadline_ns + probe.lock_wait_ns(self.fault)).saturating_sub(client.now_ns);
        if may_be_resent {
            timeout_ns += RESEND_NS;
        }
        client.call_in(probe.keyspaces[0].database, (), commands, timeout_ns);
    }

    fn answered(&mut self, index: usize, answer: &Answer, stage: &Stage) -> Result<(), Violation> {
        let Trial { fault, began_ns, spared, probes } = self;
        let probe = &mut probes[index];
        let began_ms = *began_ns / MILLISECOND_NS;
        let is_late = probe.deadline_ns < Some(answer.now_ns);
        if is_late && probe.lock_wait_ns(*fault) > 0 {
            let locks = &stage.faults.script_locks;
            let may_be_locked = locks.may_cover(&probe.keyspaces[0].name, *began_ns, COMMAND_TIMEOUT_MS);
            require(Exemption::BehindScript.applies(may_be_locked), "served-during-fault", || {
                format!(
                    "{fault:?} began at {began_ms} ms and spared {spared:?}, but {probe:?} was not served in time"
                )
            })?;
        }
        if let Some(error) = answer.error() {
            // A plain write queues for memory, but a transaction needs capacity in all its partitions at once.
            let is_refused = has_error_code(error, "TRYAGAIN");
            if Exemption::Overloaded.applies(stage.is_overloaded && is_refused && probe.keyspaces.len() > 1) {
                probe.is_done = true;
                return Ok(());
            }
            // The connection breaks at the deadline.
            let may_retry = !answer.is_broken && !matches!(fault, StandingFault::SlowDisks { .. });
            return require(may_retry && is_unavailable(error), "served-during-fault", || {
                format!("{fault:?} began at {began_ms} ms and spared {spared:?}, but {probe:?} got {error:?}")
            });
        }
        // After a failure of links, only the time for a resend lets a reply come late. This counts such replies.
        Exemption::InFlightOnFailedLink.applies(is_late && matches!(fault, StandingFault::Links));
        probe.deadline_ns = None;
        probe.writes_next = !probe.writes_next;
        probe.successes += 1;
        let has_read_and_written = probe.successes >= 2;
        let noticed_ns = *began_ns + SHORTEST_FAULT_NS + 4 * fault.sync_ns();
        probe.is_done = has_read_and_written && answer.sent_ns >= noticed_ns;
        Ok(())
    }
}

pub(in crate::cluster::swarm) struct Probes {
    stage: Shared,
    /// The faults that have not ended.
    faults: VecDeque<StandingFault>,
    trial: Option<Trial>,
    recovering_since_ns: Option<u64>,
}

impl Probes {
    pub(in crate::cluster::swarm) fn new(stage: Shared, faults: Vec<StandingFault>) -> Option<Probes> {
        if faults.is_empty() {
            return None;
        }
        stage.borrow_mut().running_operations += 1;
        Some(Probes { stage, faults: faults.into(), trial: None, recovering_since_ns: None })
    }

    fn operate(&mut self, client: &mut Client<'_>) {
        let stage = &mut *self.stage.borrow_mut();
        if let Some(trial) = self.trial.take_if(|trial| trial.probes.iter().all(|probe| probe.is_done)) {
            trial.fault.end(stage, client.controls);
            stage.counters.add(trial.fault.counter(), 1);
            self.faults.pop_front();
            if self.faults.is_empty() {
                stage.running_operations -= 1;
                client.release_others();
            }
        } else if let Some(trial) = &self.trial {
            // Calls of other workloads have met the beginning of the fault. More of them would mostly cost time.
            if trial.fault.sync_ns() == 0 {
                client.hold_others();
            }
        } else if stage.have_faults_ended && stage.running_operations == 1 {
            // The probes themselves are the one operation that is still running.
            let may_begin = client.end_calm();
            if may_begin {
                client.hold_others();
                client.connect_anywhere(1_000_000);
                stage.call(client, 0, (), &layouts::questions(stage), 0);
            }
        }
    }

    fn begin_trial(&mut self, client: &mut Client<'_>, mut layouts: Vec<Layout>) {
        let stage = self.stage.borrow();
        let fault = self.faults[0];
        let absent = fault.begin(&stage, client.random, client.controls);
        layouts.retain(|layout| layout.survives(&absent));
        let takes_part =
            |it: &&Layout| it.database == 0 && it.replication.is_linearizable() && !it.has_memory_limit;
        let participants: Vec<Layout> = layouts.iter().filter(takes_part).cloned().collect();
        // A script waits for every transaction in its partition, and writes wait for the script. On slow disks, that exceeds their timeout.
        let has_scripts = SCRIPTED.iter().any(|feature| stage.has(*feature));
        let has_transaction = participants.len() > 1 && !(has_scripts && fault.sync_ns() > 0);
        let mut targets = Vec::new();
        if has_transaction {
            targets.push(participants);
        }
        // The other probes take the keyspaces in turn.
        let singles = layouts.into_iter().map(|layout| vec![layout]).cycle();
        targets.extend(singles.take(PROBES - targets.len()));
        let mut probes = Vec::new();
        for (index, keyspaces) in targets.into_iter().enumerate() {
            let writes_next = client.random.chance(600_000);
            probes.push(Probe { keyspaces, writes_next, deadline_ns: None, successes: 0, is_done: false });
            client.wake(index, client.now_ns);
        }
        let spared = (1..=stage.nodes).map(NodeId).filter(|node| !absent.contains(node)).collect();
        self.trial = Some(Trial { fault, began_ns: client.now_ns, spared, probes });
        self.recovering_since_ns = None;
        client.release_others();
    }
}

impl Workload for Probes {
    type Purpose = ();

    fn clients(&self) -> usize {
        PROBES + 1
    }

    fn act(&mut self, client: &mut Client<'_>) {
        match &mut self.trial {
            Some(trial) if client.index != OPERATOR => trial.send(client),
            _ => self.operate(client),
        }
    }

    fn answered(&mut self, client: &mut Client<'_>, (): (), answer: Answer) -> Result<(), Violation> {
        if let Some(trial) = &mut self.trial {
            return trial.answered(client.index, &answer, &self.stage.borrow());
        }
        let since_ns = *self.recovering_since_ns.get_or_insert(answer.sent_ns);
        let deadline_ns = since_ns + RECOVERY_NS;
        match layouts::read_redundant(&answer.replies) {
            Ok(layouts) if layouts.iter().any(Layout::may_fail_over_slowly) => {
                require(answer.now_ns < deadline_ns, "redundancy-is-restored", || format!("{layouts:?}"))?
            }
            Ok(layouts) => self.begin_trial(client, layouts),
            Err(reply) => {
                require(answer.now_ns < deadline_ns, "redundancy-is-restored", || format!("{reply:?}"))?
            }
        }
        Ok(())
    }

    fn pause_ns(&mut self, client: &mut Client<'_>) -> Option<u64> {
        if client.index == OPERATOR {
            return (!self.faults.is_empty()).then_some(200 * MILLISECOND_NS);
        }
        let probe = self.trial.as_ref()?.probes.get(client.index).filter(|probe| !probe.is_done)?;
        think_ns(client, if probe.deadline_ns.is_some() { 50 } else { 500 })
    }

    fn unfinished(&self) -> Option<String> {
        None
    }
}
