//! Sends commands that panic to the partitions that the other workloads use, and plays the operator who refuses their entries.
//!
//! Each write adds a new member to a set before it panics. The other workloads check that the reloads keep their keys too.
//! In a third of the seeds, scripts panic in the middle of the store's edit or in their undo, so that their leader must reload.
//!
//! | property | must hold |
//! |---|---|
//! | `expected-reply` | a command that always panics gets an error, and one that is retried after a reload is applied once |
//! | `panic-is-atomic` | a set has every acknowledged member, and none that a failed command has added |
//! | `liveness` | finally no replica is stopped |

use std::collections::{BTreeMap, BTreeSet};

use keypact_data::containment::{Panic, injected};
use keypact_node::internal::health::stopped_entries;
use keypact_protocol::NodeId;
use keypact_resp::Value;
use keypact_simulator::{MILLISECOND_NS, Observer, Outage, Random, Violation};

use crate::clients::{self, Answer, WholeNode, Workload, require, unexpected};
use crate::cluster::ClusterProcess;
use crate::cluster::history::items;
use crate::cluster::swarm::stage::{Class, Shared, Site, Stage, think_ns};
use crate::node::disk::NodeDisk;

type Client<'a> = clients::Client<'a, Purpose>;

const OPERATOR: usize = 1;
/// Each of these writes stops a partition for a while, so more would leave the other workloads little to check.
const LASTING_PANICS_MAX: u32 = 2;
const RESTART_NS: u64 = 100 * MILLISECOND_NS;
const SCRIPT: &str = "redis.call('sadd',KEYS[1],'undone');redis.call('panic.write',KEYS[1],'failed')";
/// Its second key has a suffix that makes the store panic.
const INTERRUPTED_SCRIPT: &str =
    "redis.call('sadd',KEYS[1],'undone');redis.call('panic.write',KEYS[2],'failed')";
const INTERRUPTING_PPM: u32 = 333_000;
const SALT: u64 = 152;

pub(in crate::cluster::swarm) enum Purpose {
    /// Adds these members, of which the second panics once at each replica.
    Retried(Site, [u64; 2]),
    Failing(Site),
    /// Fails too, and cannot be undone.
    Interrupted(Site),
    Check(Site),
    Refusal,
}

/// What a call does to a set.
#[derive(Clone, Copy)]
enum Action {
    Check,
    FailingRead,
    FailingScript,
    /// A write that panics at every attempt, and so stops its partition.
    FailingWrite,
    /// A script whose second key has this suffix, which says where the store panics.
    InterruptedScript(&'static str),
    RetriedWrite,
}

pub(in crate::cluster::swarm) struct Panics {
    stage: Shared,
    last_member: u64,
    lasting_panics: u32,
    interrupts_edits: bool,
    acknowledged: BTreeMap<Site, BTreeSet<u64>>,
    /// The sites that were written since their last check.
    unchecked: BTreeSet<Site>,
}

/// The operator's request for one of the entries at which replicas have stopped, if there is any.
pub(in crate::cluster::swarm) fn draw_refusal(stage: &Stage, random: &mut Random) -> Option<String> {
    let stops: Vec<&String> = stage.stops.values().flatten().collect();
    if stops.is_empty() {
        return None;
    }
    let entry = random.pick(&stops);
    // The bug is the same at every replica, so it is safe not to wait for all of them.
    let option = random.pick(&["", "FORCE"]);
    Some(format!("KEYSPACE REFUSE {entry} {option}"))
}

impl Panics {
    /// The generator is left as it is.
    pub(in crate::cluster::swarm) fn new(stage: Shared, random: &Random) -> Panics {
        let seed = random.clone().bits() ^ SALT;
        let interrupts_edits = Random::new(seed).chance(INTERRUPTING_PPM);
        Panics {
            stage,
            last_member: 0,
            lasting_panics: 0,
            interrupts_edits,
            acknowledged: BTreeMap::new(),
            unchecked: BTreeSet::new(),
        }
    }

    fn draw_action(&self, random: &mut Random) -> Action {
        match random.below(8) {
            0 => Action::Check,
            1 | 4 if self.interrupts_edits => Action::InterruptedScript(injected::IN_EDIT),
            2 if self.interrupts_edits => Action::InterruptedScript(injected::IN_UNDO),
            1 => Action::FailingRead,
            2 => Action::FailingScript,
            3 if self.lasting_panics < LASTING_PANICS_MAX => Action::FailingWrite,
            _ => Action::RetriedWrite,
        }
    }

    fn refuse(&self, client: &mut Client<'_>) {
        let stage = self.stage.borrow();
        let Some(request) = draw_refusal(&stage, client.random) else { return };
        client.connect_anywhere(500_000);
        stage.call(client, 0, Purpose::Refusal, &[request], 0);
    }

    fn check(&self, site: Site, reply: &Value) -> Result<(), Violation> {
        let Some(members) = items(reply) else { return Ok(()) };
        let number = |member: &Value| str::from_utf8(member.as_bytes()?).ok()?.parse::<u64>().ok();
        let found: Option<BTreeSet<u64>> = members.iter().map(number).collect();
        let acknowledged = self.acknowledged.get(&site).cloned().unwrap_or_default();
        require(found.is_some_and(|found| found.is_superset(&acknowledged)), "panic-is-atomic", || {
            format!("a set with the acknowledged members {acknowledged:?} has {reply:?}")
        })
    }
}

impl Workload for Panics {
    type Purpose = Purpose;

    fn clients(&self) -> usize {
        2
    }

