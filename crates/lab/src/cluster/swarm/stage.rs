//! What the workloads and operations of one seed share: the keyspaces, and what has been done to them.
//!
//! A *reset* is an operation that replaces keys: a flush, a drop, a swap or a restore. It ends the *epoch* of its keyspaces. Workloads put
//! the epoch into the names of their keys, so they begin a fresh history after each reset. A [`Site`] is one epoch of one keyspace, and
//! it is *intact* while nothing but its clients can have changed its keys:
//!
//! ```text
//!       SWAPDB is sent    a node has swapped     all have, or the reply is OK
//! epoch 0 ────┴───────────────────┼──── epoch 1 ────────┼──── epoch 2
//! intact                          │     not intact      │     intact
//! ```
//! [`super::open_resets`] finds those moments. Clients keep working meanwhile. [`Stage::screen`] hides the results from a site that is not
//! intact, so no check needs to know of resets.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use keypact_protocol::NodeId;
use keypact_resp::{ErrorReply, Value};
use keypact_simulator::{Counters, MILLISECOND_NS, Random, Violation};

use super::clocks::CLUSTER_TIME_VERSION;
use super::conditions::Conditions;
use super::features::Feature;
use super::health::Reports;
use super::injected::{FaultRecord, Scope};
use super::operations::Backup;
use super::themes::Cue;
use super::variations::Variations;
use crate::clients::{Answer, Client, NO_CONNECTION, NO_REPLY, Span, parse_command};
use crate::cluster::feeds::change::received;
use crate::cluster::keyspace::Replication;
use crate::cluster::regions::geography::Geography;
use crate::exemptions::Exemption;

pub(super) type Shared = Rc<RefCell<Stage>>;

/// A connection is given up after waiting this long, or after the faults three times as long.
const TIMEOUT_NS: u64 = 1_500 * MILLISECOND_NS;
/// The `MAXMEMORY` of the cache.
pub(super) const CACHE_BYTES: usize = 4_000;
/// The database of an import, and the last that is used.
pub(super) const IMPORTED_DATABASE: u8 = 3;

/// How long the nodes keep a `FEED SCAN` without a call.
pub(super) const SCAN_LEASE_NS: u64 = 2_000 * MILLISECOND_NS;

/// What a keyspace guarantees, whichever of its policies is in force.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Class {
    Linearizable,
    /// It may use gossip, so it only keeps every acknowledged write.
    Convergent,
    /// It may be asynchronous, or evict keys.
    Cache,
    /// It is linearizable, and only an import writes to it.
    Imported,
}

#[derive(Debug)]
pub(super) struct Keyspace {
    /// A swap exchanges the names of the two keyspaces that own databases.
    pub(super) name: String,
    /// Its keys begin with this and a colon.
    pub(super) prefix: String,
    pub(super) database: u8,
    pub(super) class: Class,
    /// Whether the last request asked for range partitions, and whether it gave the keys to `default`. It may have failed.
    pub(super) is_ranged: bool,
    pub(super) is_in_default: bool,
    /// Whether `default` may ever have held its keys, as it does until a creation has ended.
    pub(super) may_have_left: bool,
    epoch: u32,
    /// The resets that may still take effect, in the order of their requests.
    pub(super) open_resets: Vec<Feature>,
    /// A node whose catalog is below this index may still serve a replica that was dropped. It is 0 for a linearizable keyspace.
    pub(super) dropped_index: u64,
    /// Whether a restore of it was ever requested.
    pub(super) may_be_restored: bool,
    /// The resets that are changing its keys now.
    running_resets: u32,
}

impl Keyspace {
    pub(super) fn new(name: &str, database: u8, class: Class) -> Keyspace {
        Keyspace {
            name: name.to_owned(),
            prefix: name.to_owned(),
            database,
            class,
            is_ranged: false,
            is_in_default: false,
            may_have_left: false,
            epoch: 0,
            open_resets: Vec::new(),
            dropped_index: 0,
            may_be_restored: false,
            running_resets: 0,
        }
    }

    /// Whether it can be dropped, and can give its keys to `default`.
    pub(super) fn owns_prefix(&self) -> bool {
        self.database == 0 && self.name != "default"
    }

    /// Whether its keys may ever have been in the partitions of `default`.
    fn may_be_in_default(&self) -> bool {
        self.name == "default" || self.may_have_left
    }

