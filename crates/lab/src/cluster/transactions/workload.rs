//! What the clients ask for, and how the replies are judged.
//!
//! | workload | must hold |
//! |---|---|
//! | lists: appends and reads, in `MULTI`, in scripts, by `MGET`, and alone | the checker finds the history strictly serializable |
//! | the same under `ONCE`, repeated at any node | each element is appended once, and a repeat gets the first reply |
//! | bank: transfers by increments, under `WATCH`, and by `LMOVE` | every read of all accounts sums to zero |

use keypact_checker::list_append::{ListOutcome, ListTransaction, MicroOperation, check_list};
use keypact_checker::{Moment, Value as Element};
use keypact_resp::Value;
use keypact_simulator::{Counters, Random, Violation};

use crate::clients::{Answer, Client};
use crate::cluster::history::{SCRIPT, items};
use crate::cluster::keyspace::{Keyspace, KeyspacePhase};

/// The index of the keyspace that may be dropped. Transactions write to it, but it is not judged.
pub(in crate::cluster) const SCRATCH: usize = 3;
/// Lists are replaced after this many transactions, which keeps them short.
const TRANSACTIONS_PER_GENERATION: usize = 64;
const TRIES_MAX: u32 = 4;
const PROBES_MAX: usize = 16;

#[derive(Debug)]
pub(in crate::cluster) enum Job {
    /// `index` is its place in the history. `tries` is 0 without a token.
    List {
        index: usize,
        tries: u32,
        first_reply: Option<Value>,
    },
    /// With the counter of its successes.
    Transfer(&'static str),
    /// The reads of a transfer under `WATCH`.
    Watch([String; 2]),
    Total,
}

/// One step of a transaction over lists, with its key.
#[derive(Clone)]
enum Access {
    Read(String),
    Append(String),
}

/// A job and its pipeline.
pub(in crate::cluster) type Order = (Job, Vec<String>);

/// Connects for an order. A transfer under `WATCH` stays on its connection, and any other may move to another node.
pub(in crate::cluster) fn connect_for<T>(client: &mut Client<'_, T>, (job, _): &Order) {
    let is_watching = matches!(job, Job::Transfer("watch-committed"));
    client.connect_anywhere(if is_watching { 0 } else { 200_000 });
}

#[derive(Debug, Default)]
pub(in crate::cluster) struct Transactions {
    history: Vec<ListTransaction>,
    /// The index of the transaction whose keys are being probed.
    probed: usize,
    probes_left: usize,
    events: u64,
    elements: i64,
    pub(in crate::cluster) counters: Counters,
}

/// Where transactions find their keys.
#[derive(Debug)]
pub(in crate::cluster) struct Places {
    /// The beginnings of keys. Each keyspace has two, on different sides of any split.
    pub(in crate::cluster) stems: Vec<String>,
    /// Whether the stems are final. A total must cover every account that a concurrent transfer can use.
    pub(in crate::cluster) has_bank: bool,
    /// A key that transfers also write, and that is not judged.
    pub(in crate::cluster) scratch: Option<String>,
}

impl Places {
    /// The active keyspaces, and the scratch keyspace if `keyspaces` includes that.
    pub(in crate::cluster) fn of(keyspaces: &[Keyspace]) -> Places {
        let active =
            || keyspaces[..SCRATCH].iter().filter(|keyspace| keyspace.state == KeyspacePhase::Active);
        let scratch = keyspaces
            .get(SCRATCH)
            .filter(|each| !matches!(each.state, KeyspacePhase::Planned | KeyspacePhase::Creating));
        Places {
            stems: active()
                .flat_map(|keyspace| [0, 3].map(|key| format!("{}:k{key}", keyspace.name)))
                .collect(),
            has_bank: active().count() == SCRATCH,
            scratch: scratch.map(|keyspace| format!("{}:k0", keyspace.name)),
        }
    }

