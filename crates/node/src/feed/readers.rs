//! Named readers: their rows in the catalog, and the surveys of their lag.
//!
//! A row's key is the name, a space and the keyspaces. Its value is the Unix time of the save (u64, big-endian) and the cursor's text.
//! From cluster version 4 on, a space and the name of the user who first saved it may follow.

use bytes::Bytes;
use keypact_data::Command;
use keypact_resp::{ErrorReply, Value};

use super::cursor::{Cursor, Text};
use super::request::Selection;
use super::task::Lag;
use crate::catalog::{Feature, RecordChange, Table, Update};
use crate::services::Services;
use crate::session::{Caller, put};

/// Every node measures the lag of each.
const READERS_MAX: usize = 1_024;
/// So that one user cannot keep the others from having any.
const READERS_PER_USER_MAX: usize = 128;

/// The value of a reader's row.
struct Row<'a> {
    saved_ms: u64,
    cursor: &'a [u8],
    owner: Option<&'a [u8]>,
}

fn split_row(value: &[u8]) -> Option<Row<'_>> {
    let (saved_ms, rest) = value.split_first_chunk()?;
    let mut parts = rest.splitn(2, |byte| *byte == b' ');
    Some(Row { saved_ms: u64::from_be_bytes(*saved_ms), cursor: parts.next()?, owner: parts.next() })
}

fn owner_of(value: &[u8]) -> Option<&[u8]> {
    split_row(value)?.owner
}

/// Who saves or deletes a reader.
pub(super) struct User {
    name: Option<Vec<u8>>,
    /// It may change users, and so could act as any of them.
    is_administrator: bool,
}

impl User {
    pub(super) fn of(command: &Command) -> User {
        let set_user =
            Command::from_parts(&[&b"ACL"[..], b"SETUSER", b"default"]).expect("it is in the table");
        let is_administrator = command.caller_permissions().is_none_or(|it| it.check(&set_user, b"").is_ok());
        User { name: command.caller_name().map(<[u8]>::to_vec), is_administrator }
    }

    /// Fails if the reader belongs to another user. Returns the condition under which that still holds when the change is applied.
    fn check_owner(&self, cx: &Services<'_>, key: &[u8]) -> Result<Option<RecordChange>, ErrorReply> {
        let row = cx.catalog().record(Table::FeedReaders, key);
        match row.and_then(|value| owner_of(value)) {
            _ if self.is_administrator || !cx.catalog().supports(Feature::ReaderOwners) => Ok(None),
            Some(owner) if Some(owner) == self.name.as_deref() => Ok(None),
            Some(_) => Err(ErrorReply::fixed("NOPERM", "this reader belongs to another user")),
            // This node's catalog may be behind.
            None => Ok(Some(RecordChange::ExpectValue {
                table: Table::FeedReaders,
                key: Bytes::copy_from_slice(key),
                value: row.cloned(),
            })),
        }
    }

    fn check_limits(&self, cx: &Services<'_>) -> Result<(), ErrorReply> {
        let rows = || cx.catalog().records(Table::FeedReaders);
        let own = rows().filter(|(_, value)| self.name.is_some() && owner_of(value) == self.name.as_deref());
        let (holder, limit) = if rows().count() >= READERS_MAX {
            ("cluster", READERS_MAX)
        } else if !self.is_administrator && own.count() >= READERS_PER_USER_MAX {
            ("user", READERS_PER_USER_MAX)
        } else {
            return Ok(());
        };
        Err(ErrorReply::err(format!("a {holder} has at most {limit} named readers; see FEED FORGET")))
    }
}

/// A named reader of a change feed.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct FeedReader {
    /// Its name.
    pub name: String,
    /// `*`, or the names of its keyspaces, separated by commas.
    pub keyspaces: String,
    /// Its stored cursor.
    pub cursor: String,
    /// When that was stored, in Unix milliseconds.
    pub saved_ms: u64,
    /// The user to whom it belongs, unless it was last saved before cluster version 4.
    pub user: Option<String>,
    /// The size of the changes after the cursor.
    pub lag_bytes: u64,
    /// The age of the oldest of them.
    pub lag_ms: u64,
    /// Why the lag is unknown, beginning with the error's code.
    pub error: Option<String>,
}

