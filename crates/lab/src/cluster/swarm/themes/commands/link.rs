//! Runs `async` functions as a workload, so that a long conversation on several connections reads from top to bottom.

use std::cell::RefCell;
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use keypact_data::Command;
use keypact_resp::Value;
use keypact_simulator::{MILLISECOND_NS, Violation};

use crate::clients::{Answer, Client, Workload, require, unexpected};
use crate::cluster::history::items;
use crate::cluster::swarm::stage::Shared;

/// Why a conversation ends early.
pub(super) enum Stop {
    /// A fault has left the outcome of a call open.
    Interrupted,
    Violated(Violation),
}

impl From<Violation> for Stop {
    fn from(violation: Violation) -> Stop {
        Stop::Violated(violation)
    }
}

/// Parses a command in which a word that begins with `hex:` stands for bytes.
pub(super) fn command(text: &str) -> Command {
    let decode = |word: &str| match word.strip_prefix("hex:") {
        Some(digits) => (0..digits.len())
            .step_by(2)
            .map(|at| u8::from_str_radix(&digits[at..at + 2], 16).expect("these are hexadecimal digits"))
            .collect(),
        None => word.as_bytes().to_vec(),
    };
    let words: Vec<Vec<u8>> = text.split(' ').map(decode).collect();
    Command::from_parts(&words.iter().map(Vec::as_slice).collect::<Vec<_>>())
        .unwrap_or_else(|error| panic!("the workload's command {text} is invalid: {error}"))
}

/// The word that stands for any bytes in a [`command`].
pub(super) fn hex(bytes: &[u8]) -> String {
    bytes.iter().fold("hex:".to_owned(), |word, byte| word + &format!("{byte:02x}"))
}

/// The first error in a reply that comes from a fault, and not from the command.
fn failure(reply: &Value) -> Option<&Value> {
    match reply {
        Value::Error(error) => {
            matches!(&*error.code, "UNCERTAIN" | "TRYAGAIN" | "CLUSTERDOWN").then_some(reply)
        }
        _ => items(reply)?.iter().find_map(failure),
    }
}

enum Request {
    Reconnect,
    Sleep { length_ns: u64 },
    Call(Vec<Command>),
}

#[derive(Default)]
struct Mailbox {
    request: Option<Request>,
    sleeps_until_ns: Option<u64>,
    result: Option<Result<Vec<Value>, Stop>>,
    pushes: Vec<Value>,
}

/// One client's connection. It has one request at a time, whose result must be awaited.
#[derive(Clone, Default)]
pub(super) struct Link(Rc<RefCell<Mailbox>>);

impl Link {
    fn request(&self, request: Request) -> impl Future<Output = Result<Vec<Value>, Stop>> {
        self.0.borrow_mut().request = Some(request);
        poll_fn(|_| self.0.borrow_mut().result.take().map_or(Poll::Pending, Poll::Ready))
    }

    /// Connects to a random node.
    pub(super) async fn reconnect(&self) -> Result<(), Stop> {
        self.request(Request::Reconnect).await.map(drop)
    }

    pub(super) async fn sleep(&self, length_ms: u64) -> Result<(), Stop> {
        self.request(Request::Sleep { length_ns: length_ms * MILLISECOND_NS }).await.map(drop)
    }

    /// Sends a pipeline, even before it is awaited. `SELECT` and `AUTH` must succeed, and their replies are left out.
    pub(super) fn call(&self, commands: Vec<String>) -> impl Future<Output = Result<Vec<Value>, Stop>> {
        let result = self.request(Request::Call(commands.iter().map(|text| command(text)).collect()));
        async move {
            let mut replies = Vec::new();
            for (text, reply) in commands.iter().zip(result.await?) {
                if !text.starts_with("SELECT") && !text.starts_with("AUTH") {
                    replies.push(reply);
                } else if !reply.is_ok() {
                    return Err(unexpected(&reply).into());
                }
            }
            Ok(replies)
        }
    }