    fn keys(&self, suffix: &str) -> Vec<String> {
        self.stems.iter().map(|stem| format!("{stem}{suffix}")).collect()
    }
}

fn two(mut keys: Vec<String>, random: &mut Random) -> [String; 2] {
    [(); 2].map(|()| keys.swap_remove(random.index(keys.len())))
}

pub(in crate::cluster) fn multi(commands: impl IntoIterator<Item = String>) -> Vec<String> {
    ["MULTI".to_owned()].into_iter().chain(commands).chain(["EXEC".to_owned()]).collect()
}

fn numbers(reply: &Value) -> Vec<i64> {
    let text = String::from_utf8_lossy(reply.as_bytes().unwrap_or_default());
    text.split_terminator(',').map(|number| number.parse().unwrap_or(i64::MIN)).collect()
}

/// Adds up all numbers in a reply.
pub(in crate::cluster) fn sum(reply: &Value) -> i64 {
    match reply {
        Value::Integer(number) => *number,
        Value::Array(items) => items.iter().map(sum).sum(),
        other => numbers(other).iter().sum(),
    }
}

/// Reads every account and queue.
pub(in crate::cluster) fn total(places: &Places) -> Order {
    let queues = places.keys("q").into_iter().map(|key| format!("LLEN {key}"));
    (Job::Total, multi(queues.chain([format!("MGET {}", places.keys("a").join(" "))])))
}

/// Moves money among the accounts and queues.
pub(in crate::cluster) fn draw_transfer(places: &Places, random: &mut Random) -> Order {
    let [from, to] = two(places.keys("a"), random);
    let [source, target] = two(places.keys("q"), random);
    let transfer = Job::Transfer("transfer-committed");
    let shift = format!("LMOVE {source} {target} LEFT RIGHT");
    match random.below(6) {
        0 | 1 => {
            let mut commands = vec![format!("DECRBY {from} 5"), format!("INCRBY {to} 5")];
            if let Some(key) = &places.scratch {
                commands.extend([format!("INCR {key}"), format!("PEXPIRE {key} {}", random.between(1, 200))]);
            }
            (transfer, multi(commands))
        }
        2 => (transfer, multi([format!("DECR {from}"), format!("RPUSH {source} coin"), shift])),
        3 => (
            transfer,
            vec![if random.chance(500_000) { shift } else { format!("RENAMENX {source} {target}") }],
        ),
        _ => {
            let commands =
                vec!["UNWATCH".to_owned(), format!("WATCH {from} {to}"), format!("MGET {from} {to}")];
            (Job::Watch([from, to]), commands)
        }
    }
}

impl Transactions {
    fn moment(&mut self) -> Moment {
        self.events += 1;
        Moment { position: self.events, time_ns: None, line: 0 }
    }

    pub(in crate::cluster) fn draw(&mut self, places: &Places, random: &mut Random) -> Order {
        match random.below(16) {
            0..=5 if places.has_bank => draw_transfer(places, random),
            6 if places.has_bank => total(places),
            _ => self.draw_list(places, random),
        }
    }

    fn lists(&self, places: &Places) -> Vec<String> {
        places.keys(&format!("l{}", self.history.len() / TRANSACTIONS_PER_GENERATION))
    }

    fn draw_list(&mut self, places: &Places, random: &mut Random) -> Order {
        let lists = self.lists(places);
        if random.chance(150_000) {
            let (job, _) = self.begin(lists.iter().cloned().map(Access::Read).collect(), 0);
            return (job, vec![format!("MGET {}", lists.join(" "))]);
        }
        let count = random.pick(&[1, 1, 2, 3, 4]);
        let mut accesses = Vec::new();
        for _ in 0..count {
            let key = &lists[random.index(lists.len())];
            let appends = random.chance(550_000);
            accesses.push(if appends { Access::Append(key.clone()) } else { Access::Read(key.clone()) });
        }
        let (Access::Read(first_key) | Access::Append(first_key)) = accesses[0].clone();
        let has_token = count > 1 && random.chance(400_000);
        let (job, mut commands) = self.begin(accesses, has_token.into());
        if random.chance(100_000) {
            commands[0] = format!("EVAL {SCRIPT} 1 {first_key} {}", commands[0]);
        }
        if count > 1 && !self.is_probing() && random.chance(500_000) {
            self.probed = self.history.len() - 1;
            self.probes_left = PROBES_MAX;
        }
        let token = has_token.then(|| format!("ONCE {}-{}", places.stems[0], self.history.len()));
        (job, if count == 1 { commands } else { multi(token.into_iter().chain(commands)) })
    }

    pub(super) fn is_probing(&self) -> bool {
        self.probes_left > 0 && self.history[self.probed].returned.is_none()
    }

    /// A plain command against a running transaction: reads a key that it writes, or writes one that it reads.
    pub(super) fn probe(&mut self) -> Order {
        self.probes_left -= 1;
        let operations = &self.history[self.probed].operations;
        let wanted = match &operations[self.probes_left % operations.len()] {
            MicroOperation::Append { key, .. } => Access::Read(key.to_string()),
            MicroOperation::Read { key, .. } => Access::Append(key.to_string()),
        };
        self.begin(vec![wanted], 0)
    }

    /// Appends to every current list, and reads all lists that were ever used.
    pub(in crate::cluster) fn touch_all(&mut self, places: &Places) -> Order {
        let generations = 0..=self.history.len() / TRANSACTIONS_PER_GENERATION;
        let reads =
            generations.flat_map(|generation| places.keys(&format!("l{generation}"))).map(Access::Read);
        let appends = self.lists(places).into_iter().map(Access::Append);
        let (job, commands) = self.begin(appends.chain(reads).collect(), 0);
        (job, multi(commands))
    }

