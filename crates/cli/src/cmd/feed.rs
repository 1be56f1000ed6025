//! `keypact feed`: prints a change feed as JSON lines.

use std::future::pending;
use std::io::{self, ErrorKind};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use clap::Args;
use keypact_client::feed::{self, Event, FeedError, FeedStream, Start};
use keypact_client::{Client, Options};
use keypact_migrate::feeds;
use rustix::event::{PollFd, PollFlags, poll};
use tokio::sync::{mpsc, watch};

use self::lines::Lines;
use crate::config::trim_secret;
use crate::connect::{Connect, Credentials, denial, wants_password};
use crate::failure::Failure;
use crate::output::note;
use crate::signals;

mod lines;
mod readers;

/// How long `--until-caught-up` waits for an unavailable cluster. Without that flag there is no limit.
const CATCH_UP_PATIENCE: Duration = Duration::from_secs(30);

const AFTER: &str = r#"Examples:
  keypact feed account                                  changes from now on
  keypact feed account,order --from oldest --until-caught-up
  keypact feed '*' --match 'user:*' | jq -r '.changes[].key'
  keypact feed account --copy --reader search           a copy the first time; then it resumes
  keypact feed --readers                                named readers and their lag
  keypact feed account --forget search

A keyspace needs a feed first: keypact keyspace alter account --feed 64mb

Each line is one transaction:
  {"transaction":"ID","time_ms":1700000000000,"changes":[{"keyspace":"account","database":0,
   "key":"account:ada","operation":"set","values":["50"],"cause":"write"}],"cursor":"CURSOR"}

The last line of each batch has a "cursor", from which --from continues. A key or value that is not UTF-8 is {"base64":"..."}. The lines of a copy have "copy":true in place of a transaction and time, and the copy is exact at the first cursor.

If a node fails, the command continues at another. Ctrl-C and a closed pipe end it without an error.
Exit codes: 0 done; 1 refused, or changes were missed; 2 the cluster could not be reached; 130 interrupted before --until-caught-up was done."#;

/// Print the committed changes of keyspaces as JSON lines
#[derive(Args)]
#[command(after_help = AFTER)]
pub(crate) struct Feed {
    /// A keyspace, several separated by commas, or '*' for all that have a feed
    #[arg(required_unless_present = "readers")]
    keyspaces: Option<String>,
    #[command(flatten)]
    reading: Reading,
    /// List the named readers and their lag; with KEYSPACES, only theirs
    #[arg(long, conflicts_with_all = ["Reading", "forget"], help_heading = "Named readers")]
    readers: bool,
    /// Delete the cursor of a named reader
    #[arg(long, value_name = "NAME", conflicts_with = "Reading", help_heading = "Named readers")]
    forget: Option<String>,
    /// Print JSON for --readers and --forget too
    #[arg(long, help_heading = "Named readers")]
    json: bool,
    #[command(flatten)]
    connect: Connect,
}

#[derive(Args)]
struct Reading {
    /// Where to start: oldest, now, or a cursor [default: now]
    #[arg(long, value_name = "WHERE", allow_hyphen_values = true)]
    from: Option<String>,
    /// Start with a copy of the current keys
    #[arg(long, conflicts_with = "from")]
    copy: bool,
    /// Resume at the cursor stored under this name, and store it every second and at the end; --from and --copy apply only if there is none
    #[arg(long, value_name = "NAME")]
    reader: Option<String>,
    /// Only keys that match this glob pattern
    #[arg(long = "match", value_name = "PATTERN")]
    pattern: Option<String>,
    /// Transactions in one batch; 1 gives every line a cursor [default: 1000]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=100_000))]
    count: Option<u32>,
    /// Exit after the changes that were acknowledged before the start
    #[arg(long)]
    until_caught_up: bool,
}

/// Why printing has ended.
#[derive(Clone, Copy, PartialEq, Eq)]
enum End {
    CaughtUp,
    Signal,
    /// The last lines may not have been read.
    ClosedPipe,
}

impl Feed {
    pub(crate) fn run(self) -> Result<(), Failure> {
        match (&self.keyspaces, &self.forget) {
            (Some(keyspaces), Some(name)) => readers::forget(&self.connect, keyspaces, name, self.json),
            (Some(keyspaces), None) if !self.readers => self.reading.run(&self.connect, keyspaces),
            (keyspaces, _) => readers::list(&self.connect, keyspaces.as_deref(), self.json),
        }
    }
}

