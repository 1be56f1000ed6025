//! Parses the command line, after it has told [`secrets`] of those in the arguments and the environment.

use std::env;
use std::path::Path;

use clap::Parser;
use clap::error::{ContextKind, ContextValue};
use keypact_migrate::secrets::{self, MASK};

/// The variables that Keypact or its libraries read begin with one of these, or name a proxy.
const VARIABLE_PREFIXES: [&str; 3] = ["KEYPACT_", "AWS_", "SSL_"];

/// An argument, divided into the name of its flag and its value.
struct Word<'a> {
    /// What it has in front of its value, as in `--port=`.
    head: &'a str,
    /// The flag that it names or follows, without dashes.
    flag: &'a str,
    value: &'a str,
}

impl Word<'_> {
    fn is_secret(&self) -> bool {
        secrets::is_secret_name(self.flag)
            || (self.flag.strip_suffix("-file").is_some_and(secrets::is_secret_name)
                && is_no_file(self.value, Path::new("")))
    }

    fn masked(&self) -> String {
        match self.value {
            "" => self.head.to_owned(),
            _ if self.is_secret() => format!("{}{MASK}", self.head),
            value => format!("{}{}", self.head, secrets::masked(value)),
        }
    }
}

/// Whether a value names no file, even relative to `base`. A secret is easily given to the flag, variable or setting for its file.
pub(crate) fn is_no_file(value: &str, base: &Path) -> bool {
    !value.contains('.') && !value.starts_with('/') && !base.join(value).exists()
}

/// This does not use the definition of the command line, because it must also divide one that is wrong.
fn words(arguments: &[String]) -> Vec<Word<'_>> {
    let mut words: Vec<Word<'_>> = Vec::new();
    for argument in arguments {
        let open = words.last().filter(|word| word.value.is_empty() && !word.head.ends_with('='));
        let open_flag = open.filter(|word| !word.head.is_empty()).map_or("", |word| word.flag);
        // A password may begin with dashes.
        words.push(match argument.strip_prefix("--").filter(|_| !secrets::is_secret_name(open_flag)) {
            Some(rest) => {
                let flag = rest.split(['=', ':', ' ']).next().unwrap_or(rest);
                let (head, value) = argument.split_at(argument.len().min(flag.len() + "--=".len()));
                Word { head, flag, value }
            }
            None => Word { head: "", flag: open_flag, value: argument },
        });
    }
    words
}

/// Exits after a usage error, or after the help.
pub(crate) fn parse<T: Parser>() -> T {
    learn_environment();
    let given = crate::cmd::serve::redis_server::command_line();
    let texts: Vec<String> = given.iter().map(|argument| argument.to_string_lossy().into_owned()).collect();
    let words = words(&texts);
    for word in &words {
        secrets::learn(if word.is_secret() { "secret" } else { "" }, word.value);
    }
    T::try_parse_from(given).unwrap_or_else(|error| without_secrets::<T>(error, &words).exit())
}

fn learn_environment() {
    for (name, value) in env::vars_os() {
        let name = name.to_string_lossy().to_ascii_uppercase();
        if name.ends_with("_PROXY") || VARIABLE_PREFIXES.iter().any(|prefix| name.starts_with(prefix)) {
            let value = value.to_string_lossy();
            let of_content = name.strip_suffix("_FILE").filter(|_| is_no_file(&value, Path::new("")));
            secrets::learn(of_content.unwrap_or(&name), &value);
        }
    }
}

/// An error quotes its argument, or any piece of it. So the error to show is that of the same command line with masks for its secrets.
fn without_secrets<T: Parser>(error: clap::Error, words: &[Word<'_>]) -> clap::Error {
    if !error.use_stderr() {
        return error;
    }
    let mut masked: Vec<String> = words.iter().map(Word::masked).collect();
    // An unexpected word after a password is the rest of a password that was not quoted.
    if let Some(ContextValue::String(stray)) = error.get(ContextKind::InvalidArg)
        && let Some(secret) = words.iter().position(|word| word.masked().contains(MASK))
    {
        let rest = masked.iter_mut().skip(secret + 1).take_while(|word| !word.starts_with("--"));
        rest.filter(|word| *word == stray).for_each(|word| *word = MASK.to_owned());
    }
    if words.iter().zip(&masked).all(|(word, shown)| *shown == [word.head, word.value].concat()) {
        return error;
    }
    match T::try_parse_from(masked) {
        Err(shown) if shown.use_stderr() && shown.kind() == error.kind() => shown,
        _ => clap::Error::raw(
            error.kind(),
            "an argument is not valid, and is not shown because it may hold a secret; \
             put a secret in quotes, and write --flag=VALUE if it begins with a dash\n",
        ),
    }
}

/// Learns the secrets among the values of a file, before an error can quote them.
pub(crate) fn learn_toml(text: &str) {
    // The message of a syntax error quotes nothing.
    if let Ok(table) = toml::from_str::<toml::Table>(text) {
        learn_value("", &table.into());
    }
}

fn learn_value(name: &str, value: &toml::Value) {
    match value {
        toml::Value::String(text) => secrets::learn(name, text),
        toml::Value::Array(items) => items.iter().for_each(|item| learn_value(name, item)),
        toml::Value::Table(table) => table.iter().for_each(|(name, value)| learn_value(name, value)),
        _ => {}
    }
}

#[cfg(test)]
mod tests;
