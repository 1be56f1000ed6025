//! The cluster that a command addresses: finds its nodes and leaders, sends changes, and waits for their effects.

use std::cell::{Cell, RefCell};
use std::thread;
use std::time::{Duration, Instant};

use clap::Args;
use keypact_client::{Connection, Timeouts, Value};
use keypact_node::internal::health::Snapshot;
use serde::Serialize;
use serde_json::Value as Json;

use super::deadline;
use super::view::View;
use crate::cmd::keyspace::render::to_json;
use crate::connect::{Connect, explain, is_denial};
use crate::failure::Failure;
use crate::health::{self, Answers};
use crate::output::{note, say, say_json};
use crate::probe::{Answer, Asking};

const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
/// A node answers within its command timeout, 10 s by default, or two minutes for `CREATE`, unless it hangs.
const COMMAND_TIMEOUTS: Timeouts =
    Timeouts { connect: Duration::from_secs(2), answer: Duration::from_secs(150) };
/// A question that is repeated anyway must not wait that long for a node that hangs.
const POLL_TIMEOUTS: Timeouts = Timeouts { connect: Duration::from_secs(2), answer: Duration::from_secs(15) };
/// A command that waits gives up when no node has answered for this long. That leaves time for a restart of all nodes.
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(3);
/// A change that has no effect in this time may have been lost with its leader, and is sent again.
const RESEND_SECONDS: u64 = 2;
/// How often an idempotent change is sent again. A node holds each copy through an election, so a few are enough.
const REPETITIONS_MAX: usize = 2;

// Which cluster a command addresses, and how it prints.
#[derive(Args, Clone)]
pub(crate) struct Target {
    #[command(flatten)]
    connect: Connect,
    /// Print JSON
    #[arg(long)]
    pub(crate) json: bool,
    /// The latest status, whose node gets the next command
    #[arg(skip)]
    latest: RefCell<Option<Answer>>,
    /// When a node last answered
    #[arg(skip)]
    pub(super) answered_at: Cell<Option<Instant>>,
    /// Those that were printed, for the JSON output
    #[arg(skip)]
    warnings: RefCell<Vec<String>>,
}

/// What became of one attempt at a membership change.
enum Attempt {
    /// The leader took it, or may have.
    Sent,
    /// It had no effect, but may succeed later.
    Deferred(String),
    Refused(String),
}

/// A membership change that was not seen to take effect.
pub(super) enum Unconfirmed {
    NotApplied(Failure),
    Uncertain(String),
}

impl From<Unconfirmed> for Failure {
    fn from(unconfirmed: Unconfirmed) -> Failure {
        match unconfirmed {
            Unconfirmed::NotApplied(failure) => failure,
            Unconfirmed::Uncertain(cause) => {
                Failure::cannot(format!("{cause}; the outcome is not known: see `keypact node list`"))
            }
        }
    }
}

/// Whether a command that failed so may have taken effect: the node said that, or its reply was lost.
pub(crate) fn is_uncertain(failure: &Failure) -> bool {
    failure.text.starts_with("UNCERTAIN") || failure.text.ends_with("the outcome is not known")
}

/// The status of the node that gave the `latest`, or else of another member. A removed node comes last.
fn next_answer(asking: &Asking, latest: &Answer) -> Option<Answer> {
    let again = asking.ask(&latest.address).ok().filter(|answer| answer.is_of_cluster(latest));
    if again.is_some() && !latest.is_removed() {
        return again;
    }
    asking.ask_substitutes(latest).into_iter().chain(again).min_by_key(Answer::is_removed)
}

impl Target {
    /// The cluster as it is now.
    pub(super) fn view(&self) -> Result<View, Failure> {
        let asking = self.connect.asking(STATUS_TIMEOUT)?;
        let first = self.first_answer(&asking)?;
        Ok(View::new(&first, asking.ask_cluster(&first)))
    }

    /// The status of one node.
    #[cfg(feature = "lab")]
    pub(crate) fn status(&self) -> Result<Answer, Failure> {
        self.first_answer(&self.connect.asking(STATUS_TIMEOUT)?)
    }

