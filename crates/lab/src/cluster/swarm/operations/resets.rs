//! Executes one [`Plan`] after the other: flushes, drops, swaps, and restores of one keyspace.
//!
//! | property | must hold |
//! |---|---|
//! | `reset-is-complete` | after `OK`, linearizable reads and queries at any node show the reset; after a refusal, they show the old keys |

use std::slice;

use keypact_data::Command;
use keypact_node::backup::FORMAT;
use keypact_protocol::NodeId;
use keypact_resp::Value;
use keypact_simulator::{MILLISECOND_NS, Outage, Random, Violation};

use super::Backup;
use super::plans::{Check, Plan, Preparation};
use crate::clients::{self, Answer, Workload, parse_command, require};
use crate::cluster::feeds::change::{each, parse};
use crate::cluster::history::{field, items};
use crate::cluster::swarm::features::Feature;
use crate::cluster::swarm::stage::{Class, Shared, Stage, is_uncertain, think_ns};
use crate::cluster::transactions::workload::multi;
use crate::exemptions::Exemption;

type Client<'a> = clients::Client<'a, ()>;

const RESTORE_ATTEMPTS: u32 = 3;
/// `BACKUP RESTORE`, `BACKUP LOAD` and `BACKUP FINISH`.
const RESTORE_COMMANDS: usize = 3;
/// How much longer than usual the client waits for a reply.
const BLOCK_MS: u64 = 1_000;
/// A node counts as dead after four election timeouts.
const ABSENCE_NS: u64 = 1_500 * MILLISECOND_NS;
/// How long the leader of the second database stalls, which prolongs the end of a swap.
const STALL_NS: u64 = 300 * MILLISECOND_NS;

/// A follower that is cut off before a swap, and that returns only to its leader while the swap ends.
#[derive(Clone, Copy, Debug)]
struct Absence {
    follower: NodeId,
    leader: NodeId,
    other_leader: NodeId,
    end_ns: u64,
}

#[derive(Debug)]
enum ResetPhase {
    Preparing,
    /// The commands of a restore that are yet to be sent, in reverse order.
    Restoring(Vec<Command>),
    Requested,
    Checking {
        is_applied: bool,
    },
    /// A restore has failed, and must not keep its keyspace closed.
    Aborting,
}

struct Reset {
    plan: Plan,
    state: ResetPhase,
    /// When the request was sent.
    sent_ns: u64,
    /// When the last preparation ended.
    prepared_ns: u64,
    records: Vec<u8>,
    absence: Option<Absence>,
    attempts: u32,
    /// Whether the witnesses are in linearizable keyspaces that no other reset can change.
    is_checked: bool,
    /// Whether a request may still take effect later.
    is_in_doubt: bool,
}

/// The leader of a keyspace's first partition, and its other replicas, from a reply of `KEYSPACE INFO`.
fn first_partition(info: &Value) -> Option<(NodeId, Vec<NodeId>)> {
    let partition = items(field(info, "layout")?)?.first()?;
    let leader = NodeId(parse(field(partition, "leader")?)?);
    let replicas: Vec<NodeId> =
        each(field(partition, "replicas")?, |replica| parse(field(replica, "node")?).map(NodeId))?;
    Some((leader, replicas.into_iter().filter(|node| *node != leader).collect()))
}

impl Reset {
    fn new(plan: Plan, stage: &Stage) -> Reset {
        let is_linearizable = stage.keyspaces[plan.keyspaces[0]].class == Class::Linearizable;
        let has_open_reset = plan.keyspaces.iter().any(|at| !stage.keyspaces[*at].open_resets.is_empty());
        let is_checked = is_linearizable && !Exemption::Uncertain.applies(has_open_reset);
        Reset {
            plan,
            state: ResetPhase::Preparing,
            sent_ns: 0,
            prepared_ns: 0,
            records: Vec::new(),
            absence: None,
            attempts: 0,
            is_checked,
            is_in_doubt: false,
        }
    }

    /// Counts a further attempt of the restore, and returns the phase in which it begins.
    fn attempt_restore(&mut self, stage: &Stage) -> ResetPhase {
        self.attempts += 1;
        let name = &stage.keyspaces[self.plan.keyspaces[0]].name;
        let load =
            Command::from_parts(&[b"BACKUP", b"LOAD", &self.records]).expect("the command has its argument");
        let begin = parse_command(&format!("BACKUP RESTORE {FORMAT} KEYSPACE {name} REPLACE"));
        let commands: [Command; RESTORE_COMMANDS] = [parse_command("BACKUP FINISH"), load, begin];
        ResetPhase::Restoring(commands.into())
    }

