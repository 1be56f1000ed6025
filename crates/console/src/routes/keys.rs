//! The key browser. It sends ordinary read commands as the viewer, and each request reads one bounded page.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Extension;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::Response;
use bytes::Bytes;
use keypact_data::acl::DatabaseSet;
use keypact_data::internal::values::{Kind, Shape};
use keypact_front::text::json;
use keypact_front::users::Account;
use keypact_resp::Value;
use serde::{Deserialize, Serialize};

use super::{Failure, Requests, account_of, checked, respond_json, run};
use crate::viewer::Viewer;

/// The keys or elements that a page aims at.
const PAGE_ITEMS: usize = 50;
/// A search for rare keys asks for more and more at a time, up to this count, and gives up after these rounds or this time.
const SCAN_COUNT_MAX: usize = 4_000;
const SCAN_ROUNDS_MAX: usize = 400;
const SCAN_TIME_MAX: Duration = Duration::from_secs(1);
/// A longer key is listed by its start, and cannot be opened: it would not fit a URL.
const KEY_BYTES_MAX: usize = 2_048;
const STRING_PAGE_BYTES: usize = 16 << 10;
/// Fewer elements are read if that many of the average size would exceed this.
const PAGE_BYTES_MAX: u64 = 1 << 20;
const ELEMENT_BYTES_MAX: usize = 1_024;
const STREAM_FIELDS_MAX: usize = 32;

#[derive(Deserialize)]
pub(super) struct Target {
    database: u8,
    /// `0` at the start.
    cursor: String,
    /// A key or a pattern, in the text of [`json::name`].
    #[serde(default)]
    name: String,
}

#[derive(Serialize)]
struct Listing {
    user: String,
    keys: Vec<Listed>,
    next: Option<String>,
}

/// What the viewer may not ask for is `None`.
#[derive(Serialize)]
struct Listed {
    name: String,
    is_shortened: bool,
    kind: Option<String>,
    /// -1 for a key that does not expire.
    ttl_ms: Option<i64>,
}

#[derive(Serialize)]
struct Inspected {
    #[serde(flatten)]
    key: Listed,
    memory_bytes: Option<u64>,
    /// In bytes or elements.
    length: Option<u64>,
    #[serde(flatten)]
    page: Page,
    /// Why there are no rows.
    error: Option<String>,
}

#[derive(Default, Serialize)]
struct Page {
    rows: Vec<Vec<String>>,
    next: Option<String>,
}

pub(super) struct Reader {
    requests: Requests,
    account: Arc<Account>,
    database: u8,
}

fn integer(reply: &Value) -> Option<i64> {
    if let Value::Integer(number) = reply { Some(*number) } else { None }
}

fn offset_of(cursor: &str) -> Result<usize, Failure> {
    let offset = cursor
        .parse::<u32>()
        .map_err(|_| (StatusCode::BAD_REQUEST, "the cursor must be an offset\n".to_owned()));
    offset.map(|offset| offset as usize)
}

fn element(bytes: &[u8]) -> String {
    json::content(bytes, ELEMENT_BYTES_MAX)
}

/// Splits the reply of a scan into its next cursor, unless it is complete, and its items.
fn scanned(reply: Value) -> (Option<String>, Vec<Bytes>) {
    let mut strings = json::strings(reply).into_iter();
    (strings.next().map(|cursor| json::name(&cursor)).filter(|cursor| cursor != "0"), strings.collect())
}

impl Listed {
    /// From the replies to `TYPE` and `PTTL`. `None` if the key does not exist.
    fn new(key: &[u8], kind: &Value, ttl: &Value) -> Option<Listed> {
        let kind = json::strings(kind.clone()).first().map(|kind| json::name(kind));
        (kind.as_deref() != Some("none")).then(|| Listed {
            name: json::shortened_name(key, KEY_BYTES_MAX),
            is_shortened: key.len() > KEY_BYTES_MAX,
            kind,
            ttl_ms: integer(ttl),
        })
    }
}

impl Reader {
    pub(super) fn new(requests: Requests, viewer: Viewer, database: u8) -> Result<Reader, Failure> {
        Ok(Reader { requests, account: account_of(viewer)?, database })
    }

    fn may_read(&self, key: &[u8]) -> bool {
        self.account.may_read_in(DatabaseSet::of(self.database), key)
    }

    /// One reply for each command.
    async fn run(&self, commands: &[Vec<&[u8]>]) -> Result<Vec<Value>, Failure> {
        let database = self.database.to_string();
        let select = (self.database != 0).then(|| vec![b"SELECT", database.as_bytes()]);
        let all: Vec<&[&[u8]]> = select.iter().chain(commands).map(Vec::as_slice).collect();
        let mut replies = run(&self.requests, Some(self.account.clone()), &all).await?;
        if select.is_some() {
            checked(replies.remove(0))?;
        }
        Ok(replies)
    }

    pub(super) async fn read(&self, words: &[&[u8]]) -> Result<Value, Failure> {
        checked(self.run(&[words.to_vec()]).await?.remove(0))
    }

