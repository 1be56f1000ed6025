//! Keeps the secrets that this process was given out of what it prints (`docs/decisions/0150-logins-and-secrets.md`).
//!
//! Whoever reads a flag, a variable or a file passes its values to [`learn`]. Every line then leaves through [`conceal`], so a message may
//! quote any input, or a server's reply.

use std::borrow::Cow;
use std::ops::Range;
use std::sync::{PoisonError, RwLock};

use keypact_node::internal::sorted::CompactSort;

use crate::host::Stream;
use crate::server::trim_secret;

/// Takes the place of a secret.
pub const MASK: &str = "***";

/// The name of a flag, variable, setting or parameter ends with one of these if its value is a secret.
const SECRET_NAMES: [&str; 9] =
    ["password", "passwd", "pwd", "pass", "passphrase", "token", "secret", "secret_access_key", "auth"];
/// Whatever contains one of these is a private key.
const KEY_MARKS: [&str; 2] = ["PRIVATE KEY-----", "AGE-SECRET-KEY-"];
/// A parser may cut a value at one of these or at white space, and quote only a piece.
const SEPARATORS: &str = ",;:=/\\?#&@%\"'";
/// Enough for the lines of a private key.
const PIECES_MAX: usize = 256;

static KNOWN: RwLock<Secrets> = RwLock::new(Secrets(Vec::new()));

/// Notes the secrets in the value of a flag, variable or setting. A value without a name has an empty `name`.
pub fn learn(name: &str, value: &str) {
    KNOWN.write().unwrap_or_else(PoisonError::into_inner).learn(name, value);
}

/// The text without the secrets that have been learned.
pub fn conceal(stream: Stream, text: &str) -> Cow<'_, str> {
    KNOWN.read().unwrap_or_else(PoisonError::into_inner).conceal(stream, text)
}

/// Whether the whole value of this flag, variable or setting is a secret.
pub fn is_secret_name(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    // These are switches.
    let is_switch = name.replace('-', "_").ends_with("client_auth") || name.ends_with("no-password");
    !is_switch && SECRET_NAMES.iter().any(|ending| name.ends_with(ending))
}

/// The value without the secrets that its form gives away, such as the password of a URL.
pub fn masked(value: &str) -> Cow<'_, str> {
    mask(value, embedded(value).into_iter().map(|found| found.place).collect())
}

/// A text to hide, if it stands between `before` and `after`.
#[derive(PartialEq)]
struct Pattern {
    before: String,
    secret: String,
    after: String,
    /// Results are for programs, so they are changed only where a secret is certain.
    covers_output: bool,
}

struct Secrets(Vec<Pattern>);

impl Secrets {
    fn learn(&mut self, name: &str, value: &str) {
        if is_secret_name(name) {
            self.add_alone(value, false);
            self.add_alone(trim_secret(value), false);
        }
        for Embedded { place, is_certain } in embedded(value) {
            let secret = &value[place.clone()];
            let before = value[..place.start].chars().next_back().map(String::from).unwrap_or_default();
            let after = if value[place.end..].starts_with('@') { "@" } else { "" };
            for spelling in spellings(secret) {
                self.add(&before, &spelling, after, is_certain);
            }
            self.add_alone(secret, is_certain);
            self.add_alone(&percent_decode(secret), is_certain);
            self.add_pieces(value, place, is_certain);
        }
    }

    /// A parser may quote only the start of a value, its end, or a word from its middle.
    fn add_pieces(&mut self, value: &str, place: Range<usize>, covers_output: bool) {
        let is_separator = |c: char| c.is_whitespace() || SEPARATORS.contains(c);
        let secret = &value[place.clone()];
        let before = &value[..place.start];
        let after = &value[place.end..];
        for piece in secret.split(is_separator).take(PIECES_MAX) {
            self.add_alone(piece, covers_output);
        }
        // A single character of context would match too much.
        for (at, separator) in secret.match_indices(is_separator).take(PIECES_MAX) {
            for start in spellings(&secret[..at]).iter().filter(|_| before.len() > 1) {
                self.add(before, start, "", covers_output);
            }
            for end in spellings(&secret[at + separator.len()..]).iter().filter(|_| after.len() > 1) {
                self.add("", end, after, covers_output);
            }
        }
    }

    /// A password such as `node` is hidden only in quotes, as a server repeats it. Elsewhere the gaps in the messages would spell it out.
    fn add_alone(&mut self, secret: &str, covers_output: bool) {
        for spelling in spellings(secret) {
            self.add("'", &spelling, "'", true);
            if is_distinctive(secret) {
                self.add("", &spelling, "", covers_output);
            }
        }
    }

