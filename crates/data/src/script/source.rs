//! Script text: its digest, and the `#!` line with flags or a library's name.

use bytes::Bytes;
use keypact_resp::ErrorReply;
use sha1::{Digest as _, Sha1};

use crate::Command;
use crate::arguments::is;
use crate::entry::script::Digest;

/// The digest by which `EVALSHA` names this text.
pub fn digest(text: &[u8]) -> Digest {
    let hash = Sha1::digest(text);
    core::array::from_fn(|at| b"0123456789abcdef"[usize::from(hash[at / 2] >> (4 - at % 2 * 4) & 15)])
}

const FLAG_NAMES: [&str; 5] =
    ["no-writes", "allow-oom", "allow-stale", "no-cluster", "allow-cross-slot-keys"];

/// The flags that a script or function declares, one bit per entry of `FLAG_NAMES`.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct ScriptFlags(pub(super) u8);

impl ScriptFlags {
    pub(super) fn with(self, name: &[u8]) -> Option<ScriptFlags> {
        let bit = FLAG_NAMES.iter().position(|known| known.as_bytes() == name)?;
        Some(ScriptFlags(self.0 | 1 << bit))
    }

    pub(super) fn no_writes(self) -> bool {
        self.0 & 1 != 0
    }

    pub(super) fn allows_oom(self) -> bool {
        self.0 & 2 != 0
    }

    pub(super) fn names(self) -> Vec<&'static str> {
        (0..FLAG_NAMES.len()).filter(|bit| self.0 >> bit & 1 != 0).map(|bit| FLAG_NAMES[bit]).collect()
    }
}

/// What loading a library registers.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Library {
    /// From the `#!` line.
    pub name: String,
    /// Sorted by lower-case name.
    pub functions: Vec<FunctionInfo>,
}

/// One registered function.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct FunctionInfo {
    /// As registered. `FCALL` ignores case.
    pub name: String,
    /// For `FUNCTION LIST`.
    pub description: Option<Bytes>,
    /// Such as `no-writes`.
    pub flags: Vec<&'static str>,
}

/// The first line and the rest. The rest keeps the line break, so line numbers stay right.
fn split_header(source: &[u8]) -> Option<(String, &[u8])> {
    let (header, body) = source.split_at(source.iter().position(|&byte| byte == b'\n')?);
    Some((String::from_utf8_lossy(header).into_owned(), body))
}

/// A script's flags, if it has a `#!` line, and its code.
pub(super) fn parse_script(source: &[u8]) -> Result<(Option<ScriptFlags>, &[u8]), ErrorReply> {
    if !source.starts_with(b"#!") {
        return Ok((None, source));
    }
    let (header, body) = split_header(source).ok_or(ErrorReply::err("Invalid script shebang"))?;
    let mut words = header.split_ascii_whitespace();
    if let Some(engine) = words.next().filter(|&engine| engine != "#!lua") {
        return Err(ErrorReply::err(format!("Unexpected engine in script shebang: {engine}")));
    }
    let mut flags = ScriptFlags::default();
    for word in words {
        let unknown = || ErrorReply::err(format!("Unknown lua shebang option: {word}"));
        for name in word.strip_prefix("flags=").ok_or_else(unknown)?.split_terminator(',') {
            let unexpected = || ErrorReply::err(format!("Unexpected flag in script shebang: {name}"));
            flags = flags.with(name.as_bytes()).ok_or_else(unexpected)?;
        }
    }
    Ok((Some(flags), body))
}

/// Whether a script's `#!` line has the flag `no-writes`.
pub fn declares_no_writes(source: &[u8]) -> bool {
    matches!(parse_script(source), Ok((Some(flags), _)) if flags.no_writes())
}

/// Whether a script or library may call `SELECT`, as far as its text shows. The client's node must know that before the script runs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Selects {
    /// It names all of its commands, and none is `SELECT`.
    Never,
    /// It computes the name of a command, which may be one of its arguments.
    IfAsked,
    /// It has the string `SELECT`.
    Possibly,
}

impl Selects {
    /// O(length).
    pub fn of(source: &[u8]) -> Selects {
        let is_quoted_name = |text: &[u8]| {
            matches!((text[0], text[7]), (b'"', b'"') | (b'\'', b'\'') | (b'[', b']'))
                && text[1..7].eq_ignore_ascii_case(b"select")
        };
        if source.windows(8).any(is_quoted_name) {
            return Selects::Possibly;
        }
        let calls = source.windows(4).enumerate().filter(|(_, word)| *word == b"call");
        let mut rests = calls.map(|(at, _)| &source[at + 4..]);
        if rests.all(names_command) { Selects::Never } else { Selects::IfAsked }
    }

    /// Whether this `EVAL`, `FCALL` or variant may call `SELECT`.
    pub fn in_call(self, invocation: &Command) -> bool {
        match self {
            Selects::Never => false,
            Selects::IfAsked => invocation.arguments().iter().skip(3).any(|word| is(word, "select")),
            Selects::Possibly => true,
        }
    }
}

/// Whether the text after the word `call` begins with a string, or shows that `call` was only a part of a word.
fn names_command(rest: &[u8]) -> bool {
    if rest.first().is_some_and(|byte| byte.is_ascii_alphanumeric() || *byte == b'_') {
        return true;
    }
    let arguments = rest.trim_ascii_start().strip_prefix(b"(");
    arguments.is_some_and(|text| matches!(text.trim_ascii_start().first(), Some(b'"' | b'\'')))
}

/// A library's name and its code.
pub(crate) fn parse_library(source: &[u8]) -> Result<(String, &[u8]), ErrorReply> {
    let source = source.strip_prefix(b"#!").ok_or(ErrorReply::err("Missing library metadata"))?;
    let (header, body) = split_header(source).ok_or(ErrorReply::err("Invalid library metadata"))?;
    let (engine, options) = header.split_once([' ', '\t']).unwrap_or((&header, ""));
    let mut name = None;
    for word in options.split_ascii_whitespace() {
        let Some((_, given)) = word.split_once('=').filter(|(key, _)| key.eq_ignore_ascii_case("name"))
        else {
            return Err(ErrorReply::err(format!("Invalid metadata value given: {word}")));
        };
        if name.replace(given.trim_matches(['"', '\''])).is_some() {
            return Err(ErrorReply::err("Invalid metadata value, name argument was given multiple times"));
        }
    }
    let name = name.ok_or(ErrorReply::err("Library name was not given"))?;
    if name.is_empty() || !name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_') {
        return Err(ErrorReply::err(
            "Library names can only contain letters, numbers, or underscores(_) and must be at least one character long",
        ));
    }
    if !engine.eq_ignore_ascii_case("lua") {
        return Err(ErrorReply::err(format!("Engine '{engine}' not found")));
    }
    Ok((name.to_owned(), body))
}
