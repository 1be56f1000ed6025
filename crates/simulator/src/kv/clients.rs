//! Closed-loop clients for the [`Kv`] machine, which follow redirects and record a history.

use std::collections::BTreeMap;

use keypact_protocol::{NodeId, Protocol, ReadLevel, Refusal};

use super::order::{Placed, check_order};
use super::{Key, Kv, KvAnswer, KvCommand, digest_of};
use crate::fault::MILLISECOND_NS;
use crate::{
    Ask, ClientEffects, ClientId, Clients, MachineOutcome, MachineReply, MachineRequest, ProtocolProcess,
    Random, Tally, Violation,
};

/// One seed's parameters for [`KvClients`].
#[derive(Clone, Debug)]
pub struct Workload {
    /// The number of concurrent clients. At least 1.
    pub clients: u32,
    /// The maximum number of operations that each client starts in the safety phase.
    pub operations: u32,
    /// The maximum think time between a client's operations, in nanoseconds.
    pub think_max_ns: u64,
    /// The time after which a client abandons an operation as unknown, in nanoseconds.
    pub timeout_ns: u64,
    /// The probability that an operation starts at a random node instead of the last one that answered, in
    /// parts per million. This exposes deposed leaders that still believe they lead.
    pub wander_ppm: u32,
    /// The share of operations that are reads, in parts per million.
    pub reads_ppm: u32,
    /// The consistency levels from which each read picks one at random.
    pub levels: Vec<ReadLevel>,
    /// The number of lists, which use keys `0..lists`. At least 1.
    pub lists: u16,
    /// The number of counters, which use the keys after the lists.
    pub counters: u16,
    /// The number of registers, which use the keys after the counters.
    pub registers: u16,
}

impl Workload {
    /// Draws a random workload with 1 to 8 clients and a few keys.
    #[must_use]
    pub fn draw(random: &mut Random) -> Workload {
        Workload {
            clients: random.between(1, 8) as u32,
            operations: random.pick(&[100, 400, 1_200]),
            think_max_ns: random.pick(&[2, 10, 50, 200]) * MILLISECOND_NS,
            timeout_ns: random.pick(&[100, 400, 1_500]) * MILLISECOND_NS,
            wander_ppm: random.pick(&[0, 200_000, 1_000_000]),
            reads_ppm: random.pick(&[100_000, 500_000, 800_000]),
            levels: random
                .pick(&[
                    &[ReadLevel::Linearizable][..],
                    &[ReadLevel::Lease],
                    &[ReadLevel::Lease, ReadLevel::Linearizable, ReadLevel::Stale],
                ])
                .to_vec(),
            lists: random.between(1, 2) as u16,
            counters: random.below(2) as u16,
            registers: random.below(3) as u16,
        }
    }

    fn keys(&self) -> u16 {
        self.lists + self.counters + self.registers
    }
}

/// The request of a [`KvOperation`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum KvWork {
    /// A write with this command.
    Write(KvCommand),
    /// A read of this key at this consistency level.
    Read(Key, ReadLevel),
}

/// The outcome of a [`KvOperation`], as its client observed it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum KvOutcome {
    /// The operation succeeded with this answer.
    Ok(KvAnswer),
    /// The operation definitely had no effect.
    Failed,
    /// The operation is pending, timed out, or was reported as uncertain.
    Unknown,
}

/// One operation in the history that [`KvClients`] records.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct KvOperation {
    /// The client that issued the operation.
    pub client: u32,
    /// The read or write requested.
    pub work: KvWork,
    /// The true time of the invocation, in nanoseconds.
    pub invoked_ns: u64,
    /// The true time of the return in nanoseconds, or `None` if the outcome is unknown.
    pub returned_ns: Option<u64>,
    /// The result that the client observed.
    pub outcome: KvOutcome,
}