    /// Whether it owns one of the two databases that `SWAPDB` exchanges.
    pub(super) fn is_swapped(&self) -> bool {
        (1..=2).contains(&self.database)
    }

    pub(super) fn is_being_reset(&self) -> bool {
        self.running_resets > 0
    }

    /// Whether a reset may yet change its route at a node whose catalog is at this index.
    pub(super) fn may_be_rerouted(&self, index: u64) -> bool {
        self.open_resets.iter().any(|reset| matches!(reset, Feature::Drop | Feature::Swap))
            || Exemption::DroppedReplica.applies(index < self.dropped_index)
    }

    pub(super) fn end_epoch(&mut self) {
        self.epoch += 1;
    }

    pub(super) fn leave(&mut self) {
        self.is_in_default = true;
        self.may_have_left = true;
    }
}

/// One epoch of the keyspace with index `at`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Site {
    pub(super) at: usize,
    pub(super) epoch: u32,
}

#[derive(Default)]
pub(super) struct Stage {
    pub(super) features: Vec<Feature>,
    pub(super) variations: Variations,
    pub(super) nodes: u64,
    pub(super) geography: Option<Geography>,
    /// The linearizable replications that survive the seed's faults.
    pub(super) replications: Vec<Replication>,
    /// By index, the replications with which keyspaces are created, unless they are left to chance.
    pub(super) first_replications: BTreeMap<usize, Replication>,
    pub(super) loses_disks: bool,
    /// Whether bits were flipped in the values of disk keyspaces.
    pub(super) has_damaged_values: bool,
    /// Whether gossip keyspaces have `ACKS 1` although no disk is lost.
    pub(super) has_gossip_acks: bool,
    /// Whether each link keeps the order of its frames, as TCP does.
    pub(super) are_links_ordered: bool,
    /// Whether all wall clocks show the true time.
    pub(super) are_clocks_right: bool,
    /// Whether a majority of the clocks may be wrong by up to an hour.
    pub(super) clocks_jump: bool,
    /// Whether that has happened by now.
    pub(super) were_most_clocks_wrong: bool,
    pub(super) conditions: Conditions,
    pub(super) faults: FaultRecord,
    /// The number of replies that [`Stage::screen`] has seen.
    pub(super) screened_replies: Cell<u64>,
    /// How far the cluster's time may be from the true time, or step, unless clocks jump.
    pub(super) time_error_ms: u64,
    /// Whether all nodes crash once, and return one by one.
    pub(super) has_outage: bool,
    /// The index of the node with the one wrong clock.
    pub(super) wrong_clock: usize,
    /// How far the one wrong clock is ahead.
    pub(super) clock_error_ms: i64,
    /// The first three are linearizable and in database 0.
    pub(super) keyspaces: Vec<Keyspace>,
    /// The keyspace of the latest operation. Clients prefer it, so that they meet the operation.
    pub(super) focus: usize,
    /// What has changed in the nodes so far, if the seed has clients that aim at it.
    pub(super) cues: Option<Vec<Cue>>,
    /// What the nodes say about their health, if the seed asks `can-stop`.
    pub(super) reports: Option<Reports>,
    /// Whether all nodes keep running the latest release.
    pub(super) stays_released: bool,
    /// No operation begins once the faults have ended, and the final checks wait for those that are running.
    pub(super) have_faults_ended: bool,
    pub(super) running_operations: u32,
    /// The nodes that may still run the old release. Each counts as a running operation.
    pub(super) old_nodes: Vec<NodeId>,
    /// Whether a few writes fill the memory budget, and slow disks then take seconds to free it.
    pub(super) is_overloaded: bool,
    /// Whether most disks are full for a while.
    pub(super) fills_disks: bool,
    /// Whether the feeds hold only a few changes in memory.
    pub(super) has_small_feeds: bool,
    /// Whether a node has logged a rebase for which the injected faults of the clocks allow.
    pub(super) has_rebased: bool,
    /// Whether that was before the upgrade, so that the partition's feed has not repeated its times.
    pub(super) has_unrecorded_rebase: bool,
    /// When a node last said that it did not know the cluster's time. Clients may wait for that to end, but it excuses nothing.
    pub(super) last_unconfirmed_ns: Option<u64>,
    /// By node, the keyspace and name of each entry at which one of its replicas has stopped.
    pub(super) stops: BTreeMap<NodeId, Vec<String>>,
    /// By keyspace name, when a node last ran with such a replica.
    pub(super) last_stop_ns: BTreeMap<String, u64>,
    /// The node that has such a replica and a damaged disk, from which it may be unable to reload.
    pub(super) stopped_on_damaged_disk: Option<NodeId>,
    pub(super) backups: Vec<Backup>,
    pub(super) counters: Counters,
}

