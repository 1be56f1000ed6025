//! Removes secrets from the commands that `MONITOR` and the slow log show.

use keypact_data::table::Spec;
use keypact_data::{Command, Flags, once};
use keypact_resp::Arguments;

/// Whether [`redacted`] may change such a command.
pub(crate) fn may_hold_secret(spec: &Spec) -> bool {
    matches!(spec.name, "auth" | "hello" | "config|set" | "acl|setuser" | "acl|dryrun" | "keypact" | "once")
        || spec.name.starts_with("command|getkeys")
        || spec.flags.contains(Flags::ADMIN | Flags::SKIP_SLOWLOG)
}

/// A command's arguments without passwords, their hashes, and tokens.
pub(crate) fn redacted(command: &Command) -> Arguments {
    if !may_hold_secret(command.spec()) || once::inner(command).is_some() {
        return command.arguments().clone();
    }
    let words: Vec<&[u8]> = command.arguments().iter().collect();
    let names_secret = |word: &[u8]| {
        let word = word.to_ascii_lowercase();
        ["pass", "password", "auth", "token"].iter().any(|end| word.ends_with(end.as_bytes()))
    };
    let is_secret = |at: usize| match command.spec().name {
        "auth" => at > 0,
        // Also a misspelled or misplaced `AUTH` option.
        "hello" => {
            let known = [&b"2"[..], b"3", b"auth", b"setname"];
            let is_known = known.iter().any(|known| words[at].eq_ignore_ascii_case(known));
            at > 0 && !is_known && !words[at - 1].eq_ignore_ascii_case(b"setname")
        }
        "config|set" => at > 0 && names_secret(words[at - 1]),
        _ => at > 1,
    };
    let shown: Vec<&[u8]> =
        (0..words.len()).map(|at| if is_secret(at) { b"(redacted)" } else { words[at] }).collect();
    Arguments::from_parts(&shown)
}
