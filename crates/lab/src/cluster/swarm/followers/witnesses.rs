//! Checks a backup or standby against the cluster.
//!
//! While other clients write, only *witnesses* can be checked: keys that are written once, and perhaps deleted once. At the end, all keys can.

use keypact_simulator::{MILLISECOND_NS, Random, SECOND_NS, Violation};

use super::contents::{Contents, Entry};
use crate::clients::{Answer, Client, require};
use crate::cluster::swarm::snapshot::Snapshot;
use crate::cluster::swarm::stage::{Class, IMPORTED_DATABASE, Site, Stage};
use crate::exemptions::Exemption;
use crate::node::disk::WALL_START_MS;

/// Other clients still make their final calls, and keys still expire. So only a difference that lasts this long counts.
const SETTLE_NS: u64 = 8 * SECOND_NS;
/// It must also outlast this many runs of the follower.
const SETTLE_ROUNDS: u32 = 3;
/// The application writes about a hundred times in a run.
const CREATION_PPM: u32 = 4_000;
/// No node's clock gets further ahead than this, but that of a follower's machine does.
const NODE_ERROR_MS: u64 = 4 * 3_600_000;
/// The commands that create a witness. Gossip keyspaces take the first three, and Redis needs a module for the others.
const CREATIONS: [&str; 5] = ["SET % x", "RPUSH % x", "SET % x EX 86400", "JSON.SET % $ 1", "BF.ADD % x"];
const PLAIN_CREATIONS: usize = 3;

#[derive(Clone, Copy, Debug)]
struct Write {
    connection: u64,
    sent_ns: u64,
    acknowledged_ns: Option<u64>,
    /// How far the time of the client's node may have been behind after its restarts. Its frames carry that time to the write's leader.
    time_lost_ns: u64,
}

#[derive(Debug)]
struct Witness {
    site: Site,
    key: String,
    needs_module: bool,
    creation: Write,
    deletion: Option<Write>,
}

impl Witness {
    /// A gossip replica may not have received the key yet, and would delete nothing.
    fn is_deletable(&self, stage: &Stage) -> bool {
        let is_linearizable = stage.keyspace(self.site).class == Class::Linearizable;
        is_linearizable && self.creation.acknowledged_ns.is_some() && self.deletion.is_none()
    }
}

/// What a follower has reported about its copy.
#[derive(Clone, Copy)]
pub(super) struct Claim<'a> {
    pub(super) property: &'static str,
    /// The copy has the writes that were acknowledged before this time.
    pub(super) from_ns: u64,
    /// It has none that were sent after this time.
    pub(super) until_ns: u64,
    /// Whether it includes the keyspaces that may lack a feed, as those with gossip do.
    pub(super) covers_gossip: bool,
    /// What the restore has warned of.
    pub(super) warnings: &'a [String],
}

impl Claim<'_> {
    pub(super) fn at_least(property: &'static str, from_ns: u64) -> Claim<'static> {
        Claim { property, from_ns, until_ns: u64::MAX, covers_gossip: true, warnings: &[] }
    }

    /// Whether the restore has said that it takes this keyspace from a periodic copy.
    fn is_periodic(&self, keyspace: &str) -> bool {
        let start = format!("keyspace '{keyspace}' has no feed");
        self.warnings.iter().any(|warning| warning.starts_with(&start))
    }
}

/// A difference between the copy and the cluster that consecutive comparisons have found.
struct Difference {
    text: String,
    since_ns: u64,
    rounds: u32,
}

#[derive(Default)]
pub(super) struct Witnesses {
    /// Whether the copy may lack JSON documents and Bloom filters.
    pub(super) excuses_modules: bool,
    all: Vec<Witness>,
    /// The index of the witness whose call is in flight.
    current: Option<usize>,
    connections: u64,
    difference: Option<Difference>,
}

impl Witnesses {
    /// Creates or deletes a witness, or rarely creates a keyspace. `tag` tells the followers' writes apart.
    pub(super) fn write(&mut self, tag: &str, client: &mut Client<'_, ()>, stage: &Stage) {
        let is_new_connection = client.connect_anywhere(100_000);
        if is_new_connection {
            self.connections += 1;
        }
        if client.random.chance(CREATION_PPM) {
            // It can have no feed, and only the final comparison knows of it.
            let commands =
                [format!("KEYSPACE CREATE {tag} REPLICATION gossip ACKS 1"), format!("SET {tag}:key x")];
            return stage.call(client, 0, (), &commands, 0);
        }
        let sent_ns = client.now_ns;
        let time_lost_ns = client.node().map_or(0, |node| stage.faults.time_lost_ns(node, sent_ns));
        let write = Write { connection: self.connections, sent_ns, acknowledged_ns: None, time_lost_ns };
        // An index beyond the witnesses creates one, so at most a third of the writes are deletions.
        let mut index = client.random.index(3 * self.all.len() + 1);
        let command = match self.all.get_mut(index) {
            Some(witness) if witness.is_deletable(stage) => {
                witness.deletion = Some(write);
                format!("DEL {}", witness.key)
            }
            _ => {
                index = self.all.len();
                self.add(tag, write, stage, client.random)
            }
        };
        self.current = Some(index);
        stage.call(client, stage.keyspace(self.all[index].site).database, (), &[command], 0);
    }

