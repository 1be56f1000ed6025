//! The checks of each contract.

use std::collections::{BTreeMap, BTreeSet};

use keypact_resp::Value;
use keypact_simulator::{Placed, Violation, check_order};

use super::history::{Key, Kind, Outcome, field, items};

/// Under every contract a read shows only writes that had been sent and were not refused, and each of them once.
pub(super) fn check_integrity(key: &Key) -> Result<(), Violation> {
    let possible = key.operations.iter().filter(|write| write.outcome != Outcome::Refused);
    let sent: BTreeMap<u64, u64> =
        possible.filter_map(|write| Some((write.element?, write.invoked_ns))).collect();
    for (read, size, elements) in key.reads() {
        let was_sent = |sent_ns: &u64| *sent_ns <= read.returned_ns;
        if let Some(element) = elements.iter().find(|element| !sent.get(element).is_some_and(was_sent)) {
            return Err(Violation::new(
                "refused-is-not-applied",
                format!(
                    "a read of {} returned element {element}, whose write was refused or not yet sent",
                    key.name
                ),
            ));
        }
        let repeats = elements.iter().collect::<BTreeSet<_>>().len() < elements.len();
        if repeats || size > sent.values().filter(|sent_ns| was_sent(sent_ns)).count() as u64 {
            return Err(Violation::new(
                "applied-once",
                format!("a read of {} shows a write applied more than once: {read:?}", key.name),
            ));
        }
    }
    Ok(())
}

/// The size of the key after each write that was read. Elements of an unordered type that first appear together are ranked by
/// invocation, which is a valid order if any is.
fn ranks(key: &Key) -> Result<BTreeMap<u64, u64>, Violation> {
    let is_ordered = matches!(key.kind, Kind::List | Kind::Text);
    let mut reads: Vec<_> = key.reads().collect();
    reads.sort_by_key(|(_, size, _)| *size);
    let mut ranks = BTreeMap::new();
    for (read, _, elements) in reads {
        let mut elements = elements.to_vec();
        if !is_ordered {
            elements.sort_by_key(|element| (ranks.get(element).copied().unwrap_or(u64::MAX), *element));
        }
        for (rank, element) in (1..).zip(elements) {
            let next = ranks.len() as u64 + 1;
            let known_rank = *ranks.entry(element).or_insert(next);
            if known_rank != rank {
                let detail =
                    format!("two reads of {} disagree on the order of writes; one is {read:?}", key.name);
                return Err(Violation::new("linearizable", detail));
            }
        }
    }
    Ok(ranks)
}

/// The operations have one order that respects real time and, among the answered ones, each connection's order.
pub(super) fn check_linearizable(key: &Key) -> Result<(), Violation> {
    let ranks = ranks(key)?;
    let mut placed = Vec::new();
    let mut last_on_connection = BTreeMap::new();
    for operation in &key.operations {
        let wrong = |property| {
            Err(Violation::new(
                property,
                format!("{}: {operation:?} contradicts the order of writes", key.name),
            ))
        };
        let rank = operation.element.and_then(|element| ranks.get(&element).copied());
        let position = match (&operation.outcome, rank) {
            (Outcome::Written(Some(size)), Some(rank)) if *size != rank => return wrong("linearizable"),
            (Outcome::Read(size, _) | Outcome::Written(Some(size)), _) => *size,
            (_, Some(rank)) => rank,
            // Never read, so it must come after every read.
            (Outcome::Written(None), None) => (ranks.len() + 1 + placed.len()) as u64,
            (Outcome::Unknown | Outcome::Refused, None) => continue,
        };
        let is_write = operation.element.is_some();
        let client = operation.client;
        if operation.outcome != Outcome::Unknown {
            let before = last_on_connection.insert((client, operation.connection), position);
            if before.is_some_and(|before| before + u64::from(is_write) > position) {
                return wrong("connection-order");
            }
        }
        let invoked_ns = operation.invoked_ns;
        let returned_ns = operation.returned_ns;
        placed.push(Placed { position, is_write, invoked_ns, returned_ns, client });
    }
    check_order(&key.name, &mut placed)
}

/// An uncertain write takes effect before the next acknowledged write of its connection, or never.
pub(super) fn check_write_order(key: &Key) -> Result<(), Violation> {
    let ranks = ranks(key)?;
    let mut latest = BTreeMap::new();
    for write in &key.operations {
        let Some(&rank) = write.element.and_then(|element| ranks.get(&element)) else { continue };
        let (earlier_rank, earlier) = latest.entry((write.client, write.connection)).or_insert((rank, write));
        if *earlier_rank <= rank {
            *earlier_rank = rank;
            *earlier = write;
        } else if write.is_acknowledged() {
            return Err(Violation::new(
                "write-order",
                format!("{}: {earlier:?} took effect after {write:?}", key.name),
            ));
        }
    }
    Ok(())
}

