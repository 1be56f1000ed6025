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
use crate::clients::{self, Answer, Workload, require};
use crate::cluster::swarm::features::Feature;
use crate::cluster::swarm::stage::{Class, Shared, Site, Stage};

type Client<'a> = clients::Client<'a, Index>;

/// No index expires while a node is down, so the workload goes on for these calls after the faults.
const FINAL_CALLS: u32 = 8;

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
    require(
        existing == [false, false, true] || (may_remain && existing[2]),
        "expiry-deletes-documents",
        || format!("after the expiry of {index:?}, its keys exist as {existing:?}"),
    )?;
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
        let name = format!("temporary{}", index.number);
        let keys = index.keys(&stage);
        let commands: Vec<String> = if index.used_ns.is_some() {
            let reads = keys.map(|key| format!("EXISTS {key}"));
            [format!("FT.SEARCH {name} * NOCONTENT")].into_iter().chain(reads).collect()
        } else {
            let prefixes = keys.join(" ");
            let create =
                format!("FT.CREATE {name} PREFIX 3 {prefixes} TEMPORARY 1 FILTER @t<2 SCHEMA t NUMERIC");
            keys.iter().enumerate().map(|(at, key)| format!("HSET {key} t {at}")).chain([create]).collect()
        };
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
        self.calls_left = self.calls_left.saturating_sub(client.is_healed().into());
        // A creation that its node has sent twice meets its own index.
        if matches!(answer.last(), Value::Error(error) if error.code == "Index") {
            return Ok(());
        }
        let is_unknown = matches!(&answer.replies[0], Value::Error(error) if error.code == "Unknown");
        if is_unknown {
            answer.replies[0] = Value::Null;
        }
        if !stage.screen(&[index.site], &mut answer)? || !stage.is_intact(index.site) {
            self.current = Some(index).filter(|_| index.used_ns.is_some() && stage.is_intact(index.site));
            return Ok(());
        } else if is_unknown {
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
        let awaits_expiry = self.current.is_some() && (self.calls_left == 2 || client.random.chance(100_000));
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
            first_place: 0,
            sent_ns: 0,
            now_ns: 0,
            is_broken: false,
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
