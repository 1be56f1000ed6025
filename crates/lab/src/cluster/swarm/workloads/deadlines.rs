//! Keys and hash fields that are set once, with a time to live of about a second or of 90 minutes. The long one outlasts every jump of a
//! clock, but is shorter than the error of the one wrong clock.
//!
//! | property | must hold |
//! |---|---|
//! | `deadline-is-kept` | the time to live is never absent, and never longer than it was set unless most clocks are wrong or a node's time is unconfirmed |
//! | `expiry-is-not-early` | a long-lived key is there at every linearizable read, and finally in any keyspace; unless most clocks are wrong, no key loses more time than has passed, apart from the skew and the delay of one frame to a node that lacked the time |
//! | `expiry-is-final` | a key that a linearizable read found expired never returns |
//! | `liveness` | finally the short-lived keys are gone, unless most clocks are wrong |
//!
//! Jumps can make a majority of the clocks wrong. Before cluster version 5, a node whose time is unconfirmed may follow the wrong clock.

use keypact_protocol::NodeId;
use keypact_resp::Value;
use keypact_simulator::{MILLISECOND_NS, Outage, SECOND_NS, Violation};

use crate::clients::{self, Answer, Workload, require, unexpected};
use crate::cluster::history::items;
use crate::cluster::swarm::clocks::CLUSTER_TIME_VERSION;
use crate::cluster::swarm::features::Feature;
use crate::cluster::swarm::stage::{Class, Shared, Site, think_ns};
use crate::exemptions::Exemption;

/// A call's purpose is the index of its entry.
type Client<'a> = clients::Client<'a, usize>;

const ENTRIES_MAX: usize = 60;
const ENTRIES_BEFORE_OUTAGE: usize = 10;
/// In an outage, the node with the wrong clock returns after this long, and the rest of a bare majority after twice as long.
const FIRST_RETURN_NS: u64 = 1_500 * MILLISECOND_NS;
const LONG_MS: u64 = 90 * 60_000;
/// Clocks that do not jump are off by up to a second each way, and a leader's stamps by half a second more.
const SKEW_MS: u64 = 3_000;
/// What `PTTL` and `HPTTL` reply in place of a time.
const NO_DEADLINE: i64 = -1;
const GONE: i64 = -2;

/// Which nodes the outage lets run.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Nodes {
    AllDown,
    /// Only the node with the wrong clock has returned.
    OneUp,
    /// A majority has returned, or there has been no outage.
    MajorityUp,
}

#[derive(Debug)]
struct Entry {
    site: Site,
    key: String,
    is_field: bool,
    lifetime_ms: u64,
    /// Whether its write was answered, and whether it was acknowledged.
    is_answered: bool,
    is_set: bool,
    is_gone: bool,
    sent_ns: u64,
    /// Whether a node may have counted the time to live from a guess.
    is_guessed: bool,
    /// Whether a read after the faults has shown what must hold in the end.
    is_final: bool,
}

impl Entry {
    fn read_command(&self) -> String {
        let key = &self.key;
        if self.is_field { format!("HPTTL {key} FIELDS 1 f") } else { format!("PTTL {key}") }
    }
}

/// One client, so that each read follows the replies to all earlier ones.
pub(in crate::cluster::swarm) struct Deadlines {
    stage: Shared,
    entries: Vec<Entry>,
    /// When the outage began.
    outage_ns: Option<u64>,
}

impl Deadlines {
    pub(in crate::cluster::swarm) const FEATURES: &[Feature] =
        &[Feature::KeyDeadlines, Feature::FieldDeadlines];
    pub(in crate::cluster::swarm) const OUTAGE_NS: u64 = 6 * SECOND_NS;

    pub(in crate::cluster::swarm) fn new(stage: Shared) -> Deadlines {
        Deadlines { stage, entries: Vec::new(), outage_ns: None }
    }

