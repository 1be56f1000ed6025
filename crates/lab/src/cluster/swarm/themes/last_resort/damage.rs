//! Flips bits in the values of one node and in the other files of all, crashes them, and then starts one on an older copy of its
//! directory.
//!
//! | property | must hold |
//! |---|---|
//! | `scrub-is-exact` | a scrub reports only files that were damaged |
//! | `liveness`, `starts-on-a-sound-disk` | the reports end, and each node can then restart |
//! | `only-rollback-is-fenced` | no crash, repair or replacement makes one node reject another |
//! | `rollback-is-fenced` | every peer rejects the older copy, which cannot be opened again |
//!
//! The other workloads check that no acknowledged write is lost meanwhile.

use std::collections::BTreeSet;

use keypact_protocol::{Lsn, NodeId};
use keypact_simulator::{Counters, MILLISECOND_NS, Outage, Random, Violation};
use keypact_storage::scrub::{NeededFile, SmallFile};
use keypact_storage::{Disk, MemoryDisk, Witness};

use super::values::{Call, ColdValues};
use crate::clients::{self, Answer, Workload, require};
use crate::cluster::swarm::features::Feature;
use crate::cluster::swarm::stage::Shared;
use crate::node::disk::rot_log;
use crate::node::driver::guards::{CLEAN_PASSES, Machine, Machines, Substitute};

type Client<'a> = clients::Client<'a, Call>;

pub(super) const COUNTERS: &[&str] = &[
    "damaged-checkpoint-repaired",
    "damaged-log-repaired",
    "damaged-small-file-repaired",
    "damaged-value-repaired",
    "crash-not-fenced",
    "rollback-fenced",
];

/// Each step waits until all nodes run.
#[derive(Clone, Copy, Debug)]
enum Step {
    Pause,
    FlipBits,
    WriteValues,
    CheckpointAll,
    DamageValues,
    ReadValues,
    AwaitRepairs,
    CrashAll,
    CrashOne,
    TakeCopy,
    RollBack,
    Replace,
}

pub(super) struct Damage {
    stage: Shared,
    machines: Machines,
    /// In reverse order.
    steps: Vec<Step>,
    resume_ns: u64,
    damaged: BTreeSet<(NodeId, String)>,
    /// The node that is rolled back.
    victim: NodeId,
    /// Its older directory, and the last record there.
    copy: Option<(MemoryDisk, Lsn)>,
    values: ColdValues,
    counters: Counters,
}

/// Damages the log, a small file and some checkpoints. Returns their names.
fn flip_bits(machine: &mut Machine, random: &mut Random) -> Vec<String> {
    let files = &mut machine.files;
    let mut names = files.list().expect("the node is running");
    names.retain(|name| name.starts_with("checkpoint-") && !name.contains(".tmp"));
    names.retain(|_| random.chance(500_000));
    let small_file = random.pick(&SmallFile::ALL);
    names.push(NeededFile::Small(small_file).name());
    for name in &names {
        let bytes = files.content(name).expect("the file exists").len();
        let offset = random.below(bytes as u64);
        let mask = 1 << random.below(8);
        files.rot(name, offset, mask);
    }
    // The repair of the log also replaces the checkpoints, which would hide a failure to repair those.
    if random.chance(500_000) {
        names.extend(rot_log(files, &machine.provable_end, random));
    }
    machine.passes_due = CLEAN_PASSES;
    names
}

/// Flips bits in the spill files that checkpoints name. Returns whether there are any.
fn damage_values(machine: &mut Machine, random: &mut Random) -> bool {
    // No checkpoint refers to the unsynced end of a file, whose damage has the node restart instead.
    let (synced, _) = machine.copy();
    let mut names = synced.list().expect("the copy has no faults");
    names.retain(|name| name.starts_with("spill-") && name.ends_with(".dat"));
    for name in &names {
        let content = synced.content(name).expect("the file exists");
        // Syncs pad the files with zeros, which belong to no value.
        let used: Vec<usize> = (0..content.len()).filter(|offset| content[*offset] != 0).collect();
        if used.is_empty() {
            continue;
        }
        let count = if random.chance(300_000) { used.len() } else { random.between(1, 8) as usize };
        for _ in 0..count {
            let offset = random.pick(&used) as u64;
            let mask = 1 << random.below(8);
            machine.files.rot(name, offset, mask);
        }
    }
    machine.passes_due = CLEAN_PASSES;
    !names.is_empty()
}