/// Every acknowledged write that is missing must be listed in the reply of `KEYSPACE LOSSES`, or fit into its count of unlisted entries.
pub(super) fn check_losses(keys: &[Key], report: &Value) -> Result<(), Violation> {
    let malformed =
        || Violation::new("expected-reply", format!("malformed reply to KEYSPACE LOSSES: {report:?}"));
    let (mut listed, mut unlisted) = parse_losses(report).ok_or_else(malformed)?;
    for key in keys {
        for command in key.missing().into_iter().map(|element| key.write_command(element)) {
            if let Some(at) = listed.iter().position(|lost| lost.eq_ignore_ascii_case(&command)) {
                listed.swap_remove(at);
            } else if unlisted > 0 {
                unlisted -= 1;
            } else {
                let detail = format!(
                    "the acknowledged write {command} is lost, but KEYSPACE LOSSES omits it: {report:?}"
                );
                return Err(Violation::new("losses-are-reported", detail));
            }
        }
    }
    Ok(())
}

fn parse_losses(report: &Value) -> Option<(Vec<String>, u64)> {
    let mut listed = Vec::new();
    let mut unlisted = 0_u64;
    for row in items(report)? {
        let Value::Integer(entries) = field(row, "entries")? else { return None };
        let commands = items(field(row, "commands")?)?;
        unlisted = unlisted.saturating_add(entries.unsigned_abs().saturating_sub(commands.len() as u64));
        for command in commands {
            let words = items(command)?.iter().filter_map(Value::as_bytes).map(String::from_utf8_lossy);
            listed.push(words.collect::<Vec<_>>().join(" "));
        }
    }
    Some((listed, unlisted))
}

#[cfg(test)]
mod tests {
    use super::super::history::Operation;
    use super::*;

    /// Operations one after the other. Writes add their own position as the element.
    fn key(kind: Kind, outcomes: Vec<Outcome>) -> Key {
        let operations = (0..).zip(outcomes).map(|(at, outcome)| Operation {
            client: 0,
            connection: at,
            element: (!matches!(outcome, Outcome::Read(..))).then_some(at),
            invoked_ns: 2 * at,
            returned_ns: if outcome == Outcome::Unknown { u64::MAX } else { 2 * at + 1 },
            outcome,
        });
        Key { name: "k".to_owned(), kind, operations: operations.collect() }
    }

    fn read(elements: &[u64]) -> Outcome {
        Outcome::Read(elements.len() as u64, elements.to_vec())
    }

    #[test]
    fn each_anomaly_is_named() {
        use Outcome::{Refused, Unknown, Written};
        for (kind, outcomes, expected) in [
            (Kind::Set, vec![Unknown, Written(None), read(&[1]), read(&[0, 1])], None),
            (Kind::Set, vec![Written(None), read(&[])], Some("linearizable")),
            (Kind::Set, vec![Unknown, Unknown, read(&[0]), read(&[1])], Some("linearizable")),
            (Kind::Set, vec![Refused, read(&[0])], Some("refused-is-not-applied")),
            (Kind::List, vec![Unknown, Unknown, read(&[0, 0])], Some("applied-once")),
            (Kind::List, vec![Written(Some(1)), Unknown, read(&[1])], Some("linearizable")),
            (Kind::Counter, vec![Written(Some(1)), Written(Some(1))], Some("linearizable")),
            (Kind::Counter, vec![Unknown, Outcome::Read(2, Vec::new())], Some("applied-once")),
        ] {
            let key = key(kind, outcomes);
            let verdict = check_integrity(&key).and_then(|()| check_linearizable(&key));
            assert_eq!(verdict.err().map(|violation| violation.property), expected, "{key:?}");
        }
    }

    #[test]
    fn an_uncertain_write_must_not_follow_a_later_one_of_its_connection() {
        let mut key = key(Kind::List, vec![Outcome::Unknown, Outcome::Written(Some(1)), read(&[1, 0])]);
        assert_eq!(check_linearizable(&key).and_then(|()| check_write_order(&key)), Ok(()));
        key.operations[1].connection = key.operations[0].connection;
        assert_eq!(check_write_order(&key).map_err(|violation| violation.property), Err("write-order"));
    }

    #[test]
    fn a_loss_must_be_listed_or_counted() {
        let keys = [key(Kind::Set, vec![Outcome::Written(None), read(&[])])];
        for (entries, element, covered) in [(1, "e00000", true), (1, "e00009", false), (2, "e00009", true)] {
            let command = Value::Array(["sadd", "k", element].map(Value::bulk).to_vec());
            let row = [("entries", Value::Integer(entries)), ("commands", Value::Array(vec![command]))];
            let row = Value::Map(row.map(|(name, value)| (Value::bulk(name), value)).to_vec());
            assert_eq!(check_losses(&keys, &Value::Array(vec![row])).is_ok(), covered);
        }
    }
}
