//! The clients of preset `transactions`. Client 0 is the administrator.
//!
//! After the faults, each client must commit a transaction over all partitions and check the total. Then nothing may be in doubt.

use keypact_node::Node;
use keypact_resp::Value;
use keypact_simulator::{Counters, MILLISECOND_NS, Random, SECOND_NS, Violation};

use super::workload::{Order, Places, SCRATCH, Transactions, connect_for, total};
use crate::clients::{self, Answer, Workload};
use crate::cluster::admin::{Admin, Task, unfinished};
use crate::cluster::history::items;
use crate::cluster::keyspace::{Keyspace, KeyspacePhase};

type Client<'a> = clients::Client<'a, Awaited>;

const ADMIN: usize = 0;
/// Sends commands back to back while another client commits.
const PROBER: usize = 1;
/// A connection is given up after waiting this long, or after the faults twice as long.
const TIMEOUT_NS: u64 = 2 * SECOND_NS;
const FINAL_JOBS: u32 = 2;

#[derive(Clone, Copy, Debug)]
pub(in crate::cluster) struct Pace {
    pub(in crate::cluster) clients: u32,
    /// The longest pause between two transactions.
    pub(in crate::cluster) think_max_ns: u64,
    /// All clients end their pauses at about the same moments.
    pub(in crate::cluster) is_in_step: bool,
    /// The longest pause between two changes by the administrator.
    pub(in crate::cluster) admin_max_ns: u64,
}

#[derive(Debug)]
pub(crate) struct Awaited(Kind);

#[derive(Debug)]
enum Kind {
    Order(Order),
    FinalOrder(Order),
    Task(Task),
    Doubts,
}

#[derive(Debug, Default)]
struct Progress {
    /// What the last reply calls for.
    next: Option<Order>,
    final_jobs: u32,
}

#[derive(Debug)]
pub(crate) struct TransactionWorkload {
    pace: Pace,
    admin: Admin,
    keyspaces: Vec<Keyspace>,
    clients: Vec<Progress>,
    transactions: Transactions,
    is_healed: bool,
    is_audited: bool,
}

impl TransactionWorkload {
    pub(in crate::cluster) fn new(pace: Pace, admin: Admin, keyspaces: Vec<Keyspace>) -> TransactionWorkload {
        TransactionWorkload {
            pace,
            admin,
            keyspaces,
            clients: (0..=pace.clients).map(|_| Progress::default()).collect(),
            transactions: Transactions::default(),
            is_healed: false,
            is_audited: false,
        }
    }

    fn are_clients_finished(&self) -> bool {
        self.clients[1..].iter().all(|client| client.final_jobs == FINAL_JOBS)
    }

    fn administer(&mut self, now_ns: u64, random: &mut Random) -> (Kind, Vec<String>) {
        let mut next = unfinished(&self.keyspaces);
        if next.is_none() && !self.is_healed && random.chance(800_000) {
            next = self.admin.draw(&mut self.keyspaces, now_ns, random);
            self.admin.wanted.clear();
        }
        if let Some((Task::Drop(at @ ..SCRATCH), _)) = next {
            // Only the scratch keyspace may go.
            self.keyspaces[at].state = KeyspacePhase::Active;
            self.keyspaces[SCRATCH].state = KeyspacePhase::Dropping;
            next = unfinished(&self.keyspaces);
        }
        match next {
            Some((task, command)) => (Kind::Task(task), vec![command]),
            None => (Kind::Doubts, vec!["TXN LIST".to_owned()]),
        }
    }

