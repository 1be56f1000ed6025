//! Lists tell their own order: each answer says how long the list then was, and each read shows its beginning. So every operation on one has a
//! place, and one sweep judges them all. A search would have to try appends of unknown outcome in every order, and soon give up.

use std::collections::BTreeMap;

use keypact_checker::{Answer, Outcome, Value as Told};
use keypact_simulator::{Placed, Violation, check_order};

use super::{Asked, Operations, Work};

/// A list as it came to be.
struct List<'a> {
    content: &'a str,
    /// How long it was once an element was there.
    ends: BTreeMap<u64, u64>,
    /// Whether nothing follows: it is the state in the end, not what was last read.
    is_final: bool,
}

/// The highest places in a list that one connection's operations have had so far.
#[derive(Default)]
struct LastPlaces {
    of_all: u64,
    of_answered: u64,
}

impl Operations {
    /// Judges a list by its state in the end, or, if nobody serves it any more, by the most that was read of it.
    pub(super) fn judge_list(&self, key: &str, state: Option<&str>) -> Result<(), Violation> {
        let content = state.unwrap_or_else(|| self.longest_read(key));
        let mut ends = BTreeMap::new();
        let mut end = 0;
        for element in content.split_inclusive(',') {
            end += element.len() as u64;
            let number: u64 = element.trim_end_matches(['x', ',']).parse().unwrap_or(0);
            let earlier = ends.insert(number, end);
            if earlier.is_some() {
                return Err(Violation::new(
                    "applied-once",
                    format!("list {key} contains element {number} twice"),
                ));
            }
        }
        let list = List { content, ends, is_final: state.is_some() };
        let mut placed = Vec::new();
        let mut connections: BTreeMap<(u32, u64), LastPlaces> = BTreeMap::new();
        for asked in self.asked.iter().filter(|asked| &*asked.key == key) {
            let Some(position) = list.place(asked)? else { continue };
            let last = connections.entry((asked.client, asked.connection)).or_default();
            // An uncertain write may take effect after the reads behind it, but not after a write.
            let before = if asked.work == Work::Read { last.of_answered } else { last.of_all };
            last.of_all = position.max(last.of_all);
            if matches!(asked.outcome, Outcome::Ok(_)) {
                last.of_answered = position.max(last.of_answered);
            }
            if before > position {
                let detail =
                    format!("{} took effect before an earlier command of its connection", asked.name());
                return Err(Violation::new("connection-order", detail));
            }
            placed.push(Placed {
                position,
                is_write: asked.work != Work::Read,
                invoked_ns: asked.invoked_ns,
                returned_ns: asked.returned_ns.unwrap_or(u64::MAX),
                client: asked.client,
            });
        }
        check_order(key, &mut placed)
    }

    fn longest_read(&self, key: &str) -> &str {
        let reads = self.asked.iter().filter(|asked| &*asked.key == key).filter_map(|asked| {
            match (&asked.work, &asked.outcome) {
                (Work::Read, Outcome::Ok(Answer::Value(Told::Text(text)))) => Some(&**text),
                _ => None,
            }
        });
        reads.max_by_key(|text| text.len()).unwrap_or_default()
    }
}

impl Asked {
    /// Who asked for what, without the answer: a list may be long.
    fn name(&self) -> String {
        let Asked { client, connection, invoked_ns, key, work, .. } = self;
        format!("client {client}'s command at {invoked_ns} ns on connection {connection} ({work:?} on {key})")
    }
}

impl List<'_> {
    /// How long the list was after this operation; `None` if that is not known, or it did nothing.
    fn place(&self, asked: &Asked) -> Result<Option<u64>, Violation> {
        let wrong = |property, what| Err(Violation::new(property, format!("{} {what}", asked.name())));
        match (&asked.work, &asked.outcome) {
            (Work::Append(element), outcome) => match (outcome, self.ends.get(element)) {
                (Outcome::Ok(_), None) if self.is_final => {
                    wrong("acknowledged-is-kept", "was acknowledged but is lost")
                }
                (Outcome::Failed, Some(_)) => wrong("refused-is-not-applied", "was refused but took effect"),
                (Outcome::Ok(Answer::Integer(length)), found) => {
                    let length = u64::try_from(*length).unwrap_or_default();
                    let is_possible = match found {
                        Some(end) => *end == length,
                        // The element can only follow all that was read.
                        None => length > self.content.len() as u64,
                    };
                    if !is_possible {
                        return wrong("linearizable", "returned a length that contradicts the list");
                    }
                    Ok(Some(length))
                }
                (_, found) => Ok(found.copied()),
            },
            (Work::Read, Outcome::Ok(Answer::Value(value))) => {
                let seen = if let Told::Text(text) = value { &**text } else { "" };
                if !self.content.starts_with(seen) {
                    return wrong("linearizable", "returned a value that is not a prefix of the list");
                }
                Ok(Some(seen.len() as u64))
            }
            _ => Ok(None),
        }
    }
}
