//! A node's configuration file: TOML; what is unknown or of the wrong type is refused with file, line and column.

mod numbers;
mod template;

use std::path::{Path, PathBuf};

use keypact_checker::text;
use keypact_node::{Location, Policy, Reads};
use keypact_server::{Bind, Options, Settings};
use serde::{Deserialize, Deserializer, de};

use self::numbers::{LimitTable, Size, TimeoutTable};
pub(crate) use self::template::Template;
use crate::failure::Failure;

/// The variable that goes before `password` and `password_file`.
pub(crate) const PASSWORD_VARIABLE: &str = "KEYPACT_PASSWORD";

/// Longest password, bytes.
const PASSWORD_BYTES_MAX: usize = 512;
/// Longest zone or host label, bytes.
const LABEL_BYTES_MAX: usize = 253;

/// One node's file, as written. Paths in it are relative to it.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    id: u64,
    dir: PathBuf,
    #[serde(default, deserialize_with = "address")]
    resp: Option<String>,
    #[serde(default, deserialize_with = "address")]
    peer: Option<String>,
    #[serde(default, deserialize_with = "address")]
    http: Option<String>,
    #[serde(default, deserialize_with = "secret")]
    password: Option<String>,
    password_file: Option<PathBuf>,
    #[serde(default, deserialize_with = "reads")]
    reads: Option<Reads>,
    #[serde(default, deserialize_with = "label")]
    zone: String,
    #[serde(default, deserialize_with = "label")]
    host: String,
    maxmemory: Option<Size>,
    #[serde(default)]
    local_scans: bool,
    #[serde(default, deserialize_with = "policy")]
    default_keyspace: Option<Policy>,
    #[serde(default)]
    timeouts: TimeoutTable,
    #[serde(default)]
    limits: LimitTable,
}

/// A configuration that was read.
#[derive(Debug)]
pub(crate) struct Config {
    /// The node's id, to be compared with the folder's.
    pub(crate) id: u64,
    /// What the server must be told.
    pub(crate) settings: Settings,
    pub(crate) options: Options,
}

impl Config {
    fn new(id: u64, directory: PathBuf) -> Config {
        Config { id, settings: Settings::new(directory), options: Options::default() }
    }
}

/// Reads a configuration file, and the password that it leads to.
///
/// # Errors
/// The file can't be read; it is no TOML; a key is unknown, missing, or of the wrong type, with line and column; the password can't be read.
pub(crate) fn load(path: &Path) -> Result<Config, Failure> {
    let path = if path.is_dir() { &path.join("keypact.toml") } else { path };
    let text = text::read(path).map_err(Failure::cannot)?;
    let variable = std::env::var_os(PASSWORD_VARIABLE).map(|value| value.into_string()).transpose();
    parse(
        path,
        &text,
        variable.map_err(|_| Failure::cannot(format!("{PASSWORD_VARIABLE} is not valid UTF-8")))?,
    )
}

/// A password from a file or a variable, without the byte order mark and line ending that tools add.
pub(crate) fn trim_secret(text: &str) -> &str {
    text.trim_start_matches('\u{feff}').trim_end_matches(['\r', '\n'])
}

/// Names the cause of an error where the parser's message does not.
fn hint(line: &str, message: &str) -> &'static str {
    let unknown =
        message.strip_prefix("unknown field `").and_then(|rest| rest.split('`').next()).unwrap_or_default();
    let defaults = Config::new(0, PathBuf::new());
    let mut top_level = ["id", "dir", "resp", "peer", "http", "password", "password_file", "reads"]
        .into_iter()
        .chain(template::OPTIONAL.map(|row| row.0));
    if top_level.any(|key| key == unknown) {
        "; this key belongs above the first [table]"
    } else if TimeoutTable::rows(&defaults).iter().any(|row| row.0 == unknown) {
        "; this key belongs in [timeouts]"
    } else if LimitTable::rows(&defaults).iter().any(|row| row.0 == unknown) {
        "; this key belongs in [limits]"
    } else if line.contains(['\u{2018}', '\u{2019}', '\u{201c}', '\u{201d}', '\u{201e}']) {
        "; the line has typographic quotes: use straight ones"
    } else if line.contains(['\u{a0}', '\u{200b}', '\u{feff}']) {
        "; the line has a non-breaking or zero-width space"
    } else if line.contains('\\') {
        "; put text with backslashes in single quotes"
    } else {
        ""
    }
}

