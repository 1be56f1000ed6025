//! The arguments of the `FEED` commands, and their errors.

use bytes::Bytes;
use keypact_catalog::{Catalog, InheritedCursor, KEYSPACES_MAX, KeyspaceDescriptor, number, quoted};
use keypact_data::{Command, glob};
use keypact_resp::ErrorReply;
use keypact_router::Services;
use keypact_support::plant::NodeBug;
use keypact_support::sorted::SortedSet;

use super::cursor::{Cursor, ScanCursor, Text};

const COUNT_DEFAULT: usize = 1_000;
const COUNT_MAX: u64 = 100_000;
const NAME_BYTES_MAX: usize = 128;
const PATTERN_BYTES_MAX: usize = 64 << 10;

pub(super) fn gap(reason: impl core::fmt::Display) -> ErrorReply {
    ErrorReply::new("FEEDGAP", format!("{reason}; start again with FEED SCAN"))
}

/// `keypact feed` recognizes the words "an earlier cluster".
pub(super) fn earlier_cluster() -> ErrorReply {
    gap("this reader followed an earlier cluster, before a recovery or restore")
}

pub(super) fn lost(keyspace: &str) -> ErrorReply {
    let text = format!("a failover has lost changes of keyspace '{keyspace}'; start again with FEED SCAN");
    ErrorReply::new("FEEDLOST", text)
}

/// The keyspaces that a command names.
#[derive(Clone, Debug)]
pub(super) enum Selection {
    /// All that have a feed.
    All,
    Named(SortedSet<String>),
}

impl Selection {
    pub(super) fn parse(text: &[u8]) -> Result<Selection, ErrorReply> {
        if text == b"*" {
            return Ok(Selection::All);
        }
        let names: Vec<&[u8]> = text.split(|byte| *byte == b',').take(2 * KEYSPACES_MAX + 1).collect();
        if names.len() > 2 * KEYSPACES_MAX || !names.iter().all(|name| is_name(name)) {
            let text = format!("keyspaces must be '*' or names separated by commas, not {}", quoted(text));
            return Err(ErrorReply::err(text));
        }
        Ok(Selection::Named(
            names.into_iter().map(|name| String::from_utf8_lossy(name).into_owned()).collect(),
        ))
    }

    /// The same for every order of the names.
    pub(super) fn text(&self) -> String {
        match self {
            Selection::All => "*".to_owned(),
            Selection::Named(names) => names.iter().map(String::as_str).collect::<Vec<_>>().join(","),
        }
    }

    /// One or more keyspaces, each with a feed, by id.
    pub(super) fn resolve<'a>(
        &self,
        catalog: &'a Catalog,
    ) -> Result<Vec<&'a KeyspaceDescriptor>, ErrorReply> {
        let topology = catalog.topology();
        let active = || topology.user_keyspaces().filter(|keyspace| keyspace.can_be_followed());
        let is_named =
            |name: &String| if let Selection::Named(names) = self { names.contains(name) } else { true };
        let found: Vec<_> =
            active().filter(|it| is_named(&it.name) && topology.lineage(it.id).is_some()).collect();
        let reason = match self {
            Selection::All if found.is_empty() => {
                "no keyspace has a feed; see KEYSPACE ALTER name FEED size".to_owned()
            }
            Selection::Named(names) if found.len() < names.len() => {
                let name = names
                    .iter()
                    .find(|name| found.iter().all(|it| it.name != **name))
                    .expect("one is missing");
                match active().any(|keyspace| keyspace.name == *name) {
                    true => format!("keyspace '{name}' has no feed; see KEYSPACE ALTER {name} FEED size"),
                    false => format!("keyspace '{name}' does not exist"),
                }
            }
            _ => return Ok(found),
        };
        Err(ErrorReply::new("NOFEED", reason))
    }
}

fn is_name(text: &[u8]) -> bool {
    (1..=NAME_BYTES_MAX).contains(&text.len())
        && text.iter().all(|it| it.is_ascii_alphanumeric() || b"_-.".contains(it))
}

pub(super) fn consumer_name(text: &[u8]) -> Result<String, ErrorReply> {
    if !is_name(text) {
        let rule =
            format!("a reader's name has 1 to {NAME_BYTES_MAX} ASCII letters, digits, '_', '-' or '.'");
        return Err(ErrorReply::err(format!("{rule}, unlike {}", quoted(text))));
    }
    Ok(String::from_utf8_lossy(text).into_owned())
}

