//! One machine: the logs that are kept here, and the replicas that live here.

use std::collections::{BTreeMap, VecDeque};

use keypact_coordination::two_phase_commit::{Lock, Mode, Outcome, Part, Work};
use keypact_protocol::{Context, GroupId, NodeId, RequestId};
use keypact_simulator::{
    Applied, ClientId, Counters, Disk, DiskWork, Effects, Loss, Process, ProcessInput, Random, StartRefused,
    TraceHash, Traffic,
};

use super::copies::Copies;
use super::ledger::{Fact, Ledger, LedgerConfig};
use super::mail::{Body, Mail};
use super::replica::{AnyRecord, Checkpoint, Machine, Output, Replica, ReplicaConfig};
use super::store::{ListOperation, encode};
use crate::scenarios::disk::surviving_records;

/// The size of a fact on disk, without its record.
const FACT_HEADER_BYTES: u64 = 16;

/// What a machine is told, in every life.
#[derive(Clone, Debug)]
pub(crate) struct MachineConfig {
    /// Logs that are kept here.
    pub(crate) ledgers: Vec<LedgerConfig>,
    /// Replicas that live here.
    pub(crate) replicas: Vec<ReplicaConfig>,
    /// Where each group's replicas are.
    pub(crate) places: BTreeMap<GroupId, Vec<NodeId>>,
    /// How often a mail is preceded by late copies of others, parts per million.
    pub(crate) copies_ppm: u32,
}

/// What survives a crash.
#[derive(Debug, Default)]
pub(crate) struct MachineDisk {
    facts: Vec<(GroupId, Fact)>,
    durable: usize,
    checkpoints: BTreeMap<GroupId, Checkpoint>,
}

impl Disk for MachineDisk {
    fn crash(&mut self, loss: Loss, random: &mut Random) {
        let kept = surviving_records(self.facts.len(), self.durable, loss, random);
        self.facts.truncate(kept);
        self.durable = self.facts.len();
    }
}

/// A client's transaction.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Request {
    /// The client's number for it.
    pub(crate) token: u64,
    /// Which coordinator.
    pub(crate) coordinator: GroupId,
    /// What to do where; each participant once.
    pub(crate) parts: Vec<(GroupId, Vec<ListOperation>)>,
}

/// The answer.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Reply {
    /// As in the request.
    pub(crate) token: u64,
    /// What became of it.
    pub(crate) outcome: Outcome,
}

/// One machine.
#[derive(Debug)]
pub(crate) struct MachineProcess {
    id: NodeId,
    places: BTreeMap<GroupId, Vec<NodeId>>,
    ledgers: BTreeMap<GroupId, Ledger>,
    replicas: BTreeMap<GroupId, Replica>,
    requests: BTreeMap<RequestId, (ClientId, u64)>,
    next_request: u64,
    /// Facts that the sync under way covers; `None` if none is.
    syncing: Option<usize>,
    /// What the last step applied.
    applied: Vec<(GroupId, u64, AnyRecord)>,
    deposed: u64,
    copies: Copies,
}

impl MachineProcess {
    /// What the last step applied: group, index, record.
    #[must_use]
    pub(crate) fn applied(&self) -> &[(GroupId, u64, AnyRecord)] {
        &self.applied
    }

    fn client(&mut self, client: ClientId, request: Request, now_ns: u64, output: &mut Output) {
        let id = RequestId(self.next_request);
        self.next_request += 1;
        self.requests.insert(id, (client, request.token));
        let part = |(participant, operations): (GroupId, Vec<ListOperation>)| {
            let mut locks: Vec<Lock> = Vec::new();
            for operation in &operations {
                let key = bytes::Bytes::copy_from_slice(&operation.key().to_le_bytes());
                let mode = match operation {
                    ListOperation::Read { .. } => Mode::Shared,
                    ListOperation::Append { .. } => Mode::Exclusive,
                };
                match locks.iter_mut().find(|lock| lock.key == key) {
                    Some(lock) => lock.mode = lock.mode.max(mode),
                    None => locks.push(Lock { key, mode }),
                }
            }
            Part { participant, work: Work { locks, operations: encode(&operations) } }
        };
        let parts = request.parts.into_iter().map(part).collect();
        let replica = self
            .replicas
            .get_mut(&request.coordinator)
            .expect("clients contact only nodes that host the coordinator");
        replica.begin(id, parts, now_ns, output);
    }

