//! Three keyspaces of one key each, whose clients stay in a region and use `READONLY`.

use std::collections::BTreeMap;

use keypact_simulator::{MILLISECOND_NS, Random, Violation};

use super::geography::{EDGE, Geography, SMALL};
use crate::cluster::history::{Key, Kind, Operation, Outcome};
use crate::cluster::judge::{check_integrity, check_linearizable};
use crate::cluster::keyspace::Replication;

/// The indices of the probes. This one has linearizable writes, and reads within `MAXSTALENESS`.
pub(super) const BOUNDED: usize = 0;
/// Its leader is in [`SMALL`] and its reader in [`EDGE`], so that an outage can cut them off together.
pub(super) const ASYNCHRONOUS: usize = 1;
pub(super) const GOSSIP: usize = 2;

#[derive(Debug)]
pub(super) struct Probe {
    pub(super) name: &'static str,
    pub(super) options: String,
    pub(super) key: Key,
    bound_ns: Option<u64>,
}

/// In a calm seed, all have `SURVIVE region`.
pub(super) fn draw(geography: &Geography, is_calm: bool, random: &mut Random) -> [Probe; 3] {
    let survive = if is_calm { "region" } else { "none" };
    let probe = |name, kind, options: &str, bound_ns| Probe {
        name,
        options: format!("SURVIVE {survive} REPLICATION {options}"),
        key: Key { name: format!("{name}:k"), kind, operations: Vec::new() },
        bound_ns,
    };
    let bound_ns = geography.stretch(random.pick(&[300, 600]) * MILLISECOND_NS, random.pick(&[0, 2, 2]));
    let bounded = format!(
        "{} {} MAXSTALENESS {}",
        random.pick(&Replication::LINEARIZABLE).draw_options(false, random),
        draw_places(geography, random),
        bound_ns / MILLISECOND_NS
    );
    [
        probe("bounded", Kind::Counter, &bounded, Some(bound_ns)),
        probe(
            "asynchronous",
            Kind::Set,
            &format!("leader-follower ACKS 0 HOME {SMALL} READERS {EDGE}"),
            None,
        ),
        probe("gossip", Kind::Counter, "gossip", None),
    ]
}

fn draw_places(geography: &Geography, random: &mut Random) -> String {
    let [home, readers] = [(); 2].map(|()| random.pick(geography.regions));
    format!("HOME {home} READERS {EDGE},{readers}")
}

/// Options that move or replace the bounded probe's group, and keep its bound.
pub(super) fn draw_change(geography: &Geography, random: &mut Random) -> String {
    match random.below(3) {
        0 => format!("REPLICATION {}", random.pick(&Replication::LINEARIZABLE).draw_options(false, random)),
        _ => draw_places(geography, random),
    }
}

impl Probe {
    /// The reads of a counter that lack an increment which was acknowledged more than `age_ns` before they were sent, each with it.
    pub(super) fn reads_older_than(&self, age_ns: u64) -> impl Iterator<Item = (&Operation, &Operation)> {
        self.key.reads().filter_map(move |(read, seen, _)| {
            let is_missed = |write: &&Operation| {
                matches!(write.outcome, Outcome::Written(Some(value)) if value > seen)
                    && write.returned_ns + age_ns < read.invoked_ns
            };
            Some((read, self.key.operations.iter().find(is_missed)?))
        })
    }

    pub(super) fn violation(&self, property: &'static str, detail: &str) -> Violation {
        Violation::new(property, format!("{} ({}): {detail}", self.name, self.options))
    }

    pub(super) fn judge(&self) -> Result<(), Violation> {
        check_integrity(&self.key)?;
        let Some(bound_ns) = self.bound_ns else { return Ok(()) };
        check_linearizable(&self.key.without(|operation| operation.element.is_none()))?;
        if let Some((read, write)) = self.reads_older_than(bound_ns).next() {
            return Err(self.violation("bounded-staleness", &format!("{read:?} misses {write:?}")));
        }
        let mut written = BTreeMap::new();
        for operation in &self.key.operations {
            let own = written.entry((operation.client, operation.connection)).or_insert(0);
            match operation.outcome {
                Outcome::Written(Some(value)) => *own = value,
                Outcome::Read(seen, _) if seen < *own => {
                    return Err(self.violation(
                        "read-your-writes",
                        &format!("{operation:?} follows its write of {own}"),
                    ));
                }
                _ => {}
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_read_may_miss_only_recent_writes_of_other_connections() {
        let operation = |client, element, at_ns, outcome| Operation {
            client,
            connection: 1,
            element,
            invoked_ns: at_ns,
            returned_ns: at_ns + 10,
            outcome,
        };
        for (client, read_ns, expected) in
            [(1, 110, None), (1, 111, Some("bounded-staleness")), (0, 20, Some("read-your-writes"))]
        {
            let operations = vec![
                operation(0, Some(1), 0, Outcome::Written(Some(1))),
                operation(client, None, read_ns, Outcome::Read(0, Vec::new())),
            ];
            let key = Key { name: "k".to_owned(), kind: Kind::Counter, operations };
            let probe = Probe { name: "bounded", options: String::new(), key, bound_ns: Some(100) };
            assert_eq!(probe.judge().err().map(|violation| violation.property), expected);
        }
    }
}
