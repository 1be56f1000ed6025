//! The results of an aggregate that its client has yet to read.
//!
//! A cursor has only the [keys](super::ranking) of rows that are documents. Other rows, such as groups, are kept whole.
//!
//! Invariant: a read works on a clone of the cursor, which replaces it only together with the reply. So a failed read can be repeated.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use keypact_data::Command;
use keypact_data::internal::containers::packed;
use keypact_data::internal::handlers::*;
use keypact_resp::binary;

use super::Aggregation;
use crate::account::Account;
use crate::definition::Definition;
use crate::format::Format;
use crate::rows;
use crate::words::{Fallible, count, unsupported};

const DEFAULT_COUNT: usize = 1_000;
const IDLE_MS_MAX: u64 = 300_000;
const ROW_NS: usize = 500;

/// The options of `WITHCURSOR`. A value of 0 changes nothing.
#[derive(Clone, Copy)]
pub(crate) struct Paging {
    /// Version 4 has no `FT.CURSOR`, so the first page has all rows.
    pub(super) has_pages: bool,
    count: usize,
    idle_ms: u64,
}

impl Paging {
    pub(super) fn new(format: Format) -> Paging {
        Paging { has_pages: format >= Format::Version5, count: DEFAULT_COUNT, idle_ms: IDLE_MS_MAX }
    }

    pub(super) fn set_count(&mut self, text: &[u8]) -> Fallible<()> {
        let bad_value = |_| ErrorReply::err(format!("Bad value for COUNT: `{}`", quoted(text)));
        if let count @ 1.. = count(text).map_err(bad_value)? {
            self.count = count;
        }
        Ok(())
    }

    pub(super) fn set_idle_ms(&mut self, text: &[u8]) -> Fallible<()> {
        if let idle_ms @ 1.. = count(text)? as u64 {
            self.idle_ms = idle_ms.min(IDLE_MS_MAX);
        }
        Ok(())
    }
}

/// What all clones of a cursor share.
struct Origin {
    command: Command,
    definition: Arc<Definition>,
    /// The key patterns of the user who opened it, unless that may read the whole index.
    patterns: Option<Vec<Vec<u8>>>,
    timeout_ms: u64,
    /// Whether the items are keys, and not encoded results.
    has_keys: bool,
    bytes: usize,
}

/// A position in the results of an aggregate. Cloning it takes constant time.
#[derive(Clone)]
pub struct Cursor {
    origin: Arc<Origin>,
    paging: Paging,
    /// The packed items that are left.
    rest: Bytes,
    /// As in Redis, the first page of sorted or grouped rows has their total, and later ones have 0. Other pages count their own rows.
    total: Option<usize>,
}

impl Cursor {
    /// The name of its index.
    pub fn index_name(&self) -> &[u8] {
        self.origin.definition.name()
    }

    /// How long it may stay unread.
    pub fn idle_ms(&self) -> u64 {
        self.paging.idle_ms
    }

    /// What it holds until its last clone is dropped. The caller must account for that.
    pub fn memory_bytes(&self) -> usize {
        self.origin.bytes
    }

    /// Whether the user of `command` may now aggregate over all keys that the cursor can have seen.
    pub fn is_open_to(&self, command: &Command) -> bool {
        let Origin { command: aggregate, definition, patterns, .. } = &*self.origin;
        restriction(command, aggregate, definition).is_none_or(|allowed| {
            patterns.as_ref().is_some_and(|used| used.iter().all(|pattern| allowed.contains(pattern)))
        })
    }

    /// Whether this is still its index, possibly with more fields.
    pub fn suits(&self, definition: &Definition) -> bool {
        definition.id() == self.origin.definition.id() || definition.extends(&self.origin.definition)
    }

    /// The first so many items.
    fn next_items(&self, count: usize) -> &[u8] {
        let mut items = packed::Reader(&self.rest);
        items.by_ref().take(count).for_each(drop);
        &self.rest[..self.rest.len() - items.0.len()]
    }
}

/// The patterns that limit `aggregate` for the user of `caller`.
fn restriction(caller: &Command, aggregate: &Command, definition: &Definition) -> Option<Vec<Vec<u8>>> {
    let permissions = caller.caller_permissions()?;
    let covers_all =
        definition.prefixes().iter().all(|prefix| permissions.covers_prefix(aggregate, prefix, false));
    permissions.readable_patterns(aggregate).filter(|_| !covers_all)
}

/// What a new cursor goes through.
pub(crate) enum Contents {
    /// The packed keys of a [ranking](super::ranking), and the total if the first page shows it.
    Keys(Vec<u8>, Option<usize>),
    /// The total, and the fields of each result.
    Results(usize, Vec<Value>),
}

/// One page of a cursor, while it is being filled.
pub(crate) struct Reading {
    cursor: Cursor,
    results: Vec<Value>,
    /// The number of keys in the next round. It grows while documents turn out to be gone or filtered out.
    batch: usize,
}

