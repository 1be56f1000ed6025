//! The stream commands that a primary sends in a form which only a replica accepts, or which loses something.

use keypact_resp::Arguments;

fn is(command: &Arguments, at: usize, word: &str) -> bool {
    command.get(at).is_some_and(|found| found.eq_ignore_ascii_case(word.as_bytes()))
}

/// The commands that a client would send instead, or `None` if the command needs no change.
///
/// A primary turns approximate trimming into exact trimming but keeps its `LIMIT`, and fills in the ID of an `XADD` but keeps its `IDMP`.
/// An `XADD` that still has `*` was a duplicate, and added nothing.
pub(super) fn split(command: &Arguments) -> Option<Vec<Arguments>> {
    if !is(command, 0, "XADD") && !is(command, 0, "XTRIM") {
        return None;
    }
    let is_any = |at, words: &[&str]| words.iter().any(|word| is(command, at, word));
    let (mut at, mut dropped, mut message) = (2, Vec::new(), None);
    loop {
        let (length, is_kept) = match at {
            _ if is_any(at, &["MAXLEN", "MINID"]) => (2 + usize::from(is_any(at + 1, &["=", "~"])), true),
            _ if is_any(at, &["NOMKSTREAM", "KEEPREF", "DELREF", "ACKED"]) => (1, true),
            _ if is_any(at, &["LIMIT", "IDMPAUTO"]) => (2, false),
            _ if is(command, at, "IDMP") => {
                message = command.get(at + 1).zip(command.get(at + 2));
                (3, false)
            }
            _ => break,
        };
        dropped.extend((at..at + length).filter(|_| !is_kept));
        at += length;
    }
    dropped.first()?;
    if is(command, at, "*") {
        return Some(Vec::new());
    }
    let kept = command.iter().enumerate().filter(|(index, _)| !dropped.contains(index));
    let mut commands = vec![Arguments::from_parts(&kept.map(|(_, part)| part).collect::<Vec<_>>())];
    if let Some((producer, name)) = message {
        commands.push(Arguments::from_parts(&[
            b"XIDMPRECORD",
            command.get(1)?,
            producer,
            name,
            command.get(at)?,
        ]));
    }
    Some(commands)
}

/// Call it with each command of a transaction, to learn whether it lacks a group's `entries-read`.
///
/// A primary sends `XREADGROUP` as one `XCLAIM ... LASTID id` for each entry. Redis 7.0 omits the `XGROUP SETID` that should follow.
pub(super) fn track_reads(command: &Arguments, is_uncounted: &mut bool) {
    if is(command, 0, "XCLAIM") {
        *is_uncounted |= command.get(5) == command.iter().next_back();
    } else if is(command, 0, "XGROUP") && is(command, 1, "SETID") {
        *is_uncounted = false;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_for_replicas_are_removed() {
        let parse =
            |text: &str| Arguments::from_parts(&text.split(' ').map(str::as_bytes).collect::<Vec<_>>());
        for (command, expected) in [
            ("XADD s MAXLEN = 3 1-1 LIMIT 1", None),
            ("XADD s NOMKSTREAM MINID = 1-0 LIMIT 5 2-0 a b", Some("XADD s NOMKSTREAM MINID = 1-0 2-0 a b")),
            ("XTRIM s MAXLEN = 0 LIMIT 9 DELREF", Some("XTRIM s MAXLEN = 0 DELREF")),
            ("XADD s IDMPAUTO p-1 MAXLEN 3 1-1 a b", Some("XADD s MAXLEN 3 1-1 a b")),
            ("XADD s IDMP LIMIT m-1 1-1 a b", Some("XADD s 1-1 a b;XIDMPRECORD s LIMIT m-1 1-1")),
            ("XADD s IDMP p", Some("XADD s")),
        ] {
            assert_eq!(
                split(&parse(command)),
                expected.map(|all| all.split(';').map(parse).collect()),
                "{command}"
            );
        }
        assert_eq!(split(&parse("XADD s IDMP p m-1 * a b")), Some(Vec::new()));
    }
}