/// As [`load`], from text, and with the password variable as given.
fn parse(path: &Path, text: &str, variable: Option<String>) -> Result<Config, Failure> {
    let file: File = toml::from_str(text).map_err(|error| {
        let (line, column) = place(text, error.span().map_or(0, |span| span.start));
        let message = error.message().lines().collect::<Vec<_>>().join(" ");
        let hint = hint(text.lines().nth(line - 1).unwrap_or_default(), &message);
        Failure::cannot(format!("{}:{line}:{column}: {message}{hint}", path.display()))
    })?;
    let beside = |file: &Path| match (file.strip_prefix("~"), std::env::home_dir()) {
        (Ok(rest), Some(home)) => home.join(rest),
        _ => path.parent().unwrap_or(Path::new("")).join(file),
    };
    let mut config = Config::new(file.id, beside(&file.dir));
    let Config { settings, options, .. } = &mut config;
    settings.password = password(path, &file, variable, beside)?;
    settings.bind = Bind { resp: file.resp, peer: file.peer, http: file.http, listeners: None };
    settings.node.reads = file.reads.unwrap_or(settings.node.reads);
    options.location = Location::new(&file.zone, &file.host);
    options.maxmemory_bytes = file.maxmemory.map_or(0, u64::from);
    options.local_scans = file.local_scans;
    options.default_policy = file.default_keyspace;
    file.timeouts.apply(&mut config);
    file.limits.apply(&mut config);
    Ok(config)
}

fn password(
    path: &Path,
    file: &File,
    variable: Option<String>,
    beside: impl Fn(&Path) -> PathBuf,
) -> Result<Option<String>, Failure> {
    let bad = |what: String| Failure::cannot(format!("{}: {what}", path.display()));
    let (password, source) = match (variable, &file.password, &file.password_file) {
        (_, Some(_), Some(_)) => {
            return Err(bad("password and password_file are both there: leave one out".to_owned()));
        }
        (Some(variable), _, _) => (trim_secret(&variable).to_owned(), PASSWORD_VARIABLE.to_owned()),
        (None, Some(password), None) => (password.clone(), "password".to_owned()),
        (None, None, Some(named)) => {
            let named = beside(named);
            let text =
                text::read(&named).map_err(|error| bad(format!("cannot read the password file: {error}")))?;
            let password = trim_secret(&text);
            if password.contains('\n') || password.trim() != password {
                let cause = "has several lines, or white space around the password";
                return Err(bad(format!("the password file {} {cause}", named.display())));
            }
            (password.to_owned(), named.display().to_string())
        }
        (None, None, None) => return Ok(None),
    };
    if password.is_empty() || password.len() > PASSWORD_BYTES_MAX {
        return Err(bad(format!("the password in {source} must have 1 to {PASSWORD_BYTES_MAX} bytes")));
    }
    Ok(Some(password))
}

/// Line and column (in characters) of a byte offset, both from 1.
fn place(text: &str, offset: usize) -> (usize, usize) {
    let before = text.get(..offset).unwrap_or(text);
    let line_start = before.rfind('\n').map_or(0, |newline| newline + 1);
    (before.matches('\n').count() + 1, before[line_start..].chars().count() + 1)
}

fn address<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<String>, D::Error> {
    let text = String::deserialize(deserializer)?;
    let text = text.trim().strip_prefix("http://").map_or(text.as_str(), |rest| rest.trim_end_matches('/'));
    let (host, port) = crate::address::parse(text).map_err(de::Error::custom)?;
    Ok(Some(format!("{host}:{port}")))
}

fn reads<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Reads>, D::Error> {
    let text = String::deserialize(deserializer)?;
    let wrong = || de::Error::custom(format!("{text:?}: reads are \"lease\", \"read-index\" or \"stale\""));
    Reads::from_name(&text.trim().to_ascii_lowercase()).map(Some).ok_or_else(wrong)
}

fn policy<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Policy>, D::Error> {
    String::deserialize(deserializer)?.parse().map(Some).map_err(de::Error::custom)
}

fn label<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    let text = String::deserialize(deserializer)?.trim().to_owned();
    match text.len() <= LABEL_BYTES_MAX && !text.contains(char::is_control) {
        true => Ok(text),
        false => {
            Err(de::Error::custom(format!("a zone or host is one line of at most {LABEL_BYTES_MAX} bytes")))
        }
    }
}

/// The usual error for a wrong type would print the value.
fn secret<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<String>, D::Error> {
    String::deserialize(deserializer).map(Some).map_err(|_| de::Error::custom("put the password in quotes"))
}

#[cfg(test)]
mod tests;