    /// `SCAN` ignores key patterns, so its keys are filtered here.
    async fn scan(&self, pattern: &[u8], start: String) -> Result<(Option<String>, Vec<Bytes>), Failure> {
        let mut cursor = start;
        let mut keys = Vec::new();
        let mut count = PAGE_ITEMS;
        let started = Instant::now();
        for _ in 0..SCAN_ROUNDS_MAX {
            let digits = count.to_string();
            let words: [&[u8]; 6] =
                [b"SCAN", cursor.as_bytes(), b"MATCH", pattern, b"COUNT", digits.as_bytes()];
            let (next, mut found) = match self.read(&words).await {
                Ok(reply) => scanned(reply),
                // The keys before an unavailable partition are shown, and the next page reports it.
                Err(_) if !keys.is_empty() => break,
                Err(failure) => return Err(failure),
            };
            found.retain(|key| self.may_read(key));
            // The search has reached many matches at once.
            if found.len() > 2 * PAGE_ITEMS && count > PAGE_ITEMS {
                count = PAGE_ITEMS.max(count / 8);
                continue;
            }
            let is_sparse = found.len() < PAGE_ITEMS / 2;
            keys.append(&mut found);
            let Some(next) = next else { return Ok((None, keys)) };
            cursor = next;
            if keys.len() >= PAGE_ITEMS || started.elapsed() > SCAN_TIME_MAX {
                break;
            }
            count = SCAN_COUNT_MAX.min(if is_sparse { count * 2 } else { count });
        }
        Ok((Some(cursor), keys))
    }

    async fn string_page(&self, key: &[u8], cursor: &str) -> Result<Page, Failure> {
        let start = offset_of(cursor)?;
        // One byte more shows whether the value goes on.
        let [from, to] = [start, start + STRING_PAGE_BYTES].map(|offset| offset.to_string());
        let bytes = match self.read(&[b"GETRANGE", key, from.as_bytes(), to.as_bytes()]).await {
            Ok(part) => json::strings(part).pop().unwrap_or_default(),
            // Many users have only `GET`, whose reply the limit on values bounds.
            Err((StatusCode::FORBIDDEN, _)) => {
                let whole = json::strings(self.read(&[b"GET", key]).await?).pop().unwrap_or_default();
                whole.slice(start.min(whole.len())..)
            }
            Err(failure) => return Err(failure),
        };
        Self::text_page(&bytes, start)
    }

    /// A part of a document's indented text.
    async fn document_page(&self, key: &[u8], cursor: &str) -> Result<Page, Failure> {
        let start = offset_of(cursor)?;
        let reply =
            self.read(&[b"JSON.GET", key, b"INDENT", b"  ", b"NEWLINE", b"\n", b"SPACE", b" "]).await?;
        Self::text_page(
            json::strings(reply).pop().unwrap_or_default().get(start..).unwrap_or_default(),
            start,
        )
    }

    /// `bytes` is the text from `start` on.
    fn text_page(bytes: &[u8], start: usize) -> Result<Page, Failure> {
        let has_more = bytes.len() > STRING_PAGE_BYTES;
        let shown = match str::from_utf8(&bytes[..bytes.len().min(STRING_PAGE_BYTES)]) {
            Err(cut) if has_more && cut.error_len().is_none() => cut.valid_up_to(),
            _ => bytes.len().min(STRING_PAGE_BYTES),
        };
        let rows = vec![vec![json::content(&bytes[..shown], shown)]];
        Ok(Page { rows, next: has_more.then(|| (start + shown).to_string()) })
    }

    /// A list by index, or a sorted set by rank.
    async fn ranked_page(&self, kind: &str, key: &[u8], cursor: &str, count: usize) -> Result<Page, Failure> {
        let start = offset_of(cursor)?;
        let [from, to] = [start, start + count].map(|rank| rank.to_string());
        let (reply, width) = match kind {
            "list" => (self.read(&[b"LRANGE", key, from.as_bytes(), to.as_bytes()]).await?, 1),
            _ => (self.read(&[b"ZRANGE", key, from.as_bytes(), to.as_bytes(), b"WITHSCORES"]).await?, 2),
        };
        let strings = json::strings(reply);
        let row = |(rank, parts): (usize, &[Bytes])| {
            [rank.to_string()].into_iter().chain(parts.iter().map(|part| element(part))).collect()
        };
        let rows = (start..).zip(strings.chunks(width)).take(count).map(row).collect();
        Ok(Page { rows, next: (strings.len() > count * width).then_some(to) })
    }

    async fn scanned_page(
        &self,
        kind: &str,
        key: &[u8],
        cursor: &str,
        count: usize,
    ) -> Result<Page, Failure> {
        let (name, width) = if kind == "hash" { (b"HSCAN", 2) } else { (b"SSCAN", 1) };
        let digits = count.to_string();
        let (next, strings) =
            scanned(self.read(&[name, key, cursor.as_bytes(), b"COUNT", digits.as_bytes()]).await?);
        let mut rows: Vec<Vec<String>> =
            strings.chunks(width).map(|row| row.iter().map(|part| element(part)).collect()).collect();
        rows.sort();
        Ok(Page { rows, next })
    }