impl Reading {
    /// Begins the first page.
    pub(crate) fn open(
        (aggregation, mut paging): (&Aggregation, Paging),
        contents: Contents,
        command: &Command,
        definition: &Arc<Definition>,
        account: &Account,
    ) -> Fallible<Reading> {
        if !paging.has_pages {
            paging.count = usize::MAX;
        }
        let has_keys = matches!(contents, Contents::Keys(..));
        let mut first_page = Vec::new();
        let (mut items, total) = match contents {
            Contents::Keys(keys, total) => (keys, total),
            Contents::Results(total, results) => {
                let mut results = results.into_iter();
                first_page.extend(results.by_ref().take(paging.count));
                (pack(results, account)?, Some(total))
            }
        };
        items.shrink_to_fit();
        let patterns = restriction(command, command, definition);
        let bytes = items.len() + 2 * command.encoded_len() + definition.memory_bytes() as usize;
        account.add(bytes)?;
        let origin = Origin {
            // A copy does not keep the buffer of the connection alive.
            command: Command::decode(Bytes::copy_from_slice(&command.to_bytes())).map_err(|_| MALFORMED)?,
            definition: Arc::clone(definition),
            patterns,
            timeout_ms: aggregation.query.timeout_ms,
            has_keys,
            bytes,
        };
        let cursor = Cursor { origin: Arc::new(origin), paging, rest: items.into(), total };
        Ok(Reading { cursor, results: first_page, batch: paging.count })
    }

    /// Begins the page of an `FT.CURSOR READ`. As in Redis, its `COUNT` holds for the later ones too.
    pub(crate) fn resume(mut cursor: Cursor, command: &Command) -> Fallible<Reading> {
        let mut words = Words::new(command.arguments(), 4);
        if let Some(text) = words.option("count") {
            cursor.paging.set_count(text)?;
        }
        match words.next() {
            Some(word) => Err(unsupported("option", word)),
            None => Ok(Reading { batch: cursor.paging.count, cursor, results: Vec::new() }),
        }
    }

    /// The aggregate that has opened the cursor.
    pub(crate) fn command(&self) -> &Command {
        &self.cursor.origin.command
    }

    pub(crate) fn timeout_ms(&self) -> u64 {
        self.cursor.origin.timeout_ms
    }

    /// The estimated time of the next step, which is only a lower bound if it is long.
    pub(crate) fn cost_ns(&self) -> usize {
        let count = self.batch.min(16 * DEFAULT_COUNT);
        ROW_NS * count + 4 * self.cursor.next_items(count).len() + self.command().encoded_len()
    }

    fn missing_rows(&self) -> usize {
        self.cursor.paging.count - self.results.len()
    }

    /// The packed keys that must be fetched next. It is empty once the page can be finished.
    pub(crate) fn wanted_keys(&self) -> &[u8] {
        let needs_round = self.cursor.origin.has_keys && self.missing_rows() > 0;
        self.cursor.next_items(if needs_round { self.batch } else { 0 })
    }

    /// Takes the answers of all partitions for the wanted keys.
    pub(crate) fn add(&mut self, answers: Vec<Value>, account: &Account) -> Fallible<()> {
        let mut fetched = BTreeMap::new();
        for mut row in rows::decode(answers, 2)?.1 {
            fetched.insert(rows::as_number(&row[0]).ok_or(MALFORMED)? as usize, row.swap_remove(1));
        }
        // The keys from the first result that does not fit are left for the next page.
        let passed = fetched.keys().nth(self.missing_rows()).copied().unwrap_or(self.batch);
        for result in fetched.into_values().take(self.missing_rows()) {
            account.add(rows::cell_bytes(&result))?;
            self.results.push(result);
        }
        self.advance(passed);
        self.batch = self.missing_rows().max(self.batch.saturating_mul(2).min(DEFAULT_COUNT));
        Ok(())
    }

    fn advance(&mut self, count: usize) -> Bytes {
        let length = self.cursor.next_items(count).len();
        self.cursor.rest.split_to(length)
    }

    /// Returns the page, and the cursor after it. As in Redis, only a page that is not full ends the cursor.
    pub(crate) fn finish(mut self, resp3: bool, account: &Account) -> Fallible<(Value, Option<Cursor>)> {
        if !self.cursor.origin.has_keys {
            for (encoded, _) in packed::Reader(&self.advance(self.missing_rows())) {
                let result = binary::decode(Bytes::copy_from_slice(encoded)).ok_or(MALFORMED)?;
                account.add(rows::cell_bytes(&result))?;
                self.results.push(result);
            }
        }
        let is_full = self.missing_rows() == 0;
        let total = self.cursor.total.as_mut().map_or(self.results.len(), core::mem::take);
        Ok((super::reply(total, self.results, resp3, account)?, is_full.then_some(self.cursor)))
    }
}

fn pack(results: impl Iterator<Item = Value>, account: &Account) -> Fallible<Vec<u8>> {
    let before = account.bytes();
    let mut items = Vec::new();
    for result in results {
        let mut encoded = Vec::new();
        binary::encode(&result, &mut encoded);
        packed::push(&mut items, (&encoded, &[]));
        account.set(before + items.capacity())?;
    }
    account.set(before).map(|()| items)
}
