//! Short descriptions of requests and keys, for an operator who looks for the cause of an incident.
//!
//! Users' text in them is escaped and of bounded length.

use crate::disk::damage::SHOWN_KEY_BYTES;
use crate::entry::script::{self, Program};
use crate::entry::selecting::SelectingCall;
use crate::{Command, entry};

/// A transaction is described by this many of its commands.
const SHOWN_COMMANDS: usize = 3;

/// What a request runs.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RequestSummary {
    /// Such as `SORT`, `EVALSHA` with a digest, `FCALL` with a function's name, or `EXEC` with some of those.
    pub command: String,
    /// Its first key.
    pub key: Option<String>,
    /// `None` unless it runs scripts.
    pub program: Option<Program>,
}

impl RequestSummary {
    /// It takes O(the commands of a transaction).
    pub fn of(request: &Command) -> RequestSummary {
        RequestSummary {
            command: name(request),
            key: request.keys().next().map(escaped),
            program: script::program(request),
        }
    }
}

/// The beginning of a key or a name, in printable ASCII.
pub fn escaped(text: &[u8]) -> String {
    match text.len() > SHOWN_KEY_BYTES {
        true => format!("{}...", text[..SHOWN_KEY_BYTES].escape_ascii()),
        false => text.escape_ascii().to_string(),
    }
}

fn name(request: &Command) -> String {
    if let Some((_, inner)) = entry::once::unwrap(request) {
        return name(&inner);
    }
    if let Some(selecting) = SelectingCall::parse(request) {
        return name(&selecting.call);
    }
    if let Some((_, commands)) = script::unpack_transaction(request).or_else(|| entry::unpack_batch(request))
    {
        return transaction_name(&commands);
    }
    match script::target(request) {
        Some((digest, [], _)) => format!("EVALSHA {}", digest.escape_ascii()),
        Some((_, function, _)) => format!("FCALL {}", escaped(function)),
        None => request.spec().name.to_ascii_uppercase().replace('|', " "),
    }
}

/// Scripts come first, because they are the likeliest to run for long.
fn transaction_name(commands: &[Command]) -> String {
    let scripts = commands.iter().filter(|command| script::is_call(command));
    let others = commands.iter().filter(|command| !script::is_call(command));
    let mut shown: Vec<String> = scripts.chain(others).take(SHOWN_COMMANDS).map(name).collect();
    if commands.len() > SHOWN_COMMANDS {
        shown.push(format!("and {} more", commands.len() - SHOWN_COMMANDS));
    }
    format!("EXEC of {}", shown.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::script::{Call, digest};

    fn command(text: &str) -> Command {
        Command::from_parts(&text.split(' ').map(str::as_bytes).collect::<Vec<_>>()).unwrap()
    }

    fn call(text: &str) -> Command {
        Call::new(&command(text), &digest(b"source"), b"source").unwrap().to_command()
    }

    #[test]
    fn a_request_is_named_without_its_arguments_or_source() {
        let script = format!("EVALSHA {}", digest(b"source").escape_ascii());
        let writes = ["SET a secret", "INCR b", "DEL c", "DEL d"].map(command);
        let mixed = [command("SET a secret"), call("FCALL report 1 b")];
        for (request, name, key) in [
            (command("SORT list BY weight:*"), "SORT", Some("list")),
            (call("EVAL source 1 k secret"), script.as_str(), Some("k")),
            (call("FCALL_RO report 0 secret"), "FCALL report", None),
            (entry::batch(None, &writes), "EXEC of SET, INCR, DEL, and 1 more", Some("a")),
            (script::transaction(None, &mixed), "EXEC of FCALL report, SET", Some("a")),
        ] {
            let summary = RequestSummary::of(&request);
            assert_eq!((summary.command.as_str(), summary.key.as_deref()), (name, key));
        }
    }

    #[test]
    fn a_key_is_escaped_and_shortened() {
        assert_eq!(escaped(b"a\n\x1b\xff"), r"a\n\x1b\xff");
        assert_eq!(escaped(&[b'k'; 10_000]), "k".repeat(SHOWN_KEY_BYTES) + "...");
    }
}
