//! Advice for keys that exist, from their policy and their traffic.

use std::collections::BTreeSet;

use keypact_node::internal::traffic::{Crossing, Traffic};
use keypact_node::{Atomicity, Eviction, Partitioning, ReadPolicy, Replication};
use serde::Deserialize;
use serde_json::{Value as Json, json};

use super::candidate::{Candidate, Extras, Layout, REPLICAS_MAX, REPLICAS_USUAL, REPLICATIONS};
use super::notes::notes;
use super::profile::{Profile, RefusedCommands};
use super::requirements::{Need, RTT_MS_MAX};
use super::storage::backlog_note;
use super::subject::Subject;
use super::{Advice, Entry, Excluded, Reads, Refusal, Requirements, evaluate, trial};
use crate::report::rounded;

/// At most this many refused commands are named.
const NAMED_MAX: usize = 12;
/// This many requests give a share, such as that of reads, to about three percentage points.
const REQUESTS_MIN: u64 = 1_000;

/// A subject with its traffic, and what the user asks for.
pub(super) struct Case {
    subject: Subject,
    profile: Profile,
    crossings: Vec<Crossing>,
    refused_by_gossip: RefusedCommands,
    present: Candidate,
    pub(super) wanted: Requirements,
}

impl Case {
    /// `wanted` holds the guarantees, and `nodes`. Its round trip counts only if `keeps_rtt`, or if none was measured.
    pub(super) fn new(
        subject: Subject,
        profile: &Json,
        mut wanted: Requirements,
        keeps_rtt: bool,
    ) -> Result<Case, Refusal> {
        let profile = Profile::deserialize(profile).map_err(|error| {
            Refusal::Invalid(format!("cannot read the reply of KEYSPACE PROFILE: {error}"))
        })?;
        let traffic = &profile.traffic;
        if traffic.requests == 0 && !traffic.missing_nodes.is_empty() {
            return Err(Refusal::Invalid(format!(
                "{} has had no traffic at the nodes that answered, and node {} sent no profile. Ask again when all \
                 nodes answer, or describe the application without a cluster, with the flags --name and --use",
                subject.title(),
                traffic.missing_ids()
            )));
        }
        if traffic.requests == 0
            && subject.is_prefix
            && let Some(reason) = profile.uncounted_traffic(&subject.name)
        {
            return Err(Refusal::Invalid(format!("{} {reason}", subject.title())));
        }
        if traffic.requests == 0 {
            return Err(Refusal::Invalid(format!(
                "{} has had no traffic since the nodes started or its profile was reset. Run the application and ask \
                 again, or describe it without a cluster, with the flags --name and --use",
                subject.title()
            )));
        }
        wanted.name.clone_from(&subject.name);
        wanted.read_share = (profile.reads as f64 / traffic.requests as f64).min(1.0);
        wanted.range_queries |= traffic.uses("keyrange");
        if !keeps_rtt && let Some(us) = profile.round_trip_us {
            wanted.rtt_ms = (us as f64 / 1e3).min(RTT_MS_MAX);
        }
        wanted.validate()?;
        let present = subject.home.candidate(wanted.nodes)?;
        // Unless told otherwise, keep the tolerance that the present replicas were chosen for.
        let present_failures = (present.replicas - 1) / 2;
        if wanted.survive.is_none() && present_failures > 1 {
            wanted.survive = Some(present_failures);
        }
        let wanted = wanted.with_defaults();
        wanted.check_conflicts()?;
        let crossings = traffic.crossings();
        let refused_by_gossip = profile.refused_by_gossip();
        Ok(Case { subject, crossings, refused_by_gossip, profile, present, wanted })
    }