    fn next_order(&mut self, client: &mut Client<'_>) -> Option<(Kind, Vec<String>)> {
        let progress = &mut self.clients[client.index];
        let places = &Places::of(&self.keyspaces);
        let mut kind: fn(Order) -> Kind = Kind::Order;
        let order = if let Some(order) = progress.next.take() {
            order
        } else if client.index == PROBER && self.transactions.is_probing() {
            self.transactions.probe()
        } else if !self.is_healed {
            self.transactions.draw(places, client.random)
        } else if unfinished(&self.keyspaces).is_some() {
            return None;
        } else {
            kind = Kind::FinalOrder;
            match progress.final_jobs {
                0 => self.transactions.touch_all(places),
                1 => total(places),
                _ => return None,
            }
        };
        connect_for(client, &order);
        let commands = order.1.clone();
        Some((kind(order), commands))
    }
}

impl Workload for TransactionWorkload {
    type Purpose = Awaited;

    fn clients(&self) -> usize {
        self.clients.len()
    }

    fn act(&mut self, client: &mut Client<'_>) {
        let was_probing = self.transactions.is_probing();
        let next = if client.index == ADMIN {
            client.connect_anywhere(200_000);
            Some(self.administer(client.now_ns, client.random))
        } else {
            self.next_order(client)
        };
        if let Some((kind, commands)) = next {
            let patience = if self.is_healed { 2 } else { 1 };
            client.call(Awaited(kind), &commands, patience * self.admin.timeout_ns(TIMEOUT_NS));
        }
        if self.transactions.is_probing() && !was_probing {
            let start_ns = client.now_ns + client.random.between(1, 1_000);
            client.wake(PROBER, start_ns);
        }
    }

    fn answered(
        &mut self,
        client: &mut Client<'_>,
        awaited: Awaited,
        answer: Answer,
    ) -> Result<(), Violation> {
        let reply = answer.last();
        let is_quiet = self.are_clients_finished();
        let progress = &mut self.clients[client.index];
        match awaited.0 {
            Kind::Order(order) => {
                progress.next = self.transactions.answered(order, &answer, client.random)?
            }
            Kind::FinalOrder(order) => {
                self.transactions.answered(order, &answer, client.random)?;
                progress.final_jobs += u32::from(items(reply).is_some());
            }
            Kind::Task(task) => self.admin.answered(task, reply, &mut self.keyspaces, client.now_ns),
            Kind::Doubts => {
                self.admin.counters.add("listed-in-doubt", items(reply).map_or(0, |rows| rows.len() as u64));
                self.is_audited |= is_quiet && items(reply).is_some_and(<[Value]>::is_empty);
            }
        }
        if matches!(reply, Value::Error(_)) {
            // A new connection also ends a watch that no `EXEC` follows.
            client.disconnect();
        }
        Ok(())
    }

    fn pause_ns(&mut self, client: &mut Client<'_>) -> Option<u64> {
        let Pace { think_max_ns, admin_max_ns, is_in_step, .. } = self.pace;
        let pause_max_ns = match client.index {
            ADMIN if !self.is_healed && unfinished(&self.keyspaces).is_none() => admin_max_ns,
            ADMIN => 20 * MILLISECOND_NS,
            PROBER if self.transactions.is_probing() => 1_000,
            // Back-to-back requests show what real-time order forbids.
            _ => client.random.pick(&[1_000, think_max_ns, think_max_ns]),
        };
        Some(if is_in_step && client.index != ADMIN && pause_max_ns == think_max_ns {
            pause_max_ns - client.now_ns % pause_max_ns + client.random.below(5 * MILLISECOND_NS)
        } else {
            client.random.between(1, pause_max_ns)
        })
    }

    fn heal(&mut self, _: u64) {
        self.is_healed = true;
    }

    fn unfinished(&self) -> Option<String> {
        (!self.is_audited).then(|| match unfinished(&self.keyspaces) {
            Some((_, command)) => command,
            None if self.are_clients_finished() => "an empty TXN LIST".to_owned(),
            None => "a transaction over all partitions".to_owned(),
        })
    }

    fn judge(&self, _: &[&Node]) -> Result<(), Violation> {
        self.transactions.judge()
    }

    fn count(&self, counters: &mut Counters) {
        counters.merge(&self.admin.counters);
        counters.merge(&self.transactions.counters);
    }
}