#[derive(Debug)]
struct Client {
    /// The index of the node to contact next.
    target: usize,
    /// The history index of the operation in flight.
    current: Option<usize>,
    attempts: u32,
    begun: u32,
    /// Identifies the current operation, so that stale timeouts and replies are ignored.
    token: u64,
    /// The final reads that remain in the liveness phase.
    reads_left: u16,
    served: bool,
}

/// The [`Clients`] of the [`Kv`] machine. Each runs one operation at a time and follows leader redirects.
///
/// At the end, lists and counters are checked for linearizability and for lost, duplicated or wrongly applied
/// writes. Registers are not checked here; pass [`KvClients::history`] to a general checker.
#[derive(Debug)]
pub struct KvClients {
    workload: Workload,
    nodes: Vec<NodeId>,
    clients: Vec<Client>,
    history: Vec<KvOperation>,
    next_element: u64,
    finishing: bool,
    /// The history's length when the liveness phase began. Earlier operations do not prove recovery.
    begun_before: usize,
}

/// Flags that are combined with an operation's token in a wake-up. Token 0 starts the next operation.
const TIMEOUT: u64 = 1 << 62;
const RETRY: u64 = 1 << 63;
/// The number of refused attempts after which an operation fails.
const ATTEMPTS_LIMIT: u32 = 20;

type Out<P> = ClientEffects<ProtocolProcess<P, Kv>>;

impl KvClients {
    /// Creates idle clients for `workload`.
    ///
    /// # Panics
    /// If it has no clients or no lists.
    #[must_use]
    pub fn new(workload: Workload) -> KvClients {
        assert!(workload.lists > 0 && workload.clients > 0, "a workload needs a client and a list");
        let clients = (0..workload.clients)
            .map(|_| Client {
                target: 0,
                current: None,
                attempts: 0,
                begun: 0,
                token: 0,
                reads_left: 0,
                served: false,
            })
            .collect();
        KvClients {
            workload,
            nodes: Vec::new(),
            clients,
            history: Vec::new(),
            next_element: 1,
            finishing: false,
            begun_before: 0,
        }
    }

    /// Returns all operations so far, in invocation order.
    #[must_use]
    pub fn history(&self) -> &[KvOperation] {
        &self.history
    }

    /// Returns the workload's parameters.
    #[must_use]
    pub fn workload(&self) -> &Workload {
        &self.workload
    }

    fn draw_work(&mut self, random: &mut Random) -> KvWork {
        let key = random.below(u64::from(self.workload.keys())) as Key;
        if random.chance(self.workload.reads_ppm) {
            return KvWork::Read(key, random.pick(&self.workload.levels));
        }
        let (lists, counters) = (self.workload.lists, self.workload.counters);
        KvWork::Write(if key < lists {
            self.next_append(key)
        } else if key < lists + counters {
            KvCommand::Increment { key }
        } else if random.chance(500_000) {
            KvCommand::Set { key, value: random.below(5) as i64 }
        } else {
            KvCommand::CompareAndSet { key, expected: random.below(5) as i64, value: random.below(5) as i64 }
        })
    }

    fn next_append(&mut self, key: Key) -> KvCommand {
        self.next_element += 1;
        KvCommand::Append { key, element: self.next_element }
    }

    fn begin<P: Protocol>(&mut self, now_ns: u64, id: ClientId, random: &mut Random, out: &mut Out<P>)
    where
        P::Config: Clone,
    {
        let index = id.0 as usize;
        assert!(self.clients[index].current.is_none(), "one operation at a time");
        let work = if self.finishing {
            let client = &mut self.clients[index];
            if !client.served {
                KvWork::Write(self.next_append(0))
            } else if client.reads_left > 0 {
                client.reads_left -= 1;
                KvWork::Read(client.reads_left, ReadLevel::Linearizable)
            } else {
                return;
            }
        } else if self.clients[index].begun < self.workload.operations {
            self.draw_work(random)
        } else {
            return;
        };
        let client = &mut self.clients[index];
        if random.chance(self.workload.wander_ppm) {
            client.target = random.index(self.nodes.len());
        }
        client.begun += 1;
        client.attempts = 0;
        client.token += 1;
        client.current = Some(self.history.len());
        let timeout = client.token | TIMEOUT;
        self.history.push(KvOperation {
            client: id.0,
            work,
            invoked_ns: now_ns,
            returned_ns: None,
            outcome: KvOutcome::Unknown,
        });
        out.wake_at(now_ns + self.workload.timeout_ns, id, timeout);
        self.send(id, out);
    }

