//! Picks a policy from requirements: filters by contract, simulates the rest, and ranks them.

mod candidate;
pub(crate) mod live;
mod notes;
mod profile;
pub(crate) mod regions;
mod requirements;
mod storage;
pub(crate) mod subject;
#[cfg(test)]
mod tests;
mod uses;

use keypact_node::Atomicity;
use serde::Serialize;

use crate::comparison::{Figures, Trial};
use crate::report::{RATE_CAVEAT, Source, Table, rounded};
use crate::testbed::mix::Mix;
use crate::testbed::{MS, Model, Simulator, in_parallel};
use candidate::Candidate;
use requirements::Need;
pub use requirements::{Loss, Reads, Refusal, Requirements};
pub use uses::Use;

/// Larger clusters are simulated at this size, which bounds the running time.
const SIMULATED_NODES_MAX: u64 = 7;
/// The same above [`LONG_RTT_MS`], where runs cover more simulated time.
const DISTANT_NODES_MAX: u64 = 5;
const LONG_RTT_MS: f64 = 100.0;
/// The factor in the score of the preferred policy for a new keyspace, or across regions. A small gain is not worth a weaker contract.
const PREFERENCE: f64 = 1.1;
/// How far the ratio of two simulated scores can be from the real one. `keypact lab calibrate` found throughputs 4.05 to 5.66 times
/// the measured ones, depending on the policy. A smaller gain may not exist, so it is no reason to change existing keys.
const SIMULATION_ERROR: f64 = 1.4;
/// With too few nodes for a failover, no policy is available during a fault, and throughput must decide.
const AVAILABILITY_MIN: f64 = 0.1;

/// A policy that meets the requirements.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct Ranked {
    /// Its name.
    pub policy: String,
    /// Its replication.
    pub replication: &'static str,
    /// The command that creates it.
    pub command: String,
    /// What else its user must do or know.
    pub notes: Vec<String>,
    /// The replicas of each partition.
    pub replicas: u64,
    /// How many nodes can fail at once while it keeps taking writes.
    pub survives: u64,
    /// What it is ranked by: its throughput, times its availability during the faults. For a new keyspace, the strongest
    /// guarantees get 10 % more. For existing keys, the smallest change that is within 40 % of the best gets 40 % more.
    pub score: f64,
    /// Its simulated results.
    #[serde(flatten)]
    pub figures: Figures,
}

/// A policy that is ruled out.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct Excluded {
    /// Its name.
    pub policy: String,
    /// Why.
    pub reason: String,
}

/// What `keypact advise --json` prints.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct Advice {
    /// The command that creates the best policy.
    pub command: String,
    /// Why it is the best, in one sentence.
    pub reason: String,
    /// The notes of the best policy.
    pub notes: Vec<String>,
    /// The requirements, with defaults filled in.
    pub requirements: Requirements,
    /// Where the figures come from.
    pub source: Source,
    /// How far the simulated rates are from real ones.
    pub caveat: &'static str,
    /// The size of the simulated cluster.
    pub simulated_nodes: u64,
    /// Best first.
    pub ranking: Vec<Ranked>,
    /// The other policies.
    pub excluded: Vec<Excluded>,
    #[serde(skip)]
    mix: Option<Mix>,
    /// Whether the profile behind `mix` is too small to stand for the application.
    #[serde(skip)]
    has_too_little_traffic: bool,
}

/// A policy that meets the requirements, before it is simulated.
struct Entry {
    candidate: Candidate,
    command: String,
    notes: Vec<String>,
}

fn trial(wanted: &Requirements, mix: Option<Mix>) -> Trial {
    let is_distant = wanted.rtt_ms > LONG_RTT_MS && 2 * wanted.failures() < DISTANT_NODES_MAX;
    Trial {
        nodes: wanted.nodes.min(if is_distant { DISTANT_NODES_MAX } else { SIMULATED_NODES_MAX }),
        read_share: wanted.read_share,
        mix,
        joins: false,
        rtt_ns: (wanted.rtt_ms * MS as f64) as u64,
        ..Trial::standard(Source::Simulated)
    }
}

fn score(figures: &Figures) -> f64 {
    let crash = figures.crash_availability_percent;
    let percent = f64::midpoint(crash, figures.partition_majority_availability_percent.unwrap_or(crash));
    figures.throughput_per_s * (percent / 100.0).max(AVAILABILITY_MIN)
}

fn simulate(wanted: &Requirements, mix: Option<Mix>, entry: &Entry) -> Result<Ranked, Excluded> {
    let candidate = &entry.candidate;
    let policy = &entry.candidate.policy;
    // Such a policy is eligible only if the writes in question run key by key, as DEL does.
    let refuses_mset = !policy.supports_transactions() && policy.atomicity() == Atomicity::Global;
    let mix = mix.map(|mix| {
        if refuses_mset && policy.partitions > 1 { Mix { spanning_writes: 0.0, ..mix } } else { mix }
    });
    let trial = Trial { read_only: candidate.read_only, ..trial(wanted, mix) };
    let simulator = Simulator { model: Model { peer_rtt_ns: trial.rtt_ns, ..Model::default() }, seed: 1 };
    let figures = trial.run(&simulator, &candidate.simulated_options(trial.nodes)).map_err(|error| {
        Excluded { policy: candidate.name.clone(), reason: format!("failed in the simulation: {error}") }
    })?;
    Ok(Ranked {
        policy: candidate.name.clone(),
        replication: policy.replication.name(),
        command: entry.command.clone(),
        notes: entry.notes.clone(),
        replicas: candidate.replicas,
        survives: candidate.survives(wanted.nodes),
        score: score(&figures),
        figures,
    })
}