impl FeedReader {
    fn decode(key: &[u8], value: &[u8]) -> Option<FeedReader> {
        let ((name, keyspaces), Row { saved_ms, cursor, owner }) =
            (str::from_utf8(key).ok()?.split_once(' ')?, split_row(value)?);
        Some(FeedReader {
            name: name.to_owned(),
            keyspaces: keyspaces.to_owned(),
            cursor: str::from_utf8(cursor).ok()?.to_owned(),
            saved_ms,
            user: owner.map(|name| String::from_utf8_lossy(name).into_owned()),
            ..FeedReader::default()
        })
    }

    fn to_value(&self) -> Value {
        let known =
            |number: u64| if self.error.is_none() { Value::Integer(number as i64) } else { Value::Null };
        super::map([
            ("name", Value::bulk(self.name.clone())),
            ("keyspaces", Value::bulk(self.keyspaces.clone())),
            ("cursor", Value::bulk(self.cursor.clone())),
            ("saved_ms", Value::Integer(self.saved_ms as i64)),
            ("lag_bytes", known(self.lag_bytes)),
            ("lag_ms", known(self.lag_ms)),
            ("error", self.error.clone().map_or(Value::Null, Value::bulk)),
            ("user", self.user.clone().map_or(Value::Null, Value::bulk)),
        ])
    }
}

pub(super) fn key_of(selection: &Selection, name: &str) -> Bytes {
    format!("{name} {}", selection.text()).into()
}

pub(super) fn stored_cursor(
    cx: &Services<'_>,
    selection: &Selection,
    name: &str,
) -> Result<Cursor, ErrorReply> {
    let row = cx.catalog().record(Table::FeedReaders, &key_of(selection, name));
    row.and_then(|value| Cursor::from_text(cx, split_row(value)?.cursor)).ok_or_else(|| {
        ErrorReply::new(
            "NOREADER",
            format!("no cursor is stored for reader '{name}' of '{}'", selection.text()),
        )
    })
}

/// The catalog entry that stores a cursor.
pub(super) fn save(cx: &Services<'_>, user: &User, key: &[u8], cursor: &Cursor) -> Result<Bytes, ErrorReply> {
    let (condition, row) = (user.check_owner(cx, key)?, cx.catalog().record(Table::FeedReaders, key));
    if row.is_none() {
        user.check_limits(cx)?;
    }
    let mut value = [&cx.wall_ms().to_be_bytes()[..], cursor.to_text(cx).as_bytes()].concat();
    let saver = user.name.as_deref().filter(|_| cx.catalog().supports(Feature::ReaderOwners));
    if let Some(owner) = row.and_then(|value| owner_of(value)).or(saver) {
        value.push(b' ');
        value.extend_from_slice(owner);
    }
    Ok(Update::Records(condition.into_iter().chain([put(Table::FeedReaders, key, &value)]).collect())
        .encode())
}

/// The catalog entry that deletes one.
pub(super) fn forget(cx: &Services<'_>, user: &User, key: Bytes) -> Result<Bytes, ErrorReply> {
    let condition = user.check_owner(cx, &key)?;
    let deletion = RecordChange::Delete { table: Table::FeedReaders, key };
    Ok(Update::Records(condition.into_iter().chain([deletion]).collect()).encode())
}

/// One measurement of all readers, for a client or for this node's metrics.
pub(super) struct Survey {
    pub(super) caller: Option<Caller>,
    pub(super) readers: Vec<FeedReader>,
    pub(super) has_unread_closed_feed: bool,
    awaited: usize,
}

impl Survey {
    pub(super) fn new(cx: &Services<'_>, caller: Option<Caller>) -> Survey {
        let rows = cx.catalog().records(Table::FeedReaders);
        let readers: Vec<_> = rows.filter_map(|(key, value)| FeedReader::decode(key, value)).collect();
        Survey { caller, awaited: readers.len(), readers, has_unread_closed_feed: false }
    }

    pub(super) fn record(&mut self, index: usize, lag: Result<Lag, ErrorReply>) {
        self.has_unread_closed_feed |= lag.as_ref().is_ok_and(|lag| lag.has_unread_closed_feed);
        let reader = &mut self.readers[index];
        match lag {
            Ok(lag) => (reader.lag_bytes, reader.lag_ms) = (lag.bytes, lag.age_ms),
            Err(error) => reader.error = Some(error.to_string()),
        }
        self.awaited -= 1;
    }

    pub(super) fn is_complete(&self) -> bool {
        self.awaited == 0
    }

    pub(super) fn to_value(&self) -> Value {
        Value::Array(self.readers.iter().map(FeedReader::to_value).collect())
    }
}
