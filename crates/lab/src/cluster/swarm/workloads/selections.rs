//! Scripts that call `SELECT`. One kind increments a pair of counters in two databases, and another only a counter in the second.
//!
//! | property | must hold |
//! |---|---|
//! | `script-is-atomic` | the counters of a pair are always equal |
//! | `script-runs-once` | a counter has every increment that was acknowledged before the call, and none that was not sent |
//! | `script-keeps-to-database` | the connection stays in its database, which never has the second one's keys |
//! | `liveness` | finally a script reads both counters of a pair |

use std::collections::BTreeMap;

use keypact_resp::Value;
use keypact_simulator::Violation;

use crate::clients::{self, Answer, Workload, require, unexpected};
use crate::cluster::history::items;
use crate::cluster::swarm::stage::{Class, Shared, Site, Stage, think_ns};
use crate::cluster::transactions::workload::multi;

/// A site in database 0, and one in another.
type Sites = [Site; 2];
type Client<'a> = clients::Client<'a, Step>;

/// Each takes a key of database 0, a key of the other database, and that database's number. It returns what it has counted.
const INCREMENT_PAIR: &str = "redis.call('INCR',KEYS[1]);redis.call('SELECT',ARGV[1]);b=redis.call('INCR',KEYS[2]);\
                              redis.call('SELECT',0);return{redis.call('GET',KEYS[1])+0,b}";
const READ_PAIR: &str = "b=redis.call('GET',KEYS[1]);redis.call('SELECT',ARGV[1]);return{(b)and(b+0)or(0),(redis.call('GET',KEYS[2])or(0))+0}";
const INCREMENT_ONE: &str = "redis.call('SELECT',ARGV[1]);return{redis.call('INCR',KEYS[2])}";

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Counter {
    Pair,
    /// It has only the key in the second database.
    Single,
}

#[derive(Clone, Copy, Default, Debug)]
struct Bounds {
    acknowledged: i64,
    sent: i64,
}

#[derive(Debug)]
pub(in crate::cluster::swarm) struct Step {
    sites: Sites,
    counter: Counter,
    is_write: bool,
    is_transaction: bool,
    /// The least that it may count.
    lowest: i64,
}

pub(in crate::cluster::swarm) struct Selections {
    stage: Shared,
    bounds: BTreeMap<(Sites, Counter), Bounds>,
    is_finished: bool,
}

impl Selections {
    /// `None` if the seed has only one database.
    pub(in crate::cluster::swarm) fn new(stage: Shared) -> Option<Selections> {
        let has_databases = stage.borrow().keyspaces.iter().any(|keyspace| keyspace.is_swapped());
        has_databases.then(|| Selections { stage, bounds: BTreeMap::new(), is_finished: false })
    }
}

impl Step {
    /// The script's call, followed by a read of its second key in the connection's own database.
    fn commands(&self, token: Option<u64>, stage: &Stage) -> Vec<String> {
        let [first, second] = self.sites;
        let tag = format!(
            "selected-{:?}-{}.{}-{}.{}",
            self.counter, first.at, first.epoch, second.at, second.epoch
        );
        let [own_key, other_key] = self.sites.map(|site| stage.stem(site, 1, &tag));
        let (name, script) = match (self.counter, self.is_write) {
            (Counter::Pair, true) => ("EVAL", INCREMENT_PAIR),
            (Counter::Pair, false) => ("EVAL_RO", READ_PAIR),
            (Counter::Single, _) => ("EVAL", INCREMENT_ONE),
        };
        // A command's words are separated by spaces, so the variable `b` is a parameter instead of a local.
        let call = format!(
            "{name} return(function(b){script};end)() 2 {own_key} {other_key} {}",
            stage.keyspace(second).database
        );
        let parts: Vec<String> =
            token.map(|token| format!("ONCE {token:x}")).into_iter().chain([call]).collect();
        let mut commands = if self.is_transaction { multi(parts) } else { vec![parts.join(" ")] };
        commands.push(format!("GET {other_key}"));
        commands
    }

    /// The numbers that the script has returned.
    fn counts(&self, reply: &Value) -> Option<Vec<i64>> {
        let mut numbers = items(reply)?.to_vec();
        if self.is_transaction {
            numbers = items(numbers.last()?)?.to_vec();
        }
        numbers.iter().map(|it| if let Value::Integer(count) = it { Some(*count) } else { None }).collect()
    }
}

impl Workload for Selections {
    type Purpose = Step;

    fn clients(&self) -> usize {
        2
    }

    fn act(&mut self, client: &mut Client<'_>) {
        let stage = self.stage.borrow();
        let own = stage.pick(|it| it.database == 0 && it.class == Class::Linearizable, client.random);
        let other = stage.pick(|keyspace| keyspace.is_swapped(), client.random);
        let sites = [own, other].map(|at| stage.site(at.expect("the seed has such keyspaces")));
        let is_single = !client.is_healed() && client.random.chance(400_000);
        let counter = if is_single { Counter::Single } else { Counter::Pair };
        let is_write = is_single || (!client.is_healed() && client.random.chance(700_000));
        let bounds = self.bounds.entry((sites, counter)).or_default();
        bounds.sent += i64::from(is_write);
        let lowest = bounds.acknowledged + i64::from(is_write);
        let step = Step { sites, counter, is_write, is_transaction: client.random.chance(300_000), lowest };
        let token = (is_write && client.random.chance(250_000)).then(|| client.random.bits());
        let commands = step.commands(token, &stage);
        client.connect_anywhere(100_000);
        stage.call(client, 0, step, &commands, 0);
    }

    fn answered(&mut self, client: &mut Client<'_>, step: Step, mut answer: Answer) -> Result<(), Violation> {
        let stage = &mut *self.stage.borrow_mut();
        // The key that is read last belongs to `default`.
        let sites = [step.sites[0], step.sites[1], stage.site(0)];
        stage.screen(&sites, &mut answer)?;
        let [.., reply, in_own_database] = &answer.replies[..] else { return Ok(()) };
        let is_absent = matches!(in_own_database, Value::Null | Value::Error(_));
        require(is_absent, "script-keeps-to-database", || format!("{step:?} has left {in_own_database:?}"))?;
        if matches!(reply, Value::Error(_)) {
            return Ok(());
        }
        let counts =
            step.counts(reply).filter(|counts| !counts.is_empty()).ok_or_else(|| unexpected(reply))?;
        let count = counts[0];
        let bounds =
            self.bounds.get_mut(&(step.sites, step.counter)).expect("the step came from these bounds");
        let describe = || format!("{step:?} has counted {counts:?} with {bounds:?}");
        require(counts.iter().all(|other| *other == count), "script-is-atomic", describe)?;
        require((step.lowest..=bounds.sent).contains(&count), "script-runs-once", describe)?;
        bounds.acknowledged = bounds.acknowledged.max(count);
        stage.counters.add("selected-database-checked", 1);
        self.is_finished |= client.is_healed() && !step.is_write;
        Ok(())
    }

    fn pause_ns(&mut self, client: &mut Client<'_>) -> Option<u64> {
        think_ns(client, 300).filter(|_| !self.is_finished)
    }

    fn unfinished(&self) -> Option<String> {
        (!self.is_finished).then(|| "a script that reads two databases".to_owned())
    }
}