    /// The present layout if it can occupy all nodes or one key has most of the load, since another would copy every key for little gain.
    fn layout(&self) -> Layout {
        let present = self.present.layout();
        let mut spread = Layout::spread(&self.wanted);
        // Range partitions split only where there is a load to divide.
        if self.profile.hot_key_share().is_some() && !spread.splits {
            spread = spread.undivided();
        }
        // Advice for regions is about latency, which more partitions do not lower.
        let is_enough = self.wanted.spans_regions
            || u64::from(present.partitions) >= self.wanted.nodes
            || !spread.is_divided();
        let is_kept =
            present.partitioning == Partitioning::Range || (is_enough && !self.wanted.range_queries);
        if is_kept && !self.subject.is_prefix { present } else { spread }
    }

    /// The present policy comes first, and wins ties.
    fn candidates(&self) -> Vec<Candidate> {
        let present = &self.present;
        let wanted = &self.wanted;
        let layout = self.layout();
        let kept = (present.evicts() && !wanted.forbids_eviction()).then_some(present.policy.eviction);
        // A new keyspace would otherwise follow the nodes' `maxmemory_policy`, which the keys may be exempt from today.
        let exempt = self.subject.is_prefix.then_some(Eviction::NoEviction);
        let extras = Extras {
            eviction: kept.or(Extras::of(wanted).eviction).or(exempt),
            divides_writes: present.policy.atomicity() == Atomicity::Partition,
        };
        let mut candidates = vec![present.clone()];
        if matches!(present.policy.reads, ReadPolicy::Lease | ReadPolicy::ReadIndex | ReadPolicy::Leader) {
            candidates.push(Candidate {
                name: format!("{} + READONLY", present.name),
                read_only: true,
                ..present.clone()
            });
        }
        // Another eviction policy takes no copy of the keys.
        if let Some(eviction) = extras.eviction
            && eviction != present.policy.eviction
            && !self.subject.is_prefix
        {
            let name = format!("{} EVICTION {}", present.name, eviction.name());
            let mut altered = Candidate { name, is_present: false, ..present.clone() };
            altered.policy.eviction = eviction;
            candidates.push(altered);
        }
        let mut seen: BTreeSet<_> =
            candidates.iter().map(|known| (known.read_only, self.changes(known))).collect();
        for replication in REPLICATIONS {
            let [divided, single] = [layout, layout.undivided()]
                .map(|layout| Candidate::new(replication, layout, extras, wanted));
            let may_gain = self.profile.spans_tags() || !self.refusals(&divided).is_empty();
            let tries_single = layout.is_divided() && may_gain && self.objections(&single).is_empty();
            let new = [Some(divided), tries_single.then_some(single)].into_iter().flatten();
            for candidate in new {
                let changes = self.changes(&candidate);
                // An adoption with the same policy gives a prefix its own placement.
                let is_new = if self.subject.is_prefix {
                    wanted.spans_regions || !changes.is_empty()
                } else {
                    !changes.is_empty() && seen.insert((candidate.read_only, changes))
                };
                if is_new {
                    candidates.push(candidate);
                }
            }
        }
        for candidate in &mut candidates {
            let Layout { partitioning, partitions, .. } = candidate.layout();
            candidate.name += &format!(", {partitions} {}", partitioning.name());
            candidate.name += if partitions == 1 { " partition" } else { " partitions" };
            candidate.name += if candidate.is_present { " (present)" } else { "" };
        }
        candidates
    }

    /// What the candidate would refuse of the application's traffic.
    fn refusals(&self, candidate: &Candidate) -> Vec<String> {
        let mut refusals = Vec::new();
        let names = if candidate.is_gossip() { &self.refused_by_gossip.of_application[..] } else { &[] };
        if !names.is_empty() {
            let more = names.len().saturating_sub(NAMED_MAX);
            let more = if more > 0 { format!(" and {more} more") } else { String::new() };
            refusals.push(format!("refuses {}{more}", names[..names.len().min(NAMED_MAX)].join(", ")));
        }
        let today = self.subject.situation(&self.present.policy);
        let new = (!candidate.is_present).then_some(&candidate.policy);
        for crossing in &self.crossings {
            // What the present policy would refuse as well, the application probably does not send.
            let is_sent = crossing.is_certain || !today.refuses(None, crossing);
            if is_sent && today.refuses(new, crossing) {
                let verb = if crossing.is_certain { "refuses" } else { "may refuse" };
                refusals.push(format!(
                    "{verb} {} with {}",
                    crossing.commands.join(", "),
                    crossing.boundary.words()
                ));
            }
        }
        refusals
    }