    fn begin(&mut self, client: &mut Client<'_>, stage: &mut Stage) {
        self.plan.widen(stage);
        self.sent_ns = client.now_ns;
        for &at in &self.plan.keyspaces {
            stage.keyspaces[at].open_resets.push(self.plan.feature);
            stage.keyspaces[at].may_be_restored |= self.plan.feature == Feature::Restore;
        }
        stage.focus = self.plan.keyspaces[0];
        client.connect_anywhere(1_000_000);
        self.state = if self.plan.feature == Feature::Restore {
            self.attempt_restore(stage)
        } else {
            ResetPhase::Requested
        };
        if let Some(Absence { follower, leader, other_leader, .. }) = self.absence {
            client.connect(other_leader);
            for node in (1..=stage.nodes).map(NodeId).filter(|node| *node != other_leader) {
                client.controls.stall_link(other_leader, node, client.now_ns + STALL_NS);
            }
            let return_ns = client.now_ns + STALL_NS / 2;
            client.controls.outage_at(return_ns, Outage::CutOff, vec![follower, leader], ABSENCE_NS);
        }
        let keyspace = &mut stage.keyspaces[self.plan.keyspaces[0]];
        if self.plan.feature == Feature::Drop {
            // Keys that are still in `default`, or there again, survive the drop.
            self.is_checked &= !keyspace.may_have_left;
            keyspace.leave();
        }
    }

    /// Makes the next call, unless it has to wait.
    fn act(&mut self, client: &mut Client<'_>, stage: &mut Stage) {
        match &mut self.state {
            ResetPhase::Preparing => self.prepare(client, stage),
            ResetPhase::Restoring(commands) => {
                let command = commands.pop().expect("a finished restore is being checked");
                client.connect_anywhere(0);
                client.call_in(0, (), vec![command], 2 * stage.timeout_ns());
            }
            ResetPhase::Requested => {
                let request = vec![self.plan.request.clone()];
                let commands = if self.plan.is_queued { multi(request) } else { request };
                stage.call(client, self.plan.database, (), &commands, BLOCK_MS);
            }
            ResetPhase::Aborting => stage.call(client, 0, (), &["BACKUP ABORT".to_owned()], BLOCK_MS),
            ResetPhase::Checking { .. } => {
                if let Some(absence) = self.absence {
                    client.connect(absence.follower);
                } else {
                    client.connect_anywhere(1_000_000);
                }
                let Check { database, command, .. } =
                    self.plan.checks.last().expect("a checked reset has ended");
                stage.call(client, *database, (), slice::from_ref(command), BLOCK_MS);
            }
        }
    }

    /// Takes the next step of the preparation, or begins the reset after the last one.
    fn prepare(&mut self, client: &mut Client<'_>, stage: &mut Stage) {
        match self.plan.preparations.last() {
            Some(Preparation::Write(database, command)) => {
                stage.call(client, *database, (), slice::from_ref(command), BLOCK_MS);
            }
            Some(Preparation::LoseFollower) => {
                let info = |at: &usize| format!("KEYSPACE INFO {}", stage.keyspaces[*at].name);
                let commands: Vec<String> = self.plan.keyspaces.iter().map(info).collect();
                stage.call(client, 0, (), &commands, BLOCK_MS);
            }
            Some(Preparation::AwaitBackup) => {
                let is_recent = |backup: &&Backup| backup.period_ns.start > self.prepared_ns;
                let Some(backup) = stage.backups.last().filter(is_recent) else { return };
                let keyspace = &stage.keyspaces[self.plan.keyspaces[0]];
                let prefix =
                    if keyspace.database == 0 { format!("{}:", keyspace.prefix) } else { String::new() };
                self.records = backup.snapshot.records(keyspace.database, &prefix);
                self.plan.preparations.pop();
            }
            // The follower does not count as dead yet.
            None if self.absence.is_some_and(|absence| client.now_ns < absence.end_ns) => {}
            None => {
                self.begin(client, stage);
                self.act(client, stage);
            }
        }
    }

    /// Cuts off a follower of the first keyspace, if the two keyspaces have different leaders and a follower is neither of them.
    fn lose_follower(&mut self, client: &mut Client<'_>, infos: &[Value]) {
        let Some((leader, followers)) = first_partition(&infos[0]) else { return };
        let Some((other_leader, _)) = first_partition(&infos[1]) else { return };
        if leader == other_leader {
            return;
        }
        let Some(follower) = followers.into_iter().find(|node| *node != other_leader) else { return };
        client.controls.outage_at(client.now_ns, Outage::CutOff, vec![follower], ABSENCE_NS + STALL_NS);
        self.absence = Some(Absence { follower, leader, other_leader, end_ns: client.now_ns + ABSENCE_NS });
    }

    /// Takes the outcome of the reset. Returns whether there is something to check.
    fn end(&mut self, is_applied: bool, stage: &mut Stage) -> bool {
        stage.counters.add(self.plan.counter, is_applied.into());
        let keyspace = &mut stage.keyspaces[self.plan.keyspaces[0]];
        if is_applied && self.plan.feature == Feature::Drop && keyspace.class != Class::Linearizable {
            keyspace.dropped_index = stage.conditions.newest_index;
        }
        let is_swapped = is_applied && self.plan.feature == Feature::Swap;
        self.is_in_doubt |= Exemption::OldSwap.applies(is_swapped && stage.was_below(4, self.sent_ns));
        if !self.is_in_doubt {
            // A keyspace that was added meanwhile has taken over an open flush, and keeps it.
            for &at in &self.plan.keyspaces {
                stage.keyspaces[at].open_resets.pop();
            }
        }
        self.state = ResetPhase::Checking { is_applied };
        self.is_checked && !self.is_in_doubt
    }

