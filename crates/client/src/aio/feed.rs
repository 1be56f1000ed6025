//! A change feed as a stream, which continues at another node when its own fails.
//!
//! The server keeps no state for a cursor, so every call here is safe to repeat.

use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use futures_util::Stream;
use redis::Cmd;
use tokio::sync::mpsc::{self, Receiver, Sender};
use tokio::task::JoinHandle;
use tokio::time::timeout_at;

use super::call::Call;
use super::nodes::Lease;
use super::reply::UNAVAILABLE;
use super::{Client, FOREVER};
use crate::catch_up::CatchUp;
use crate::feed::{Batch, Change, FeedError, ScanPage, Transaction};
use crate::{ErrorReply, Value};

/// How long one read waits for a change. Its empty reply shows that the node is alive.
const BLOCK: Duration = Duration::from_secs(1);
/// Prevents a busy loop when the retry policy gives up at once.
const PAUSE_WHEN_UNAVAILABLE: Duration = Duration::from_millis(100);

/// The events of one reply.
type Events = Result<Vec<Event>, FeedError>;

/// Where a [`FeedStream`] begins.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Start {
    /// At the oldest retained change.
    Oldest,
    /// At the first change after the stream is opened.
    Now,
    /// At a cursor from [`Event::Cursor`].
    Cursor(String),
    /// At the cursor that [`Feed::save`] stored under this name.
    Reader(String),
    /// With a copy of the current keys, followed by the changes after it.
    Copy,
}

/// An item of a [`FeedStream`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Event {
    /// A part of the copy that [`Start::Copy`] asked for. The copy is exact at the first [`Event::Cursor`].
    Copy(Vec<Change>),
    /// A committed transaction.
    Transaction(Transaction),
    /// A stream that starts at this cursor continues with exactly the events after this one.
    ///
    /// It follows each batch of transactions without delay. It also comes alone: at the start, and when the feed has
    /// advanced past changes that do not match.
    Cursor(String),
}

/// The change feed of some keyspaces, from [`Client::feed`].
///
/// ```no_run
/// use keypact_client::Client;
/// use keypact_client::feed::{Event, Start};
///
/// # async fn run(client: Client) -> Result<(), keypact_client::feed::FeedError> {
/// let feed = client.feed("account");
/// let mut stream = feed.open(Start::Oldest).await?;
/// while let Some(event) = stream.next_event().await {
///     match event? {
///         Event::Transaction(transaction) => println!("{:?}", transaction.changes),
///         Event::Cursor(cursor) => println!("resume at {cursor}"),
///         _ => {}
///     }
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
#[must_use]
pub struct Feed {
    client: Client,
    keyspaces: String,
    pattern: Option<Vec<u8>>,
    count: Option<u32>,
    ends_when_caught_up: bool,
}

/// The events of a feed, in order. It reads up to two replies ahead, on a connection of its own.
///
/// [`FeedError::Unavailable`] means that retries have failed for the client's timeout: poll again to keep trying.
/// Any other error ends the stream. Cancelling a wait loses nothing.
pub struct FeedStream {
    current: std::vec::IntoIter<Event>,
    replies: Receiver<Events>,
    task: JoinHandle<()>,
}

impl Client {
    /// The change feed of `keyspaces`: a name, names separated by commas, or `*` for all that have a feed.
    pub fn feed(&self, keyspaces: impl Into<String>) -> Feed {
        let (client, keyspaces) = (self.clone(), keyspaces.into());
        Feed { client, keyspaces, pattern: None, count: None, ends_when_caught_up: false }
    }
}

impl Feed {
    /// Reads only the keys that match a glob pattern.
    pub fn matching(self, pattern: impl AsRef<[u8]>) -> Feed {
        Feed { pattern: Some(pattern.as_ref().to_vec()), ..self }
    }

    /// Limits the transactions in a batch, and so those between two cursors. Default: 1,000.
    pub fn count(self, count: u32) -> Feed {
        Feed { count: Some(count), ..self }
    }

    /// Ends a stream once it has every change that was acknowledged before it was opened.
    pub fn until_caught_up(self) -> Feed {
        Feed { ends_when_caught_up: true, ..self }
    }

    /// Starts a stream.
    ///
    /// # Errors
    /// Those of the first read, such as [`FeedError::Gap`] for a cursor that is too old, or [`FeedError::Refused`] with
    /// the code `NOFEED` or `NOREADER`.
    pub async fn open(&self, start: Start) -> Result<FeedStream, FeedError> {
        let mut reader = Reader::new(self.clone(), start);
        // The first read must not block: if it were repeated, `$` would skip the changes in between.
        let current = reader.read(Duration::ZERO).await?.into_iter();
        reader.caller.client.deadline = None;
        let (sender, replies) = mpsc::channel(1);
        Ok(FeedStream { current, replies, task: tokio::spawn(reader.run(sender)) })
    }