    fn objections(&self, candidate: &Candidate) -> Vec<String> {
        let mut reasons = self.refusals(candidate);
        let unmet = self.wanted.objections(candidate);
        if !unmet.is_empty() {
            reasons.push(format!("fails {}", unmet.join(", ")));
        }
        if candidate.is_gossip() && self.subject.home.feed > 0 {
            reasons.push("cannot have the change feed that these keys have now".to_owned());
        }
        if candidate.is_gossip() && self.subject.home.option("STORAGE") == "disk" {
            reasons.push("cannot keep values on disk, as these keys do now".to_owned());
        }
        let needs_all_nodes = self.wanted.writable_when_partitioned && !self.wanted.spans_regions;
        if needs_all_nodes && candidate.replicas < self.wanted.nodes.min(REPLICAS_MAX) {
            reasons
                .push("leaves nodes without a replica, which cannot write when they are cut off".to_owned());
        }
        reasons
    }

    /// The options of the `ALTER` that turns the present policy into the candidate's; none if they are the same.
    fn changes(&self, candidate: &Candidate) -> Vec<String> {
        let old = &self.present.policy;
        let new = &candidate.policy;
        let nodes = self.wanted.nodes;
        let layout = candidate.layout();
        let is_other = new.replication != old.replication;
        let is_tunable = matches!(new.replication, Replication::LeaderFollower | Replication::Gossip);
        let repartitions = (new.partitioning, new.partitions) != (old.partitioning, old.partitions);
        let copies = is_other || repartitions || new.durability != old.durability;
        let stops_splits = new.partitioning == Partitioning::Range
            && !layout.splits
            && (repartitions || self.present.layout().splits);
        // Gossip is exempt from the nodes' `maxmemory_policy`, and the others are not.
        let pins_eviction =
            is_other && (self.present.is_gossip() || (candidate.is_gossip() && candidate.evicts()));
        // `auto` lets a small cluster's keyspace gain replicas as nodes join. For `default`, it means more than three.
        let is_auto = nodes <= REPLICAS_USUAL || (self.wanted.spans_regions && candidate.is_gossip());
        let replicas = if is_auto { "auto".to_owned() } else { candidate.replicas.to_string() };
        let changes = [
            (copies, format!("REPLICATION {}", new.replication.name())),
            (repartitions, format!("PARTITIONING {} PARTITIONS {}", new.partitioning.name(), new.partitions)),
            (stops_splits, "SPLITSIZE 0 SPLITLOAD 0".to_owned()),
            (
                candidate.replicas != self.present.replicas || (copies && !is_auto),
                format!("REPLICAS {replicas}"),
            ),
            (is_tunable && (is_other || new.acks != old.acks), format!("ACKS {}", new.acks)),
            (is_other || new.reads != old.reads, format!("READS {}", new.reads.name())),
            (new.durability != old.durability, format!("DURABILITY {}", new.durability.name())),
            (new.eviction != old.eviction || pins_eviction, format!("EVICTION {}", new.eviction.name())),
        ];
        changes.into_iter().filter_map(|(is_needed, option)| is_needed.then_some(option)).collect()
    }

