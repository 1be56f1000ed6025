//! The transactions and checks of scenario `transactions`, over the first three keyspaces. The bank must also sum to zero in each backup.

use std::collections::BTreeMap;

use keypact_node::Node;
use keypact_resp::Value;
use keypact_simulator::{Counters, SECOND_NS, Violation};

use crate::clients::{self, Answer, Workload, require};
use crate::cluster::swarm::stage::{Shared, Site, Stage, think_ns};
use crate::cluster::transactions::workload::{Order, Places, Transactions, connect_for, sum, total};

type Sites = [Site; 3];
type Client<'a> = clients::Client<'a, (Sites, Order)>;

const CLIENTS: usize = 3;
/// After the faults, each client commits a transaction over all lists, and then checks the total.
const FINAL_JOBS: u32 = 2;
/// A token lasts an hour, and some seeds skip more time than that. A client gives up a repeat after half of it.
const REPEAT_NS_MAX: u64 = 1_800 * SECOND_NS;

#[derive(Default)]
struct Progress {
    /// What the last reply calls for.
    next: Option<(Sites, Order)>,
    /// When the call with that reply was sent.
    sent_ns: u64,
    /// The final jobs that it has begun, and those that have succeeded.
    begun: u32,
    succeeded: u32,
}

impl Progress {
    fn is_finished(&self) -> bool {
        self.succeeded >= FINAL_JOBS
    }
}

pub(in crate::cluster::swarm) struct Bank {
    stage: Shared,
    /// A reset of any of the keyspaces begins a new history.
    histories: BTreeMap<Sites, Transactions>,
    clients: [Progress; CLIENTS],
}

fn places(stage: &Stage, sites: Sites) -> Places {
    let epochs = sites.map(|site| site.epoch.to_string()).join(".");
    let stems = sites.iter().flat_map(|site| {
        [0, 3].map(|position| format!("{}:k{position}-{epochs}", stage.keyspace(*site).prefix))
    });
    Places { stems: stems.collect(), has_bank: true, scratch: None }
}

impl Bank {
    pub(in crate::cluster::swarm) fn new(stage: Shared) -> Bank {
        Bank { stage, histories: BTreeMap::new(), clients: Default::default() }
    }
}

impl Workload for Bank {
    type Purpose = (Sites, Order);

    fn clients(&self) -> usize {
        CLIENTS
    }

    fn act(&mut self, client: &mut Client<'_>) {
        let stage = self.stage.borrow();
        let progress = &mut self.clients[client.index];
        let has_token = |(_, commands): &Order| commands.iter().any(|command| command.starts_with("ONCE"));
        progress
            .next
            .take_if(|(_, order)| has_token(order) && client.now_ns > progress.sent_ns + REPEAT_NS_MAX);
        let (sites, order) = progress.next.take().unwrap_or_else(|| {
            let sites = [0, 1, 2].map(|at| stage.site(at));
            let places = places(&stage, sites);
            let history = self.histories.entry(sites).or_default();
            // A final job that has failed is begun again.
            progress.begun = if client.is_healed() { progress.succeeded + 1 } else { progress.succeeded };
            let order = match progress.begun {
                0 => history.draw(&places, client.random),
                1 => history.touch_all(&places),
                _ => total(&places),
            };
            (sites, order)
        });
        connect_for(client, &order);
        let commands = order.1.clone();
        stage.call(client, 0, (sites, order), &commands, 0);
    }

    fn answered(
        &mut self,
        client: &mut Client<'_>,
        (sites, order): (Sites, Order),
        mut answer: Answer,
    ) -> Result<(), Violation> {
        let has_succeeded = self
            .stage
            .borrow()
            .screen_expecting(&sites, &mut answer, |error| error.message == "no such key")?;
        let progress = &mut self.clients[client.index];
        let history = self.histories.get_mut(&sites).expect("the order came from this history");
        let next_order = history.answered(order, &answer, client.random)?;
        progress.next = next_order.map(|order| (sites, order));
        progress.sent_ns = answer.sent_ns;
        if has_succeeded {
            progress.succeeded = progress.begun;
        }
        if matches!(answer.last(), Value::Error(_)) {
            // A new connection also ends a watch that no `EXEC` follows.
            client.disconnect();
        }
        Ok(())
    }

    fn pause_ns(&mut self, client: &mut Client<'_>) -> Option<u64> {
        think_ns(client, 200).filter(|_| !self.clients[client.index].is_finished())
    }

    fn unfinished(&self) -> Option<String> {
        let is_finished = self.clients.iter().all(Progress::is_finished);
        (!is_finished).then(|| "a transaction over all partitions".to_owned())
    }

    fn judge(&self, _: &[&Node]) -> Result<(), Violation> {
        let stage = &mut *self.stage.borrow_mut();
        let mut checked = 0;
        for (sites, history) in &self.histories {
            history.judge()?;
            let (_, commands) = total(&places(stage, *sites));
            // A snapshot answers the reads without their `MULTI` and `EXEC`.
            let reads = &commands[1..commands.len() - 1];
            for backup in &stage.backups {
                if !sites.iter().all(|site| backup.covers(*site)) {
                    continue;
                }
                let total: i64 = reads.iter().map(|command| sum(&backup.snapshot.read(0, command))).sum();
                require(total == 0, "constant-total", || {
                    format!("the backup of {:?} sums to {total}", backup.period_ns)
                })?;
                checked += 1;
            }
        }
        stage.counters.add("backup-total-checked", checked);
        Ok(())
    }

    fn count(&self, counters: &mut Counters) {
        for history in self.histories.values() {
            counters.merge(&history.counters);
        }
    }
}