fn crash(client: &mut Client<'_>, nodes: Vec<NodeId>, longest_ms: u64) {
    let length_ns = client.random.between(1, longest_ms) * MILLISECOND_NS;
    client.controls.outage_at(client.now_ns, Outage::Down, nodes, length_ns);
}

impl Damage {
    pub(super) fn new(stage: Shared, machines: Machines, random: &mut Random) -> Damage {
        use Step::{
            AwaitRepairs, CrashAll, CrashOne, DamageValues, FlipBits, Pause, Replace, RollBack, TakeCopy,
        };
        let mut steps = vec![Pause];
        // These come first, because their checkpoints would hide a failure to repair the other files.
        if stage.borrow().has(Feature::Storage) {
            for _ in 0..2 {
                steps.extend([Step::WriteValues; 4]);
                steps.extend([Pause, Step::CheckpointAll, Pause]);
                steps.extend([DamageValues, Step::ReadValues, AwaitRepairs, Step::ReadValues]);
            }
        }
        // The first repairs leave more checkpoints for the second damage.
        steps.extend([FlipBits, AwaitRepairs, FlipBits, AwaitRepairs]);
        // The copy stems from the victim's latest start, or from an earlier one.
        let crashes =
            random.pick(&[[CrashAll, Pause, CrashOne, TakeCopy], [TakeCopy, CrashOne, CrashAll, CrashOne]]);
        steps.extend(crashes);
        steps.extend([RollBack, Replace, Pause]);
        steps.reverse();
        stage.borrow_mut().running_operations += 1;
        let victim = NodeId(random.between(1, stage.borrow().nodes));
        Damage {
            stage,
            machines,
            steps,
            resume_ns: 0,
            damaged: BTreeSet::new(),
            victim,
            copy: None,
            values: ColdValues::default(),
            counters: Counters::default(),
        }
    }

    fn check_guards(&self, is_rolled_back: bool) -> Result<(), Violation> {
        for (id, machine) in &*self.machines.lock() {
            for file in &machine.scrub.findings().damaged {
                require(self.damaged.contains(&(*id, file.name())), "scrub-is-exact", || {
                    format!("{id} reports the intact file {}", file.name())
                })?;
            }
            let mut accused: Vec<NodeId> = machine.rejected.iter().copied().collect();
            if machine.is_fenced {
                accused.push(*id);
            }
            let describe = || format!("{id} takes the directories of {accused:?} for outdated");
            if is_rolled_back {
                require(accused == [self.victim], "rollback-is-fenced", describe)?;
            } else {
                require(accused.is_empty(), "only-rollback-is-fenced", describe)?;
            }
        }
        Ok(())
    }

    fn are_repairs_done(&mut self) -> bool {
        let mut machines = self.machines.lock();
        for file in machines.values_mut().flat_map(|machine| machine.repaired.drain(..)) {
            let counter = match file {
                NeededFile::Checkpoint(..) => "damaged-checkpoint-repaired",
                NeededFile::Segment(_) => "damaged-log-repaired",
                _ => "damaged-small-file-repaired",
            };
            self.counters.add(counter, 1);
        }
        for machine in machines.values_mut().filter(|machine| machine.passes_due == 0) {
            self.counters.add("damaged-value-repaired", std::mem::take(&mut machine.has_found_value).into());
        }
        machines.values().all(|machine| machine.passes_due == 0)
    }

    /// The manual promises a repair only if the other members of each group are sound, so one node is damaged at a time.
    fn damage_values_of_one(&mut self, client: &mut Client<'_>) {
        let node = NodeId(client.random.between(1, self.stage.borrow().nodes));
        let damage = |machine: &mut Machine| machine.may_lose_values && damage_values(machine, client.random);
        if !self.machines.with(node, damage) {
            return;
        }
        self.stage.borrow_mut().has_damaged_values = true;
        // Its log may then need the damaged values.
        if client.random.chance(400_000) {
            crash(client, vec![node], 50);
            self.resume_ns = client.now_ns + 100 * MILLISECOND_NS;
        }
    }