    fn act(&mut self, client: &mut Client<'_>) {
        if client.index == OPERATOR {
            return self.refuse(client);
        }
        let stage = self.stage.borrow();
        let site = if client.is_healed() {
            let Some(site) = self.unchecked.first() else { return };
            *site
        } else {
            stage.pick_site(&[Class::Linearizable], client.random)
        };
        let key = stage.stem(site, 1, "panics");
        self.unchecked.insert(site);
        let mut action = self.draw_action(client.random);
        // Panics are faults. Each one restarts a copy of its partition, so no change of that keyspace could end while they continue.
        if stage.have_faults_ended || client.is_healed() {
            action = Action::Check;
        }
        let (purpose, commands) = match action {
            Action::Check => (Purpose::Check(site), vec![format!("SMEMBERS {key}")]),
            Action::InterruptedScript(suffix) => {
                (Purpose::Interrupted(site), vec![format!("EVAL {INTERRUPTED_SCRIPT} 2 {key} {key}{suffix}")])
            }
            Action::FailingRead => (Purpose::Failing(site), vec![format!("PANIC.READ {key}")]),
            Action::FailingScript => (Purpose::Failing(site), vec![format!("EVAL {SCRIPT} 1 {key}")]),
            Action::FailingWrite => {
                self.lasting_panics += 1;
                (Purpose::Failing(site), vec![format!("PANIC.WRITE {key} failed")])
            }
            Action::RetriedWrite => {
                self.last_member += 2;
                let members = [self.last_member - 1, self.last_member];
                let commands =
                    vec![format!("SADD {key} {}", members[0]), format!("PANIC.ONCE {key} {}", members[1])];
                (Purpose::Retried(site, members), commands)
            }
        };
        client.connect_anywhere(200_000);
        stage.call(client, stage.keyspace(site).database, purpose, &commands, 0);
    }

    fn answered(
        &mut self,
        client: &mut Client<'_>,
        purpose: Purpose,
        mut answer: Answer,
    ) -> Result<(), Violation> {
        let stage = &mut *self.stage.borrow_mut();
        match purpose {
            Purpose::Refusal => {
                stage.counters.add("entry-refused", answer.last().is_ok().into());
                // Only a damaged disk explains why one replica stays behind the others, so no other node is restarted.
                if let Value::Error(error) = answer.last()
                    && error.message.contains("restart or replace the nodes")
                    && let Some(node) = stage.stopped_on_damaged_disk.take()
                {
                    client.controls.outage_at(client.now_ns, Outage::Down, vec![node], RESTART_NS);
                }
            }
            Purpose::Failing(_) if *answer.last() == Value::Error(Panic::REPLY) => {
                stage.counters.add("panic-answered", 1)
            }
            Purpose::Interrupted(_) if *answer.last() == Value::Error(Panic::REPLY) => {
                stage.counters.add("edit-interrupted", 1)
            }
            Purpose::Failing(site) | Purpose::Interrupted(site) => {
                let has_succeeded = stage.screen(&[site], &mut answer)?;
                if has_succeeded {
                    return Err(unexpected(answer.last()));
                }
            }
            Purpose::Retried(site, members) => {
                stage.screen(&[site], &mut answer)?;
                for (member, reply) in members.into_iter().zip(&answer.replies) {
                    match reply {
                        Value::Integer(1) => {
                            self.acknowledged.entry(site).or_default().insert(member);
                        }
                        Value::Error(_) => {}
                        _ => return Err(unexpected(reply)),
                    }
                }
                stage.counters.add("entry-retried", answer.error().is_none().into());
            }
            Purpose::Check(site) => {
                let has_succeeded = stage.screen(&[site], &mut answer)?;
                if has_succeeded || !stage.is_intact(site) {
                    self.unchecked.remove(&site);
                }
                self.check(site, answer.last())?;
            }
        }
        Ok(())
    }

    fn pause_ns(&mut self, client: &mut Client<'_>) -> Option<u64> {
        // The operator stays, because a delayed write can still stop a partition.
        let is_done = client.index != OPERATOR && client.is_healed() && self.unchecked.is_empty();
        think_ns(client, 300).filter(|_| !is_done)
    }

    fn unfinished(&self) -> Option<String> {
        match self.stage.borrow().stops.values().flatten().next() {
            Some(entry) => Some(format!("the refusal of {entry}")),
            None => self.unchecked.first().map(|site| format!("a read of the set in {site:?}")),
        }
    }
}

/// Shows the operator the conditions of stopped replicas.
pub(crate) struct StopWatch(pub(in crate::cluster::swarm) Shared);

impl Observer<ClusterProcess> for StopWatch {
    fn stepped(
        &mut self,
        now_ns: u64,
        id: NodeId,
        process: &ClusterProcess,
        disk: &NodeDisk,
    ) -> Result<(), Violation> {
        let stage = &mut *self.0.borrow_mut();
        let mut names = Vec::new();
        for entry in stopped_entries(process.node()) {
            if let Some(replica) = process.data_replicas().find(|replica| replica.group == entry.group) {
                stage.last_stop_ns.insert(replica.keyspace.clone(), now_ns);
                names.push(format!("{} {}", replica.keyspace, entry.name()));
            }
        }
        if disk.is_damaged() {
            stage.stopped_on_damaged_disk = (!names.is_empty()).then_some(id);
        }
        stage.stops.insert(id, names);
        Ok(())
    }

    fn crashed(&mut self, _: u64, id: NodeId, _: &NodeDisk) -> Result<(), Violation> {
        self.0.borrow_mut().stops.remove(&id);
        Ok(())
    }
}