    fn begin_outage_if_due(&mut self, client: &mut Client<'_>) {
        let stage = self.stage.borrow();
        let is_due =
            stage.has_outage && !stage.have_faults_ended && self.entries.len() >= ENTRIES_BEFORE_OUTAGE;
        if !is_due || self.outage_ns.is_some() {
            return;
        }
        self.outage_ns = Some(client.now_ns);
        for rank in 0..stage.nodes {
            let length_ns = match rank {
                0 => FIRST_RETURN_NS,
                _ if rank <= stage.nodes / 2 => 2 * FIRST_RETURN_NS,
                _ => Deadlines::OUTAGE_NS,
            };
            let node = NodeId((stage.wrong_clock as u64 + rank) % stage.nodes + 1);
            client.controls.outage_at(client.now_ns, Outage::Down, vec![node], length_ns);
        }
    }

    fn nodes_at(&self, now_ns: u64) -> Nodes {
        match self.outage_ns {
            Some(began_ns) if now_ns < began_ns + FIRST_RETURN_NS => Nodes::AllDown,
            Some(began_ns) if now_ns < began_ns + 2 * FIRST_RETURN_NS => Nodes::OneUp,
            _ => Nodes::MajorityUp,
        }
    }

    /// Adds an entry, and returns the command that sets it.
    fn add(&mut self, client: &mut Client<'_>, needs_gossip: bool) -> String {
        let stage = self.stage.borrow();
        let is_field = !needs_gossip
            && stage.pick_feature(Deadlines::FEATURES, client.random) == Some(Feature::FieldDeadlines);
        // Gossip has no deadlines of fields.
        let convergent = stage.pick(|keyspace| keyspace.class == Class::Convergent, client.random);
        let site = match convergent {
            Some(at) if needs_gossip || (!is_field && client.random.chance(500_000)) => stage.site(at),
            _ => stage.pick_site(&[Class::Linearizable], client.random),
        };
        let key = stage.stem(site, client.random.below(4), &format!("d{}", self.entries.len()));
        let lifetime_ms =
            if client.random.chance(600_000) { LONG_MS } else { client.random.between(1, 1_200) };
        let command = if is_field {
            format!("HSETEX {key} PX {lifetime_ms} FIELDS 1 f v")
        } else {
            format!("SET {key} v PX {lifetime_ms}")
        };
        self.entries.push(Entry {
            site,
            key,
            is_field,
            lifetime_ms,
            is_answered: false,
            is_set: false,
            is_gone: false,
            sent_ns: client.now_ns,
            is_guessed: false,
            is_final: false,
        });
        command
    }

    /// The indices of the entries that are still worth reading.
    fn open(&self) -> Vec<usize> {
        let stage = self.stage.borrow();
        let is_open = |entry: &Entry| entry.is_set && !entry.is_final && stage.is_intact(entry.site);
        (0..self.entries.len()).filter(|at| is_open(&self.entries[*at])).collect()
    }
}

impl Workload for Deadlines {
    type Purpose = usize;

    fn clients(&self) -> usize {
        1
    }

    fn act(&mut self, client: &mut Client<'_>) {
        self.begin_outage_if_due(client);
        let nodes = self.nodes_at(client.now_ns);
        if nodes == Nodes::AllDown {
            return;
        }
        // A node that is alone serves only gossip.
        let is_alone = nodes == Nodes::OneUp;
        let mut open = self.open();
        if is_alone {
            let stage = self.stage.borrow();
            open.retain(|at| stage.keyspace(self.entries[*at].site).class == Class::Convergent);
        }
        let may_add = !client.is_healed() && self.entries.len() < ENTRIES_MAX;
        let (at, command) = if may_add && client.random.chance(400_000) {
            let command = self.add(client, is_alone);
            (self.entries.len() - 1, command)
        } else if open.is_empty() {
            return;
        } else {
            let at = client.random.pick(&open);
            (at, self.entries[at].read_command())
        };
        let stage = self.stage.borrow();
        client.connect_anywhere(300_000);
        let mut commands = vec![command];
        if is_alone && !stage.has(Feature::Upgrade) {
            // This changes no key that exists, but it replaces one that the replica takes for expired.
            commands.insert(0, format!("SET {} 0 NX PXAT 1", self.entries[at].key));
        }
        stage.call(client, stage.keyspace(self.entries[at].site).database, at, &commands, 0);
    }

