//! Stores the cursors of named consumers in the catalog, and surveys their lag.
//!
//! Commands and the manual call them *named readers*. In the code, a reader is a replica that copies a log
//! (`protocols::readers` in `keypact_replica`).
//!
//! A row's key is the name, a space and the keyspaces. Its value is the Unix time of the save (u64, big-endian) and the cursor's text.
//! From cluster version 4 on, a space and the name of the user who first saved it may follow.
//! A reader of an earlier cluster has an [`InheritedCursor`], and no user.

use bytes::Bytes;
use keypact_catalog::{Catalog, Feature, InheritedCursor, RecordChange, Table, Update};
use keypact_data::Command;
use keypact_resp::{ErrorReply, Value};
use keypact_router::Services;

use super::cursor::{Cursor, Text};
use super::request::{Origin, Selection, consumer_name, earlier_cluster};
use super::task::Lag;
use crate::command::Caller;

/// Every node measures the lag of each.
const CONSUMERS_MAX: usize = 1_024;
/// So that one user cannot keep the others from having any.
const CONSUMERS_PER_USER_MAX: usize = 128;

/// In hexadecimal.
const CLUSTER_ID_BYTES: usize = 32;

/// How often a save is proposed if other saves of the same consumer keep overtaking it.
const SAVE_ATTEMPTS_MAX: u32 = 32;

/// The value of a consumer's row.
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