    /// What a command must add so that the keys keep their regional options. Advice for regions chooses those itself.
    fn regional_options(&self, candidate: &Candidate) -> String {
        let written = |name: &'static str| {
            let value = self.subject.home.option(name);
            let is_refused = name == "MAXSTALENESS" && candidate.is_gossip();
            match (self.subject.is_prefix, is_refused) {
                _ if value.is_empty() || self.wanted.spans_regions => String::new(),
                (true, false) => format!(" {name} {value}"),
                (false, true) => format!(" {name} none"),
                _ => String::new(),
            }
        };
        ["HOME", "REGIONS", "SURVIVE", "READERS", "MAXSTALENESS"].map(written).concat()
    }

    fn command(&self, candidate: &Candidate) -> String {
        let name = &self.subject.name;
        let regional = self.regional_options(candidate);
        match (candidate.is_present, self.subject.is_prefix) {
            (true, _) => String::new(),
            (false, true) => {
                let feed = match self.subject.home.feed {
                    0 => String::new(),
                    bytes => format!(" FEED {bytes}"),
                };
                format!("KEYSPACE CREATE {name} ADOPT {}{regional}{feed}", candidate.options)
            }
            (false, false) => {
                format!("KEYSPACE ALTER {name} {}{regional}", self.changes(candidate).join(" "))
            }
        }
    }

    /// What the present policy guarantees and the candidate does not.
    fn losses(&self, candidate: &Candidate) -> Vec<String> {
        let present = &self.present;
        let nodes = self.wanted.nodes;
        let needs = [
            Need::Reads(Reads::Linearizable),
            Need::Reads(Reads::Session),
            Need::NoLoss,
            Need::WritableWhenPartitioned,
            Need::RangeQueries,
            Need::Transactions,
            Need::Survive { failures: present.survives(nodes), nodes },
        ];
        let mut lost = Vec::new();
        for need in needs {
            let is_met_today = need.objection(present).is_none();
            if is_met_today && let Some(objection) = need.objection(candidate) {
                lost.push(format!("{} ({objection})", need.flag()));
            }
        }
        if present.policy.reads == ReadPolicy::ReadIndex && candidate.policy.reads != ReadPolicy::ReadIndex {
            lost.push("reads that do not rely on clocks (READS read-index)".to_owned());
        }
        lost
    }

    fn notes(&self, candidate: &Candidate) -> Vec<String> {
        let name = &self.subject.name;
        let present = &self.present;
        let is_change = !candidate.is_present;
        let losses = self.losses(candidate);
        let limit = present.policy.max_memory;
        let inspections = &self.refused_by_gossip.of_tools;
        let hot_share = self.profile.hot_key_share();
        let own = [
            (
                hot_share.is_some(),
                format!(
                    "One key gets {:.0} % of the requests, so more partitions would not spread the load.",
                    100.0 * hot_share.unwrap_or(0.0)
                ),
            ),
            (
                candidate.is_gossip() && !inspections.is_empty(),
                format!(
                    "Gossip refuses {}, which is assumed to come from a tool such as redis-cli.",
                    inspections.join(" and ")
                ),
            ),
            (!losses.is_empty(), format!("Compared with today, this gives up {}.", losses.join(", "))),
            (
                present.evicts() && !candidate.evicts(),
                "Keys are no longer evicted; at the memory limit, writes get OOM.".to_owned(),
            ),
            (
                is_change && candidate.is_gossip() && !present.is_gossip(),
                "The change is refused, naming a key, if stored data has a type that gossip cannot hold."
                    .to_owned(),
            ),
            (
                is_change && present.is_gossip() && !candidate.is_gossip(),
                "To leave gossip, every replica must be reachable.".to_owned(),
            ),
            (
                is_change && self.subject.is_prefix && limit > 0,
                format!("The MAXMEMORY of default does not cover the new keyspace. Give {name} its own."),
            ),
            (
                is_change && self.subject.is_prefix && self.subject.home.feed > 0,
                "Readers of the change feed of default get FEEDGAP, and must start from a copy.".to_owned(),
            ),
        ];
        let mut candidate = candidate.clone();
        candidate.policy.max_memory = if is_change && self.subject.is_prefix { 0 } else { limit };
        let own = own.into_iter().filter_map(|(applies, note)| applies.then_some(note));
        let is_in_memory = self.subject.home.option("STORAGE") != "disk";
        let backlog = backlog_note(&self.wanted, &candidate).filter(|_| is_in_memory);
        own.chain(notes(&self.wanted, &candidate, hot_share.is_some())).chain(backlog).collect()
    }

    /// Says so if the profile is too small to stand for the application.
    fn lack_of_traffic(&self) -> Option<String> {
        let requests = self.profile.traffic.requests;
        (requests < REQUESTS_MIN).then(|| {
            format!(
                "There is too little traffic to compare policies: the profile has {requests} of the {REQUESTS_MIN} \
                 requests that are needed. Run the application and ask again."
            )
        })
    }

    /// How far the profile can be trusted.
    pub(super) fn basis(&self) -> Vec<String> {
        let Profile { window_ms, round_trip_us, traffic, .. } = &self.profile;
        let Traffic { requests, observed_ms, missing_nodes, .. } = traffic;
        let mut basis = vec![format!(
            "The profile of {} covers {} s, at {} requests a second. Commands that did not run in that time are not considered.",
            self.subject.title(),
            observed_ms.div_ceil(1_000),
            rounded(*requests as f64 * 1e3 / (*window_ms).max(1) as f64)
        )];
        basis.extend(self.lack_of_traffic());
        if !missing_nodes.is_empty() {
            basis.push(format!(
                "Warning: node {} sent no profile. The advice may refuse commands that only its clients use.",
                self.profile.traffic.missing_ids()
            ));
        }
        for (node, ms) in traffic.short_observations() {
            basis.push(format!(
                "Warning: the profile of node {node} covers only {} s. The advice may refuse commands that only its clients use.",
                ms.div_ceil(1_000)
            ));
        }
        if round_trip_us.is_none() && self.wanted.nodes > 1 && !self.wanted.spans_regions {
            basis.push(format!(
                "No round trip was measured, so {} ms is used; see --rtt-ms.",
                self.wanted.rtt_ms
            ));
        }
        basis
    }

    /// The policies to simulate, and the others.
    pub(super) fn shortlist(&self) -> Result<(Vec<Entry>, Vec<Excluded>), Refusal> {
        let mut entries = Vec::new();
        let mut excluded = Vec::new();
        let mut refusals = Vec::new();
        for candidate in self.candidates() {
            let objections = self.objections(&candidate);
            if objections.is_empty() {
                entries.push(Entry {
                    command: self.command(&candidate),
                    notes: self.notes(&candidate),
                    candidate,
                });
                continue;
            }
            let exclusion = Excluded { policy: candidate.name.clone(), reason: objections.join("; ") };
            if candidate.is_present || self.wanted.objections(&candidate).is_empty() {
                refusals.push(format!("\n  {}: {}", exclusion.policy, exclusion.reason));
            }
            excluded.push(exclusion);
        }
        if !entries.is_empty() {
            return Ok((entries, excluded));
        }
        Err(Refusal::Conflict {
            conflict: format!(
                "no policy gives these guarantees and serves the traffic of {}{}",
                self.subject.title(),
                refusals.concat()
            ),
            relax: self.remedies(),
        })
    }

    /// The [`Case::shortlist`] with the smallest change first. With too little traffic, only a requirement justifies a change.
    fn contenders(&self) -> Result<(Vec<Entry>, Vec<Excluded>), Refusal> {
        let (mut entries, mut excluded) = self.shortlist()?;
        entries.sort_by_key(|Entry { candidate, .. }| {
            (self.losses(candidate).len(), candidate.policy.replication != self.present.policy.replication)
        });
        if self.lack_of_traffic().is_some() && self.fault_of_present().is_none() {
            // The present policy is eligible, and the stable sort has left it first.
            for entry in entries.drain(1..) {
                let reason = "there is too little traffic to show a gain".to_owned();
                excluded.push(Excluded { policy: entry.candidate.name, reason });
            }
        }
        Ok((entries, excluded))
    }

    /// What to do if no policy is eligible.
    fn remedies(&self) -> Vec<String> {
        let first = if self.wanted.writable_when_partitioned {
            "drop --writable-when-partitioned"
        } else if self.subject.is_prefix && self.present.evicts() && self.wanted.forbids_eviction() {
            "protect all of default with `KEYSPACE ALTER default EVICTION noeviction`"
        } else if self.subject.is_prefix {
            "change the whole keyspace, on which --keyspace default advises"
        } else {
            "ask for fewer guarantees"
        };
        let mut remedies = vec![first.to_owned()];
        if let Some(usage) = self.wanted.assumed_use {
            remedies.push(Need::AssumedUse(usage).relaxed());
        }
        remedies.push("stop using those commands and run `KEYSPACE RESETPROFILE`".to_owned());
        remedies
    }

    /// Why the present policy must change, if it is not eligible.
    pub(super) fn fault_of_present(&self) -> Option<String> {
        let objection = self.objections(&self.present).into_iter().next()?;
        Some(format!("The present policy {objection}."))
    }
}

