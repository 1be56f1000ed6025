//! Begins a change that copies keys, and follows it. The cluster carries it out, so nothing depends on this process.

use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use clap::Args;
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::{Value as Json, json};

use super::render::{items, size, time_remaining};
use super::{Named, dry_run};
use crate::cmd::node::is_uncertain;
use crate::failure::Failure;
use crate::output::{counted, note, say, say_json};
use crate::signals;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A change that ends sooner shows no progress.
const QUIET_PERIOD: Duration = Duration::from_millis(500);
const LINE_INTERVAL: Duration = Duration::from_secs(2);
/// How long nodes that answer may fail to tell the progress, as they do while the catalog has no leader.
const FAILING_MAX: Duration = Duration::from_secs(60);

#[derive(Args)]
pub(super) struct Wait {
    /// Return once the change has begun
    #[arg(long)]
    no_wait: bool,
}

/// One `KEYSPACE` command that may begin a change.
pub(super) struct Change<'a> {
    pub(super) keyspace: &'a Named,
    pub(super) subcommand: &'static str,
    pub(super) options: Vec<String>,
    /// As `KEYSPACE MOVES` names it.
    pub(super) kind: &'static str,
    /// What to report at its end.
    pub(super) result: &'static str,
}

impl Change<'_> {
    /// Fails if the change would be refused.
    pub(super) fn dry_run(mut self) -> Result<(), Failure> {
        self.options.push("DRYRUN".to_owned());
        let plan = self.send()?;
        if self.keyspace.target.json {
            say_json(&plan)?;
        } else {
            say(dry_run::render(&plan));
        }
        plan["refusal"]
            .as_str()
            .map_or(Ok(()), |reason| Err(Failure::wrong(format!("would be refused: {reason}"))))
    }

    pub(super) fn run(self, wait: &Wait) -> Result<(), Failure> {
        let earlier_cancellation = self.listed()?.map(|row| row["cancelled_id"].clone());
        let (sender, signals) = mpsc::channel();
        signals::watch(move |_| _ = sender.send(()))?;
        let mut progress = Progress::new();
        self.begin(&signals, &mut progress)?;
        if wait.no_wait && self.patiently(&signals, Change::running)?.is_some() {
            drop(progress);
            return self.keyspace.report("changing").map(|()| self.note_progress_command());
        }
        while let Some(row) = self.patiently(&signals, Change::running)? {
            progress.show(&row);
            self.pause(&signals)?;
        }
        drop(progress);
        match self.patiently(&signals, Change::listed)? {
            None if self.kind == "keep" => {}
            None => return self.keyspace.target.keyspace(&["INFO", &self.keyspace.name]).map(drop),
            Some(row) => {
                let is_new = earlier_cancellation.as_ref() != Some(&row["cancelled_id"]);
                if let Some(reason) = row["cancelled"].as_str().filter(|_| is_new) {
                    return Err(Failure::wrong(format!("the change was cancelled: {reason}")));
                }
            }
        }
        self.keyspace.report(self.result)
    }

    fn send(&self) -> Result<Json, Failure> {
        self.keyspace.send(self.subcommand, &self.options)
    }

    /// A node first estimates the change, and then waits a while for its end. So the command is sent from another thread, and this
    /// one shows the progress meanwhile.
    fn send_watched(&self, signals: &Receiver<()>, progress: &mut Progress) -> Result<Json, Failure> {
        let keyspace = Named { name: self.keyspace.name.clone(), target: self.keyspace.target.clone() };
        let (subcommand, options, (sender, reply)) = (self.subcommand, self.options.clone(), mpsc::channel());
        thread::spawn(move || sender.send(keyspace.send(subcommand, &options)));
        let (mut patience, mut row) = (QUIET_PERIOD, json!({ "phase": "estimating" }));
        loop {
            match reply.recv_timeout(std::mem::take(&mut patience)) {
                Ok(result) => return result,
                Err(RecvTimeoutError::Disconnected) => {
                    return Err(Failure::cannot("the outcome is not known"));
                }
                Err(RecvTimeoutError::Timeout) => {}
            }
            match self.running() {
                Ok(running) => row = running.unwrap_or(row),
                Err(_) => self.check_answering()?,
            }
            progress.show(&row);
            self.pause(signals)?;
        }
    }

    /// An election may hide whether the change has begun.
    fn begin(&self, signals: &Receiver<()>, progress: &mut Progress) -> Result<(), Failure> {
        let mut attempt = || -> Result<(), Failure> {
            let Err(failure) = self.send_watched(signals, progress) else { return Ok(()) };
            let has_begun = is_uncertain(&failure) && self.patiently(signals, Change::running)?.is_some();
            if has_begun { Ok(()) } else { Err(failure) }
        };
        // An alteration names the policy to be reached, so repeating it does no harm.
        if self.kind == "alter" { self.keyspace.target.idempotently(attempt) } else { attempt() }
    }

    /// Its row in `KEYSPACE MOVES`. The node that answers then knows all that the catalog's leader knew.
    fn running(&self) -> Result<Option<Json>, Failure> {
        let is_own = |row: &&Json| {
            row["keyspace"] == *self.keyspace.name && row["kind"] == self.kind && row["automatic"] == false
        };
        Ok(items(&self.keyspace.target.poll(&["MOVES"])?).iter().rfind(is_own).cloned())
    }

    fn listed(&self) -> Result<Option<Json>, Failure> {
        let list = self.keyspace.target.poll(&["LIST"])?;
        Ok(items(&list).iter().find(|row| row["name"] == *self.keyspace.name).cloned())
    }

    /// Repeats a question through elections and restarts.
    fn patiently(
        &self,
        signals: &Receiver<()>,
        ask: fn(&Self) -> Result<Option<Json>, Failure>,
    ) -> Result<Option<Json>, Failure> {
        let began = Instant::now();
        loop {
            match ask(self) {
                Ok(answer) => return Ok(answer),
                Err(failure) if began.elapsed() > FAILING_MAX || failure.text.starts_with("NOPERM") => {
                    return Err(Failure::cannot(format!(
                        "{}; a change that has begun continues",
                        failure.text
                    )));
                }
                Err(_) => {
                    self.check_answering()?;
                    self.pause(signals)?;
                }
            }
        }
    }

    fn check_answering(&self) -> Result<(), Failure> {
        self.keyspace.target.check_answering("a change that has begun continues")
    }

    fn pause(&self, signals: &Receiver<()>) -> Result<(), Failure> {
        if signals.recv_timeout(POLL_INTERVAL).is_err() {
            return Ok(());
        }
        let name = &self.keyspace.name;
        let text = format!(
            "interrupted; the change continues. `keypact keyspace info {name}` shows it, and `keypact keyspace alter {name} --cancel` ends it"
        );
        Err(Failure { text, ..Failure::interrupted() })
    }

    fn note_progress_command(&self) {
        if !self.keyspace.target.json {
            note(format!("`keypact keyspace info {}` shows the progress", self.keyspace.name));
        }
    }
}

