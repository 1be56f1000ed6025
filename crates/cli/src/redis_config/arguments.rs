//! The command line of `redis-server`: a file, `-` for standard input, and flags that stand for further lines.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use keypact_resp::internal::split_inline;
use serde::{Deserialize, Serialize};

use super::files::{self, Directive, Reader};

/// A flag's place is this name and the flag's number.
const COMMAND_LINE: &str = "command line";
/// These directives take several values, which may also come in one argument.
const WITH_SEVERAL_VALUES: [&str; 5] = ["save", "bind", "client-output-buffer-limit", "replicaof", "slaveof"];

/// Everything that a server was told, in the order in which Redis reads it.
#[derive(Serialize, Deserialize)]
pub(crate) struct Directives(pub(super) Vec<Directive>);

impl Directives {
    /// Reads the files that the arguments name, and standard input if they ask for that.
    pub(crate) fn read(arguments: &[OsString]) -> Result<Directives, String> {
        let Arguments { file, reads_input, flags } = Arguments::parse(arguments)?;
        let mut reader = Reader::default();
        if let Some(path) = file {
            reader.config(&path)?;
        }
        if reads_input {
            reader.standard_input()?;
        }
        for flag in flags {
            reader.add(flag)?;
        }
        let mut directives = reader.finish(None)?;
        directives.iter_mut().for_each(split_values);
        Ok(Directives(directives))
    }
}

struct Arguments {
    file: Option<PathBuf>,
    reads_input: bool,
    flags: Vec<Directive>,
}

impl Arguments {
    fn parse(given: &[OsString]) -> Result<Arguments, String> {
        let mut parsed = Arguments { file: None, reads_input: false, flags: Vec::new() };
        for (at, argument) in given.iter().enumerate() {
            let bytes = argument.as_encoded_bytes();
            // A value may begin with dashes, except that a bare `--save` turns saving off.
            let awaits_value = parsed.flags.last().is_some_and(|flag| {
                flag.arguments.is_empty() && !matches!(flag.name.as_str(), "save" | "sentinel")
            });
            if bytes == b"-" && !awaits_value && (at == 0 || at == given.len() - 1) {
                parsed.reads_input = true;
            } else if at == 0 && !bytes.starts_with(b"-") {
                parsed.file = Some(argument.into());
            } else if let Some(line) = bytes.strip_prefix(b"--").filter(|_| !awaits_value) {
                parsed.flags.push(flag(line, parsed.flags.len() + 1)?);
            } else if let Some(flag) = parsed.flags.last_mut() {
                flag.arguments.push(bytes.to_vec());
            } else {
                return Err(format!("argument {} is neither a flag such as --port nor its value", at + 1));
            }
        }
        for flag in parsed.flags.iter_mut().filter(|flag| flag.name == "save" && flag.arguments.is_empty()) {
            flag.arguments.push(Vec::new());
        }
        Ok(parsed)
    }
}

/// The argument may hold values too, as in `"--port 6380"`.
fn flag(line: &[u8], number: usize) -> Result<Directive, String> {
    let words = split_inline(line).map_err(|_| format!("{COMMAND_LINE}:{number}: unbalanced quotes"))?;
    Ok(files::directive(words.iter().flat_map(|words| words.iter()), Path::new(COMMAND_LINE), number))
}

fn split_values(directive: &mut Directive) {
    if let [only] = &directive.arguments[..]
        && WITH_SEVERAL_VALUES.contains(&directive.name.as_str())
        && !only.trim_ascii().is_empty()
    {
        let words = only.split(u8::is_ascii_whitespace).filter(|word| !word.is_empty());
        directive.arguments = words.map(<[u8]>::to_vec).collect();
    }
}