    /// Records a transaction as invoked.
    fn begin(&mut self, accesses: Vec<Access>, tries: u32) -> Order {
        let mut commands = Vec::new();
        let mut operations = Vec::new();
        for access in accesses {
            self.elements += 1;
            match access {
                Access::Append(key) => {
                    commands.push(format!("APPEND {key} {},", self.elements));
                    let element = Element::Integer(self.elements);
                    operations.push(MicroOperation::Append { key: key.into(), element });
                }
                Access::Read(key) => {
                    commands.push(format!("GET {key}"));
                    operations.push(MicroOperation::Read { key: key.into(), list: None });
                }
            }
        }
        let index = self.history.len();
        self.counters.add(crate::clients::HISTORY_CHECKED, self.history.is_empty().into());
        let invoked = self.moment();
        self.history.push(ListTransaction {
            process: index as u64,
            operations,
            outcome: ListOutcome::Unknown,
            invoked,
            returned: None,
        });
        (Job::List { index, tries, first_reply: None }, commands)
    }

    /// Takes the answer to a pipeline. Returns the order that continues the job.
    pub(in crate::cluster) fn answered(
        &mut self,
        (job, commands): Order,
        answer: &Answer,
        random: &mut Random,
    ) -> Result<Option<Order>, Violation> {
        let reply = answer.last();
        let require = |holds, property| {
            crate::clients::require(holds, property, || {
                format!("unexpected reply to {commands:?}: {reply:?}")
            })
        };
        // RESP3 has only one null.
        let has_watch_failed = reply.is_null() && commands.last().is_some_and(|command| command == "EXEC");
        let (outcome, is_expected) = match reply {
            Value::Error(error) if error.code == "UNCERTAIN" => (ListOutcome::Unknown, true),
            Value::Error(error) => {
                let is_refusal = matches!(&*error.code, "TRYAGAIN" | "CLUSTERDOWN");
                let lacks_source = commands[0].starts_with("RENAMENX") && error.message == "no such key";
                (ListOutcome::Aborted, is_refusal || lacks_source)
            }
            _ if has_watch_failed => (ListOutcome::Aborted, true),
            Value::Array(items) => {
                (ListOutcome::Committed, !items.iter().any(|item| matches!(item, Value::Error(_))))
            }
            _ => (ListOutcome::Committed, true),
        };
        require(is_expected, "expected-reply")?;
        match (job, outcome) {
            (Job::List { first_reply: Some(first), .. }, ListOutcome::Committed) => {
                require(first == *reply, "same-reply")?;
                self.counters.add("token-repeated", 1);
            }
            (Job::List { index, tries, first_reply: None }, ListOutcome::Committed) => {
                self.commit(index, reply);
                self.counters.add("token-resolved-doubt", u64::from(tries > 1));
                let repeat = Job::List { index, tries, first_reply: Some(reply.clone()) };
                return Ok((tries > 0 && random.chance(300_000)).then_some((repeat, commands)));
            }
            (Job::List { index, tries: 0 | 1, first_reply: None }, ListOutcome::Aborted) => {
                self.history[index].outcome = outcome;
                self.history[index].returned = Some(self.moment());
            }
            (Job::List { index, tries: tries @ 1..TRIES_MAX, first_reply: None }, _) => {
                return Ok(Some((Job::List { index, tries: tries + 1, first_reply: None }, commands)));
            }
            (Job::Transfer(counter), ListOutcome::Committed) => self.counters.add(counter, 1),
            (Job::Transfer(_), _) => self.counters.add("watch-aborted", has_watch_failed.into()),
            // The watch ends with a connection that has failed.
            (Job::Watch(keys), ListOutcome::Committed) if !answer.is_broken => {
                let writes = keys
                    .iter()
                    .zip(items(reply).unwrap_or_default())
                    .zip([-3, 3])
                    .map(|((key, balance), change)| format!("SET {key} {}", sum(balance) + change));
                return Ok(Some((Job::Transfer("watch-committed"), multi(writes))));
            }
            (Job::Total, ListOutcome::Committed) => {
                require(sum(reply) == 0, "constant-total")?;
                self.counters.add("total-checked", 1);
            }
            _ => {}
        }
        Ok(None)
    }

    fn commit(&mut self, index: usize, reply: &Value) {
        let returned = Some(self.moment());
        let transaction = &mut self.history[index];
        transaction.outcome = ListOutcome::Committed;
        transaction.returned = returned;
        // From the end, since a token has a reply too.
        let replies = items(reply).unwrap_or(std::slice::from_ref(reply));
        for (operation, reply) in transaction.operations.iter_mut().rev().zip(replies.iter().rev()) {
            if let MicroOperation::Read { list, .. } = operation {
                *list = Some(numbers(reply).into_iter().map(Element::Integer).collect());
            }
        }
        self.counters.add("list-committed", 1);
    }

    pub(in crate::cluster) fn judge(&self) -> Result<(), Violation> {
        let checked = check_list(&self.history).expect("the workload appends each element only once");
        checked.anomalies.first().map_or(Ok(()), |anomaly| {
            Err(Violation::new("strictly-serializable", format!("{}: {}", anomaly.name, anomaly.text)))
        })
    }
}
