//! Who is shown a report about the cluster, and the filter that takes users' data out of it.
//!
//! Invariant: a [`Snapshot`](super::Snapshot) holds only filtered observations, so no text that is rendered from it needs a filter.

use keypact_replica::StoppedEntry;

use super::{Fields, Observation};

/// Stands in for a key where the place must stay filled.
pub const HIDDEN: &str = "<hidden>";
/// Ends a key that was cut short.
const ELLIPSIS: &str = "...";

/// What somebody may learn about the users' data and clients.
pub trait Viewer {
    fn sees_key(&self, key: &[u8]) -> bool;

    /// Whether it sees every key that begins with `prefix`. A key that was cut short needs this, since a pattern may match its
    /// beginning and not the whole key.
    fn sees_keys_under(&self, prefix: &[u8]) -> bool;

    /// Whether it sees other clients' scripts and arguments, if it also sees their keys.
    fn sees_commands(&self) -> bool;

    /// Whether it sees other clients' names and addresses.
    fn sees_clients(&self) -> bool;
}

/// The viewer of a node's own log, and of observations that their nodes have filtered already.
pub struct Unrestricted;

impl Viewer for Unrestricted {
    fn sees_key(&self, _: &[u8]) -> bool {
        true
    }

    fn sees_keys_under(&self, _: &[u8]) -> bool {
        true
    }

    fn sees_commands(&self) -> bool {
        true
    }

    fn sees_clients(&self) -> bool {
        true
    }
}

/// The viewer of metrics, of routes without credentials, and of debug bundles.
pub struct Nobody;

impl Viewer for Nobody {
    fn sees_key(&self, _: &[u8]) -> bool {
        false
    }

    fn sees_keys_under(&self, _: &[u8]) -> bool {
        false
    }

    fn sees_commands(&self) -> bool {
        false
    }

    fn sees_clients(&self) -> bool {
        false
    }
}

impl Observation {
    /// Takes out the keys, commands and clients that the viewer may not see.
    pub fn filter(&mut self, viewer: &dyn Viewer) {
        for entry in &mut self.stopped {
            filter_entry(entry, viewer);
        }
        for report in &mut self.reports {
            filter_fields(&mut report.fields, viewer);
        }
    }
}

fn filter_fields(fields: &mut Fields, viewer: &dyn Viewer) {
    let sees_key = match &fields.key {
        Some(key) => sees_escaped_key(viewer, key),
        // A script that declares no key may still name any.
        None => viewer.sees_keys_under(b""),
    };
    if !sees_key {
        fields.key = None;
    }
    if !sees_key || !viewer.sees_commands() {
        fields.command = None;
    }
    if !viewer.sees_clients() {
        fields.client = None;
    }
}

/// Releases send an entry's commands and keys as one text, and their command lines expect it so.
fn filter_entry(entry: &mut StoppedEntry, viewer: &dyn Viewer) {
    entry.commands = hide_quoted_keys(&entry.commands, viewer);
    entry.reload_error = entry.reload_error.as_deref().map(|reason| hide_quoted_keys(reason, viewer));
}

/// A word in single quotes, as a node writes users' bytes into a text: escaped, and perhaps cut short.
pub struct Quoted<'a> {
    /// The text before the opening quote.
    pub before: &'a str,
    /// The word with its quotes.
    pub literal: &'a str,
    pub after: &'a str,
    /// `None` if the text was cut short within the word.
    escaped: Option<&'a str>,
}