    fn answered(&mut self, client: &mut Client<'_>, at: usize, mut answer: Answer) -> Result<(), Violation> {
        let stage = &mut *self.stage.borrow_mut();
        let entry = &mut self.entries[at];
        stage.screen(&[entry.site], &mut answer)?;
        let is_gossip = stage.keyspace(entry.site).class == Class::Convergent;
        let may_lack_time = stage.faults.may_lack_time(answer.sent_ns, answer.now_ns);
        let is_guessing = may_lack_time && stage.conditions.was_below(CLUSTER_TIME_VERSION, answer.sent_ns);
        // An entry's first call is its write, and all later ones are reads.
        if !entry.is_answered {
            entry.is_answered = true;
            entry.is_guessed = is_guessing;
            entry.is_set = answer.error().is_none();
            return Ok(());
        }
        if answer.error().is_some() {
            return Ok(());
        }
        let reply = items(answer.last()).and_then(<[Value]>::first).unwrap_or(answer.last());
        let &Value::Integer(left_ms) = reply else { return Err(unexpected(reply)) };
        let is_gone = left_ms == GONE;
        let is_long = entry.lifetime_ms == LONG_MS;
        let describe = || format!("the time to live of {entry:?} is {left_ms}");
        let error_ms = if is_gossip && entry.is_guessed { stage.clock_error_ms } else { 0 };
        let are_clocks_wrong = || Exemption::MostClocksWrong.applies(stage.were_most_clocks_wrong);
        let excess_ms = left_ms - entry.lifetime_ms.cast_signed();
        // A gossip replica that has restarted counts from a time that may be before the write.
        let is_bounded = excess_ms <= 0
            || Exemption::ClockSkew.applies(excess_ms <= SKEW_MS.cast_signed())
            || Exemption::UnconfirmedTime.applies(is_gossip && may_lack_time)
            || Exemption::OldClock.applies(excess_ms <= SKEW_MS.cast_signed() + error_ms)
            || are_clocks_wrong();
        require(left_ms != NO_DEADLINE && is_bounded, "deadline-is-kept", describe)?;
        let lived_ms = (answer.now_ns - entry.sent_ns) / MILLISECOND_NS + left_ms.max(0).unsigned_abs();
        let may_lose_ms = || {
            stage.time_error_ms + stage.faults.time_delay_ns(entry.sent_ns, answer.now_ns) / MILLISECOND_NS
        };
        // Both times are rounded down.
        let has_lasted = lived_ms + 1 >= entry.lifetime_ms
            || Exemption::GossipRead.applies(is_gossip && is_gone)
            || Exemption::ClockSkew.applies(lived_ms + may_lose_ms() >= entry.lifetime_ms)
            || Exemption::OldClock.applies(entry.is_guessed || is_guessing)
            || are_clocks_wrong();
        require(has_lasted, "expiry-is-not-early", describe)?;
        let may_stay = || {
            Exemption::OldClock.applies(left_ms > SKEW_MS.cast_signed() && error_ms > 0) || are_clocks_wrong()
        };
        if !is_gossip {
            require(!(is_long && is_gone), "expiry-is-not-early", describe)?;
            require(is_gone || !entry.is_gone, "expiry-is-final", describe)?;
        }
        let counter = if entry.is_field { "field-seen-expired" } else { "key-seen-expired" };
        stage.counters.add(counter, u64::from(is_gone && !is_long));
        entry.is_gone = is_gone;
        entry.is_final = if !client.is_healed() {
            false
        } else if is_long {
            !is_gone || Exemption::OldClock.applies(error_ms < 0)
        } else {
            is_gone || may_stay()
        };
        Ok(())
    }

    fn pause_ns(&mut self, client: &mut Client<'_>) -> Option<u64> {
        think_ns(client, 100)
    }

    fn unfinished(&self) -> Option<String> {
        let at = *self.open().first()?;
        let entry = &self.entries[at];
        let outcome = if entry.lifetime_ms == LONG_MS { "survival" } else { "expiry" };
        Some(format!("the {outcome} of {entry:?}"))
    }
}