    /// Returns whether the reset goes on.
    fn answered(
        &mut self,
        client: &mut Client<'_>,
        answer: &Answer,
        stage: &mut Stage,
    ) -> Result<bool, Violation> {
        let reply = answer.last();
        let is_error = answer.error().is_some();
        Ok(match &self.state {
            ResetPhase::Preparing => {
                self.prepared_ns = answer.now_ns;
                let finished = self.plan.preparations.pop();
                if matches!(finished, Some(Preparation::LoseFollower)) {
                    self.lose_follower(client, &answer.replies);
                }
                !is_error
            }
            ResetPhase::Requested => {
                self.is_in_doubt |= is_uncertain(reply);
                self.end(!is_error, stage)
            }
            ResetPhase::Restoring(commands) if !is_error && commands.is_empty() => self.end(true, stage),
            ResetPhase::Restoring(_) if !is_error => true,
            ResetPhase::Restoring(commands) => {
                // A later attempt displaces an earlier one, but not a request that has yet to begin one.
                let was_first_command = commands.len() == RESTORE_COMMANDS - 1;
                self.is_in_doubt |= was_first_command && answer.is_broken;
                client.disconnect();
                self.state = if self.attempts < RESTORE_ATTEMPTS {
                    self.attempt_restore(stage)
                } else {
                    ResetPhase::Aborting
                };
                true
            }
            ResetPhase::Aborting => false,
            // The follower that was absent is asked until it has returned.
            ResetPhase::Checking { .. } if is_error && self.absence.is_some() && !stage.have_faults_ended => {
                true
            }
            ResetPhase::Checking { is_applied } => {
                let check = self.plan.checks.pop().expect("the call was a check");
                let expected = Value::Integer(if *is_applied { check.if_applied } else { check.if_refused });
                let matches = field(reply, "total_results");
                stage.counters.add("query-after-flush-checked", u64::from(*is_applied && matches.is_some()));
                require(is_error || *matches.unwrap_or(reply) == expected, "reset-is-complete", || {
                    let request = (self.plan.database, &self.plan.request);
                    format!("{request:?} was applied: {is_applied}, but {check:?} gave {reply:?}")
                })?;
                stage.counters.add("reset-checked", u64::from(!is_error));
                !self.plan.checks.is_empty()
            }
        })
    }
}

pub(in crate::cluster::swarm) struct Resets {
    stage: Shared,
    current: Option<Reset>,
    plans: u32,
}

impl Resets {
    pub(in crate::cluster::swarm) const FEATURES: &[Feature] =
        &[Feature::Drop, Feature::Swap, Feature::Flush, Feature::Restore];

    pub(in crate::cluster::swarm) fn new(stage: Shared) -> Resets {
        Resets { stage, current: None, plans: 0 }
    }

    fn draw(&mut self, stage: &Stage, random: &mut Random) -> Option<Reset> {
        self.plans += 1;
        let feature = stage.pick_feature(Resets::FEATURES, random)?;
        if stage.have_faults_ended {
            return None;
        }
        let plan = Plan::draw(feature, stage, self.plans, random)?;
        Some(Reset::new(plan, stage))
    }
}

impl Workload for Resets {
    type Purpose = ();

    fn clients(&self) -> usize {
        1
    }

    fn act(&mut self, client: &mut Client<'_>) {
        let shared = Shared::clone(&self.stage);
        let stage = &mut *shared.borrow_mut();
        if self.current.is_none() {
            self.current = self.draw(stage, client.random);
            if self.current.is_some() {
                stage.running_operations += 1;
            }
        }
        let Some(reset) = &mut self.current else { return };
        // No reset is requested once the faults have ended.
        if stage.have_faults_ended && matches!(reset.state, ResetPhase::Preparing) {
            self.current = None;
            stage.running_operations -= 1;
        } else {
            reset.act(client, stage);
        }
    }

    fn answered(&mut self, client: &mut Client<'_>, (): (), answer: Answer) -> Result<(), Violation> {
        let stage = &mut *self.stage.borrow_mut();
        let reset = self.current.as_mut().expect("a reset is running");
        let goes_on = reset.answered(client, &answer, stage)?;
        if !goes_on {
            self.current = None;
            stage.running_operations -= 1;
        }
        Ok(())
    }

    fn pause_ns(&mut self, client: &mut Client<'_>) -> Option<u64> {
        let longest_ms = if self.current.is_some() { 30 } else { 1_000 };
        think_ns(client, longest_ms).filter(|_| !client.is_healed())
    }

    fn unfinished(&self) -> Option<String> {
        None
    }
}