impl Stage {
    pub(super) fn has(&self, feature: Feature) -> bool {
        self.features.contains(&feature)
    }

    pub(super) fn has_any(&self, features: &[Feature]) -> bool {
        features.iter().any(|feature| self.has(*feature))
    }

    /// One of `candidates` that the seed has, if there is any.
    pub(super) fn pick_feature(&self, candidates: &[Feature], random: &mut Random) -> Option<Feature> {
        let drawn: Vec<Feature> = candidates.iter().copied().filter(|feature| self.has(*feature)).collect();
        (!drawn.is_empty()).then(|| random.pick(&drawn))
    }

    /// The index of a random keyspace that fits.
    pub(super) fn pick(&self, fits: impl Fn(&Keyspace) -> bool, random: &mut Random) -> Option<usize> {
        let fitting: Vec<usize> = (0..self.keyspaces.len()).filter(|at| fits(&self.keyspaces[*at])).collect();
        (!fitting.is_empty()).then(|| random.pick(&fitting))
    }

    /// Adds a linearizable keyspace with a prefix. A flush that is open may delete its keys too.
    pub(super) fn add_keyspace(&mut self, name: &str) {
        let open_resets = self.keyspaces[0].open_resets.clone();
        self.keyspaces.push(Keyspace {
            open_resets,
            may_have_left: true,
            ..Keyspace::new(name, 0, Class::Linearizable)
        });
    }

    pub(super) fn site(&self, at: usize) -> Site {
        Site { at, epoch: self.keyspaces[at].epoch }
    }

    /// The current site of a keyspace of one of these classes, which must include [`Class::Linearizable`].
    pub(super) fn pick_site(&self, classes: &[Class], random: &mut Random) -> Site {
        let fits = |keyspace: &Keyspace| classes.contains(&keyspace.class);
        if fits(&self.keyspaces[self.focus]) && random.chance(600_000) {
            return self.site(self.focus);
        }
        self.site(self.pick(fits, random).expect("`default` is linearizable"))
    }

    pub(super) fn keyspace(&self, site: Site) -> &Keyspace {
        &self.keyspaces[site.at]
    }

    pub(super) fn is_intact(&self, site: Site) -> bool {
        self.site(site.at) == site && !self.keyspace(site).is_being_reset()
    }

    /// Whether a replica with the site's keys was stopped at or after that time, and an injected panic explains that for this call.
    pub(super) fn was_stopped(&self, site: Site, since_ns: u64, call: Span) -> bool {
        let keyspace = self.keyspace(site);
        let was_stopped = |name: &str| self.last_stop_ns.get(name) >= Some(&since_ns);
        (was_stopped(&keyspace.name) || (keyspace.may_have_left && was_stopped("default")))
            && self.may_have_stopped(site, call)
    }

    /// Whether an injected panic may have kept a partition with the site's keys stopped during the call.
    fn may_have_stopped(&self, site: Site, call: Span) -> bool {
        let mut sites = vec![site];
        if self.keyspace(site).may_be_in_default() {
            let sharing = (0..self.keyspaces.len()).filter(|at| self.keyspaces[*at].may_be_in_default());
            sites.extend(sharing.map(|at| self.site(at)));
        }
        self.faults.may_have_stopped(&self.scope(&sites, None), call)
    }

    /// Whether the injected faults of the clocks allow for a partition to have rebased its times.
    pub(super) fn may_have_rebased(&self) -> bool {
        self.faults.may_have_rebased(self.outvoted_clock())
    }

    /// The node whose clock is hours wrong, unless an old release may follow that clock.
    fn outvoted_clock(&self) -> Option<NodeId> {
        let is_outvoted = self.has(Feature::WrongClock) && !self.began_below(CLUSTER_TIME_VERSION);
        is_outvoted.then_some(NodeId(self.wrong_clock as u64 + 1))
    }