    /// Adds a witness, and returns the command that creates it.
    fn add(&mut self, tag: &str, creation: Write, stage: &Stage, random: &mut Random) -> String {
        let index = self.all.len();
        let site = stage.pick_site(&[Class::Linearizable, Class::Convergent], random);
        let position = random.below(4);
        let key = format!("{}{index}", stage.stem(site, position, tag));
        let is_linearizable = stage.keyspace(site).class == Class::Linearizable;
        let needs_module = is_linearizable && random.chance(100_000);
        let (plain, others) = CREATIONS.split_at(PLAIN_CREATIONS);
        let template = random.pick(if needs_module { others } else { plain });
        let command = if is_linearizable && !needs_module && index.is_multiple_of(4) {
            let partner = stage.stem(site, index as u64 / 4 % 4, &format!("{tag}-partner"));
            format!("MSET {key} x {partner} x")
        } else {
            template.replace('%', &key)
        };
        self.all.push(Witness { site, key, needs_module, creation, deletion: None });
        command
    }

    pub(super) fn answered(&mut self, answer: &Answer) {
        let Some(index) = self.current.take() else { return };
        let witness = &mut self.all[index];
        let write = witness.deletion.as_mut().unwrap_or(&mut witness.creation);
        write.acknowledged_ns = answer.error().is_none().then_some(answer.now_ns);
    }

    /// Returns the number of witnesses that it could check.
    pub(super) fn check(&self, copy: &Contents, claim: Claim<'_>, stage: &Stage) -> Result<u64, Violation> {
        let Claim { property, from_ns, until_ns, covers_gossip, .. } = claim;
        let may_miss_replica = |site| {
            stage.geography.is_some() || stage.faults.may_be_unreachable(&stage.scope(&[site], None), from_ns)
        };
        let mut checked = 0;
        for witness in self.all.iter().filter(|witness| stage.is_intact(witness.site)) {
            let keyspace = stage.keyspace(witness.site);
            let is_linearizable = keyspace.class == Class::Linearizable;
            let is_included = |write: Write| write.acknowledged_ns.is_some_and(|at_ns| at_ns < from_ns);
            let is_excluded = |write: Write| write.sent_ns > until_ns;
            let must_exist = match (witness.creation, witness.deletion) {
                (creation, deletion) if is_included(creation) && deletion.is_none_or(is_excluded) => true,
                (creation, deletion) if is_excluded(creation) || deletion.is_some_and(is_included) => false,
                _ => continue,
            };
            let has_feed = || is_linearizable && !claim.is_periodic(&keyspace.name);
            // While all clocks are right, the first majority that meets confirms the time.
            let may_seem_earlier = |write: Write| {
                !stage.are_clocks_right
                    && is_excluded(write)
                    && write.sent_ns.saturating_sub(write.time_lost_ns) <= until_ns
            };
            let unwanted = if must_exist { witness.deletion } else { Some(witness.creation) };
            // A periodic copy may also have the writes that were made while it began.
            let is_right = copy.has(keyspace.database, &witness.key) == must_exist
                || Exemption::MissingModule
                    .applies(must_exist && witness.needs_module && self.excuses_modules)
                || Exemption::PeriodicCopy.applies(!(has_feed() || (covers_gossip && must_exist)))
                || Exemption::UnreachableGossip.applies(!is_linearizable && may_miss_replica(witness.site))
                || Exemption::UnconfirmedMoment.applies(unwanted.is_some_and(may_seem_earlier));
            require(is_right, property, || {
                let verb = if must_exist { "lacks" } else { "has" };
                format!("the copy of {from_ns} ns {verb} {witness:?}")
            })?;
            checked += 1;
        }
        Ok(checked)
    }

    /// Checks that a restored moment has a prefix of each connection's writes. That needs cluster version 5.
    pub(super) fn check_order(
        &self,
        copy: &Contents,
        claim: Claim<'_>,
        stage: &Stage,
    ) -> Result<(), Violation> {
        let is_checked =
            |it: &&Witness| stage.is_intact(it.site) && stage.keyspace(it.site).class == Class::Linearizable;
        let (present, absent): (Vec<&Witness>, Vec<&Witness>) = self
            .all
            .iter()
            .filter(is_checked)
            .partition(|it| copy.has(stage.keyspace(it.site).database, &it.key));
        // These are the writes that the copy lacks.
        let creations = absent.iter().filter(|it| it.deletion.is_none()).map(|it| (it.creation, it));
        let deletions = present.iter().filter_map(|it| Some((it.deletion?, it)));
        for (missing, witness) in creations.chain(deletions) {
            let later = present.iter().find(|it| {
                it.creation.connection == missing.connection
                    && missing.acknowledged_ns.is_some_and(|at_ns| at_ns <= it.creation.sent_ns)
            });
            let is_causal = later.is_none()
                || Exemption::OldMoment.applies(stage.was_below(5, missing.sent_ns))
                || Exemption::PeriodicCopy.applies(claim.is_periodic(&stage.keyspace(witness.site).name));
            require(is_causal, "moment-is-causal", || {
                format!("it has {later:?}, but not the last write of {witness:?}")
            })?;
        }
        Ok(())
    }

