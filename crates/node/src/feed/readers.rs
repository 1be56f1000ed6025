//! Named readers: their rows in the catalog, and the surveys of their lag.
//!
//! A row's key is the name, a space and the keyspaces. Its value is the Unix time of the save (u64, big-endian) and the cursor's text.

use bytes::Bytes;
use keypact_resp::{ErrorReply, Value};

use super::cursor::{Cursor, Text};
use super::request::Selection;
use super::task::Lag;
use crate::catalog::{RecordChange, Table, Update};
use crate::services::Services;
use crate::session::{Caller, put};

/// Every node measures the lag of each.
const READERS_MAX: usize = 1_024;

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
    /// The size of the changes after the cursor.
    pub lag_bytes: u64,
    /// The age of the oldest of them.
    pub lag_ms: u64,
    /// Why the lag is unknown, beginning with the error's code.
    pub error: Option<String>,
}

impl FeedReader {
    fn decode(key: &[u8], value: &[u8]) -> Option<FeedReader> {
        let ((name, keyspaces), (saved_ms, cursor)) =
            (str::from_utf8(key).ok()?.split_once(' ')?, value.split_first_chunk()?);
        Some(FeedReader {
            name: name.to_owned(),
            keyspaces: keyspaces.to_owned(),
            cursor: str::from_utf8(cursor).ok()?.to_owned(),
            saved_ms: u64::from_be_bytes(*saved_ms),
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
    row.and_then(|value| Cursor::from_text(cx, value.get(size_of::<u64>()..)?)).ok_or_else(|| {
        ErrorReply::new(
            "NOREADER",
            format!("no cursor is stored for reader '{name}' of '{}'", selection.text()),
        )
    })
}

/// The catalog entry that stores a cursor.
pub(super) fn save(cx: &Services<'_>, key: &[u8], cursor: &Cursor) -> Result<Bytes, ErrorReply> {
    let catalog = cx.catalog();
    if catalog.record(Table::FeedReaders, key).is_none()
        && catalog.records(Table::FeedReaders).count() >= READERS_MAX
    {
        return Err(ErrorReply::err(format!(
            "a cluster has at most {READERS_MAX} named readers; see FEED FORGET"
        )));
    }
    let value = [&cx.wall_ms().to_be_bytes()[..], cursor.to_text(cx).as_bytes()].concat();
    Ok(Update::Records(vec![put(Table::FeedReaders, key, &value)]).encode())
}

/// The catalog entry that deletes one.
pub(super) fn forget(key: Bytes) -> Bytes {
    Update::Records(vec![RecordChange::Delete { table: Table::FeedReaders, key }]).encode()
}

/// One measurement of all readers, for a client or for this node's metrics.
pub(super) struct Survey {
    pub(super) caller: Option<Caller>,
    pub(super) readers: Vec<FeedReader>,
    awaited: usize,
}

impl Survey {
    pub(super) fn new(cx: &Services<'_>, caller: Option<Caller>) -> Survey {
        let rows = cx.catalog().records(Table::FeedReaders);
        let readers: Vec<_> = rows.filter_map(|(key, value)| FeedReader::decode(key, value)).collect();
        Survey { caller, awaited: readers.len(), readers }
    }

    pub(super) fn record(&mut self, index: usize, lag: Result<Lag, ErrorReply>) {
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
