//! Claim 35, which needs a view of every log and therefore runs Raft alone.

use std::collections::{BTreeMap, BTreeSet};

use keypact_coordination::raft::Raft;
use keypact_protocol::NodeId;
use keypact_simulator::{
    Kv, Observer, ProtocolProcess, Random, RecordDisk, Scenario, Setup, Violation, World,
};

use super::experiment::claim;
use super::{Claim, Effort, Finding};
use crate::{Member, RaftScenario};

pub(super) const SAFE_TO_COMMIT: Claim = claim!(
    35,
    "An entry on a majority is safe to commit",
    "Scenario raft runs with fixed members while every log is watched. An entry on a majority is unsafe if a member without \
     it could still be elected (figure 8 of the Raft paper).",
    |effort| Ok(measure(effort))
);

/// Scenario seeds for each of the effort's.
const RUNS: u64 = 60;

/// An entry's index and term.
type Place = (u64, u64);

/// The newest leader's term when an entry reached a majority.
#[derive(Clone, Copy, Debug)]
enum ReachedIn {
    OwnTerm,
    LaterTerm,
}

/// What became of entries on disks.
#[derive(Debug, Default)]
struct Disks {
    nodes: usize,
    /// Each node's durable log since its checkpoint: term by index.
    logs: BTreeMap<NodeId, BTreeMap<u64, u64>>,
    /// Entries that a majority had at one time.
    on_majority: BTreeMap<Place, ReachedIn>,
    /// Those that some disk had.
    on_any: BTreeSet<Place>,
    /// Each node's last durable entry, term before index, as voters compare them.
    lasts: BTreeMap<NodeId, (u64, u64)>,
    /// Up to where each node's checkpoint has everything.
    bases: BTreeMap<NodeId, u64>,
    /// Those of a majority that a member lacked which a majority would have elected; and such while only a minority had them.
    endangered: BTreeSet<Place>,
    endangered_before: BTreeSet<Place>,
    /// Those of a majority that a later leader was elected without.
    missed: BTreeSet<Place>,
    committed: BTreeMap<u64, u64>,
    newest_leader_term: u64,
}

impl Disks {
    fn observe(&mut self, node: NodeId, raft: &Raft) {
        let tail = raft.tail();
        if raft.term_start().is_some() && raft.term() > self.newest_leader_term {
            self.newest_leader_term = raft.term();
            let open = self.on_majority.range((raft.commit_index().max(tail.base().index) + 1, 0)..);
            self.missed.extend(
                open.map(|(place, _)| *place).filter(|(index, term)| tail.term_at(*index) != Some(*term)),
            );
        }
        let base = tail.base().index;
        let durable = tail.durable_index();
        let last_term = tail.term_at(durable).expect("what is durable is held");
        self.lasts.insert(node, (last_term, durable));
        self.bases.insert(node, base);
        let log = self.logs.entry(node).or_default();
        log.split_off(&(durable + 1));
        let mut new = Vec::new();
        // Logs that agree in one place agree before it.
        for index in (base + 1..=durable).rev() {
            let term = tail.term_at(index).expect("the tail has what follows its base");
            let previous = log.insert(index, term);
            if previous == Some(term) {
                break;
            }
            new.push((index, term));
        }
        for (index, term) in new {
            let copies = self.logs.values().filter(|log| log.get(&index) == Some(&term)).count();
            self.on_any.insert((index, term));
            let is_majority = copies > self.nodes / 2;
            if is_majority {
                let reached_in =
                    if term == self.newest_leader_term { ReachedIn::OwnTerm } else { ReachedIn::LaterTerm };
                self.on_majority.entry((index, term)).or_insert(reached_in);
            }
            if self.can_be_lacked((index, term)) {
                let endangered = if is_majority { &mut self.endangered } else { &mut self.endangered_before };
                endangered.insert((index, term));
            }
        }
        for index in (base + 1..=raft.commit_index().min(tail.last().index)).rev() {
            let term = tail.term_at(index).expect("the tail has what follows its base");
            let previous = self.committed.insert(index, term);
            if previous.is_some() {
                break;
            }
        }
    }

    /// Whether a member lacks it whose log is at least as new as those of a majority (paper, 5.4.1).
    fn can_be_lacked(&self, (index, term): Place) -> bool {
        let lacks = |node: &NodeId| index > self.bases[node] && self.logs[node].get(&index) != Some(&term);
        self.lasts
            .iter()
            .filter(|(node, _)| lacks(node))
            .any(|(_, last)| self.lasts.values().filter(|other| *other <= last).count() > self.nodes / 2)
    }

