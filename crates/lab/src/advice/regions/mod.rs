//! Advice across regions. Distance outweighs all other costs there, so the eligible policies are ranked by the round trips that their
//! requests wait for, instead of being simulated.

mod geography;
mod placement;
#[cfg(test)]
mod tests;

use serde::Serialize;
use serde_json::Value as Json;

use super::candidate::{REPLICAS_MAX, REPLICAS_USUAL};
use super::live::Case;
use super::subject::Subject;
use super::{Entry, Excluded, PREFERENCE, Reads, Refusal, Requirements, notes, shortlist};
use crate::report::Table;
pub use geography::{Geography, Region};
use placement::Placement;

const CAVEAT: &str = "Latencies are calculated from the round trips between regions, for commands on one key. They leave out the \
    time within a region, including the disk.";

/// What the clients of one region wait for other regions.
#[derive(Clone, Debug, Serialize)]
struct Latency {
    region: String,
    /// Of all requests, from 0 to 1.
    share: f64,
    read_ms: f64,
    write_ms: f64,
}

/// A policy in one placement.
#[derive(Clone, Debug, Serialize)]
struct Placed {
    policy: String,
    home: Option<String>,
    /// `None` if the keys have this policy and placement already.
    command: Option<String>,
    notes: Vec<String>,
    mean_ms: f64,
    /// What it is ranked by, the lowest first: the mean, but less for the preferred one.
    score: f64,
    latencies: Vec<Latency>,
}

/// What `keypact advise --json` prints for regions.
#[derive(Clone, Debug, Serialize)]
pub struct RegionalAdvice {
    /// `None` if nothing needs to change.
    pub command: Option<String>,
    /// Why it is the best, in one sentence.
    pub reason: String,
    /// What else to do or know.
    pub notes: Vec<String>,
    latencies: Vec<Latency>,
    requirements: Requirements,
    survive: &'static str,
    caveat: &'static str,
    /// Best first, each policy with its best home.
    ranking: Vec<Placed>,
    /// The other policies.
    pub excluded: Vec<Excluded>,
}

/// The entry's command, with those options of the placement that the keys do not have yet.
fn command(entry: &Entry, placement: &Placement<'_>, subject: Option<&Subject>) -> Option<String> {
    let kept = subject.filter(|subject| !subject.is_prefix || entry.candidate.is_present);
    let is_new = |(name, value): &(&str, String)| {
        *value != kept.map(|subject| subject.home.option(name)).unwrap_or_default()
    };
    let written =
        |(name, value): (&str, String)| format!(" {name} {}", if value.is_empty() { "none" } else { &value });
    let options: String = placement.options().into_iter().filter(is_new).map(written).collect();
    let Some(subject) = subject.filter(|_| entry.candidate.is_present) else {
        return Some(format!("{}{options}", entry.command));
    };
    if options.is_empty() {
        return None;
    }
    // Only all of `default` can move without a new keyspace, which the other entries are.
    let keyspace = if subject.is_prefix { "default" } else { &subject.name };
    Some(format!("KEYSPACE ALTER {keyspace}{options}"))
}

/// Orders by score. Of equal ones, one that changes nothing wins, and then the earliest.
fn by_score(mut ranking: Vec<Placed>) -> Vec<Placed> {
    let keeps_present = ranking.iter().any(|placed| placed.command.is_none());
    for (index, placed) in ranking.iter_mut().enumerate() {
        let is_preferred = if keeps_present { placed.command.is_none() } else { index == 0 };
        placed.score = if is_preferred { placed.mean_ms / PREFERENCE } else { placed.mean_ms };
    }
    ranking.sort_by(|a, b| a.score.total_cmp(&b.score).then(a.command.is_some().cmp(&b.command.is_some())));
    ranking
}

/// The entry with its best home, or why it has none.
fn place(
    entry: &Entry,
    geography: &Geography,
    read_share: f64,
    subject: Option<&Subject>,
) -> Result<Placed, &'static str> {
    let candidate = &entry.candidate;
    if candidate.is_gossip() && geography.max_staleness_ms.is_some() {
        return Err("fails --max-staleness (gossip cannot bound the age of a read)");
    }
    let regions = (geography.voting().count() as u64).min(REPLICAS_MAX);
    if candidate.is_gossip() && candidate.is_present && candidate.replicas < regions {
        return Err("leaves regions without a replica");
    }
    if !candidate.is_gossip() && (candidate.replicas != REPLICAS_USUAL || candidate.policy.acks > 1) {
        return Err("advice for regions considers three voters, of which a write waits for two");
    }
    let total: f64 = geography.clients().map(|region| region.weight).sum();
    let assess = |placement: Placement<'_>| {
        let latency = |region: &Region| {
            let (read_ms, write_ms) = placement.latency_ms(&region.name);
            Latency { region: region.name.clone(), share: region.weight / total, read_ms, write_ms }
        };
        let latencies: Vec<Latency> = geography.clients().map(latency).collect();
        let weighted_ms =
            |it: &Latency| it.share * (read_share * it.read_ms + (1.0 - read_share) * it.write_ms);
        Placed {
            policy: candidate.name.clone(),
            home: placement.home().map(str::to_owned),
            command: command(entry, &placement, subject),
            notes: [placement.note()].into_iter().chain(entry.notes.iter().cloned()).collect(),
            mean_ms: latencies.iter().map(weighted_ms).sum(),
            score: 0.0,
            latencies,
        }
    };
    let mut homes: Vec<Placed> = Placement::all(geography, candidate).into_iter().map(assess).collect();
    homes.sort_by(|a, b| a.mean_ms.total_cmp(&b.mean_ms));
    by_score(homes).into_iter().next().ok_or("has too few regions or nodes for --survive")
}