impl Reading {
    fn run(&self, connect: &Connect, keyspaces: &str) -> Result<(), Failure> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(Failure::cannot)?;
        let handle = runtime.handle().clone();
        // Sockets and timers get their own thread, so that they keep running while standard output blocks.
        spawn("feed", move || runtime.block_on(pending()))?;
        let mut ends = watch_for_end()?;
        let end = handle.block_on(async {
            let (feed, stream) = tokio::select! {
                opened = self.open(connect, keyspaces) => opened?,
                Some(end) = ends.recv() => return Ok(end),
            };
            self.follow(&feed, stream, ends).await
        })?;
        // A script must not take an interrupted run for a complete one.
        if self.until_caught_up && end == End::Signal { Err(Failure::interrupted()) } else { Ok(()) }
    }

    async fn open(&self, connect: &Connect, keyspaces: &str) -> Result<(feed::Feed, FeedStream), Failure> {
        let client = async_client(connect).await?;
        let mut feed = match self.until_caught_up {
            true => client.with_timeout(CATCH_UP_PATIENCE).feed(keyspaces).until_caught_up(),
            false => client.feed(keyspaces),
        };
        if let Some(pattern) = &self.pattern {
            feed = feed.matching(pattern);
        }
        if let Some(count) = self.count {
            feed = feed.count(count);
        }
        if let Some(name) = &self.reader {
            match feed.open(Start::Reader(name.clone())).await {
                Err(FeedError::Refused(reply)) if reply.code == "NOREADER" => {}
                // This cluster has no cursor for it either, and a copy leaves nothing out.
                Err(FeedError::Gap(reply)) if self.copy && reply.message.contains("an earlier cluster") => {
                    note(format!(
                        "warning: {name} followed an earlier cluster, so it starts again with a copy"
                    ));
                }
                opened => return Ok((feed, opened.map_err(|error| self.failure(error))?)),
            }
        }
        let start = match self.from.as_deref() {
            None if self.copy => Start::Copy,
            None | Some("now") => Start::Now,
            Some("oldest") => Start::Oldest,
            Some(cursor) => Start::Cursor(cursor.to_owned()),
        };
        let stream = feed.open(start).await.map_err(|error| self.failure(error))?;
        Ok((feed, stream))
    }

    async fn follow(
        &self,
        feed: &feed::Feed,
        stream: FeedStream,
        ends: mpsc::Receiver<End>,
    ) -> Result<End, Failure> {
        let (printed, cursors) = watch::channel(None);
        let Some(name) = &self.reader else {
            let end = self.print(stream, ends, &printed).await?;
            if end == End::Signal
                && let Some(cursor) = &*printed.borrow()
            {
                note(format!("to continue, pass --from '{cursor}'"));
            }
            return Ok(end);
        };
        let unsaved = |error| failure(error, &format!("; the cursor of {name} was not stored"));
        let mut saver = tokio::spawn(readers::save_periodically(feed.clone(), name.clone(), cursors));
        let end = tokio::select! {
            end = self.print(stream, ends, &printed) => end?,
            Ok(Err(error)) = &mut saver => return Err(unsaved(error)),
        };
        saver.abort();
        let last = printed.borrow().clone().filter(|_| end != End::ClosedPipe);
        if let Some(cursor) = last {
            feed.save(name, &cursor).await.map_err(unsaved)?;
        }
        Ok(end)
    }

    /// Sets `printed` to each cursor once the lines before it are written.
    async fn print(
        &self,
        mut stream: FeedStream,
        mut ends: mpsc::Receiver<End>,
        printed: &watch::Sender<Option<String>>,
    ) -> Result<End, Failure> {
        let mut lines = Lines::new(io::stdout().lock());
        loop {
            // A batch is finished first, so that the last cursor covers all lines.
            let item = if lines.is_within_batch() {
                stream.next_event().await
            } else {
                tokio::select! {
                    biased;
                    Some(end) = ends.recv() => return Ok(end),
                    item = stream.next_event() => item,
                }
            };
            let event = match item {
                None => return Ok(End::CaughtUp),
                Some(Ok(event)) => event,
                Some(Err(FeedError::Unavailable(reply))) if !self.until_caught_up => {
                    note(format!("warning: {reply}; still trying"));
                    continue;
                }
                Some(Err(error)) => return Err(self.failure(error)),
            };
            match lines.write(&event) {
                Err(error) if error.kind() == ErrorKind::BrokenPipe => return Ok(End::ClosedPipe),
                written => written.map_err(|error| Failure::cannot(format!("cannot print: {error}")))?,
            }
            if let Event::Cursor(cursor) = event {
                printed.send_replace(Some(cursor));
            }
        }
    }

    fn failure(&self, error: FeedError) -> Failure {
        let is_foreign =
            matches!(&error, FeedError::Refused(reply) if reply.message.starts_with("invalid cursor"));
        let advice = match (&self.reader, error.needs_copy()) {
            _ if is_foreign => {
                "\nIf the cluster was recovered, restored or replaced, start again with --copy.".to_owned()
            }
            (Some(name), true) => format!("\nTo start again, use --forget {name}, and then --copy."),
            (None, true) => "\nTo start again, use --copy.".to_owned(),
            (_, false) => String::new(),
        };
        failure(error, &advice)
    }
}