    /// Adds what decides on the excuses for a rebase to the description of a copy's difference.
    pub(super) fn with_clocks(&self, difference: &str) -> String {
        format!(
            "{difference}; the clocks' errors spread over {} ms without {:?}; an excused rebase: {}, before the upgrade: {}",
            self.faults.clock_spread_ms(self.outvoted_clock()),
            self.outvoted_clock(),
            self.has_rebased,
            self.has_unrecorded_rebase
        )
    }

    /// The keyspaces that may hold the keys of these sites, their replicas, and a client's node. Without sites, it is the whole cluster.
    pub(super) fn scope(&self, sites: &[Site], node: Option<NodeId>) -> Scope {
        if sites.is_empty() {
            return self.faults.whole_cluster();
        }
        self.faults.scope(self.names(sites), node)
    }

    /// The scope whose faults may cause this error for a command that was sent to these sites.
    fn scope_of_error(&self, error: &ErrorReply, sites: &[Site], node: Option<NodeId>) -> Scope {
        if !matches!(&*error.code, "TRYAGAIN" | "UNCERTAIN") {
            return self.scope(sites, node);
        }
        // All keyspaces of a node share its limits on commands in flight.
        if sites.is_empty() || error.message.starts_with("OVERLOADED") {
            return self.faults.whole_cluster();
        }
        // Commands without keys may use `default`, so it always counts. So do the coordinators, which the stage does not list.
        let separate = self.keyspaces.iter().filter(|keyspace| !keyspace.may_be_in_default());
        let names: BTreeSet<String> = separate.map(|keyspace| keyspace.prefix.clone()).collect();
        self.faults.coupled_scope(&names - &self.names(sites))
    }

    /// The names of the keyspaces that may hold the keys of these sites.
    fn names(&self, sites: &[Site]) -> BTreeSet<String> {
        let mut names = BTreeSet::new();
        for keyspace in sites.iter().map(|site| self.keyspace(*site)) {
            names.insert(keyspace.prefix.clone());
            if keyspace.may_have_left {
                names.insert("default".to_owned());
            }
            if keyspace.is_swapped() {
                names.extend(self.keyspaces.iter().filter(|it| it.is_swapped()).map(|it| it.prefix.clone()));
            }
        }
        names
    }

    /// The beginning of keys that stay in one partition. `position` is 0 to 3, and decides their side of a split.
    pub(super) fn stem(&self, site: Site, position: u64, tag: &str) -> String {
        format!("{}:k{position}{{{tag}.{}}}", self.keyspace(site).prefix, site.epoch)
    }

    /// Call before any reply can show a reset of these keyspaces.
    pub(super) fn begin_reset(&mut self, keyspaces: &[usize]) {
        for &at in keyspaces {
            self.keyspaces[at].epoch += 1;
            self.keyspaces[at].running_resets += 1;
        }
    }

    /// Call once the reset is known to have ended, with or without an effect.
    pub(super) fn end_reset(&mut self, keyspaces: &[usize]) {
        for &at in keyspaces {
            self.keyspaces[at].epoch += 1;
            self.keyspaces[at].running_resets -= 1;
        }
    }

    /// Sends a call to a database, on the client's connection or a new one. It may block for `block_ms`.
    pub(super) fn call<T>(
        &self,
        client: &mut Client<'_, T>,
        database: u8,
        purpose: T,
        commands: &[String],
        block_ms: u64,
    ) {
        client.connect_anywhere(0);
        let commands = commands.iter().map(|text| parse_command(text)).collect();
        client.call_in(database, purpose, commands, self.timeout_ns() + block_ms * MILLISECOND_NS);
    }

    pub(super) fn timeout_ns(&self) -> u64 {
        if self.have_faults_ended { 3 * TIMEOUT_NS } else { TIMEOUT_NS }
    }

    /// Whether the seed has an upgrade from a release below this cluster version.
    pub(super) fn began_below(&self, version: u32) -> bool {
        self.has(Feature::Upgrade) && self.variations.released_version < version
    }

    /// Whether, in a seed with an upgrade, a node has run below this cluster version at or after that time.
    pub(super) fn was_below(&self, version: u32, since_ns: u64) -> bool {
        self.has(Feature::Upgrade) && self.conditions.was_below(version, since_ns)
    }