    /// The pairs that a command returns about a value whose contents cannot be listed in pages.
    async fn summary_page(&self, command: &[&[u8]]) -> Result<Page, Failure> {
        let text = |value: &Value| match (integer(value), value.as_bytes()) {
            (Some(number), _) => number.to_string(),
            (None, bytes) => element(bytes.unwrap_or(b"none")),
        };
        let properties = json::items(self.read(command).await?);
        Ok(Page {
            rows: properties.chunks(2).map(|pair| pair.iter().map(text).collect()).collect(),
            next: None,
        })
    }

    async fn stream_page(&self, key: &[u8], cursor: &str, count: usize) -> Result<Page, Failure> {
        let digits = (count + 1).to_string();
        let reply =
            self.read(&[b"XRANGE", key, cursor.as_bytes(), b"+", b"COUNT", digits.as_bytes()]).await?;
        let row = |entry: Value| {
            let strings = json::strings(entry);
            let shown = strings.iter().take(1 + 2 * STREAM_FIELDS_MAX).map(|part| element(part));
            shown.chain((strings.len() > 1 + 2 * STREAM_FIELDS_MAX).then(|| "…".to_owned())).collect()
        };
        let mut rows: Vec<Vec<String>> = json::items(reply).into_iter().map(row).collect();
        let next = rows.drain(count.min(rows.len())..).next().and_then(|row| row.into_iter().next());
        Ok(Page { rows, next })
    }
}

/// One page of the keys that match a pattern and that the viewer may read.
pub(super) async fn list(
    State(requests): State<Requests>,
    Extension(viewer): Extension<Viewer>,
    Path(Target { database, cursor, name }): Path<Target>,
) -> Result<Response, Failure> {
    let reader = Reader::new(requests, viewer, database)?;
    let (next, mut keys) = if name.is_empty() || name.contains(['*', '?', '[']) {
        reader.scan(&json::parse_pattern(if name.is_empty() { "*" } else { &name }), cursor).await?
    } else {
        // One key is found without a search.
        let key = json::parse_name(&name);
        reader.read(&[b"TYPE", &key]).await?;
        (None, Vec::from_iter(reader.may_read(&key).then(|| key.into())))
    };
    keys.sort();
    keys.dedup();
    let commands: Vec<Vec<&[u8]>> =
        keys.iter().flat_map(|key| [vec![b"TYPE", &key[..]], vec![b"PTTL", &key[..]]]).collect();
    let replies = reader.run(&commands).await?;
    let keys =
        keys.iter().zip(replies.chunks(2)).filter_map(|(key, pair)| Listed::new(key, &pair[0], &pair[1]));
    Ok(respond_json(&Listing { user: json::name(&reader.account.name), keys: keys.collect(), next }))
}

/// One page of a key's value.
pub(super) async fn inspect(
    State(requests): State<Requests>,
    Extension(viewer): Extension<Viewer>,
    Path(Target { database, cursor, name }): Path<Target>,
) -> Result<Response, Failure> {
    let reader = Reader::new(requests, viewer, database)?;
    let key = &json::parse_name(&name)[..];
    let replies =
        reader.run(&[vec![b"TYPE", key], vec![b"PTTL", key], vec![b"MEMORY", b"USAGE", key]]).await?;
    let listed = Listed::new(key, &checked(replies[0].clone())?, &replies[1]);
    let listed = listed.ok_or((StatusCode::NOT_FOUND, "no such key\n".to_owned()))?;
    let kind = listed.kind.as_deref().unwrap_or_default();
    let commands = Kind::from_name(kind.as_bytes()).unwrap_or(Kind::String).commands();
    let measure = commands.length.as_bytes();
    let length = reader.read(&[measure, key]).await.ok().as_ref().and_then(integer).map(i64::unsigned_abs);
    let memory_bytes = integer(&replies[2]).map(i64::unsigned_abs);
    let fitting =
        memory_bytes.zip(length).map(|(bytes, length)| PAGE_BYTES_MAX.saturating_mul(length) / bytes.max(1));
    let count = fitting.map_or(PAGE_ITEMS, |count| count.clamp(1, PAGE_ITEMS as u64) as usize);
    let page = match commands.shape {
        _ if matches!(kind, "list" | "zset") => reader.ranked_page(kind, key, &cursor, count).await,
        Shape::Named(_) => reader.scanned_page(kind, key, &cursor, count).await,
        Shape::Document => reader.document_page(key, &cursor).await,
        Shape::Entries => reader.stream_page(key, &cursor, count).await,
        Shape::Chunks(chunks) => reader.summary_page(&[chunks.summary.as_bytes(), key]).await,
        Shape::Suggestions => {
            let count = count.to_string();
            reader.summary_page(&[b"FT.SUGGET", key, b"", b"WITHPAYLOADS", b"MAX", count.as_bytes()]).await
        }
        _ => reader.string_page(key, &cursor).await,
    };
    let error = page.as_ref().err().map(|(_, message)| message.trim().to_owned());
    Ok(respond_json(&Inspected { key: listed, memory_bytes, length, page: page.unwrap_or_default(), error }))
}
