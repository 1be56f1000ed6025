//! Gives each client a [`Role`], and all roles the same [`Facts`].

use keypact_protocol::NodeId;
use keypact_simulator::{Counters, MILLISECOND_NS, Outage, Random, SECOND_NS, Violation};

use super::facts::Facts;
use crate::clients::{Answer, Client, Workload};

/// A connection is given up after waiting this long, or after the faults four times as long.
const TIMEOUT_NS: u64 = 1_500 * MILLISECOND_NS;

/// A pipeline to send.
#[derive(Debug, Default)]
pub(super) struct Call {
    pub(super) commands: Vec<String>,
    /// How long it may block.
    pub(super) block_ms: u64,
    /// It continues the previous call, on the same connection.
    pub(super) is_continuation: bool,
    /// Any node if `None`.
    pub(super) node: Option<NodeId>,
}

impl Call {
    pub(super) fn of(commands: Vec<String>) -> Call {
        Call { commands, ..Call::default() }
    }
}

/// What a client does.
pub(super) trait Role {
    /// `None` if it has nothing to send now.
    fn call(&mut self, facts: &mut Facts, now_ns: u64, random: &mut Random) -> Option<Call>;

    fn answered(&mut self, answer: &Answer, facts: &mut Facts, random: &mut Random) -> Result<(), Violation>;

    /// The longest pause before its next call.
    fn pause_max_ns(&self, facts: &Facts, random: &mut Random) -> u64;

    /// What it still has to do after the faults.
    fn unfinished(&self, facts: &Facts) -> Option<String>;

    fn count(&self, _: &mut Counters) {}
}

pub(crate) struct FeedWorkload {
    pub(super) facts: Facts,
    roles: Vec<Box<dyn Role>>,
    /// For each role, whether it had nothing to send at its last turn.
    is_idle: Vec<bool>,
}

impl FeedWorkload {
    pub(super) fn new(facts: Facts, roles: Vec<Box<dyn Role>>) -> FeedWorkload {
        FeedWorkload { facts, is_idle: vec![false; roles.len()], roles }
    }
}

impl Workload for FeedWorkload {
    type Purpose = ();

    fn clients(&self) -> usize {
        self.roles.len()
    }

    fn act(&mut self, client: &mut Client<'_, ()>) {
        let role = &mut self.roles[client.index];
        let call = role.call(&mut self.facts, client.now_ns, client.random);
        self.is_idle[client.index] = call.is_none();
        let Some(call) = call else { return };
        match call.node {
            Some(node) if client.node() != Some(node) => client.connect(node),
            Some(_) => {}
            None => {
                let move_ppm = if call.is_continuation { 0 } else { 200_000 };
                client.connect_anywhere(move_ppm);
            }
        }
        let timeout_ns = if self.facts.is_healed { 4 * TIMEOUT_NS } else { TIMEOUT_NS };
        client.call((), &call.commands, call.block_ms * MILLISECOND_NS + timeout_ns);
    }

    fn answered(&mut self, client: &mut Client<'_, ()>, (): (), answer: Answer) -> Result<(), Violation> {
        let was_isolating = self.facts.isolation.is_some();
        self.roles[client.index].answered(&answer, &mut self.facts, client.random)?;
        if let Some((node, period)) = self.facts.isolation.as_ref().filter(|_| !was_isolating) {
            client.controls.outage_at(period.start, Outage::CutOff, vec![*node], period.end - period.start);
        }
        if answer.error().is_some() {
            // A new connection also ends a watch that no `EXEC` follows.
            client.disconnect();
        }
        Ok(())
    }

    fn pause_ns(&mut self, client: &mut Client<'_, ()>) -> Option<u64> {
        let role = &self.roles[client.index];
        let pause_max_ns = if self.is_idle[client.index] {
            SECOND_NS / 20
        } else {
            role.pause_max_ns(&self.facts, client.random)
        };
        Some(client.random.between(1, pause_max_ns))
    }

    fn heal(&mut self, _: u64) {
        self.facts.is_healed = true;
    }

    fn unfinished(&self) -> Option<String> {
        let work =
            self.roles.iter().enumerate().filter_map(|(index, role)| {
                Some(format!("client {index}: {}", role.unfinished(&self.facts)?))
            });
        work.reduce(|all, each| format!("{all}; {each}"))
    }

    fn count(&self, counters: &mut Counters) {
        counters.merge(&self.facts.counters);
        counters.merge(&self.facts.bank.counters);
        self.roles.iter().for_each(|role| role.count(counters));
    }
}