/// Where a command starts.
#[derive(Clone, Debug)]
pub(super) enum Origin {
    Oldest,
    Now,
    Consumer(String),
    At(Cursor),
    NewScan,
    Scan(ScanCursor),
}

impl Origin {
    pub(super) fn of_read(cx: &Services<'_>, text: &[u8]) -> Result<Origin, ErrorReply> {
        match text {
            b"0" => Ok(Origin::Oldest),
            b"$" => Ok(Origin::Now),
            [b'@', name @ ..] => consumer_name(name).map(Origin::Consumer),
            _ if InheritedCursor::parse(text).is_some() => Err(earlier_cluster()),
            _ => Cursor::from_text(cx, text).map(Origin::At).ok_or(ErrorReply::fixed(
                "ERR",
                "invalid cursor: use 0, $, @reader, or a feed cursor that this cluster has returned",
            )),
        }
    }

    pub(super) fn of_scan(cx: &Services<'_>, text: &[u8]) -> Result<Origin, ErrorReply> {
        match text {
            b"0" => Ok(Origin::NewScan),
            _ => ScanCursor::from_text(cx, text).map(Origin::Scan).ok_or(ErrorReply::fixed(
                "ERR",
                "invalid cursor: use 0, or a scan cursor that this cluster has returned",
            )),
        }
    }
}

/// The keys that a consumer wants, and may see.
#[derive(Clone, Debug, Default)]
pub(super) struct Filter {
    pub(super) pattern: Option<Bytes>,
    /// The user's key patterns; `None` if it may read all keys.
    readable: Option<Vec<Vec<u8>>>,
}

impl Filter {
    pub(super) fn may_see_all_keys(&self) -> bool {
        self.readable.is_none()
    }

    #[inline]
    pub(super) fn allows(&self, key: &[u8]) -> bool {
        self.pattern.as_ref().is_none_or(|pattern| glob::matches(pattern, key))
            && self.readable.as_ref().is_none_or(|all| all.iter().any(|pattern| glob::matches(pattern, key)))
    }
}

/// The options of `FEED READ` and `FEED SCAN`.
#[derive(Clone, Debug)]
pub(super) struct Options {
    pub(super) filter: Filter,
    pub(super) count: usize,
    /// 0 stands for no limit.
    pub(super) block_ms: Option<u64>,
}

impl Default for Options {
    fn default() -> Options {
        Options { filter: Filter::default(), count: COUNT_DEFAULT, block_ms: None }
    }
}

impl Options {
    pub(super) fn parse(command: &Command, may_block: bool) -> Result<Options, ErrorReply> {
        let mut options = Options::default();
        let permissions =
            command.caller_permissions().filter(|_| !NodeBug::FeedIgnoresKeyPatterns.is_planted());
        options.filter.readable = permissions.and_then(|it| it.readable_patterns(command));
        let mut words = command.arguments().iter().skip(4);
        let integer = |option, value, min, max| {
            number(option, value, min, max).map_err(|it| ErrorReply::err(it.to_string()))
        };
        while let Some(word) = words.next() {
            let is = |option: &str| word.eq_ignore_ascii_case(option.as_bytes());
            if is("ALLKEYS") {
                if options.filter.readable.is_some() {
                    return Err(ErrorReply::fixed("NOPERM", "ALLKEYS needs read access to all keys (%R~*)"));
                }
                continue;
            }
            match words.next() {
                Some(pattern) if is("MATCH") && pattern.len() > PATTERN_BYTES_MAX => {
                    return Err(ErrorReply::err(format!("a pattern has at most {PATTERN_BYTES_MAX} bytes")));
                }
                Some(pattern) if is("MATCH") => {
                    options.filter.pattern = Some(Bytes::copy_from_slice(pattern))
                }
                Some(value) if is("COUNT") => options.count = integer("COUNT", value, 1, COUNT_MAX)? as usize,
                Some(value) if is("BLOCK") && may_block => {
                    options.block_ms = Some(integer("BLOCK", value, 0, i64::MAX as u64)?)
                }
                _ => return Err(ErrorReply::fixed("ERR", "syntax error")),
            }
        }
        Ok(options)
    }
}
