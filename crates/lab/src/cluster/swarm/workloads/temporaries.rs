//! Uses a temporary index, and sometimes pauses until about the moment at which it expires.
//!
//! | property | must hold |
//! |---|---|
//! | `used-index-stays` | an index lasts for its time after each query at any node, and a query finds all of its documents |
//! | `expiry-deletes-documents` | once it is unknown, its documents are gone, but not the key that its `FILTER` leaves out |
//!
//! The dialogue `search.txt` checks that an idle index does expire.

use keypact_resp::Value;
use keypact_simulator::{MILLISECOND_NS, SECOND_NS, Violation};

use super::documents::result_strings;
use crate::clients::{self, Answer, Workload, has_error_code, require};
use crate::cluster::swarm::features::Feature;
use crate::cluster::swarm::stage::{Class, Shared, Site, Stage};

type Client<'a> = clients::Client<'a, Index>;

/// No index expires while a node is down, so the workload goes on for these calls after the faults.
const FINAL_CALLS: u32 = 8;
/// With this many of them left, the client always pauses until about the expiry.
const CALLS_AFTER_LONG_PAUSE: u32 = 2;

#[derive(Clone, Copy, Debug)]
pub(in crate::cluster::swarm) struct Index {
    site: Site,
    number: u64,
    /// When its last successful command was sent.
    used_ns: Option<u64>,
}

impl Index {
    /// Two documents, and a key that fails the filter.
    fn keys(self, stage: &Stage) -> [String; 3] {
        [0, 3, 1].map(|at| stage.stem(self.site, at, &format!("temporary{}-{at}", self.number)))
    }

    /// Writes the keys, and creates the index.
    fn create(self, stage: &Stage) -> Vec<String> {
        let keys = self.keys(stage);
        let prefixes = keys.join(" ");
        let mut commands = Vec::new();
        for (at, key) in keys.iter().enumerate() {
            commands.push(format!("HSET {key} t {at}"));
        }
        let name = self.name();
        commands
            .push(format!("FT.CREATE {name} PREFIX 3 {prefixes} TEMPORARY 1 FILTER @t<2 SCHEMA t NUMERIC"));
        commands
    }

    /// Queries the index, and then asks for each key whether it exists.
    fn query(self, stage: &Stage) -> Vec<String> {
        let mut commands = vec![format!("FT.SEARCH {} * NOCONTENT", self.name())];
        commands.extend(self.keys(stage).map(|key| format!("EXISTS {key}")));
        commands
    }

    fn name(self) -> String {
        format!("temporary{}", self.number)
    }
}

pub(in crate::cluster::swarm) struct Temporaries {
    stage: Shared,
    current: Option<Index>,
    last_number: u64,
    calls_left: u32,
}

impl Temporaries {
    pub(in crate::cluster::swarm) fn new(stage: Shared) -> Temporaries {
        Temporaries { stage, current: None, last_number: 0, calls_left: FINAL_CALLS }
    }
}

fn check_expiry(stage: &mut Stage, index: Index, answer: &Answer) -> Result<(), Violation> {
    let existing: Vec<bool> = answer.replies[1..].iter().map(|reply| *reply == Value::Integer(1)).collect();
    let idle_ns = answer.returned_ns[0] - index.used_ns.unwrap_or(answer.sent_ns);
    require(idle_ns >= SECOND_NS, "used-index-stays", || format!("{index:?} is unknown after {idle_ns} ns"))?;
    // A restore or a swap of any keyspace ends the deletion.
    let may_remain = stage.has(Feature::Restore) || stage.has(Feature::Swap);
    let are_documents_gone = existing == [false, false, true];
    let is_filtered_key_kept = existing[2];
    require(are_documents_gone || (may_remain && is_filtered_key_kept), "expiry-deletes-documents", || {
        format!("after the expiry of {index:?}, its keys exist as {existing:?}")
    })?;
    stage.counters.add("temporary-index-expired", 1);
    Ok(())
}

impl Workload for Temporaries {
    type Purpose = Index;

    fn clients(&self) -> usize {
        1
    }

    fn act(&mut self, client: &mut Client<'_>) {
        let stage = self.stage.borrow();
        let index = self.current.take().unwrap_or_else(|| {
            self.last_number += 1;
            let site = stage.pick_site(&[Class::Linearizable], client.random);
            Index { site, number: self.last_number, used_ns: None }
        });
        let commands = if index.used_ns.is_some() { index.query(&stage) } else { index.create(&stage) };
        client.connect_anywhere(100_000);
        stage.call(client, stage.keyspace(index.site).database, index, &commands, 0);
    }

    fn answered(
        &mut self,
        client: &mut Client<'_>,
        index: Index,
        mut answer: Answer,
    ) -> Result<(), Violation> {
        let stage = &mut *self.stage.borrow_mut();
        if client.is_healed() {
            self.calls_left = self.calls_left.saturating_sub(1);
        }
        // A creation that its node has sent twice meets its own index.
        if has_error_code(answer.last(), "Index") {
            return Ok(());
        }
        let is_unknown = has_error_code(&answer.replies[0], "Unknown");
        if is_unknown {
            // This error is a result, which `screen` would take for unexplained.
            answer.replies[0] = Value::Null;
        }
        let has_succeeded = stage.screen(&[index.site], &mut answer)?;
        if !stage.is_intact(index.site) {
            return Ok(());
        }
        if !has_succeeded {
            // A failed query is repeated, but a failed creation is given up.
            if index.used_ns.is_some() {
                self.current = Some(index);
            }
            return Ok(());
        }
        if is_unknown {
            return check_expiry(stage, index, &answer);
        }
        let found = result_strings(&answer.replies[0]);
        require(index.used_ns.is_none() || found[..] == index.keys(stage)[..2], "used-index-stays", || {
            format!("a query of {index:?} gave {found:?}")
        })?;
        self.current = Some(Index { used_ns: Some(answer.sent_ns), ..index });
        Ok(())
    }

    fn pause_ns(&mut self, client: &mut Client<'_>) -> Option<u64> {
        let awaits_expiry = self.current.is_some()
            && (self.calls_left == CALLS_AFTER_LONG_PAUSE || client.random.chance(100_000));
        let pause_ms =
            if awaits_expiry { client.random.between(1_000, 1_500) } else { client.random.between(200, 400) };
        (self.calls_left > 0).then_some(pause_ms * MILLISECOND_NS)
    }

    fn unfinished(&self) -> Option<String> {
        (self.calls_left > 0).then(|| "the use of a temporary index".to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::swarm::stage::Keyspace;

    /// Whether an index that was created during these resets may be unknown at once, if `EXISTS` gives these replies for its keys.
    fn may_vanish(open_resets: &[Feature], existing: [i64; 3]) -> bool {
        let mut stage = Stage::default();
        stage.keyspaces.push(Keyspace::new("default", 0, Class::Linearizable));
        stage.keyspaces[0].open_resets = open_resets.to_vec();
        let index = Index { site: stage.site(0), number: 1, used_ns: None };
        let answer = Answer {
            replies: [Value::Null].into_iter().chain(existing.map(Value::Integer)).collect(),
            returned_ns: vec![0; 4],
            ..Answer::default()
        };
        check_expiry(&mut stage, index, &answer).is_ok()
    }

    #[test]
    fn an_open_flush_explains_no_dropped_index() {
        assert!(!may_vanish(&[Feature::Flush], [1, 1, 1]));
        assert!(!may_vanish(&[Feature::Flush], [0, 0, 1]));
        assert!(!may_vanish(&[Feature::Flush], [0, 1, 1]));
        assert!(!may_vanish(&[], [1, 1, 1]));
    }
}