    fn add(&mut self, before: &str, secret: &str, after: &str, covers_output: bool) {
        let [before, secret, after] = [before, secret, after].map(str::to_ascii_lowercase);
        let pattern = Pattern { before, secret, after, covers_output };
        if !pattern.secret.trim().is_empty() && !self.0.contains(&pattern) {
            self.0.push(pattern);
        }
    }

    fn conceal<'a>(&self, stream: Stream, text: &'a str) -> Cow<'a, str> {
        let is_message = matches!(stream, Stream::Error);
        let mut places = if is_message { logins_of_urls(text) } else { Vec::new() };
        // Some parsers change the case of what they quote.
        let lowered = text.to_ascii_lowercase();
        for pattern in self.0.iter().filter(|pattern| is_message || pattern.covers_output) {
            let found = lowered.match_indices(&pattern.secret).map(|(at, secret)| at..at + secret.len());
            places.extend(found.filter(|place| {
                lowered[..place.start].ends_with(&pattern.before)
                    && lowered[place.end..].starts_with(&pattern.after)
            }));
        }
        mask(text, places)
    }
}

/// A secret within a value.
struct Embedded {
    place: Range<usize>,
    /// Otherwise the value may be something else, such as the key `user:ada@example.org`.
    is_certain: bool,
}

fn embedded(value: &str) -> Vec<Embedded> {
    if KEY_MARKS.iter().any(|mark| value.contains(mark)) {
        return vec![Embedded { place: 0..value.len(), is_certain: true }];
    }
    // As in `redis://db?password=x`, or `db:6379,password=x`.
    let assignments =
        value.match_indices('=').filter(|(at, _)| is_secret_name(&value[..*at])).map(|(at, _)| {
            let length = value[at + 1..].find(['&', ',']).unwrap_or(value.len() - at - 1);
            Embedded { place: at + 1..at + 1 + length, is_certain: value.contains("://") }
        });
    login_of(value).into_iter().chain(assignments).filter(|found| !found.place.is_empty()).collect()
}

/// The password of an address. It ends at the last `@`, because people do not escape the characters in it.
fn login_of(address: &str) -> Option<Embedded> {
    let is_scheme = |end: &usize| !address[..*end].contains([':', '@']);
    let scheme_end = address.find("://").filter(is_scheme);
    let start = scheme_end.map_or(0, |end| end + "://".len());
    let rest = &address[start..];
    let Some((login, host)) = rest.rsplit_once('@') else {
        // What stands in the place of the port is a password if the host was left out or cut off.
        let (name, port) = rest.split_once(':').filter(|_| scheme_end.is_some())?;
        let is_password = !name.contains(['/', '[']) && !port.starts_with(|c: char| c.is_ascii_digit());
        let place = start + name.len() + 1..address.len();
        return is_password.then_some(Embedded { place, is_certain: false });
    };
    let has_port =
        host.rsplit_once(':').is_some_and(|(_, port)| port.starts_with(|c: char| c.is_ascii_digit()));
    let is_certain = scheme_end.is_some() || has_port;
    let has_path = ["s3://", "file://"].iter().any(|scheme| address.starts_with(scheme));
    let user_bytes = match login.split_once(':') {
        Some((user, _)) if !(has_path && user.contains('/')) => user.len() + 1,
        // As in redis-cli, a lone word is the password.
        None if is_certain && !(has_path && login.contains('/')) => 0,
        _ => return None,
    };
    Some(Embedded { place: start + user_bytes..start + login.len(), is_certain })
}

/// The passwords of the URLs in a message, which a library may have respelled, or which came from a source that nobody has learned.
fn logins_of_urls(text: &str) -> Vec<Range<usize>> {
    let password = |(at, _): (usize, &str)| {
        let url = text[at..].split(char::is_whitespace).next()?;
        let authority = url["://".len()..].split('/').next()?;
        let (login, _) = authority.rsplit_once('@')?;
        let start = at + "://".len();
        Some(start + login.find(':').map_or(0, |colon| colon + 1)..start + login.len())
    };
    text.match_indices("://").filter_map(password).filter(|place| !place.is_empty()).collect()
}

/// Whether the text is unlikely to be a word or a number that a message has anyway.
fn is_distinctive(text: &str) -> bool {
    let has_one_case =
        text == text.to_ascii_uppercase() || !text.chars().skip(1).any(|c| c.is_ascii_uppercase());
    let is_word = has_one_case && text.chars().all(|c| c.is_ascii_alphabetic());
    let is_number = text.chars().all(|c| c.is_ascii_digit() || c == '.');
    text.len() >= if is_word || is_number { 16 } else { 7 }
}