    fn send<P: Protocol>(&mut self, id: ClientId, out: &mut Out<P>)
    where
        P::Config: Clone,
    {
        let client = &mut self.clients[id.0 as usize];
        client.attempts += 1;
        let operation = &self.history[client.current.expect("an operation is in flight")];
        let ask = match operation.work {
            KvWork::Write(command) => Ask::Write(command),
            KvWork::Read(key, level) => Ask::Read(key, level),
        };
        out.request(id, self.nodes[client.target], MachineRequest { token: client.token, ask });
    }

    fn end<P: Protocol>(
        &mut self,
        now_ns: u64,
        id: ClientId,
        outcome: KvOutcome,
        random: &mut Random,
        out: &mut Out<P>,
    ) where
        P::Config: Clone,
    {
        let client = &mut self.clients[id.0 as usize];
        let index = client.current.take().expect("an operation is in flight");
        let operation = &mut self.history[index];
        operation.outcome = outcome;
        operation.returned_ns = (outcome != KvOutcome::Unknown).then_some(now_ns);
        if matches!(outcome, KvOutcome::Ok(_)) {
            let is_write = matches!(operation.work, KvWork::Write(_));
            client.served |= self.finishing && is_write && index >= self.begun_before;
        } else {
            client.target = random.index(self.nodes.len());
            if self.finishing && matches!(operation.work, KvWork::Read(..)) {
                client.reads_left += 1;
            }
        }
        let think_ns = random.below(self.workload.think_max_ns + 1);
        // Start strictly after the reply, or the two operations would count as concurrent.
        out.wake_at(now_ns + think_ns.max(1), id, 0);
    }

    /// Handles an attempt that had no effect: retries at `leader` or a random node, or fails after too many
    /// attempts.
    fn not_applied<P: Protocol>(
        &mut self,
        now_ns: u64,
        id: ClientId,
        leader: Option<NodeId>,
        random: &mut Random,
        out: &mut Out<P>,
    ) where
        P::Config: Clone,
    {
        let client = &mut self.clients[id.0 as usize];
        if client.attempts >= ATTEMPTS_LIMIT {
            return self.end(now_ns, id, KvOutcome::Failed, random, out);
        }
        let known = leader.and_then(|leader| self.nodes.iter().position(|node| *node == leader));
        let hurry = known.is_some_and(|known| known != client.target);
        client.target = known.unwrap_or_else(|| random.index(self.nodes.len()));
        let wait_ns = if hurry { 0 } else { random.between(1, 40) * MILLISECOND_NS };
        out.wake_at(now_ns + wait_ns, id, client.token | RETRY);
    }

    fn is_current(&self, client: ClientId, token: u64) -> bool {
        let client = &self.clients[client.0 as usize];
        client.current.is_some() && client.token == token
    }