    /// The cluster's health as it is now.
    pub(super) fn snapshot(&self) -> Result<Snapshot, Failure> {
        self.observe().map(|(asking, answers)| health::snapshot(&asking, &answers))
    }

    /// The nodes' observations as they are now.
    pub(super) fn observe(&self) -> Result<(Asking, Answers), Failure> {
        let asking = self.connect.asking(STATUS_TIMEOUT)?.observing();
        let answers = asking.ask_cluster(&self.first_answer(&asking)?);
        Ok((asking, answers))
    }

    fn latest_address(&self) -> Option<String> {
        self.latest.borrow().as_ref().map(|answer| answer.address.clone())
    }

    /// The id of the one node that the flags name. No other node is asked in its place.
    pub(super) fn named_node(&self) -> Result<u64, Failure> {
        let [address] = &self.connect.addresses()?[..] else {
            return Err(Failure::cannot("several endpoints are given; name the node by its id"));
        };
        let answer = self.connect.asking(STATUS_TIMEOUT)?.ask(address);
        answer.map(|answer| answer.node).map_err(|error| Failure::cannot(explain(address, &error)))
    }

    /// Tells a person which cluster this is: by the node that answered last, and by the context.
    pub(crate) fn describe(&self) -> Result<String, Failure> {
        let named = self.connect.addresses()?.join(", ");
        let address = self.latest_address().unwrap_or(named);
        Ok(match self.connect.context() {
            Some(name) => format!("{address} (context {name:?})"),
            None => address,
        })
    }

    /// Warns of the keyspaces that would have fewer replicas without these nodes.
    pub(super) fn warn_of_lost_replicas(&self, nodes: &[u64]) {
        // If no node answers, the change itself fails and says so.
        let warnings =
            self.snapshot().map(|snapshot| snapshot.layout().warnings_without(nodes)).unwrap_or_default();
        warnings.iter().for_each(|warning| note(format!("warning: {warning}")));
        self.warnings.replace(warnings);
    }