/// Orders the policies for a new keyspace, of which the first has the strongest guarantees.
fn rank(mut ranking: Vec<Ranked>) -> Vec<Ranked> {
    if let Some(strongest) = ranking.first_mut() {
        strongest.score *= PREFERENCE;
    }
    by_score(ranking)
}

/// Orders the policies for existing keys, which come with the smallest change first. The first that may really be the best wins.
fn rank_changes(mut ranking: Vec<Ranked>) -> Vec<Ranked> {
    let best = ranking.iter().map(|entry| entry.score).fold(0.0, f64::max);
    if let Some(smallest) = ranking.iter_mut().find(|entry| entry.score * SIMULATION_ERROR >= best) {
        smallest.score *= SIMULATION_ERROR;
    }
    by_score(ranking)
}

/// Of equal scores, the earlier candidate wins.
fn by_score(mut ranking: Vec<Ranked>) -> Vec<Ranked> {
    ranking.sort_by(|one, other| other.score.total_cmp(&one.score));
    ranking
}

fn evaluate(
    requirements: Requirements,
    mix: Option<Mix>,
    entries: Vec<Entry>,
    mut excluded: Vec<Excluded>,
    progress: &(dyn Fn(&str) + Sync),
) -> Result<Advice, Refusal> {
    let run = |index: usize| {
        progress(&format!("simulating {}", entries[index].candidate.name));
        simulate(&requirements, mix, &entries[index])
    };
    let mut eligible = Vec::new();
    for result in in_parallel(entries.len(), &run) {
        match result {
            Ok(entry) => eligible.push(entry),
            Err(entry) => excluded.push(entry),
        }
    }
    let ranking = if mix.is_some() { rank_changes(eligible) } else { rank(eligible) };
    let Some(Ranked { command, notes, .. }) = ranking.first().cloned() else {
        let reasons: Vec<String> =
            excluded.iter().map(|entry| format!("{}: {}", entry.policy, entry.reason)).collect();
        return Err(Refusal::Conflict {
            conflict: format!("no policy works under these conditions:\n  {}", reasons.join("\n  ")),
            relax: vec!["lower --rtt-ms".to_owned()],
        });
    };
    let simulated_nodes = trial(&requirements, mix).nodes;
    let reason = notes::reason(&requirements, ranking.len(), "the best score");
    Ok(Advice {
        command,
        reason,
        notes,
        requirements,
        source: Source::Simulated,
        caveat: RATE_CAVEAT,
        simulated_nodes,
        ranking,
        excluded,
        mix,
        has_too_little_traffic: false,
    })
}

/// The policies to simulate for a new keyspace, and the others.
fn shortlist(wanted: &Requirements) -> (Vec<Entry>, Vec<Excluded>) {
    let mut entries = Vec::new();
    let mut excluded = Vec::new();
    for candidate in Candidate::all(wanted) {
        let objections = wanted.objections(&candidate);
        if objections.is_empty() {
            let command = format!("KEYSPACE CREATE {} {}", wanted.name, candidate.options);
            let mut notes = notes::notes(wanted, &candidate, false);
            notes.extend(storage::backlog_note(wanted, &candidate));
            entries.push(Entry { command, notes, candidate });
        } else {
            excluded.push(Excluded {
                policy: candidate.name,
                reason: format!("fails {}", objections.join(", ")),
            });
        }
    }
    let unordered = "fails --range-queries (keys are not stored in order)";
    let partitionings = if wanted.range_queries {
        [("hash", unordered), ("ring", unordered)]
    } else {
        [
            ("range", "needed only for --range-queries; sequential keys load one partition"),
            ("ring", "has the same contract as hash, but places replicas without regard to load"),
        ]
    };
    let other = |(name, reason): (&str, &str)| Excluded {
        policy: format!("PARTITIONING {name}"),
        reason: reason.to_owned(),
    };
    excluded.extend(partitionings.map(other));
    (entries, excluded)
}

/// Ranks the policies that meet the requirements. Equal requirements give equal advice.
///
/// # Errors
/// [`Refusal`] if a value is out of range or no policy qualifies.
pub fn advise(requirements: Requirements, progress: &(dyn Fn(&str) + Sync)) -> Result<Advice, Refusal> {
    let requirements = requirements.for_new_keyspace()?;
    let (entries, excluded) = shortlist(&requirements);
    evaluate(requirements, None, entries, excluded, progress)
}

impl Advice {
    /// The ranking, formatted.
    #[must_use]
    pub fn table(&self) -> Table {
        let Requirements { nodes, rtt_ms, loss, .. } = self.requirements;
        let mut flags: Vec<String> = self.requirements.needs().into_iter().map(Need::flag).collect();
        if loss == Some(Loss::Some) {
            flags.push("--loss some".to_owned());
        }
        let cells = |(rank, entry): (u32, &Ranked)| {
            [vec![rank.to_string(), entry.policy.clone(), rounded(entry.score)], entry.figures.cells()]
                .concat()
        };
        let clients = if self.mix.is_some() { "as profiled" } else { "next to each node" };
        let preferred = match self.mix {
            Some(_) => {
                "the simulation's error of 40 % for the smallest change that is that close to the best"
            }
            None => "10 % for the strongest guarantee",
        };
        let mut notes = vec![format!(
            "Score: ops/s times the mean availability in the crash and the partition, plus {preferred}."
        )];
        notes.extend(trial(&self.requirements, self.mix).legend());
        Table {
            caption: format!(
                "Requirements: {} --nodes {nodes}\nAll figures are simulated, on a cluster of {} with {rtt_ms} ms round trips and clients {clients}.",
                flags.join(" "),
                self.simulated_nodes
            ),
            header: [&["rank", "policy", "score"][..], &Figures::HEADER].concat(),
            text_columns: 2,
            rows: (1..).zip(&self.ranking).map(cells).collect(),
            notes,
        }
    }
}