fn failure(error: FeedError, advice: &str) -> Failure {
    match error {
        FeedError::Gap(reply) | FeedError::Lost(reply) | FeedError::Refused(reply) => {
            Failure::wrong(format!("{}{advice}", feeds::Error::Refused(reply)))
        }
        _ => Failure::cannot(format!("{error}{advice}")),
    }
}

async fn async_client(connect: &Connect) -> Result<Client, Failure> {
    let Credentials { user, password, tls } = connect.credentials()?;
    // Behind a forwarded port, the client must not move to the addresses that the nodes advertise.
    let server = connect.server()?;
    let usable = tokio::task::spawn_blocking(move || server.usable_addresses()).await.ok().flatten();
    let options = Options::new().discovery(usable.is_none());
    let addresses = usable.map_or_else(|| connect.addresses(), Ok)?;
    let (user, given) = (user.filter(|user| !user.is_empty()), password.unwrap_or_default());
    let options = tls.into_iter().fold(options, Options::tls);
    let open = |password: &str| {
        let options = match &user {
            Some(user) => options.clone().user(user, password),
            None if password.is_empty() => options.clone(),
            None => options.clone().password(password),
        };
        options.connect(addresses.clone())
    };
    let opened = match open(trim_secret(&given)).await {
        // The line ending may be part of the password.
        Err(error) if error.code() == Some("WRONGPASS") && trim_secret(&given) != given => open(&given).await,
        opened => opened,
    };
    opened.map_err(|error| {
        let detail = error.detail().map_or_else(|| error.to_string(), str::to_owned);
        let reply = format!("{} {detail}", error.code().unwrap_or_default());
        let is_denied = wants_password(&reply);
        Failure::cannot(connect.with_origin(if is_denied {
            denial(&addresses.join(", "), &reply)
        } else {
            detail
        }))
    })
}

/// Reports the first signal, or that the reader of standard output has left. A second signal exits at once.
fn watch_for_end() -> Result<mpsc::Receiver<End>, Failure> {
    let (sender, ends) = mpsc::channel(1);
    let (on_signal, was_signalled) = (sender.clone(), AtomicBool::new(false));
    signals::watch(move |_| {
        if was_signalled.swap(true, Ordering::Relaxed) {
            std::process::exit(Failure::interrupted().code.into());
        }
        let _ = on_signal.try_send(End::Signal);
    })?;
    // An idle feed writes nothing, so no write would fail.
    spawn("output", move || {
        let output = io::stdout();
        let mut watched = [PollFd::new(&output, PollFlags::empty())];
        let polled = rustix::io::retry_on_intr(|| poll(&mut watched, None));
        if polled.is_ok() && watched[0].revents().intersects(PollFlags::ERR | PollFlags::HUP) {
            let _ = sender.try_send(End::ClosedPipe);
        }
    })?;
    Ok(ends)
}

fn spawn(name: &str, body: impl FnOnce() + Send + 'static) -> Result<(), Failure> {
    let spawned = thread::Builder::new().name(name.to_owned()).spawn(body);
    spawned.map(drop).map_err(|error| Failure::cannot(format!("cannot start a thread: {error}")))
}