    /// Returns the operations on one list or counter whose position in its order is known.
    fn place(&self, key: Key, list: Option<&[u64]>) -> Result<Vec<Placed>, Violation> {
        let positions: BTreeMap<u64, u64> =
            list.into_iter().flatten().enumerate().map(|(at, element)| (*element, at as u64 + 1)).collect();
        let mut placed = Vec::new();
        for op in &self.history {
            let found = match op.work {
                KvWork::Write(KvCommand::Append { key: of, element }) if of == key => {
                    place_append(op, &positions, element)?
                }
                KvWork::Write(KvCommand::Increment { key: of }) if of == key => match op.outcome {
                    KvOutcome::Ok(KvAnswer::Number(number)) => Some(number as u64),
                    _ => None,
                },
                KvWork::Read(of, level) if of == key => {
                    let seen = place_read(op, list)?;
                    // A stale read may reflect any earlier time, so only its content is checked.
                    if level == ReadLevel::Stale { None } else { seen }
                }
                _ => None,
            };
            if let Some(position) = found {
                placed.push(Placed {
                    position,
                    is_write: matches!(op.work, KvWork::Write(_)),
                    invoked_ns: op.invoked_ns,
                    returned_ns: op.returned_ns.unwrap_or(u64::MAX),
                    client: op.client,
                });
            }
        }
        Ok(placed)
    }

    fn check_counter(&self, key: Key, held: i64) -> Result<(), Violation> {
        let increments =
            self.history.iter().filter(|op| op.work == KvWork::Write(KvCommand::Increment { key }));
        let (mut least, mut most) = (0, 0);
        for op in increments {
            least += i64::from(matches!(op.outcome, KvOutcome::Ok(_)));
            most += i64::from(op.outcome != KvOutcome::Failed);
        }
        if held < least || held > most {
            let detail = format!("counter {key} holds {held}: {least} were acknowledged, {most} possible");
            return Err(Violation::new("acknowledged-is-kept", detail));
        }
        Ok(())
    }
}

/// Returns an append's position in the final list. An acknowledged append must be present, and a failed one
/// absent.
fn place_append(
    op: &KvOperation,
    positions: &BTreeMap<u64, u64>,
    element: u64,
) -> Result<Option<u64>, Violation> {
    let position = positions.get(&element).copied();
    match (op.outcome, position) {
        (KvOutcome::Ok(_), None) => {
            Err(Violation::new("acknowledged-is-kept", format!("{op:?} was acknowledged and is lost")))
        }
        (KvOutcome::Failed, Some(_)) => {
            Err(Violation::new("refused-is-not-applied", format!("{op:?} was refused but applied")))
        }
        (KvOutcome::Ok(KvAnswer::List { length, .. }), Some(position)) if length != position => {
            let detail = format!("{op:?} is at {position}");
            Err(Violation::new("linearizable", detail))
        }
        _ => Ok(position),
    }
}

/// Returns the position that a read observed. A list that was read must be a prefix of the final list.
fn place_read(op: &KvOperation, list: Option<&[u64]>) -> Result<Option<u64>, Violation> {
    match (op.outcome, list) {
        (KvOutcome::Ok(KvAnswer::Number(number)), _) => Ok(Some(number as u64)),
        (KvOutcome::Ok(KvAnswer::List { length, digest }), Some(elements)) => {
            let seen = elements.get(..length as usize);
            if seen.is_none_or(|seen| digest_of(seen) != digest) {
                let detail = format!("{op:?} read a list that is not a prefix of the final one");
                return Err(Violation::new("linearizable", detail));
            }
            Ok(Some(length))
        }
        (KvOutcome::Ok(answer), _) => {
            Err(Violation::new("linearizable", format!("{op:?} was answered {answer:?}")))
        }
        _ => Ok(None),
    }
}