    /// Prints a JSON object, with the field `warnings` if there were any.
    pub(crate) fn say_json(&self, object: &impl Serialize) -> Result<(), Failure> {
        #[derive(Serialize)]
        struct Warned<'a, T> {
            #[serde(flatten)]
            object: &'a T,
            #[serde(skip_serializing_if = "Vec::is_empty")]
            warnings: Vec<String>,
        }
        say_json(&Warned { object, warnings: self.warnings.take() })
    }

    /// Once a node has answered, only members of its cluster are asked: an adjacent port or an advertised address may belong to another.
    fn first_answer(&self, asking: &Asking) -> Result<Answer, Failure> {
        let mut latest = self.latest.borrow_mut();
        let first = match &*latest {
            None => self.connect.first_answer(asking)?,
            Some(latest) => next_answer(asking, latest)
                .ok_or_else(|| Failure::wrong("no node of the cluster answers any more"))?,
        };
        self.answered_at.set(Some(Instant::now()));
        *latest = Some(first.clone());
        Ok(first)
    }

    /// Sends `KEYSPACE` with these arguments, at most once.
    pub(crate) fn keyspace(&self, arguments: &[&str]) -> Result<Json, Failure> {
        self.call(&[&["KEYSPACE"], arguments].concat())
    }

    /// Calls `send`, which makes an idempotent change, and calls it again while the outcome is not known.
    ///
    /// Only a success ends that doubt. A repetition that is refused says nothing about the copy before it, so the failure names both.
    pub(crate) fn idempotently<T>(&self, mut send: impl FnMut() -> Result<T, Failure>) -> Result<T, Failure> {
        let mut doubt = match send() {
            Err(failure) if is_uncertain(&failure) => failure,
            result => return result,
        };
        let asking = self.connect.asking(STATUS_TIMEOUT)?;
        let mut refusal = String::new();
        for _ in 0..REPETITIONS_MAX {
            thread::sleep(POLL_INTERVAL);
            // The node may hang or be gone, and this finds another.
            if self.first_answer(&asking).is_err() {
                break;
            }
            match send() {
                Err(failure) if is_uncertain(&failure) => {
                    doubt = failure;
                    refusal.clear();
                }
                Err(failure) if failure.code != Failure::interrupted().code => {
                    refusal = format!("; the repetition failed: {}", failure.text);
                    if !["CLUSTERDOWN", "TRYAGAIN"].iter().any(|code| failure.text.starts_with(code)) {
                        break;
                    }
                }
                result => return result,
            }
        }
        doubt.text.push_str(&refusal);
        Err(doubt)
    }

    /// As [`Target::keyspace`], for a question that the caller repeats. After a failure, the next goes to a node that answers.
    pub(crate) fn poll(&self, arguments: &[&str]) -> Result<Json, Failure> {
        let Some(address) = self.latest_address() else { return self.keyspace(arguments) };
        let opened = self.connect.credentials()?.open(&address, POLL_TIMEOUTS).map_err(Failure::cannot);
        let reply = opened.and_then(|connection| self.send(connection, &[&["KEYSPACE"], arguments].concat()));
        if reply.as_ref().is_err_and(|failure| failure.code != 1) {
            self.first_answer(&self.connect.asking(STATUS_TIMEOUT)?)?;
        }
        reply
    }

    /// Fails once no node has answered for [`SILENCE_MAX`]. `outcome` tells the user what becomes of the work that was begun.
    pub(crate) fn check_answering(&self, outcome: &str) -> Result<(), Failure> {
        match self.answered_at.get().map(|at| at.elapsed()).filter(|silence| *silence >= SILENCE_MAX) {
            None => Ok(()),
            Some(silence) => Err(Failure::cannot(format!(
                "no node of the cluster has answered for {} s; {outcome}",
                silence.as_secs()
            ))),
        }
    }

    pub(super) fn call(&self, words: &[&str]) -> Result<Json, Failure> {
        self.send(self.open()?, words)
    }

    fn send(&self, mut connection: Connection, words: &[&str]) -> Result<Json, Failure> {
        connection.call(&[b"HELLO", b"3"]).map_err(Failure::cannot)?;
        let reply = connection.call(&words.iter().map(|word| word.as_bytes()).collect::<Vec<_>>());
        if reply.is_ok() {
            self.answered_at.set(Some(Instant::now()));
        }
        match reply {
            Ok(Value::Error(error)) if error.code == "ERR" || error.code == "UNSUPPORTED" => {
                Err(Failure::wrong(format!("refused: {}", error.message)))
            }
            Ok(Value::Error(error)) => Err(Failure::cannot(error)),
            Ok(reply) => Ok(to_json(&reply)),
            Err(error) => Err(Failure::cannot(format!("{error}; the outcome is not known"))),
        }
    }

    /// A connection to a node that was named, or once those are gone, to another member of their cluster.
    fn open(&self) -> Result<Connection, Failure> {
        let credentials = self.connect.credentials()?;
        let asking = self.connect.asking(STATUS_TIMEOUT)?;
        let open = |address: &str| credentials.open(address, COMMAND_TIMEOUTS).ok();
        let current =
            self.latest.borrow().as_ref().filter(|it| !it.is_removed()).map(|it| it.address.clone());
        // A node that is too busy to report its status in time may still take the command, so the named ones come last.
        let opened = current
            .and_then(|address| open(&address))
            .or_else(|| open(&self.first_answer(&asking).ok()?.address));
        opened.map_or_else(|| self.connect.open(COMMAND_TIMEOUTS.answer), Ok).map_err(|failure| {
            if is_denial(&failure) {
                return failure;
            }
            Failure::cannot(format!(
                "no node of the cluster answers ({}); name one with --endpoints, or --host and --port",
                failure.text
            ))
        })
    }

    /// Sends `KEYPACT NODE` with these words to the leader of `group`, whoever that is at the time, until the change `is_done`.
    pub(super) fn change(
        &self,
        group: &str,
        words: &[&str],
        is_done: &dyn Fn(&View) -> bool,
        until: Instant,
    ) -> Result<(), Unconfirmed> {
        let mut was_sent = false;
        loop {
            let cause =
                match self.attempt(group, words).unwrap_or_else(|failure| Attempt::Deferred(failure.text)) {
                    Attempt::Refused(reason) if !was_sent => {
                        return Err(Unconfirmed::NotApplied(Failure::wrong(format!("refused: {reason}"))));
                    }
                    // A refusal may mean that an earlier attempt succeeded.
                    Attempt::Refused(reason) | Attempt::Deferred(reason) => reason,
                    Attempt::Sent => {
                        was_sent = true;
                        "no node shows the change yet".to_owned()
                    }
                };
            let resend = deadline(RESEND_SECONDS);
            while was_sent && Instant::now() < resend {
                if self.view().is_ok_and(|view| is_done(&view)) {
                    return Ok(());
                }
                thread::sleep(POLL_INTERVAL);
            }
            let silence = self.check_answering("start the nodes and repeat the command").err();
            let is_over = silence.is_some() || Instant::now() > until;
            let cause = silence.map_or(cause, |failure| failure.text);
            match is_over {
                true if was_sent => return Err(Unconfirmed::Uncertain(cause)),
                true => {
                    return Err(Unconfirmed::NotApplied(Failure::cannot(format!(
                        "timed out: {cause}; nothing has changed"
                    ))));
                }
                false => thread::sleep(POLL_INTERVAL),
            }
        }
    }

    /// An error means that nothing was sent.
    fn attempt(&self, group: &str, words: &[&str]) -> Result<Attempt, Failure> {
        let asking = self.connect.asking(STATUS_TIMEOUT)?;
        let first = self.first_answer(&asking)?;
        let view = View::new(&first, asking.ask_cluster(&first));
        let leader = first.nodes.iter().find(|member| view.leads(group, member.id));
        let leader = leader.ok_or_else(|| Failure::cannot(format!("{group} has no leader")))?;
        let mut channel = asking.open_member(&first, leader).map_err(|error| {
            Failure::cannot(format!("cannot reach node {}, which leads {group}: {error}", leader.id))
        })?;
        let words: Vec<&[u8]> = ["KEYPACT", "NODE"].iter().chain(words).map(|word| word.as_bytes()).collect();
        Ok(match channel.call(&words) {
            Ok(Value::Error(error)) => match &*error.code {
                "TRYAGAIN" | "NOTLEADER" | "NODEDOWN" => Attempt::Deferred(error.message.into_owned()),
                "UNCERTAIN" => Attempt::Sent,
                "REFUSED" => Attempt::Refused(error.message.into_owned()),
                _ => Attempt::Refused(error.to_string()),
            },
            Ok(_) | Err(_) => Attempt::Sent,
        })
    }

    /// Polls until the cluster `is_done`, and prints its progress every few seconds if that has changed.
    pub(super) fn wait(
        &self,
        seconds: u64,
        is_done: &dyn Fn(&View) -> bool,
        progress: &dyn Fn(&View) -> String,
    ) -> Result<View, Failure> {
        let (until, mut shown, mut next_note) = (deadline(seconds), String::new(), Instant::now());
        loop {
            let state = match self.view() {
                Ok(view) if is_done(&view) => return Ok(view),
                Ok(view) => progress(&view),
                Err(failure) => failure.text,
            };
            self.check_answering("the change continues once the nodes run, see `keypact node list`")?;
            if Instant::now() > until {
                return Err(Failure::cannot(format!(
                    "timed out after {seconds} s: {state}; the cluster continues, see `keypact node list`"
                )));
            }
            if state != shown && Instant::now() >= next_note {
                note(format!("  {state}"));
                (shown, next_note) = (state, Instant::now() + PROGRESS_INTERVAL);
            }
            thread::sleep(POLL_INTERVAL);
        }
    }

    pub(super) fn done(&self, view: &View, text: &str) -> Result<(), Failure> {
        if self.json {
            return self.say_json(view);
        }
        say(text);
        Ok(())
    }
}