    /// Takes a mail that is for something here.
    fn mail(&mut self, from: NodeId, mail: Mail, now_ns: u64, output: &mut Output) {
        let Mail { group, body } = mail;
        match body {
            Body::Campaign { .. } | Body::Append { .. } | Body::Prove { .. } | Body::Fetch { .. } => {
                if let Some(ledger) = self.ledgers.get_mut(&group) {
                    ledger.receive(from, body, now_ns, &mut output.mail);
                }
            }
            Body::TwoPhase { from, message } => {
                if let Some(replica) = self.replicas.get_mut(&group) {
                    replica.message(from, message, now_ns, output);
                }
            }
            body => {
                self.deposed += u64::from(matches!(body, Body::Deposed { .. }));
                if let Some(replica) = self.replicas.get_mut(&group) {
                    replica.receive(body, now_ns, output).expect("the log returns only well-formed records");
                }
            }
        }
        self.address(group, output);
    }

    /// Messages of a group's replica here go to all replicas of the other group: whoever leads it will answer.
    fn address(&self, from: GroupId, output: &mut Output) {
        for (to, message) in output.messages.drain(..) {
            for place in self.places.get(&to).into_iter().flatten() {
                let body = Body::TwoPhase { from, message: message.clone() };
                output.mail.push((*place, Mail { group: to, body }));
            }
        }
    }

    /// What was given leaves, what is for this machine itself is taken at once.
    fn execute(&mut self, output: &mut Output, now_ns: u64, out: &mut Effects<Self>) {
        let mut here: VecDeque<Mail> = VecDeque::new();
        loop {
            for (to, mail) in output.mail.drain(..) {
                if to == self.id {
                    here.push_back(mail);
                } else {
                    out.send(to, Traffic::Control, mail);
                }
            }
            for (id, outcome) in output.answers.drain(..) {
                let (client, token) = self.requests.remove(&id).expect("a request is answered only once");
                out.reply(client, Reply { token, outcome });
            }
            self.applied.append(&mut output.applied);
            let Some(mail) = here.pop_front() else { return };
            self.mail(self.id, mail, now_ns, output);
        }
    }

    fn end_step(&mut self, disk: &mut MachineDisk, now_ns: u64, out: &mut Effects<Self>) {
        let mut output = Output::default();
        let groups: Vec<GroupId> = self.replicas.keys().copied().collect();
        for group in groups {
            let replica = self.replicas.get_mut(&group).expect("this node hosts a replica of the group");
            replica.tick(now_ns, &mut output);
            if let Some(kept) = replica.checkpoint() {
                disk.checkpoints.insert(group, kept);
            }
            self.address(group, &mut output);
            self.execute(&mut output, now_ns, out);
        }
        if self.syncing.is_none() && self.ledgers.values().any(Ledger::wants_sync) {
            let mut bytes = 0;
            for (group, ledger) in &mut self.ledgers {
                for fact in ledger.sync_begins() {
                    bytes += FACT_HEADER_BYTES;
                    if let Fact::Entry { record, .. } = &fact {
                        bytes += record.len() as u64;
                    }
                    disk.facts.push((*group, fact));
                }
            }
            self.syncing = Some(disk.facts.len());
            out.disk(0, DiskWork::LogSync { bytes });
        }
        if let Some(at_ns) = self.replicas.values().map(Replica::next_tick_ns).min() {
            out.wake_at(at_ns.max(now_ns + 1));
        }
    }
}

impl Process for MachineProcess {
    type Config = MachineConfig;
    type Disk = MachineDisk;
    type Message = Mail;
    type Request = Request;
    type Reply = Reply;

    fn start(
        config: &MachineConfig,
        id: NodeId,
        disk: &mut MachineDisk,
        seed: u64,
        context: Context,
        out: &mut Effects<Self>,
    ) -> Result<Self, StartRefused> {
        let now_ns = context.now_ns;
        let ledger = |config: &LedgerConfig| {
            let group = config.group;
            let facts = disk.facts.iter().filter(|(of, _)| *of == group).map(|(_, fact)| fact);
            (group, Ledger::new(config.clone(), facts, now_ns))
        };
        let ledgers: BTreeMap<GroupId, Ledger> = config.ledgers.iter().map(ledger).collect();
        let mut random = Random::new(seed);
        let mut replicas = BTreeMap::new();
        for config in &config.replicas {
            let kept = disk.checkpoints.get(&config.group).cloned();
            let replica = Replica::new(config.clone(), kept, random.bits(), now_ns);
            replicas.insert(config.group, replica.map_err(|why| StartRefused { why })?);
        }
        // Nothing is said before the first input: timers that are due wake it at once.
        out.wake_at(now_ns + 1);
        Ok(MachineProcess {
            id,
            places: config.places.clone(),
            ledgers,
            replicas,
            requests: BTreeMap::new(),
            next_request: 0,
            syncing: None,
            applied: Vec::new(),
            deposed: 0,
            copies: Copies::new(config.copies_ppm, random.bits()),
        })
    }