/// The advice for existing keys.
#[derive(Clone, Debug)]
pub struct Proposal {
    /// The command of the present policy is empty.
    pub advice: Advice,
    /// The name of the present policy.
    pub present: String,
}

impl Proposal {
    /// Ranks the present policy and those that serve the traffic in `profile`, the reply of `KEYSPACE PROFILE`.
    ///
    /// # Errors
    /// [`Refusal`] if there was no traffic, a value is out of range or no policy qualifies.
    pub fn new(
        subject: Subject,
        profile: &Json,
        wanted: Requirements,
        keeps_rtt: bool,
        progress: &(dyn Fn(&str) + Sync),
    ) -> Result<Proposal, Refusal> {
        let case = Case::new(subject, profile, wanted, keeps_rtt)?;
        let (entries, excluded) = case.contenders()?;
        let mix = case.profile.mix(trial(&case.wanted, None).nodes);
        let mut advice = evaluate(case.wanted.clone(), Some(mix), entries, excluded, progress)?;
        advice.notes.extend(case.basis());
        advice.has_too_little_traffic = case.lack_of_traffic().is_some();
        if let Some(fault) = case.fault_of_present() {
            advice.reason = fault;
        } else if let Some(lack) = case.lack_of_traffic() {
            advice.notes.retain(|note| *note != lack);
            advice.reason = lack;
        } else if advice.command.is_empty() && advice.ranking.len() > 1 {
            "No other policy that meets the requirements gains more than the simulation's error of 40 %."
                .clone_into(&mut advice.reason);
        }
        let present = case.candidates()[0].name.replace(" (present)", "");
        Ok(Proposal { advice, present })
    }

    /// The command to run, or a sentence that names the policy to keep.
    #[must_use]
    pub fn verdict(&self) -> String {
        match (self.is_present_best(), self.advice.has_too_little_traffic) {
            (true, true) => format!("Keep the present policy for now: {}.", self.present),
            (true, false) => format!("The present policy is best: {}.", self.present),
            (false, _) => self.advice.command.clone(),
        }
    }

    /// Whether nothing needs to change.
    #[must_use]
    pub fn is_present_best(&self) -> bool {
        self.advice.command.is_empty()
    }

    /// What `keypact advise --json` prints. The `command` of the present policy is null.
    #[must_use]
    pub fn to_json(&self) -> Json {
        let mut json = json!(self.advice);
        let command = |text: &str| if text.is_empty() { Json::Null } else { json!(text) };
        json["command"] = command(&self.advice.command);
        for (index, entry) in self.advice.ranking.iter().enumerate() {
            json["ranking"][index]["command"] = command(&entry.command);
        }
        json["present"] = json!(self.present);
        json["present_is_best"] = json!(self.is_present_best());
        json["too_little_traffic"] = json!(self.advice.has_too_little_traffic);
        json
    }
}
