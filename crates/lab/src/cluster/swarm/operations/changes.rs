//! Requests that move keys or replicas but keep all data. Any of them may be refused. The workloads check that they notice nothing.

use keypact_resp::Value;
use keypact_simulator::{Random, Violation};

use crate::clients::{self, Answer, Workload};
use crate::cluster::swarm::features::Feature;
use crate::cluster::swarm::stage::{Class, Keyspace, Shared, Stage, think_ns};

type Client<'a> = clients::Client<'a, Request>;

/// The most keyspaces that a seed has, with those that it adds.
const KEYSPACES_MAX: usize = 8;

#[derive(Debug)]
pub(in crate::cluster::swarm) enum Request {
    /// The last keyspace has been asked for.
    Create,
    /// A request that the observer counts once it has switched.
    Relocate,
    /// With the counter of its successes.
    Counted(&'static str),
}

pub(in crate::cluster::swarm) struct Changes {
    stage: Shared,
}

/// Gives a keyspace's keys to `default`, or takes them back.
fn draw_adoption(stage: &mut Stage, random: &mut Random) -> Option<String> {
    let adopted = match stage.pick(|keyspace| keyspace.is_in_default, random) {
        Some(at) if random.chance(800_000) => Some(at),
        _ => None,
    };
    // A `KEEP` that overtook a `DROP` or a restore would save the keys.
    let may_keep = |keyspace: &Keyspace| {
        keyspace.owns_prefix() && keyspace.open_resets.iter().all(|reset| *reset == Feature::Flush)
    };
    stage.focus = adopted.or_else(|| stage.pick(may_keep, random))?;
    let keyspace = &mut stage.keyspaces[stage.focus];
    if adopted.is_none() {
        keyspace.leave();
        return Some(format!("DROP {} KEEP", keyspace.name));
    }
    keyspace.is_in_default = false;
    let name = keyspace.name.clone();
    let policy = stage.draw_policy(stage.focus, random);
    Some(format!("CREATE {name} ADOPT {policy}"))
}

/// Clients use the new prefix at once, so their first keys race with the creation.
fn draw_creation(stage: &mut Stage, random: &mut Random) -> Option<String> {
    let at = stage.keyspaces.len();
    if at >= KEYSPACES_MAX {
        return None;
    }
    stage.add_keyspace(&format!("n{at}"));
    stage.focus = at;
    let policy = stage.draw_policy(at, random);
    Some(format!("CREATE n{at} {policy}"))
}

/// A drain may leave two replicas, of which one lost disk is no minority.
fn may_drain(stage: &Stage) -> bool {
    let may_leave_two = stage.nodes == 3 || stage.geography.is_some();
    !(may_leave_two && stage.loses_disks)
}

/// Returns the words after `KEYSPACE`.
fn draw(feature: Feature, stage: &mut Stage, random: &mut Random) -> Option<(Request, String)> {
    let needs_ranges = matches!(feature, Feature::Split | Feature::Merge);
    let fits = |keyspace: &Keyspace| !keyspace.is_in_default && (keyspace.is_ranged || !needs_ranges);
    // Only one keyspace can change into gossip and out of it.
    let convergent = stage.pick(|keyspace| fits(keyspace) && keyspace.class == Class::Convergent, random);
    let at = match convergent {
        Some(at) if feature == Feature::Alter && random.chance(400_000) => at,
        _ => stage.pick(fits, random)?,
    };
    let name = stage.keyspaces[at].name.clone();
    let prefix = &stage.keyspaces[at].prefix;
    let from = random.between(1, stage.nodes);
    let to = random.between(1, stage.nodes);
    stage.focus = at;
    Some(match feature {
        Feature::Create => (Request::Create, draw_creation(stage, random)?),
        Feature::Adopt => (Request::Relocate, draw_adoption(stage, random)?),
        Feature::Alter if random.chance(100_000) => (Request::Relocate, format!("ALTER {name} CANCEL")),
        Feature::Alter => (Request::Relocate, format!("ALTER {name} {}", stage.draw_policy(at, random))),
        Feature::Split => (Request::Relocate, format!("SPLIT {name} {prefix}:k{}", random.between(1, 3))),
        Feature::Merge => (Request::Relocate, format!("MERGE {name}")),
        Feature::Drain if !may_drain(stage) => return None,
        Feature::Drain if random.chance(250_000) => (Request::Relocate, "DRAIN 1 CANCEL".to_owned()),
        Feature::Drain => (Request::Counted("drained"), "DRAIN 1".to_owned()),
        _ if random.chance(600_000) => (Request::Counted("manual-failover"), format!("FAILOVER {name}")),
        _ => (Request::Counted("move-accepted"), format!("MOVE {name} 0 {from} {to}")),
    })
}

impl Changes {
    pub(in crate::cluster::swarm) const FEATURES: &[Feature] = &[
        Feature::Create,
        Feature::Adopt,
        Feature::Alter,
        Feature::Split,
        Feature::Merge,
        Feature::Move,
        Feature::Drain,
    ];

    pub(in crate::cluster::swarm) fn new(stage: Shared) -> Changes {
        Changes { stage }
    }
}

impl Workload for Changes {
    type Purpose = Request;

    fn clients(&self) -> usize {
        1
    }

    fn act(&mut self, client: &mut Client<'_>) {
        let stage = &mut *self.stage.borrow_mut();
        let Some(feature) = stage.pick_feature(Changes::FEATURES, client.random) else { return };
        if stage.have_faults_ended {
            return;
        }
        let Some((request, words)) = draw(feature, stage, client.random) else { return };
        stage.running_operations += 1;
        client.connect_anywhere(300_000);
        stage.call(client, 0, request, &[format!("KEYSPACE {words}")], 0);
    }

    fn answered(&mut self, _: &mut Client<'_>, request: Request, answer: Answer) -> Result<(), Violation> {
        let stage = &mut *self.stage.borrow_mut();
        let has_succeeded = !matches!(answer.last(), Value::Error(_));
        stage.running_operations -= 1;
        match request {
            Request::Create if has_succeeded => stage.counters.add("keyspace-added", 1),
            Request::Create => stage.keyspaces.last_mut().expect("it was added").leave(),
            Request::Counted(counter) => stage.counters.add(counter, has_succeeded.into()),
            Request::Relocate => {}
        }
        Ok(())
    }

    fn pause_ns(&mut self, client: &mut Client<'_>) -> Option<u64> {
        think_ns(client, 800).filter(|_| !client.is_healed())
    }

    fn unfinished(&self) -> Option<String> {
        None
    }
}
