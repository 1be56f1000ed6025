//! Executes one [`Plan`] after the other: flushes, drops, swaps, and restores of one keyspace.
//!
//! | property | must hold |
//! |---|---|
//! | `reset-is-complete` | after `OK`, linearizable reads and queries at any node show the reset; after a refusal, they show the old keys |

use keypact_data::Command;
use keypact_node::backup::FORMAT;
use keypact_protocol::NodeId;
use keypact_resp::Value;
use keypact_simulator::{MILLISECOND_NS, Outage, Random, Violation};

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
    /// With whether the reset was applied.
    Checking(bool),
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
        let is_checked = stage.keyspaces[plan.keyspaces[0]].class == Class::Linearizable
            && !Exemption::Uncertain
                .applies(plan.keyspaces.iter().any(|at| !stage.keyspaces[*at].open_resets.is_empty()));
        let (prepared_ns, records, absence, attempts, is_in_doubt) = Default::default();
        Reset {
            plan,
            state: ResetPhase::Preparing,
            sent_ns: 0,
            prepared_ns,
            records,
            absence,
            attempts,
            is_checked,
            is_in_doubt,
        }
    }

    fn restore_commands(&mut self, stage: &Stage) -> ResetPhase {
        self.attempts += 1;
        let name = &stage.keyspaces[self.plan.keyspaces[0]].name;
        let load =
            Command::from_parts(&[b"BACKUP", b"LOAD", &self.records]).expect("the command has its argument");
        let begin = parse_command(&format!("BACKUP RESTORE {FORMAT} KEYSPACE {name} REPLACE"));
        ResetPhase::Restoring(vec![parse_command("BACKUP FINISH"), load, begin])
    }

    fn begin(&mut self, client: &mut Client<'_>, stage: &mut Stage) {
        self.plan.widen(stage);
        self.sent_ns = client.now_ns;
        for &at in &self.plan.keyspaces {
            stage.keyspaces[at].open_resets.push(self.plan.feature);
            stage.keyspaces[at].may_be_restored |= self.plan.feature == Feature::Restore;
        }
        stage.focus = self.plan.keyspaces[0];
        stage.may_restart_feeds |= matches!(self.plan.feature, Feature::Drop | Feature::Restore);
        client.connect_anywhere(1_000_000);
        self.state = if self.plan.feature == Feature::Restore {
            self.restore_commands(stage)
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
        let (database, commands) = match (&mut self.state, self.plan.preparations.last()) {
            (ResetPhase::Preparing, Some(Preparation::Write(database, command))) => {
                (*database, vec![command.clone()])
            }
            (ResetPhase::Preparing, Some(Preparation::LoseFollower)) => (
                0,
                self.plan
                    .keyspaces
                    .iter()
                    .map(|at| format!("KEYSPACE INFO {}", stage.keyspaces[*at].name))
                    .collect(),
            ),
            (ResetPhase::Preparing, Some(Preparation::AwaitBackup)) => {
                let Some(backup) =
                    stage.backups.last().filter(|last| last.period_ns.start > self.prepared_ns)
                else {
                    return;
                };
                let keyspace = &stage.keyspaces[self.plan.keyspaces[0]];
                let prefix =
                    if keyspace.database == 0 { format!("{}:", keyspace.prefix) } else { String::new() };
                self.records = backup.snapshot.records(keyspace.database, &prefix);
                self.plan.preparations.pop();
                return;
            }
            (ResetPhase::Preparing, None)
                if self.absence.is_some_and(|absence| client.now_ns < absence.end_ns) =>
            {
                return;
            }
            (ResetPhase::Preparing, None) => {
                self.begin(client, stage);
                return self.act(client, stage);
            }
            (ResetPhase::Restoring(commands), _) => {
                let command = commands.pop().expect("a finished restore is being checked");
                client.connect_anywhere(0);
                return client.call_in(0, (), vec![command], 2 * stage.timeout_ns());
            }
            (ResetPhase::Requested, _) if self.plan.is_queued => {
                (self.plan.request.0, multi([self.plan.request.1.clone()]))
            }
            (ResetPhase::Requested, _) => (self.plan.request.0, vec![self.plan.request.1.clone()]),
            (ResetPhase::Aborting, _) => (0, vec!["BACKUP ABORT".to_owned()]),
            (ResetPhase::Checking(_), _) => {
                match self.absence {
                    Some(Absence { follower, .. }) => client.connect(follower),
                    None => _ = client.connect_anywhere(1_000_000),
                }
                let Check { database, command, .. } =
                    self.plan.checks.last().expect("a checked reset has ended");
                (*database, vec![command.clone()])
            }
        };
        stage.call(client, database, (), &commands, 1_000);
    }

    fn lose_follower(&mut self, client: &mut Client<'_>, infos: &[Value]) -> Option<()> {
        let (leader, followers) = first_partition(&infos[0])?;
        let (other_leader, _) = first_partition(&infos[1])?;
        let follower =
            followers.into_iter().find(|node| *node != other_leader).filter(|_| leader != other_leader)?;
        client.controls.outage_at(client.now_ns, Outage::CutOff, vec![follower], ABSENCE_NS + STALL_NS);
        self.absence = Some(Absence { follower, leader, other_leader, end_ns: client.now_ns + ABSENCE_NS });
        Some(())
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
            self.plan.keyspaces.iter().for_each(|at| _ = stage.keyspaces[*at].open_resets.pop());
        }
        self.state = ResetPhase::Checking(is_applied);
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
                if let Some(Preparation::LoseFollower) = self.plan.preparations.pop() {
                    self.lose_follower(client, &answer.replies);
                }
                !is_error
            }
            ResetPhase::Requested => {
                self.is_in_doubt |= is_uncertain(reply);
                self.end(!is_error, stage)
            }
            ResetPhase::Restoring(commands) if !is_error => !commands.is_empty() || self.end(true, stage),
            ResetPhase::Restoring(commands) => {
                // A later attempt displaces an earlier one, but not a request that has yet to begin one.
                self.is_in_doubt |= commands.len() == 2 && answer.is_broken;
                client.disconnect();
                self.state = if self.attempts < RESTORE_ATTEMPTS {
                    self.restore_commands(stage)
                } else {
                    ResetPhase::Aborting
                };
                true
            }
            ResetPhase::Aborting => false,
            // The follower that was absent is asked until it has returned.
            ResetPhase::Checking(_) if is_error && self.absence.is_some() && !stage.have_faults_ended => true,
            ResetPhase::Checking(is_applied) => {
                let check = self.plan.checks.pop().expect("the call was a check");
                let expected = Value::Integer(if *is_applied { check.if_applied } else { check.if_refused });
                let matches = field(reply, "total_results");
                stage.counters.add("query-after-flush-checked", u64::from(*is_applied && matches.is_some()));
                require(is_error || *matches.unwrap_or(reply) == expected, "reset-is-complete", || {
                    format!("{:?} was applied: {is_applied}, but {check:?} gave {reply:?}", self.plan.request)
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
        let feature = stage.pick_feature(Resets::FEATURES, random).filter(|_| !stage.have_faults_ended)?;
        Some(Reset::new(Plan::draw(feature, stage, self.plans, random)?, stage))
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
            stage.running_operations += u32::from(self.current.is_some());
        }
        if self
            .current
            .take_if(|reset| stage.have_faults_ended && matches!(reset.state, ResetPhase::Preparing))
            .is_some()
        {
            stage.running_operations -= 1;
        }
        self.current.iter_mut().for_each(|reset| reset.act(client, stage));
    }

    fn answered(&mut self, client: &mut Client<'_>, (): (), answer: Answer) -> Result<(), Violation> {
        let stage = &mut *self.stage.borrow_mut();
        if !self.current.as_mut().expect("a reset is running").answered(client, &answer, stage)? {
            self.current = None;
            stage.running_operations = stage.running_operations - 1;
        }
        Ok(())
    }

    fn pause_ns(&mut self, client: &mut Client<'_>) -> Option<u64> {
        think_ns(client, if self.current.is_some() { 30 } else { 1_000 }).filter(|_| !client.is_healed())
    }

    fn unfinished(&self) -> Option<String> {
        None
    }
}