    /// Stores a cursor for [`Start::Reader`]. Each call writes to the catalog, so save about once a second.
    ///
    /// # Errors
    /// [`FeedError::Unavailable`], after which the cursor may or may not be stored, or the node's refusal.
    pub async fn save(&self, name: &str, cursor: &str) -> Result<(), FeedError> {
        let command = self.command("SAVE").arg(name).arg(cursor).take();
        Caller::new(&self.client, false).call(&command, Duration::ZERO).await.map(drop)
    }

    fn command(&self, subcommand: &str) -> Cmd {
        redis::cmd("FEED").arg(subcommand).arg(&self.keyspaces).take()
    }

    fn read_command(&self, subcommand: &str, cursor: &str) -> Cmd {
        let mut command = self.command(subcommand);
        command.arg(cursor);
        if let Some(pattern) = &self.pattern {
            command.arg("MATCH").arg(&pattern[..]);
        }
        if let Some(count) = self.count {
            command.arg("COUNT").arg(count);
        }
        command
    }
}

impl FeedStream {
    /// The next item, as `StreamExt::next` returns it.
    pub async fn next_event(&mut self) -> Option<Result<Event, FeedError>> {
        futures_util::StreamExt::next(self).await
    }
}

impl Stream for FeedStream {
    type Item = Result<Event, FeedError>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            if let Some(event) = self.current.next() {
                return Poll::Ready(Some(Ok(event)));
            }
            match ready!(self.replies.poll_recv(context)) {
                Some(Ok(events)) => self.current = events.into_iter(),
                Some(Err(error)) => return Poll::Ready(Some(Err(error))),
                None => return Poll::Ready(None),
            }
        }
    }
}

impl Drop for FeedStream {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl fmt::Debug for FeedStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FeedStream").finish_non_exhaustive()
    }
}

enum Position {
    /// Copying, at this scan cursor.
    Scan(String),
    /// At a cursor that no event has announced.
    Start(String),
    /// At the cursor of the last event.
    Read(String),
    End,
}

/// Turns replies into events.
struct Reader {
    feed: Feed,
    caller: Caller,
    position: Position,
    /// It gets a barrier only if the stream ends when it has caught up.
    catch_up: CatchUp,
}

impl Reader {
    fn new(feed: Feed, start: Start) -> Reader {
        let position = match start {
            Start::Oldest => Position::Start("0".to_owned()),
            Start::Now => Position::Start("$".to_owned()),
            Start::Cursor(cursor) => Position::Start(cursor),
            Start::Reader(name) => Position::Start(format!("@{name}")),
            Start::Copy => Position::Scan("0".to_owned()),
        };
        Reader { caller: Caller::new(&feed.client, true), feed, position, catch_up: CatchUp::default() }
    }

    async fn run(mut self, replies: Sender<Events>) {
        let block = if self.feed.ends_when_caught_up { Duration::ZERO } else { BLOCK };
        while !matches!(self.position, Position::End) {
            let events = self.read(block).await;
            let is_unavailable = matches!(events, Err(FeedError::Unavailable(_)));
            let is_fatal = events.is_err() && !is_unavailable;
            let is_empty = events.as_ref().is_ok_and(Vec::is_empty);
            if (!is_empty && replies.send(events).await.is_err()) || is_fatal {
                return;
            }
            if is_unavailable {
                tokio::time::sleep(PAUSE_WHEN_UNAVAILABLE).await;
            }
        }
    }

    /// Leaves the position unchanged if it fails.
    async fn read(&mut self, block: Duration) -> Events {
        if self.feed.ends_when_caught_up && self.catch_up.needs_barrier() {
            let barrier = self.fetch_barrier().await?;
            self.catch_up.set_barrier(barrier.as_deref());
        }
        let mut command = match &self.position {
            Position::Scan(cursor) => return self.scan(self.feed.read_command("SCAN", cursor)).await,
            Position::Start(cursor) | Position::Read(cursor) => self.feed.read_command("READ", cursor),
            Position::End => return Ok(Vec::new()),
        };
        if !block.is_zero() {
            command.arg("BLOCK").arg(block.as_millis() as u64);
        }
        let batch = Batch::try_from(self.caller.call(&command, block).await?)?;
        self.catch_up.observe(&batch);
        let Batch { cursor, transactions } = batch;
        let has_moved = !matches!(&self.position, Position::Read(previous) if *previous == cursor);
        let announced = (has_moved || !transactions.is_empty()).then(|| Event::Cursor(cursor.clone()));
        self.position = if self.catch_up.is_done() { Position::End } else { Position::Read(cursor) };
        Ok(transactions.into_iter().map(Event::Transaction).chain(announced).collect())
    }