    /// Whether a command of this cluster version was refused before the upgrade to it.
    pub(super) fn awaits_version(&self, version: u32, answer: &Answer) -> bool {
        let is_unsupported =
            |reply: &Value| matches!(reply, Value::Error(error) if error.code == "UNSUPPORTED");
        Exemption::OldCommands
            .applies(answer.replies.iter().any(is_unsupported) && self.was_below(version, answer.sent_ns))
    }

    /// Whether faults or other features explain this error, for a command that was sent to these sites in that call.
    pub(super) fn explains(&self, error: &ErrorReply, sites: &[Site], call: Span) -> bool {
        let mut keyspaces = sites.iter().map(|site| self.keyspace(*site));
        let is_disturbed = || {
            self.has_damaged_values
                || self.faults.has_disturbed(&self.scope_of_error(error, sites, call.node), call)
        };
        match &*error.code {
            // The driver has made these up. A client's timeout is no promise of the manual, and its connection may predate a crash.
            "UNCERTAIN" if error.message == NO_REPLY => Exemption::Uncertain.applies(true),
            "CLUSTERDOWN" if error.message == NO_CONNECTION => Exemption::Refused.applies(true),
            "CLUSTERDOWN" | "TRYAGAIN" => Exemption::Refused.applies(is_disturbed()),
            "UNCERTAIN" => Exemption::Uncertain.applies(is_disturbed()),
            "DAMAGED" => Exemption::Refused.applies(self.has_damaged_values),
            "LOADING" => Exemption::Restoring.applies(
                self.conditions.restoring_ns >= Some(call.sent_ns)
                    && keyspaces.any(|each| each.may_be_restored),
            ),
            "OOM" => Exemption::FullCache
                .applies(self.has(Feature::Eviction) && keyspaces.any(|each| each.class == Class::Cache)),
            _ => false,
        }
    }

    /// The violation for an error that [`Stage::explains`] has rejected.
    pub(super) fn unexplained(&self, error: &ErrorReply, sites: &[Site], call: Span) -> Violation {
        let faults = self.faults.describe(&self.scope_of_error(error, sites, call.node));
        let names = self.names(sites);
        Violation::new(
            "expected-reply",
            format!("unexpected reply {error:?} for {names:?} in {call:?}; {faults}"),
        )
    }

    /// Prepares an answer for the checks of these sites. Refusals that other features explain become `TRYAGAIN`, and results become
    /// `UNCERTAIN` if a site is not intact. Returns whether the call succeeded, or the violation for an error that nothing explains.
    pub(super) fn screen(&self, sites: &[Site], answer: &mut Answer) -> Result<bool, Violation> {
        self.screen_expecting(sites, answer, |_| false)
    }

    /// The same for a call that can have errors among its results.
    pub(super) fn screen_expecting(
        &self,
        sites: &[Site],
        answer: &mut Answer,
        is_result: impl Fn(&ErrorReply) -> bool,
    ) -> Result<bool, Violation> {
        let is_intact = sites.iter().all(|site| self.is_intact(*site));
        let call = answer.span();
        let has_succeeded = answer.error().is_none();
        self.screened_replies.update(|count| count + answer.replies.len() as u64);
        for reply in &mut answer.replies {
            if let Value::Error(error) = reply
                && !is_result(error)
            {
                if !self.explains(error, sites, call) {
                    return Err(self.unexplained(error, sites, call));
                }
                if matches!(&*error.code, "LOADING" | "OOM" | "DAMAGED") {
                    error.code = "TRYAGAIN".into();
                }
            } else if Exemption::OverlapsReset.applies(!is_intact) {
                *reply = Value::error("UNCERTAIN", "the keys may have been reset");
            } else {
                *reply = received(reply);
            }
        }
        Ok(has_succeeded)
    }