    fn step(
        &mut self,
        batch: &mut Vec<ProcessInput<Self>>,
        disk: &mut MachineDisk,
        context: Context,
        out: &mut Effects<Self>,
    ) {
        self.applied.clear();
        let now_ns = context.now_ns;
        let mut output = Output::default();
        for input in batch.drain(..) {
            match input {
                ProcessInput::Peer { from, message } => {
                    for copy in self.copies.before(&message) {
                        self.mail(from, copy, now_ns, &mut output);
                    }
                    self.mail(from, message, now_ns, &mut output);
                }
                ProcessInput::Client { client, request } => {
                    let coordinator = request.coordinator;
                    self.client(client, request, now_ns, &mut output);
                    self.address(coordinator, &mut output);
                }
                ProcessInput::DiskDone { ok: false, .. } => {
                    out.stop("a sync failed");
                    return;
                }
                ProcessInput::DiskDone { .. } => {
                    disk.durable = self.syncing.take().expect("a sync is in flight");
                    for ledger in self.ledgers.values_mut() {
                        ledger.synced(&mut output.mail);
                    }
                }
                ProcessInput::WakeUp | ProcessInput::Unreachable(_) => {}
            }
            self.execute(&mut output, now_ns, out);
        }
        self.end_step(disk, now_ns, out);
    }

    fn applied_by_group(&self) -> Vec<(GroupId, Applied)> {
        let of_one = |(group, replica): (&GroupId, &Replica)| {
            let Checkpoint { applied: index, table, store } = replica.kept();
            let mut digest = TraceHash::default();
            for byte in &table {
                digest.add(u64::from(*byte));
            }
            store.hash(&mut digest);
            (*group, Applied { index, digest: digest.value() })
        };
        self.replicas.iter().map(of_one).collect()
    }

    fn fingerprint(&self) -> u64 {
        let mut hash = TraceHash::default();
        for replica in self.replicas.values() {
            hash.add(replica.applied());
        }
        for ledger in self.ledgers.values() {
            hash.add(ledger.len() as u64);
        }
        hash.value()
    }

    fn count(&self, counters: &mut Counters) {
        counters.add("deposed", self.deposed);
        counters.add("late-copy", self.copies.brought);
        for replica in self.replicas.values() {
            match replica.machine() {
                Machine::Coordinator(coordinator) => count_coordinator(coordinator.counters(), counters),
                Machine::Participant(participant, _) => count_participant(participant.counters(), counters),
            }
        }
    }
}

fn count_coordinator(
    of: keypact_coordination::two_phase_commit::CoordinatorCounters,
    counters: &mut Counters,
) {
    counters.add("begun", of.begun);
    counters.add("one-phase", of.one_phase);
    counters.add("committed", of.committed);
    counters.add("committed-read-only", of.read_only);
    counters.add("attempt-aborted", of.aborted);
    counters.add("retried", of.retried);
    counters.add("not-applied", of.not_applied);
    counters.add("uncertain", of.uncertain);
    counters.add("read-lock-not-held", of.not_held);
    counters.add("votes-timed-out", of.timed_out);
    counters.add("commit-taken-over", of.taken_over);
    counters.add("presumed-aborted", of.presumed_aborted);
    counters.add("told-committed", of.told_committed);
}

fn count_participant(
    of: keypact_coordination::two_phase_commit::ParticipantCounters,
    counters: &mut Counters,
) {
    counters.add("prepared", of.prepared);
    counters.add("voted-read-only", of.read_only);
    counters.add("refused-locked", of.locked);
    counters.add("refused-otherwise", of.refused);
    counters.add("stale-message", of.stale);
    counters.add("inquired", of.inquiries);
    counters.add("told-by-peer", of.told_by_peer);
    counters.add("participant-aborted", of.aborted);
    counters.add("ran-once", of.ran_once);
    counters.add("read-lock-expired", of.reads_expired);
    counters.add("read-lock-revived", of.revived);
}