    fn was_replaced(&self, (index, term): Place) -> bool {
        self.committed.get(&index).is_some_and(|committed| *committed != term)
    }
}

type Process = ProtocolProcess<Member, Kv>;

impl Observer<Process> for Disks {
    fn started(
        &mut self,
        _now_ns: u64,
        node: NodeId,
        process: &Process,
        _disk: &RecordDisk<Member>,
    ) -> Result<(), Violation> {
        self.observe(node, process.protocol().raft());
        Ok(())
    }

    fn stepped(
        &mut self,
        _now_ns: u64,
        node: NodeId,
        process: &Process,
        _disk: &RecordDisk<Member>,
    ) -> Result<(), Violation> {
        self.observe(node, process.protocol().raft());
        Ok(())
    }
}

/// What became of one class of entries.
#[derive(Clone, Copy, Default)]
struct Counts {
    entries: u64,
    missing_at_electable_member: u64,
    missing_at_later_leader: u64,
    overwritten: u64,
}

impl Counts {
    fn is_safe(self) -> bool {
        self.entries > 0
            && self.missing_at_electable_member == 0
            && self.missing_at_later_leader == 0
            && self.overwritten == 0
    }

    fn add_to(self, finding: Finding, class: &str) -> Finding {
        finding
            .figure(format!("{class}: entries"), self.entries as f64, "")
            .figure(
                format!("{class}: missing at an electable member"),
                self.missing_at_electable_member as f64,
                "",
            )
            .figure(format!("{class}: missing at a later leader"), self.missing_at_later_leader as f64, "")
            .figure(format!("{class}: overwritten"), self.overwritten as f64, "")
    }
}

/// What became of all entries, over all runs.
#[derive(Default)]
struct Fates {
    /// Entries that reached a majority in their own term.
    own: Counts,
    /// Entries that reached a majority in a later term.
    older: Counts,
    /// Entries that never reached a majority.
    minority: Counts,
    /// Runs that a violation ended early.
    ended_early: u64,
}

fn follow(seed: u64, fates: &mut Fates) {
    // A majority of how many must stay the same for as long as an entry is followed.
    let scenario = RaftScenario { changes_members: false, ..RaftScenario::default() };
    let Setup { swarm, configs, disks, clients, observer: _ } = scenario.setup(&mut Random::new(seed));
    let observer = Disks { nodes: swarm.nodes, ..Disks::default() };
    let mut world = World::new(Setup { swarm, configs, disks, clients, observer }, seed);
    // Nothing watches here but this; a cluster that is not served in the end would still be one. What was seen until then counts.
    if world.run().is_err() {
        fates.ended_early += 1;
    }
    let disks = world.observer();
    for place in &disks.on_any {
        let (counts, endangered) = match disks.on_majority.get(place) {
            Some(ReachedIn::OwnTerm) => (&mut fates.own, &disks.endangered),
            Some(ReachedIn::LaterTerm) => (&mut fates.older, &disks.endangered),
            None => (&mut fates.minority, &disks.endangered_before),
        };
        counts.entries += 1;
        counts.missing_at_electable_member += u64::from(endangered.contains(place));
        counts.missing_at_later_leader += u64::from(disks.missed.contains(place));
        counts.overwritten += u64::from(disks.was_replaced(*place));
    }
}

fn measure(effort: Effort) -> Finding {
    let mut fates = Fates::default();
    let seeds = effort.seeds.saturating_mul(RUNS);
    for seed in effort.first_seed..effort.first_seed.saturating_add(seeds) {
        follow(seed, &mut fates);
    }
    let Fates { own, older, minority, ended_early } = fates;
    let because = format!(
        "An electable member lacked {} entries of the leader's term, and {} of older terms; {ended_early} runs violate a property.",
        own.missing_at_electable_member, older.missing_at_electable_member
    );
    let finding = Finding::new(own.is_safe() && older.is_safe() && ended_early == 0, because)
        .or_only_if(own.is_safe() && ended_early == 0, "the entry is from the leader's current term");
    let finding = own.add_to(finding, "current term");
    let finding = older
        .add_to(finding, "older term")
        .figure(format!("violations in {seeds} seeds"), ended_early as f64, "")
        .control(
            "entries that reached only a minority",
            minority.missing_at_electable_member > 0 && minority.overwritten > 0,
        );
    minority.add_to(finding, "minority")
}