    /// Waits until each peer is a witness, since the manual promises nothing without one. Returns whether it has rolled the node back.
    fn roll_back(&mut self, client: &mut Client<'_>) -> bool {
        let victim = self.victim;
        let peers: Vec<NodeId> = self.machines.lock().keys().copied().filter(|id| *id != victim).collect();
        let saved = |peer: &NodeId| self.machines.with(*peer, |machine| machine.saved.get(&victim).copied());
        let witnessed = self.copy.take_if(|(_, last)| peers.iter().all(|peer| saved(peer) > Some(*last)));
        let Some((files, _)) = witnessed else { return false };
        self.machines.with(victim, |machine| machine.substitute = Some(Substitute::Copy(files)));
        crash(client, vec![victim], 20);
        // The copy then runs alone for a while, and its witnesses have only their files to go by.
        if client.random.chance(400_000) {
            crash(client, peers, 300);
        }
        true
    }

    /// Returns whether the step is done.
    fn take(&mut self, step: Step, client: &mut Client<'_>) -> Result<bool, Violation> {
        // The replacement follows the rollback directly, and undoes it.
        let is_rolled_back = matches!(step, Step::Replace);
        self.check_guards(is_rolled_back)?;
        match step {
            Step::Pause => self.resume_ns = client.now_ns + client.random.between(300, 800) * MILLISECOND_NS,
            Step::FlipBits => {
                for (id, machine) in &mut *self.machines.lock() {
                    for name in flip_bits(machine, client.random) {
                        self.damaged.insert((*id, name));
                    }
                }
            }
            Step::WriteValues => self.values.write(&self.stage.borrow(), client),
            Step::ReadValues => return Ok(self.values.read_next(&self.stage.borrow(), client)),
            Step::CheckpointAll => {
                self.machines.lock().values_mut().for_each(|it| it.needs_checkpoints = true)
            }
            Step::DamageValues => self.damage_values_of_one(client),
            Step::AwaitRepairs => return Ok(self.are_repairs_done()),
            Step::CrashAll | Step::CrashOne => {
                let mut nodes: Vec<NodeId> = self.machines.lock().keys().copied().collect();
                if matches!(step, Step::CrashOne) {
                    nodes = vec![client.random.pick(&nodes)];
                }
                self.counters.add("crash-not-fenced", nodes.len() as u64);
                crash(client, nodes, 50);
            }
            Step::TakeCopy => self.copy = Some(self.machines.with(self.victim, |machine| machine.copy())),
            Step::RollBack => return Ok(self.roll_back(client)),
            Step::Replace => {
                let (files, _) = self.machines.with(self.victim, |machine| machine.copy());
                require(Witness::open(files).is_err(), "rollback-is-fenced", || {
                    format!("the fenced directory of {} can start again", self.victim)
                })?;
                self.counters.add("rollback-fenced", 1);
                self.machines.with(self.victim, |machine| machine.substitute = Some(Substitute::Empty));
                crash(client, vec![self.victim], 50);
            }
        }
        Ok(true)
    }
}

impl Workload for Damage {
    type Purpose = Call;

    fn clients(&self) -> usize {
        1
    }

    fn act(&mut self, client: &mut Client<'_>) {
        let is_ready = self.resume_ns <= client.now_ns
            && self.machines.lock().values().all(|machine| machine.is_running);
        if !is_ready {
            return;
        }
        let Some(step) = self.steps.pop() else { return };
        match self.take(step, client) {
            Ok(true) if self.steps.is_empty() => self.stage.borrow_mut().running_operations -= 1,
            Ok(true) => {}
            Ok(false) => self.steps.push(step),
            Err(violation) => client.report(violation),
        }
    }

    fn answered(&mut self, _: &mut Client<'_>, call: Call, answer: Answer) -> Result<(), Violation> {
        self.values.answered(&self.stage.borrow(), call, answer)
    }

    fn pause_ns(&mut self, client: &mut Client<'_>) -> Option<u64> {
        (!self.steps.is_empty()).then(|| client.random.between(1, 20 * MILLISECOND_NS))
    }

    fn unfinished(&self) -> Option<String> {
        self.steps.last().map(|step| format!("the step {step:?}"))
    }

    fn count(&self, counters: &mut Counters) {
        counters.merge(&self.counters);
    }
}