/// A running change in a few words, from its fields in `KEYSPACE MOVES`, `INFO` or the status.
pub(crate) fn describe(change: &Json) -> String {
    let (word, number) =
        (|name| change[name].as_str().unwrap_or("?"), |name| change[name].as_u64().unwrap_or(0));
    let mut text = format!(
        "{}, {}%, {}, {}",
        word("phase"),
        number("percent"),
        counted(number("keys_copied"), "key"),
        size(number("bytes_copied"))
    );
    if word("phase") == "catching-up" {
        text += &format!(", {} behind", size(number("backlog_bytes")));
    }
    if change["writers_slowed"] == true {
        text += ", writers are slowed";
    }
    if number("restarts") > 0 {
        text += &format!(", attempt {}", number("restarts") + 1);
    }
    text += &time_remaining(&change["remaining_seconds"]);
    if let Some(obstacle) = change["obstacle"].as_str() {
        text += &format!("; blocked: {obstacle}");
    }
    text
}

/// On standard error: a bar on a terminal, otherwise a line for each phase and now and then.
struct Progress {
    bar: ProgressBar,
    phase: Json,
    next_line: Duration,
}

impl Progress {
    fn new() -> Progress {
        let style =
            ProgressStyle::with_template("{bar:30} {elapsed} {wide_msg}").expect("the template is valid");
        Progress {
            bar: ProgressBar::new(100).with_style(style),
            phase: Json::Null,
            next_line: Duration::ZERO,
        }
    }

    fn show(&mut self, row: &Json) {
        if !self.bar.is_hidden() {
            self.bar.set_position(row["percent"].as_u64().unwrap_or(0));
            self.bar.set_message(describe(row));
        } else if self.phase != row["phase"] || self.bar.elapsed() >= self.next_line {
            note(describe(row));
            (self.phase, self.next_line) = (row["phase"].clone(), self.bar.elapsed() + LINE_INTERVAL);
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.bar.finish_and_clear();
    }
}