/// Who saves or deletes a consumer.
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

    /// Fails if the consumer belongs to another user.
    fn check_owner(&self, row: Option<&Bytes>) -> Result<(), ErrorReply> {
        match row.and_then(|value| owner_of(value)) {
            Some(owner) if !self.is_administrator && Some(owner) != self.name.as_deref() => {
                Err(ErrorReply::fixed("NOPERM", "this reader belongs to another user"))
            }
            _ => Ok(()),
        }
    }

    fn check_limits(&self, cx: &Services<'_>) -> Result<(), ErrorReply> {
        let rows = || cx.catalog().tables().rows(Table::FeedReaders);
        let own = rows().filter(|(_, value)| self.name.is_some() && owner_of(value) == self.name.as_deref());
        let (holder, limit) = if rows().count() >= CONSUMERS_MAX {
            ("cluster", CONSUMERS_MAX)
        } else if !self.is_administrator && own.count() >= CONSUMERS_PER_USER_MAX {
            ("user", CONSUMERS_PER_USER_MAX)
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
        let (name, keyspaces) = str::from_utf8(key).ok()?.split_once(' ')?;
        let Row { saved_ms, cursor, owner } = split_row(value)?;
        Some(FeedReader {
            name: name.to_owned(),
            keyspaces: keyspaces.to_owned(),
            cursor: str::from_utf8(cursor).ok()?.to_owned(),
            saved_ms,
            user: owner.map(|name| String::from_utf8_lossy(name).into_owned()),
            ..FeedReader::default()
        })
    }

    /// Whether it has missed changes, and must start again from a copy.
    #[must_use]
    pub fn has_gap(&self) -> bool {
        matches!(self.error.as_deref().and_then(|text| text.split(' ').next()), Some("FEEDGAP" | "FEEDLOST"))
    }

    /// The id of the cluster that it followed, if a recovery or restore has carried it over and it has saved no cursor since.
    #[doc(hidden)]
    #[must_use]
    pub fn earlier_cluster(&self) -> Option<&str> {
        InheritedCursor::parse(self.cursor.as_bytes()).map(|cursor| cursor.cluster)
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

/// The named consumers in the catalog, without their lag.
pub(super) fn stored<'a>(cx: &'a Services<'_>) -> impl Iterator<Item = FeedReader> + 'a {
    stored_in(cx.catalog())
}

pub(crate) fn stored_in(catalog: &Catalog) -> impl Iterator<Item = FeedReader> + '_ {
    catalog.tables().rows(Table::FeedReaders).filter_map(|(key, value)| FeedReader::decode(key, value))
}

/// A consumer of the cluster whose backup is being restored.
pub(crate) struct Inherited {
    key: Bytes,
    cursor: String,
}

impl Inherited {
    /// `key` is that of its row, and `cluster` the id of the cluster that it followed.
    pub(crate) fn parse(key: &[u8], cluster: &[u8]) -> Result<Inherited, ErrorReply> {
        let malformed = || ErrorReply::err("the backup has a malformed named reader");
        let (name, keyspaces) =
            str::from_utf8(key).ok().and_then(|key| key.split_once(' ')).ok_or_else(malformed)?;
        let is_id =
            |id: &&str| id.len() <= CLUSTER_ID_BYTES && id.bytes().all(|byte| byte.is_ascii_hexdigit());
        let cluster = str::from_utf8(cluster).ok().filter(is_id).ok_or_else(malformed)?;
        let key = key_of(&Selection::parse(keyspaces.as_bytes())?, &consumer_name(name.as_bytes())?);
        Ok(Inherited { key, cursor: InheritedCursor { cluster }.to_text() })
    }

    /// The changes that store the consumers, with their sizes. One that has saved a cursor in this cluster keeps it.
    pub(crate) fn rows(cx: &Services<'_>, mut consumers: Vec<Inherited>) -> Vec<(usize, RecordChange)> {
        let tables = cx.catalog().tables();
        consumers.retain(|consumer| {
            tables
                .get(Table::FeedReaders, &consumer.key)
                .is_none_or(|value| InheritedCursor::is_in_row(value))
        });
        consumers.truncate(CONSUMERS_MAX.saturating_sub(tables.rows(Table::FeedReaders).count()));
        let row = |Inherited { key, cursor }| {
            let value = [&cx.wall_ms().to_be_bytes()[..], cursor.as_bytes()].concat();
            (key.len() + value.len(), RecordChange::put(Table::FeedReaders, &key, &value))
        };
        consumers.into_iter().map(row).collect()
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
    let row = cx.catalog().tables().get(Table::FeedReaders, &key_of(selection, name));
    let text = row.and_then(|value| split_row(value)).map(|row| row.cursor);
    if text.and_then(InheritedCursor::parse).is_some() {
        return Err(earlier_cluster());
    }
    text.and_then(|text| Cursor::from_text(cx, text)).ok_or_else(|| {
        ErrorReply::new(
            "NOREADER",
            format!("no cursor is stored for reader '{name}' of '{}'", selection.text()),
        )
    })
}

/// The condition that a consumer's row is still as this node's catalog has it.
fn is_unchanged(cx: &Services<'_>, key: &Bytes) -> Option<RecordChange> {
    let table = Table::FeedReaders;
    let value = cx.catalog().tables().get(Table::FeedReaders, key).cloned();
    cx.catalog().supports(Feature::ReaderOwners).then(|| RecordChange::ExpectValue {
        table,
        key: key.clone(),
        value,
    })
}

/// One `FEED SAVE`.
///
/// Its entry applies only to the row for which it was made, and is made again if that has changed. A cursor may lie before the one that
/// was stored when the command arrived, since a user may want to read again. It may not lie before one that was stored later.
pub(super) struct Save {
    user: User,
    key: Bytes,
    row_at_arrival: Option<Bytes>,
    /// Its cursor is `0`, which means the same however late it comes.
    is_rewind: bool,
    attempts: u32,
}

impl Save {
    pub(super) fn new(cx: &Services<'_>, user: User, key: Bytes, origin: &Origin) -> Save {
        let row_at_arrival = cx.catalog().tables().get(Table::FeedReaders, &key).cloned();
        Save { user, key, row_at_arrival, is_rewind: matches!(origin, Origin::Oldest), attempts: 0 }
    }

    /// The catalog entry that stores the cursor.
    pub(super) fn entry(&mut self, cx: &Services<'_>, cursor: &Cursor) -> Result<Bytes, ErrorReply> {
        let row = cx.catalog().tables().get(Table::FeedReaders, &self.key);
        self.user.check_owner(row)?;
        if row.is_none() {
            self.user.check_limits(cx)?;
        }
        let newer = row.filter(|_| !self.is_rewind && row != self.row_at_arrival.as_ref());
        let stored = newer.and_then(|value| Cursor::from_text(cx, split_row(value)?.cursor));
        if stored.is_some_and(|stored| cursor.is_behind(&stored)) {
            let text = "another save has moved this reader further meanwhile; nothing was changed";
            return Err(ErrorReply::fixed("TRYAGAIN", text));
        }
        let mut value = [&cx.wall_ms().to_be_bytes()[..], cursor.to_text(cx).as_bytes()].concat();
        let saver = self.user.name.as_deref().filter(|_| cx.catalog().supports(Feature::ReaderOwners));
        if let Some(owner) = row.and_then(|value| owner_of(value)).or(saver) {
            value.push(b' ');
            value.extend_from_slice(owner);
        }
        self.attempts += 1;
        let changes = is_unchanged(cx, &self.key).into_iter().chain([RecordChange::put(
            Table::FeedReaders,
            &self.key,
            &value,
        )]);
        Ok(Update::Records(changes.collect()).encode())
    }

    /// Whether its entry has failed only because the row had changed. This node's catalog then has that change.
    pub(super) fn may_repeat(&self, outcome: &Value) -> bool {
        self.attempts < SAVE_ATTEMPTS_MAX
            && matches!(outcome, Value::Error(error) if error.message.starts_with("CONFLICT"))
    }
}

/// The catalog entry that deletes a consumer.
pub(super) fn forget(cx: &Services<'_>, user: &User, key: Bytes) -> Result<Bytes, ErrorReply> {
    let row = cx.catalog().tables().get(Table::FeedReaders, &key);
    user.check_owner(row)?;
    // This node's catalog may not have the owner yet.
    let may_have_other_owner = !user.is_administrator && row.and_then(|value| owner_of(value)).is_none();
    let condition = is_unchanged(cx, &key).filter(|_| may_have_other_owner);
    let deletion = RecordChange::Delete { table: Table::FeedReaders, key };
    Ok(Update::Records(condition.into_iter().chain([deletion]).collect()).encode())
}

/// One measurement of all consumers, for a client or for this node's metrics.
pub(super) struct Survey {
    pub(super) caller: Option<Caller>,
    pub(super) consumers: Vec<FeedReader>,
    pub(super) has_unread_closed_feed: bool,
    awaited: usize,
}

impl Survey {
    pub(super) fn new(cx: &Services<'_>, caller: Option<Caller>) -> Survey {
        let consumers: Vec<_> = stored(cx).collect();
        Survey { caller, awaited: consumers.len(), consumers, has_unread_closed_feed: false }
    }

    pub(super) fn record(&mut self, index: usize, lag: Result<Lag, ErrorReply>) {
        self.has_unread_closed_feed |= lag.as_ref().is_ok_and(|lag| lag.has_unread_closed_feed);
        let consumer = &mut self.consumers[index];
        match lag {
            Ok(lag) => (consumer.lag_bytes, consumer.lag_ms) = (lag.bytes, lag.age_ms),
            Err(error) => consumer.error = Some(error.to_string()),
        }
        self.awaited -= 1;
    }

    pub(super) fn is_complete(&self) -> bool {
        self.awaited == 0
    }

    pub(super) fn to_value(&self) -> Value {
        Value::Array(self.consumers.iter().map(FeedReader::to_value).collect())
    }
}
