//! The source's `notify-keyspace-events`.

use std::io;

use keypact_node::internal::sorted::SortedSet;

use crate::host::{self};
use crate::import::state::ImportState;
use crate::import::task::Task;
use crate::journal::Journal;
use crate::link::{Link, Pipeline, error_in, item, items, permanent, text};
use crate::output::note;

pub(super) const NAME: &[u8] = b"notify-keyspace-events";
pub(super) const PROBE_PREFIX: &str = "keypact-import-probe-";
const ADVICE: &str = "the source must publish keyspace events: set its notify-keyspace-events to EA";
/// A write of each class of events. Its event has the command's name.
const PROBES: [&[&str]; 6] = [
    &["set", "v"],
    &["rpush", "v"],
    &["sadd", "v"],
    &["hset", "f", "v"],
    &["zadd", "1", "v"],
    &["xadd", "*", "f", "v"],
];

pub(super) fn publishes_all(flags: &str) -> bool {
    flags.contains('E') && (flags.contains('A') || "g$lshzxet".chars().all(|class| flags.contains(class)))
}

/// Turns the events on if they are off. Returns whether they are known to be on.
pub(super) fn enable(
    task: &Task,
    source: &mut Link,
    journal: &mut Journal,
    state: &mut ImportState,
) -> io::Result<bool> {
    let reply = source.call(&[b"CONFIG", b"GET", NAME])?;
    if items(&reply).len() != 2 {
        return probe(task, source);
    }
    let flags = text(item(&reply, 1));
    if publishes_all(&flags) {
        return Ok(true);
    }
    state.events_setting = Some(flags.clone());
    journal.store(task, state)?;
    if let Some(error) =
        error_in(&source.call(&[b"CONFIG", b"SET", NAME, format!("{flags}EA").as_bytes()])?)
    {
        state.events_setting = None;
        return Err(permanent(format!("{ADVICE} (CONFIG SET failed: {error})")));
    }
    note(format!("turned on notify-keyspace-events at {} until the end", task.shard.primary));
    Ok(true)
}

/// Leaves a value that somebody else has set meanwhile.
pub(super) fn restore(source: &mut Link, state: &ImportState) {
    let Some(flags) = &state.events_setting else { return };
    let restored = source.require(&[b"CONFIG", b"GET", NAME]).and_then(|reply| {
        match is_extension(&text(item(&reply, 1)), flags) {
            true => source.require(&[b"CONFIG", b"SET", NAME, flags.as_bytes()]).map(drop),
            false => Ok(()),
        }
    });
    if let Err(error) = restored {
        note(format!("warning: the source still publishes keyspace events: {error}"));
    }
}

/// Whether `current` is what [`enable`] has made of `own`. The server reorders the flags, and leaves out those that `A` includes.
fn is_extension(current: &str, own: &str) -> bool {
    publishes_all(current)
        && current.chars().all(|flag| "AE".contains(flag) || own.contains(flag))
        && current.contains('K') == own.contains('K')
}

/// For a source without `CONFIG`: creates and deletes a key of each type in one transaction, and looks for the events.
pub(super) fn probe(task: &Task, source: &mut Link) -> io::Result<bool> {
    let first = host::random()? >> 1;
    let key = (first..).map(|n| format!("{PROBE_PREFIX}{n}")).find(|key| task.shard.has_key(key.as_bytes()));
    let key = key.expect("a shard has slots");
    let mut commands = Pipeline::default();
    commands.push(&[b"MULTI"]);
    for words in PROBES {
        commands.push(
            &[words[0], &key].iter().chain(&words[1..]).map(|word| word.as_bytes()).collect::<Vec<_>>(),
        );
        commands.push(&[b"DEL", key.as_bytes()]);
    }
    commands.push(&[b"EXEC"]);
    let mut subscriber = source.dial()?;
    let refusal = subscriber.call(&[b"PSUBSCRIBE", b"__keyevent@*__:*"])?.err();
    if let Some(error) = refusal.or(source.exchange(&commands)?.iter().find_map(error_in)) {
        note(format!("warning: {ADVICE}; this cannot be checked: {error}"));
        return Ok(false);
    }
    subscriber.send(&[b"PING"])?;
    let mut events = SortedSet::new();
    while let Ok([_, _, channel, name]) = subscriber.reply()?.as_deref() {
        if name == key.as_bytes() {
            events.extend(channel.rsplit(|byte| *byte == b':').next().map(<[u8]>::to_vec));
        }
    }
    let is_complete =
        PROBES.iter().map(|words| words[0]).chain(["del"]).all(|name| events.contains(name.as_bytes()));
    if is_complete { Ok(true) } else { Err(permanent(ADVICE)) }
}