/// The text as it is, and as Rust and JSON quote it.
fn spellings(text: &str) -> [String; 3] {
    let unquoted = |quoted: String| quoted[1..quoted.len() - 1].to_owned();
    [text.to_owned(), unquoted(format!("{text:?}")), unquoted(serde_json::Value::from(text).to_string())]
}

/// Replaces the places, which may overlap.
fn mask(text: &str, mut places: Vec<Range<usize>>) -> Cow<'_, str> {
    if places.is_empty() {
        return Cow::Borrowed(text);
    }
    places.compact_sort_by_key(|place| place.start);
    let mut result = String::new();
    let mut masked_until = None;
    for place in places {
        if masked_until.is_none_or(|end| end < place.start) {
            result.push_str(&text[masked_until.unwrap_or(0)..place.start]);
            result.push_str(MASK);
        }
        masked_until = masked_until.max(Some(place.end));
    }
    result.push_str(&text[masked_until.unwrap_or(0)..]);
    Cow::Owned(result)
}

/// Decodes the user or password of a URL. A `%` that begins no escape stands for itself.
pub fn percent_decode(text: &str) -> String {
    let mut parts = text.split('%');
    let mut bytes = parts.next().unwrap_or_default().as_bytes().to_vec();
    for part in parts {
        let escaped =
            part.split_at_checked(2).and_then(|(hex, rest)| Some((u8::from_str_radix(hex, 16).ok()?, rest)));
        let (byte, rest) = escaped.unwrap_or((b'%', part));
        bytes.push(byte);
        bytes.extend_from_slice(rest.as_bytes());
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn knowing(name: &str, value: &str) -> Secrets {
        let mut secrets = Secrets(Vec::new());
        secrets.learn(name, value);
        secrets
    }

    #[test]
    fn the_password_of_an_address_is_found_in_any_spelling() {
        let rows = [
            ("redis://ada:pw@db:7001", "redis://ada:***@db:7001"),
            ("redis://:p@w/#%,é x@db", "redis://:***@db"),
            ("redis://p/w@db", "redis://***@db"),
            ("ada:p://w@db:7001", "ada:***@db:7001"),
            ("pw@db:7001", "***@db:7001"),
            ("ada:pw@db", "ada:***@db"),
            ("odd+x://ada:p\"w\\@db", "odd+x://ada:***@db"),
            ("redis:/ada:pw@db", "redis:***@db"),
            ("s3://key:a/b@bucket/x", "s3://key:***@bucket/x"),
            ("redis://ada:pw", "redis://ada:***"),
            ("redis://db?password=pw&db=1", "redis://db?password=***&db=1"),
            ("db:6379,password=pw", "db:6379,password=***"),
            ("AGE-SECRET-KEY-1QQ", "***"),
        ];
        for (value, expected) in rows {
            assert_eq!(masked(value), expected);
            let secrets = knowing("", value);
            assert_eq!(secrets.conceal(Stream::Error, value), expected);
            assert_eq!(secrets.conceal(Stream::Error, &format!("{value:?}")), format!("{expected:?}"));
        }
    }

    #[test]
    fn a_quoted_piece_of_an_address_is_hidden() {
        let secrets = knowing("", "redis://ada:a@b/c d e@db:7001");
        let text = "unknown option 'redis://ada:a@b/c', 'd' or 'e@db:7001'";
        let expected = "unknown option 'redis://ada:***', '***' or '***@db:7001'";
        assert_eq!(secrets.conceal(Stream::Error, text), expected);
    }

    #[test]
    fn other_values_stay() {
        for value in
            ["redis://db:7001/0", "etcd://[::1]:2379", "s3://bucket/a@b", "ada@example.org", "a=b", "://"]
        {
            assert_eq!(knowing("", value).conceal(Stream::Error, value), value);
        }
        let key = "user:ada@example.org";
        assert_eq!(knowing("", key).conceal(Stream::Output, key), key);
    }

    #[test]
    fn a_password_that_is_a_word_is_hidden_only_in_quotes() {
        let text = "node 1 says: unknown command 'node'";
        let expected = "node 1 says: unknown command '***'";
        assert_eq!(knowing("KEYPACT_PASSWORD", "node\n").conceal(Stream::Error, text), expected);
    }

    #[test]
    fn a_token_is_hidden_in_messages_and_can_still_be_a_result() {
        let secrets = knowing("join-token", "0123456789Abcdef");
        assert_eq!(secrets.conceal(Stream::Error, "got 0123456789ABCDEF!"), "got ***!");
        assert_eq!(secrets.conceal(Stream::Output, "0123456789Abcdef"), "0123456789Abcdef");
    }
}