    pub(super) fn feed_option(&self) -> &'static str {
        if self.has_small_feeds { "FEED 4kb" } else { "FEED 8mb" }
    }

    fn draw_replication(&self, class: Class, random: &mut Random) -> Replication {
        match class {
            Class::Convergent if random.chance(700_000) => Replication::Gossip,
            Class::Cache if random.chance(400_000) => Replication::Asynchronous,
            Class::Cache if !self.has(Feature::Feeds) && random.chance(300_000) => Replication::Gossip,
            _ => random.pick(&self.replications),
        }
    }

    /// Draws the options of a policy that fits the keyspace's class.
    pub(super) fn draw_policy(&mut self, at: usize, random: &mut Random) -> String {
        let prescribed = self.first_replications.remove(&at);
        let replication =
            prescribed.unwrap_or_else(|| self.draw_replication(self.keyspaces[at].class, random));
        let is_gossip = replication == Replication::Gossip;
        let range_ppm = if self.has(Feature::Split) || self.has(Feature::Merge) { 700_000 } else { 200_000 };
        let is_ranged = !is_gossip && random.chance(range_ppm);
        let layouts: &[&str] = match is_ranged {
            true => &["range", "range SPLIT k2", "range SPLIT k2"],
            false => &["hash PARTITIONS 1", "hash PARTITIONS 1", "hash PARTITIONS 2", "ring PARTITIONS 2"],
        };
        let layout = random.pick(layouts).replace("k2", &format!("{}:k2", self.keyspaces[at].prefix));
        self.keyspaces[at].is_ranged = is_ranged;
        let mut options = format!(
            "REPLICATION {} PARTITIONING {layout}",
            replication.draw_options(self.loses_disks || self.has_gossip_acks, random)
        );
        if self.has(Feature::Feeds) && self.keyspaces[at].class != Class::Convergent {
            options += &format!(" {}", self.feed_option());
        }
        if self.has(Feature::Eviction) && self.keyspaces[at].class == Class::Cache {
            options += &format!(
                " MAXMEMORY {CACHE_BYTES} EVICTION allkeys-{}",
                random.pick(&["random", "lru", "lfu"])
            );
        }
        if self.has(Feature::Quotas) && !self.has(Feature::Upgrade) {
            options += " RATE 1000000";
        }
        if self.has(Feature::Storage) && !self.has(Feature::Upgrade) {
            options += if !is_gossip && random.chance(800_000) { " STORAGE disk" } else { " STORAGE memory" };
        }
        if let Some(geography) = &self.geography
            && random.chance(600_000)
        {
            let may_use_gossip = self.keyspaces[at].class != Class::Linearizable;
            options += &format!(" {}", geography.draw_options(None, may_use_gossip, random));
        }
        options
    }
}

/// Whether a reply leaves open if its command took effect.
pub(super) fn is_uncertain(reply: &Value) -> bool {
    matches!(reply, Value::Error(error) if error.code == "UNCERTAIN")
}

/// A pause before a client's next call. It is short after the faults, when only the final checks remain.
pub(super) fn think_ns<T>(client: &mut Client<'_, T>, longest_ms: u64) -> Option<u64> {
    let longest_ms = if client.is_healed() { 40 } else { longest_ms };
    Some(client.random.between(1, longest_ms * MILLISECOND_NS))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loading_needs_a_restore_of_that_keyspace_during_the_call() {
        let keyspaces = ["default", "s1"].map(|name| Keyspace::new(name, 0, Class::Linearizable));
        let mut stage = Stage { keyspaces: keyspaces.into(), ..Stage::default() };
        stage.keyspaces[1].may_be_restored = true;
        stage.conditions.restoring_ns = Some(10);
        let error = ErrorReply::fixed("LOADING", "a restore is unfinished");
        let is_explained = |(at, sent_ns)| {
            stage.explains(&error, &[stage.site(at)], Span { node: None, sent_ns, now_ns: 20 })
        };
        assert_eq!([(1, 10), (1, 11), (0, 10)].map(is_explained), [true, false, false]);
    }

    #[test]
    fn replies_are_hidden_from_the_start_of_a_reset_until_its_known_end() {
        let keyspaces = ["default", "s1"].map(|name| Keyspace::new(name, 0, Class::Linearizable));
        let mut stage = Stage { keyspaces: keyspaces.into(), ..Stage::default() };
        let is_shown = |stage: &Stage, site| {
            let mut answer = Answer { replies: vec![Value::Integer(1)], ..Answer::default() };
            assert_eq!(stage.screen(&[site], &mut answer), Ok(true));
            !is_uncertain(answer.last())
        };
        let other = stage.site(0);
        let before = stage.site(1);
        stage.begin_reset(&[1]);
        let during = stage.site(1);
        assert_eq!([other, before, during].map(|site| is_shown(&stage, site)), [true, false, false]);
        stage.end_reset(&[1]);
        assert_eq!([before, during, stage.site(1)].map(|site| is_shown(&stage, site)), [false, false, true]);
    }
}
