//! Change feeds: a stream for the async client, from [`crate::Client::feed`], and the replies for both clients.
//!
//! Keys and values share the memory of the reply. Copy those that you keep, or they keep the whole reply allocated.
//!
//! ```no_run
//! use keypact_client::{Connection, Timeouts, feed::Batch};
//!
//! # fn run() -> Result<(), Box<dyn std::error::Error>> {
//! let mut connection = Connection::open("127.0.0.1:7001", Timeouts::default())?;
//! let batch = Batch::try_from(connection.call(&[b"FEED", b"READ", b"account", b"0"])?)?;
//! for transaction in &batch.transactions {
//!     println!("{} changes at {}", transaction.changes.len(), transaction.time_ms());
//! }
//! # Ok(()) }
//! ```

use std::fmt;

use bytes::Bytes;
use keypact_resp::{ErrorReply, Value};

pub use crate::aio::feed::{Event, Feed, FeedStream, Start};

/// One change of one key, or the flush of a keyspace.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Change {
    /// `None` for `flush`.
    pub key: Option<Bytes>,
    /// A Redis command in lower case, such as `hset` or `xgroup create`, or `flush`.
    pub operation: Bytes,
    /// The command's arguments after the key.
    pub values: Vec<Bytes>,
    /// The time of the commit, in Unix milliseconds.
    pub time_ms: u64,
    /// The id of its transaction, which is unique in the feed.
    pub transaction: Bytes,
    /// The keyspace's name.
    pub keyspace: Bytes,
    /// The keyspace's database when the change was read.
    pub database: u32,
    /// Why the key changed.
    pub cause: Cause,
}

/// Why a key changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Cause {
    /// A client's command or script.
    Write,
    /// The key or field expired.
    Expired,
    /// The key was evicted.
    Evicted,
    /// The change is part of a copy made by `FEED SCAN`.
    Scan,
    /// A cause that a later release has added.
    Other,
}

/// The changes of one commit, in order.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Transaction {
    /// At least one.
    pub changes: Vec<Change>,
}

/// A reply to `FEED READ`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Batch {
    /// Continues after the last of `transactions`.
    pub cursor: String,
    /// Empty if the reader has every change that was acknowledged before the call.
    pub transactions: Vec<Transaction>,
}

/// A reply to `FEED SCAN`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ScanPage {
    /// Continues the scan. It is `0` on the last page.
    pub scan_cursor: String,
    /// To be applied in order.
    pub changes: Vec<Change>,
    /// On the last page only: the cursor from which `FEED READ` continues the copy.
    pub feed_cursor: Option<String>,
}

/// Why a feed could not be read. Reading changes nothing in the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum FeedError {
    /// `FEEDGAP`: changes after the cursor are no longer retained, or a scan was interrupted. Start from a copy.
    Gap(ErrorReply),
    /// `FEEDLOST`: a failover has lost changes that the reader has seen. Start from a copy.
    Lost(ErrorReply),
    /// No node could answer in time. The same call may succeed later.
    Unavailable(ErrorReply),
    /// Any other error reply, such as `NOFEED`, `NOREADER` or `NOPERM`.
    Refused(ErrorReply),
    /// The named part of the reply is missing or has the wrong type.
    Malformed(&'static str),
}

impl Change {
    /// The command that repeats this change on a copy.
    ///
    /// `None` for `flush`: it deletes the keys of one keyspace, and `FLUSHDB` would delete those of the whole database.
    #[must_use]
    pub fn command(&self) -> Option<Vec<&[u8]>> {
        let key = self.key.as_deref()?;
        let mut command = Vec::with_capacity(self.values.len() + 3);
        command.extend(self.operation.split(|byte| *byte == b' '));
        command.push(key);
        command.extend(self.values.iter().map(|value| &value[..]));
        Some(command)
    }
}

impl Cause {
    /// The name that the feed uses.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Cause::Write => "write",
            Cause::Expired => "expired",
            Cause::Evicted => "evicted",
            Cause::Scan => "scan",
            Cause::Other => "other",
        }
    }

    fn parse(name: &[u8]) -> Cause {
        let known = [Cause::Write, Cause::Expired, Cause::Evicted, Cause::Scan];
        known.into_iter().find(|cause| cause.as_str().as_bytes() == name).unwrap_or(Cause::Other)
    }
}

impl Transaction {
    /// Its id, which is unique in the feed.
    #[must_use]
    pub fn id(&self) -> &[u8] {
        self.changes.first().map_or(&[], |change| &change.transaction)
    }

    /// The time of its commit, in Unix milliseconds.
    #[must_use]
    pub fn time_ms(&self) -> u64 {
        self.changes.first().map_or(0, |change| change.time_ms)
    }
}

impl FeedError {
    /// Whether the reader has missed changes, or seen lost ones, and must start again from a copy.
    #[must_use]
    pub fn needs_copy(&self) -> bool {
        matches!(self, FeedError::Gap(_) | FeedError::Lost(_))
    }
}