    /// Sends commands that must all succeed.
    pub(super) async fn run(&self, commands: Vec<String>) -> Result<Vec<Value>, Stop> {
        let replies = self.call(commands).await?;
        match replies.iter().find(|reply| matches!(reply, Value::Error(_))) {
            Some(error) => Err(unexpected(error).into()),
            None => Ok(replies),
        }
    }

    pub(super) fn take_pushes(&self) -> Vec<Value> {
        std::mem::take(&mut self.0.borrow_mut().pushes)
    }
}

type Task = Pin<Box<dyn Future<Output = Result<(), Violation>>>>;

/// The workload of one task, with a client for each of its links.
pub(super) struct Conversation {
    stage: Shared,
    links: Vec<Link>,
    /// `None` once it has ended.
    task: Option<Task>,
    has_started: bool,
}

impl Conversation {
    pub(super) fn new(stage: Shared, links: Vec<Link>, task: Task) -> Conversation {
        Conversation { stage, links, task: Some(task), has_started: false }
    }

    /// Lets the task run until it waits, and wakes the clients for which it has requests.
    fn advance(&mut self, client: &mut Client<'_, ()>) {
        self.has_started = true;
        if let Some(task) = &mut self.task {
            // No waker is needed, because every result is followed by a call of this function.
            let progress = task.as_mut().poll(&mut Context::from_waker(Waker::noop()));
            if let Poll::Ready(result) = progress {
                self.task = None;
                if let Err(violation) = result {
                    client.report(violation);
                }
            }
        }
        for (index, link) in self.links.iter().enumerate() {
            if link.0.borrow().request.is_some() {
                client.wake(index, client.now_ns);
            }
        }
    }
}

impl Workload for Conversation {
    type Purpose = ();

    fn clients(&self) -> usize {
        self.links.len()
    }

    fn act(&mut self, client: &mut Client<'_, ()>) {
        let mut mailbox = self.links[client.index].0.borrow_mut();
        match mailbox.request.take() {
            Some(Request::Reconnect) => {
                client.connect_anywhere(1_000_000);
                *mailbox = Mailbox { result: Some(Ok(Vec::new())), ..Mailbox::default() };
            }
            Some(Request::Sleep { length_ns }) => {
                mailbox.sleeps_until_ns = Some(client.now_ns + length_ns);
                return client.wake(client.index, client.now_ns + length_ns);
            }
            Some(Request::Call(_)) if client.node().is_none() => {
                mailbox.result = Some(Err(Stop::Interrupted))
            }
            Some(Request::Call(commands)) if commands.is_empty() => mailbox.result = Some(Ok(Vec::new())),
            Some(Request::Call(commands)) => {
                return client.call_in(0, (), commands, self.stage.borrow().timeout_ns());
            }
            None => {
                if mailbox.sleeps_until_ns.is_some_and(|until_ns| until_ns <= client.now_ns) {
                    mailbox.sleeps_until_ns = None;
                    mailbox.result = Some(Ok(Vec::new()));
                }
            }
        }
        // The task borrows the mailbox too.
        drop(mailbox);
        self.advance(client);
    }

    fn answered(&mut self, client: &mut Client<'_, ()>, (): (), answer: Answer) -> Result<(), Violation> {
        let result = match answer.replies.iter().find_map(failure).cloned() {
            Some(error) => {
                let stage = self.stage.borrow();
                require(!super::is_calm(&stage), "command-is-answered", || {
                    format!("a call got {:?}", answer.replies)
                })?;
                stage.screen(&[], &mut Answer { replies: vec![error], ..answer })?;
                Err(Stop::Interrupted)
            }
            None => Ok(answer.replies),
        };
        self.links[client.index].0.borrow_mut().result = Some(result);
        self.advance(client);
        Ok(())
    }

    fn pushed(&mut self, client: &mut Client<'_, ()>, push: Value) -> Result<(), Violation> {
        self.links[client.index].0.borrow_mut().pushes.push(push);
        Ok(())
    }

    fn pause_ns(&mut self, _: &mut Client<'_, ()>) -> Option<u64> {
        (!self.has_started).then_some(0)
    }

    fn unfinished(&self) -> Option<String> {
        self.task.is_some().then(|| "the remaining commands, and the last reads of their keys".to_owned())
    }
}