impl<'a> Quoted<'a> {
    /// Finds the first one. If the text was cut short within the word, the word reaches to its end.
    pub fn find(text: &'a str) -> Option<Quoted<'a>> {
        let is_apostrophe = |at: usize| text[..at].ends_with(|symbol: char| symbol.is_ascii_alphanumeric());
        let (start, _) = text.match_indices('\'').find(|(at, _)| !is_apostrophe(*at))?;
        let (before, rest) = text.split_at(start);
        let Some(length) = length_to_quote(&rest[1..]) else {
            return Some(Quoted { before, literal: rest, after: "", escaped: None });
        };
        let (literal, after) = rest.split_at(length + 2);
        Some(Quoted { before, literal, after, escaped: Some(&rest[1..=length]) })
    }

    /// Whether the viewer may see the word, taken as a key.
    pub fn is_visible_to(&self, viewer: &dyn Viewer) -> bool {
        match self.escaped {
            Some(key) => sees_escaped_key(viewer, key),
            None => viewer.sees_keys_under(&unescape(&self.literal[1..])),
        }
    }
}

fn sees_escaped_key(viewer: &dyn Viewer, key: &str) -> bool {
    match key.strip_suffix(ELLIPSIS) {
        Some(beginning) => viewer.sees_keys_under(&unescape(beginning)),
        None => viewer.sees_key(&unescape(key)),
    }
}

/// The number of bytes before the first quote that is not escaped.
fn length_to_quote(text: &str) -> Option<usize> {
    let mut is_escaped = false;
    for (at, byte) in text.bytes().enumerate() {
        if byte == b'\'' && !is_escaped {
            return Some(at);
        }
        is_escaped = byte == b'\\' && !is_escaped;
    }
    None
}

/// Undoes `escape_ascii`, up to an escape that was cut short.
fn unescape(text: &str) -> Vec<u8> {
    let mut rest = text.as_bytes();
    let digit = |symbol: u8| char::from(symbol).to_digit(16).unwrap_or(0) as u8;
    let mut bytes = Vec::new();
    loop {
        let (byte, length) = match *rest {
            [b'\\', b'x', high, low, ..] => (digit(high) * 16 + digit(low), 4),
            [] | [b'\\'] | [b'\\', b'x', ..] => return bytes,
            [b'\\', b'n', ..] => (b'\n', 2),
            [b'\\', b'r', ..] => (b'\r', 2),
            [b'\\', b't', ..] => (b'\t', 2),
            [b'\\', byte, ..] => (byte, 2),
            [byte, ..] => (byte, 1),
        };
        bytes.push(byte);
        rest = &rest[length..];
    }
}

/// Filters a text that exists only as a whole. Every quoted word but a keyspace's name counts as a key, so a new message is safe
/// without a rule of its own.
pub fn hide_quoted_keys(text: &str, viewer: &dyn Viewer) -> String {
    let mut shown = String::new();
    let mut rest = text;
    while let Some(word) = Quoted::find(rest) {
        let is_visible = word.before.ends_with("keyspace ") || word.is_visible_to(viewer);
        shown.push_str(word.before);
        shown.push_str(if is_visible { word.literal } else { HIDDEN });
        rest = word.after;
    }
    shown + rest
}

#[cfg(test)]
mod tests {
    use super::*;

    /// It has the pattern `own:*`, and one that matches a single key. It may read the slow log.
    struct Owner;

    impl Viewer for Owner {
        fn sees_key(&self, key: &[u8]) -> bool {
            key == b"a\n\xff" || self.sees_keys_under(key)
        }

        fn sees_keys_under(&self, prefix: &[u8]) -> bool {
            prefix.starts_with(b"own:")
        }

        fn sees_commands(&self) -> bool {
            true
        }

        fn sees_clients(&self) -> bool {
            false
        }
    }

    #[test]
    fn a_command_is_shown_only_with_its_key() {
        let fields = |key: Option<&str>, command: Option<&str>, client: Option<&str>| Fields {
            key: key.map(str::to_owned),
            command: command.map(str::to_owned),
            client: client.map(str::to_owned),
            ..Fields::default()
        };
        let filtered = |key, viewer: &dyn Viewer| {
            let mut fields = fields(key, Some("FCALL report"), Some("worker"));
            filter_fields(&mut fields, viewer);
            fields
        };
        assert_eq!(filtered(Some("own:1"), &Owner), fields(Some("own:1"), Some("FCALL report"), None));
        assert_eq!(filtered(Some("other"), &Owner), Fields::default());
        assert_eq!(filtered(None, &Owner), Fields::default());
        assert_eq!(filtered(Some("own:1"), &Nobody), Fields::default());
        assert_eq!(filtered(None, &Unrestricted), fields(None, Some("FCALL report"), Some("worker")));
    }

    #[test]
    fn a_quoted_key_stays_only_if_the_viewer_sees_it() {
        for (text, shown) in [
            ("SET 'own:1', DEL 'other', and 2 more", "SET 'own:1', DEL <hidden>, and 2 more"),
            (r"SET 'it\'s, own:1\\', DEL 'own:\''", r"SET <hidden>, DEL 'own:\''"),
            (r"SET 'a\n\xff', SET 'a\n\xff...'", r"SET 'a\n\xff', SET <hidden>"),
            ("SET 'own:long...', SET ''", "SET 'own:long...', SET <hidden>"),
            ("the node's keyspace 'a' has ('b')", "the node's keyspace 'a' has (<hidden>)"),
            (r"cut within 'other\x0", "cut within <hidden>"),
            ("cut after '", "cut after <hidden>"),
        ] {
            assert_eq!(hide_quoted_keys(text, &Owner), shown);
            assert_eq!(hide_quoted_keys(text, &Unrestricted), text);
        }
    }
}