fn across_regions(wanted: Requirements, geography: &Geography) -> Result<Requirements, Refusal> {
    geography.validate()?;
    if wanted.writable_when_partitioned && geography.max_staleness_ms.is_some() {
        return Err(Refusal::Conflict {
            conflict: "--writable-when-partitioned needs gossip, which cannot bound the age of a read."
                .to_owned(),
            relax: vec!["drop --writable-when-partitioned".to_owned(), "drop --max-staleness".to_owned()],
        });
    }
    let nodes = geography.voting().map(|region| region.voters).sum::<u64>().max(1);
    let survive = Some(if nodes >= REPLICAS_USUAL { 1 } else { 0 });
    Ok(Requirements { nodes, survive, rtt_ms: Requirements::default().rtt_ms, spans_regions: true, ..wanted })
}

impl RegionalAdvice {
    /// For a new keyspace. `geography` replaces the nodes, round trip and failures of `wanted`.
    ///
    /// # Errors
    /// A value is missing or out of range, or no policy qualifies.
    pub fn new(wanted: Requirements, geography: &Geography) -> Result<RegionalAdvice, Refusal> {
        let wanted = across_regions(wanted, geography)?.for_new_keyspace()?;
        RegionalAdvice::rank(shortlist(&wanted), wanted, geography, None)
    }

    /// For existing keys, with the reply of `KEYSPACE PROFILE`. They keep their `REGIONS` and `READERS`, and by default their `SURVIVE` and `MAXSTALENESS`.
    ///
    /// # Errors
    /// As [`RegionalAdvice::new`], or there was no traffic.
    pub fn for_existing(
        subject: &Subject,
        profile: &Json,
        wanted: Requirements,
        mut geography: Geography,
    ) -> Result<RegionalAdvice, Refusal> {
        let option = |name| subject.home.option(name);
        let list = |name| option(name).split_terminator(',').map(str::to_owned).collect();
        geography.allowed = list("REGIONS");
        geography.readers = list("READERS");
        geography.home = option("HOME");
        geography.survive = geography.survive.or(keypact_node::Survive::from_name(&option("SURVIVE")));
        let bound_ms = option("MAXSTALENESS").parse().ok().filter(|_| !wanted.writable_when_partitioned);
        geography.max_staleness_ms = geography.max_staleness_ms.or(bound_ms);
        let case = Case::new(subject.clone(), profile, across_regions(wanted, &geography)?, true)?;
        let (mut entries, excluded) = case.shortlist()?;
        // Moving one prefix disturbs less than moving all of `default`.
        entries.sort_by_key(|entry| subject.is_prefix && entry.candidate.is_present);
        let mut advice =
            RegionalAdvice::rank((entries, excluded), case.wanted.clone(), &geography, Some(subject))?;
        advice.notes.extend(case.basis());
        advice.reason = case.fault_of_present().unwrap_or(advice.reason);
        Ok(advice)
    }

    fn rank(
        (mut entries, mut excluded): (Vec<Entry>, Vec<Excluded>),
        requirements: Requirements,
        geography: &Geography,
        subject: Option<&Subject>,
    ) -> Result<RegionalAdvice, Refusal> {
        if requirements.reads == Some(Reads::Eventual) {
            // `READS stale` is as fast, and needs nothing of clients.
            entries.sort_by_key(|entry| entry.candidate.read_only);
        }
        let mut eligible = Vec::new();
        for entry in entries {
            match place(&entry, geography, requirements.read_share, subject) {
                Ok(placed) => eligible.push(placed),
                Err(reason) => {
                    excluded.push(Excluded { policy: entry.candidate.name, reason: reason.to_owned() })
                }
            }
        }
        let ranking = by_score(eligible);
        let Placed { command, notes, latencies, .. } =
            ranking.first().cloned().ok_or_else(|| geography.conflict())?;
        let survive = geography.survival().name();
        Ok(RegionalAdvice {
            command,
            reason: notes::reason(&requirements, ranking.len(), "the best score for latency"),
            notes,
            latencies,
            requirements,
            survive,
            caveat: CAVEAT,
            ranking,
            excluded,
        })
    }

    /// The ranking, with a row for each policy and region.
    #[must_use]
    pub fn table(&self) -> Table {
        let mut rows = Vec::new();
        for (rank, placed) in (1u32..).zip(&self.ranking) {
            let home = placed.home.clone().unwrap_or_else(|| "-".to_owned());
            let [mean, score] = [placed.mean_ms, placed.score].map(|ms| format!("{ms:.0}"));
            let mut first = [rank.to_string(), placed.policy.clone(), home, mean, score];
            for Latency { region, read_ms, write_ms, .. } in &placed.latencies {
                // Only the first row of a policy has these cells.
                let [rank, policy, home, mean, score] = std::mem::take(&mut first);
                rows.push(vec![
                    rank,
                    policy,
                    home,
                    region.clone(),
                    format!("{read_ms:.0}"),
                    format!("{write_ms:.0}"),
                    mean,
                    score,
                ]);
            }
        }
        let needs = Requirements { survive: None, ..self.requirements.clone() }.needs();
        let flags: String = needs.into_iter().map(|need| need.flag() + " ").collect();
        Table {
            caption: format!("Requirements: {flags}--survive {}\n{CAVEAT}", self.survive),
            header: vec!["rank", "policy", "home", "clients in", "read ms", "write ms", "mean ms", "score"],
            text_columns: 4,
            rows,
            notes: vec![format!(
                "Mean: over all clients, with {:.0} % reads. Score: the mean, divided by 1.1 for the present policy or else the \
                 strongest guarantee; the lowest wins.",
                100.0 * self.requirements.read_share
            )],
        }
    }
}