impl From<ErrorReply> for FeedError {
    fn from(reply: ErrorReply) -> FeedError {
        match &*reply.code {
            "FEEDGAP" => FeedError::Gap(reply),
            "FEEDLOST" => FeedError::Lost(reply),
            "CLUSTERDOWN" | "TRYAGAIN" | "LOADING" | "UNCERTAIN" | "UNAVAILABLE" => {
                FeedError::Unavailable(reply)
            }
            _ => FeedError::Refused(reply),
        }
    }
}

impl fmt::Display for FeedError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Gap(reply) | Self::Lost(reply) | Self::Unavailable(reply) | Self::Refused(reply) => {
                reply.fmt(f)
            }
            Self::Malformed(part) => write!(f, "the feed's reply has no valid {part}"),
        }
    }
}

impl std::error::Error for FeedError {}

impl TryFrom<Value> for Change {
    type Error = FeedError;

    /// Ignores the fields that later releases append.
    fn try_from(value: Value) -> Result<Change, FeedError> {
        let mut fields = list(Some(value), "change")?;
        Ok(Change {
            key: match fields.next() {
                Some(key) if key.is_null() => None,
                key => Some(bytes(key, "key")?),
            },
            operation: bytes(fields.next(), "operation")?,
            values: each(fields.next(), "list of values", |value| bytes(Some(value), "value"))?,
            time_ms: number(fields.next(), "time")?,
            transaction: bytes(fields.next(), "transaction id")?,
            keyspace: bytes(fields.next(), "keyspace")?,
            database: number(fields.next(), "database")?,
            cause: Cause::parse(&bytes(fields.next(), "cause")?),
        })
    }
}

impl TryFrom<Value> for Transaction {
    type Error = FeedError;

    fn try_from(value: Value) -> Result<Transaction, FeedError> {
        let changes = each(Some(value), "transaction", Change::try_from)?;
        if changes.is_empty() {
            return Err(FeedError::Malformed("transaction"));
        }
        Ok(Transaction { changes })
    }
}

impl TryFrom<Value> for Batch {
    type Error = FeedError;

    /// An error reply becomes the matching [`FeedError`].
    fn try_from(reply: Value) -> Result<Batch, FeedError> {
        let mut fields = list(Some(reply), "batch")?;
        Ok(Batch {
            cursor: text(fields.next(), "cursor")?,
            transactions: each(fields.next(), "list of transactions", Transaction::try_from)?,
        })
    }
}

impl TryFrom<Value> for ScanPage {
    type Error = FeedError;

    /// An error reply becomes the matching [`FeedError`].
    fn try_from(reply: Value) -> Result<ScanPage, FeedError> {
        let mut fields = list(Some(reply), "page")?;
        let scan_cursor = text(fields.next(), "scan cursor")?;
        let changes = each(fields.next(), "list of changes", Change::try_from)?;
        let feed_cursor = (scan_cursor == "0").then(|| text(fields.next(), "feed cursor")).transpose()?;
        Ok(ScanPage { scan_cursor, changes, feed_cursor })
    }
}

fn list(value: Option<Value>, part: &'static str) -> Result<std::vec::IntoIter<Value>, FeedError> {
    match value {
        Some(Value::Array(items)) => Ok(items.into_iter()),
        Some(Value::Error(reply)) => Err(reply.into()),
        _ => Err(FeedError::Malformed(part)),
    }
}

fn each<T>(
    value: Option<Value>,
    part: &'static str,
    parse: impl Fn(Value) -> Result<T, FeedError>,
) -> Result<Vec<T>, FeedError> {
    let items = list(value, part)?;
    // Collecting results would start without a size, and reallocate.
    let mut parsed = Vec::with_capacity(items.len());
    for item in items {
        parsed.push(parse(item)?);
    }
    Ok(parsed)
}

fn bytes(value: Option<Value>, part: &'static str) -> Result<Bytes, FeedError> {
    match value {
        Some(Value::Bulk(bytes) | Value::Status(bytes)) => Ok(bytes),
        Some(Value::Simple(text)) => Ok(Bytes::from_static(text.as_bytes())),
        Some(Value::Integer(number)) => Ok(number.to_string().into()),
        _ => Err(FeedError::Malformed(part)),
    }
}

fn text(value: Option<Value>, part: &'static str) -> Result<String, FeedError> {
    String::from_utf8(bytes(value, part)?.to_vec()).map_err(|_| FeedError::Malformed(part))
}

fn number<T: TryFrom<i64>>(value: Option<Value>, part: &'static str) -> Result<T, FeedError> {
    match value {
        Some(Value::Integer(number)) => T::try_from(number).map_err(|_| FeedError::Malformed(part)),
        _ => Err(FeedError::Malformed(part)),
    }
}