    /// Returns whether the copy equals the cluster.
    pub(super) fn compare(
        &mut self,
        copy: &Contents,
        cluster: &Snapshot,
        now_ns: u64,
        stage: &mut Stage,
    ) -> Result<bool, Violation> {
        let may_lack_feed = |key: &str| {
            let mut others = stage.keyspaces.iter().filter(|keyspace| keyspace.class != Class::Linearizable);
            others.any(|keyspace| key.starts_with(&keyspace.prefix))
        };
        // No change reports the expiry of a key without a feed, so each side decides on those that may be due.
        let margin_ms = if stage.are_clocks_right {
            0
        } else if stage.were_most_clocks_wrong || stage.was_below(5, 0) {
            NODE_ERROR_MS
        } else {
            stage.time_error_ms
        };
        let due_ms = (WALL_START_MS + now_ns / MILLISECOND_NS + margin_ms).cast_signed();
        let is_exempt = |key: &str, entry: &Entry| {
            key == "keypact-export-follow"
                || Exemption::PeriodicCopy.applies(
                    may_lack_feed(key) && entry.earliest_deadline_ms().is_some_and(|at_ms| at_ms <= due_ms),
                )
                || Exemption::MissingModule.applies(self.excuses_modules && entry.needs_module())
        };
        let cluster =
            Contents::of(cluster.databases().filter(|(database, _)| *database != IMPORTED_DATABASE));
        let may_shift = || Exemption::OldFeedTimes.applies(stage.has_unrecorded_rebase);
        let Some(difference) = copy.difference(&cluster, may_shift, is_exempt) else {
            stage.counters.add("copy-compared", 1);
            return Ok(true);
        };
        self.difference.take_if(|earlier| earlier.text != difference);
        let seen =
            self.difference.get_or_insert(Difference { text: difference, since_ns: now_ns, rounds: 0 });
        seen.rounds += 1;
        let is_early = now_ns < seen.since_ns + SETTLE_NS || seen.rounds < SETTLE_ROUNDS;
        require(is_early, "copy-equals-store", || stage.with_clocks(&seen.text))?;
        Ok(false)
    }
}

#[cfg(test)]
mod tests {
    use keypact_migrate::backup::survey::describe_copy;

    use super::*;
    use crate::cluster::swarm::stage::Keyspace;

    #[test]
    fn only_an_earlier_moment_that_warns_of_a_periodic_copy_may_lack_a_write() {
        let mut stage = Stage::default();
        stage.keyspaces.push(Keyspace::new("orders", 0, Class::Linearizable));
        let creation = Write { connection: 1, sent_ns: 1, acknowledged_ns: Some(2), time_lost_ns: 0 };
        let witness = Witness {
            site: stage.site(0),
            key: "orders:1".to_owned(),
            needs_module: false,
            creation,
            deletion: None,
        };
        let witnesses = Witnesses { all: vec![witness], ..Witnesses::default() };
        for (warned_of, is_last, is_excused) in
            [("orders", false, true), ("orders", true, false), ("other", false, false)]
        {
            let warnings = [describe_copy(warned_of, WALL_START_MS)];
            let claim = Claim {
                covers_gossip: is_last,
                warnings: &warnings,
                ..Claim::at_least("moment-is-exact", 3)
            };
            assert_eq!(witnesses.check(&Contents::default(), claim, &stage).is_ok(), is_excused);
        }
    }

    #[test]
    fn a_moment_may_have_a_later_write_only_within_the_time_that_its_node_has_lost() {
        let write = |sent_ns: u64, time_lost_ns: u64| Write {
            connection: 1,
            sent_ns,
            acknowledged_ns: Some(sent_ns + 1),
            time_lost_ns,
        };
        // The moment is at 10 ns, and it lacks a key that was created before.
        let claim = Claim { until_ns: 10, ..Claim::at_least("moment-is-exact", 10) };
        for (deletion, are_clocks_right, is_excused) in [
            (Some(write(15, 5)), false, true),
            (Some(write(15, 4)), false, false),
            (Some(write(15, 5)), true, false),
            (None, false, false),
        ] {
            let mut stage = Stage::default();
            stage.keyspaces.push(Keyspace::new("orders", 0, Class::Linearizable));
            stage.are_clocks_right = are_clocks_right;
            let witness = Witness {
                site: stage.site(0),
                key: "orders:1".to_owned(),
                needs_module: false,
                creation: write(6, 5),
                deletion,
            };
            let witnesses = Witnesses { all: vec![witness], ..Witnesses::default() };
            assert_eq!(witnesses.check(&Contents::default(), claim, &stage).is_ok(), is_excused);
        }
    }
}
