//! Answers the console's requests on the node's thread.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use keypact_data::Command;
use keypact_front::access::login::Certainty;
use keypact_front::dispatch::Front;
use keypact_front::figures::feeds::FeedFigures;
use keypact_front::monitoring::Overview;
use keypact_front::monitoring::gather::{self, Gathered};
use keypact_front::monitoring::reports::Question;
use keypact_front::profile::{self, Asker};
use keypact_front::users::Account;
use keypact_node::SessionId;
use keypact_node::internal::IndexName;
use keypact_node::internal::health::Health;
use keypact_resp::Value;
use tokio::sync::oneshot;

use crate::sessions::{Batch, Sessions};

pub enum Request {
    /// Each node's history after the given sequence number.
    Cluster(BTreeMap<u64, u64>, Arc<Account>, oneshot::Sender<Overview>),
    Health(Arc<Account>, oneshot::Sender<Health>),
    /// Whether the node's users may deny a login now.
    Certainty(oneshot::Sender<Certainty>),
    /// A request had credentials for this user, and they were not accepted.
    FailedLogin(Vec<u8>),
    Feeds(oneshot::Sender<FeedFigures>),
    Run(Batch, oneshot::Sender<Vec<Value>>),
    /// `OK` if the user may run the command, which does not run.
    Admit(Arc<Account>, Command, oneshot::Sender<Value>),
    Gather(Question, oneshot::Sender<Gathered>),
    /// `KEYSPACE PROFILE`, with the user whose key patterns apply.
    Profile(Command, Arc<Account>, oneshot::Sender<Value>),
    /// The indexes and aliases of the databases in which this user may run `FT._LIST`.
    Indexes(Arc<Account>, oneshot::Sender<Value>),
}

/// The console's sessions at the node. Clones share them, because the node's replies arrive through the driver.
#[derive(Clone)]
pub struct Backend {
    sessions: Rc<RefCell<Sessions>>,
}

impl Backend {
    pub fn new(wall_ms: u64) -> Backend {
        // The ids must exceed those of this node's previous process.
        Backend { sessions: Rc::new(RefCell::new(Sessions::starting_at(wall_ms << 10))) }
    }

    /// Takes the node's reply in one of the sessions.
    pub fn reply(&self, session: SessionId, seq: u64, value: Value) {
        self.sessions.borrow_mut().reply(session, seq, value);
    }

    /// Closes the sessions that are answered, or whose browser has left.
    pub fn close_finished(&self, front: &mut Front) {
        self.sessions.borrow_mut().close_finished(&mut front.host.inbox);
    }

    /// Answers a request, or starts to. A batch must follow.
    pub fn answer(&self, front: &mut Front, request: Request) {
        let host = &mut front.host;
        // A send fails if the browser has left.
        match request {
            Request::Health(viewer, answer) => _ = answer.send(front.health(&*viewer)),
            Request::Certainty(answer) => _ = answer.send(front.access.certainty(&host.node)),
            Request::FailedLogin(name) => front.access.log_failed_http_login(host, &name),
            Request::Feeds(answer) => _ = answer.send(FeedFigures::of(&host.node)),
            Request::Cluster(cursors, viewer, answer) => {
                _ = answer.send(front.monitoring.overview(host, &cursors, &*viewer))
            }
            Request::Run(batch, answer) => {
                self.sessions.borrow_mut().submit(batch, answer, &host.node, &front.access, &mut host.inbox);
            }
            Request::Admit(account, command, answer) => {
                let verdict = front.access.admit_console(&host.node, &account, 0, &command);
                _ = answer.send(verdict.map_or_else(Value::Error, |()| Value::ok()));
            }
            Request::Indexes(account, answer) => _ = answer.send(list_indexes(front, &account)),
            Request::Gather(question, answer) => {
                let answer = Box::new(|reports| _ = answer.send(reports));
                gather::start(host, &mut front.monitoring, &question, answer);
            }
            Request::Profile(command, account, answer) => match profile::parse(host, &command, account) {
                Ok(query) => {
                    let asker = Asker::Console(Box::new(|profile| _ = answer.send(profile)));
                    profile::start(host, &mut front.tasks.profiles, asker, query);
                }
                Err(error) => _ = answer.send(error.into()),
            },
        }
    }
}

fn list_indexes(front: &Front, account: &Account) -> Value {
    let node = &front.host.node;
    let command = Command::from_parts(&[b"FT._LIST"]).expect("it is in the table");
    let admit = |database| front.access.admit_console(node, account, database, &command);
    let row = |index: IndexName| {
        let fields = [
            ("database", Value::Integer(index.database.into())),
            ("index", Value::bulk(index.definition.name().to_vec())),
            ("name", Value::bulk(index.name)),
        ];
        Value::Map(fields.map(|(name, value)| (Value::bulk(name), value)).into())
    };
    let rows: Vec<Value> =
        IndexName::all(node).into_iter().filter(|it| admit(it.database).is_ok()).map(row).collect();
    match admit(0) {
        Err(refusal) if rows.is_empty() => refusal.into(),
        _ => Value::Array(rows),
    }
}