impl<P: Protocol> Clients<ProtocolProcess<P, Kv>> for KvClients
where
    P::Config: Clone,
{
    fn len(&self) -> u32 {
        self.workload.clients
    }

    fn start(&mut self, nodes: &[NodeId], random: &mut Random, out: &mut Out<P>) {
        self.nodes = nodes.to_vec();
        for id in 0..self.workload.clients {
            self.clients[id as usize].target = random.index(nodes.len());
            out.wake_at(random.below(50 * MILLISECOND_NS), ClientId(id), 0);
        }
    }

    fn wake(&mut self, now_ns: u64, client: ClientId, token: u64, random: &mut Random, out: &mut Out<P>) {
        if token == 0 {
            if self.clients[client.0 as usize].current.is_none() {
                self.begin(now_ns, client, random, out);
            }
        } else if self.is_current(client, token & !(TIMEOUT | RETRY)) {
            if token & TIMEOUT != 0 {
                self.end(now_ns, client, KvOutcome::Unknown, random, out);
            } else {
                self.send(client, out);
            }
        }
    }

    fn reply(
        &mut self,
        now_ns: u64,
        client: ClientId,
        from: NodeId,
        reply: MachineReply<Kv>,
        random: &mut Random,
        out: &mut Out<P>,
    ) {
        if !self.is_current(client, reply.token) {
            return;
        }
        match reply.outcome {
            MachineOutcome::Done(answer) => self.end(now_ns, client, KvOutcome::Ok(answer), random, out),
            MachineOutcome::Uncertain => self.end(now_ns, client, KvOutcome::Unknown, random, out),
            MachineOutcome::Refused(Refusal::NotLeader { leader }) => {
                let leader = leader.filter(|leader| *leader != from);
                self.not_applied(now_ns, client, leader, random, out);
            }
            MachineOutcome::Refused(_) => self.end(now_ns, client, KvOutcome::Failed, random, out),
        }
    }

    fn refused(
        &mut self,
        now_ns: u64,
        client: ClientId,
        by: NodeId,
        request: MachineRequest<Kv>,
        random: &mut Random,
        out: &mut Out<P>,
    ) {
        assert!(self.nodes.contains(&by), "requests go to known nodes");
        if self.is_current(client, request.token) {
            self.not_applied(now_ns, client, None, random, out);
        }
    }

    fn liveness_begins(&mut self, now_ns: u64, _random: &mut Random, out: &mut Out<P>) {
        self.finishing = true;
        self.begun_before = self.history.len();
        // Short timeouts could keep a slow cluster overloaded forever. Liveness only requires serving patient
        // clients.
        self.workload.timeout_ns = self.workload.timeout_ns.max(3_000 * MILLISECOND_NS);
        let keys = self.workload.keys();
        for id in 0..self.workload.clients {
            self.clients[id as usize].reads_left = if id == 0 { keys } else { 0 };
            out.wake_at(now_ns, ClientId(id), 0);
        }
    }

    fn satisfied(&self) -> bool {
        self.finishing && self.clients.iter().all(|c| c.served && c.reads_left == 0 && c.current.is_none())
    }

    fn waiting_for(&self) -> String {
        let waiting = self.clients.iter().enumerate().filter(|(_, client)| !client.served);
        let waiting: Vec<String> = waiting
            .map(|(id, client)| format!("c{id} with {:?}", client.current.map(|at| self.history[at].work)))
            .collect();
        if waiting.is_empty() { "final reads".into() } else { waiting.join(", ") }
    }

    fn tally(&self) -> Tally {
        let mut tally = Tally::default();
        for operation in &self.history {
            match operation.outcome {
                KvOutcome::Ok(_) => tally.ok += 1,
                KvOutcome::Failed => tally.failed += 1,
                KvOutcome::Unknown => tally.unknown += 1,
            }
        }
        tally
    }

    fn judge(&self, processes: &[&ProtocolProcess<P, Kv>]) -> Result<(), Violation> {
        let Some(process) = processes.first() else {
            return Err(Violation::new("liveness", "no process is left"));
        };
        let machine = process.machine();
        for key in 0..self.workload.lists {
            let list = machine.list(key);
            let mut sorted = list.to_vec();
            sorted.sort_unstable();
            if let Some(twice) = sorted.windows(2).find(|pair| pair[0] == pair[1]) {
                let detail = format!("list {key} has element {} twice", twice[0]);
                return Err(Violation::new("applied-once", detail));
            }
            check_order(key, &mut self.place(key, Some(list))?)?;
        }
        for key in self.workload.lists..self.workload.lists + self.workload.counters {
            self.check_counter(key, machine.number(key))?;
            check_order(key, &mut self.place(key, None)?)?;
        }
        Ok(())
    }
}