    async fn scan(&mut self, command: Cmd) -> Events {
        let page = ScanPage::try_from(self.caller.call(&command, Duration::ZERO).await?)?;
        let Some(cursor) = page.feed_cursor else {
            self.position = Position::Scan(page.scan_cursor);
            return Ok(if page.changes.is_empty() { Vec::new() } else { vec![Event::Copy(page.changes)] });
        };
        self.position = Position::Read(cursor.clone());
        Ok(vec![Event::Copy(page.changes), Event::Cursor(cursor)])
    }

    /// `None` if it is refused. The next read then reports its own error.
    async fn fetch_barrier(&mut self) -> Result<Option<String>, FeedError> {
        // A node whose catalog is behind would leave a new keyspace out.
        if self.feed.keyspaces == "*" {
            let confirm = redis::cmd("FEED").arg("INFO").arg("LATEST").take();
            match self.caller.call(&confirm, Duration::ZERO).await {
                Ok(_) | Err(FeedError::Refused(_)) => {}
                Err(error) => return Err(error),
            }
        }
        let command = self.feed.command("READ").arg(&CatchUp::BARRIER_ARGUMENTS[..]).take();
        match self.caller.call(&command, Duration::ZERO).await {
            Err(FeedError::Refused(_)) => Ok(None),
            reply => Ok(Some(Batch::try_from(reply?)?.cursor)),
        }
    }
}

/// Sends repeatable commands, and returns their replies without copying them.
struct Caller {
    client: Client,
    is_exclusive: bool,
    lease: Option<Lease>,
    /// Doubles after each timeout, so that even the largest reply gets through.
    reply_timeout: Duration,
}

impl Caller {
    fn new(client: &Client, is_exclusive: bool) -> Caller {
        let reply_timeout = client.cluster.options.reply_timeout;
        Caller { client: client.clone(), is_exclusive, lease: None, reply_timeout }
    }

    async fn call(&mut self, command: &Cmd, block: Duration) -> Result<Value, FeedError> {
        let client = self.client.clone();
        let deadline = client.call_deadline(block);
        let mut call = Call::new(&client, deadline);
        loop {
            match self.try_once(command, block, deadline).await.map_err(FeedError::from) {
                Err(error @ FeedError::Unavailable(_)) => call.back_off().await.map_err(|_| error)?,
                result => return result,
            }
        }
    }

    async fn try_once(
        &mut self,
        command: &Cmd,
        block: Duration,
        deadline: Instant,
    ) -> Result<Value, ErrorReply> {
        let cluster = &self.client.cluster;
        let mut lease = match self.lease.take() {
            Some(lease) => lease,
            None => cluster.acquire(self.is_exclusive, deadline).await.map_err(|error| {
                ErrorReply::new(error.code().to_owned(), error.details().unwrap_or_default().to_owned())
            })?,
        };
        // A half-open breaker must not wait for a command that blocks.
        if !block.is_zero() {
            lease.record_success();
        }
        let until = Instant::now() + block + self.reply_timeout;
        let until = self.client.deadline.map_or(until, |deadline| deadline.min(until));
        let exchange = async { lease.link.send(command.get_packed_command(), 1, 1).await?.recv_raw().await };
        let received = timeout_at(until.into(), exchange).await;
        let cause = match received {
            Ok(Some(reply)) => {
                lease.record_success();
                self.reply_timeout = cluster.options.reply_timeout;
                match &reply {
                    // The node may be in a minority.
                    Value::Error(error)
                        if matches!(&*error.code, "CLUSTERDOWN" | "LOADING" | "UNCERTAIN") =>
                    {
                        cluster.demote(&lease.node);
                    }
                    _ => self.lease = Some(lease),
                }
                return if let Value::Error(error) = reply { Err(error) } else { Ok(reply) };
            }
            Ok(None) => "the connection was lost",
            Err(_) => {
                self.reply_timeout = (self.reply_timeout * 2).min(FOREVER);
                "no reply in time"
            }
        };
        lease.record_failure();
        cluster.demote(&lease.node);
        Err(ErrorReply::new(UNAVAILABLE, format!("{}: {cause}", lease.node.address)))
    }
}
