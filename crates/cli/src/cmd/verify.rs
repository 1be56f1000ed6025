//! `keypact verify`: compares the state hashes of the replicas of each partition, and of the catalog, at one log index.

use std::time::{Duration, Instant};

use keypact_client::Value;
use keypact_node::CATALOG;
use keypact_node::internal::sorted::SortedMap;
use serde::Serialize;

use super::status::Target;
use crate::failure::Failure;
use crate::input::duration;
use crate::output::{agreeing, counted, grouped, note, say, say_json, table};
use crate::probe::{Answer, Asking, Replica, in_parallel, only_heard};

const AFTER: &str = "\
Examples:
  keypact verify
  keypact verify --port 7601 --timeout 600 --json

Every replica hashes its data at the same log entry, in the background, while clients continue. Gossip replicas have no common log, and agree only once writes to them pause.
Exit codes: 0 all replicas agree; 1 replicas differ; 2 some could not be compared.";

const POLL_INTERVAL: Duration = Duration::from_millis(100);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// Check that all replicas of each partition and of the catalog hold the same data
#[derive(clap::Args)]
#[command(after_help = AFTER)]
pub(crate) struct Verify {
    #[command(flatten)]
    target: Target,
    /// How long to wait for the hashes
    #[arg(long, value_name = "DURATION", default_value = "60s", value_parser = duration::seconds)]
    timeout: u64,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum Verdict {
    Equal,
    Different,
    /// Not every replica has a hash for the same index, or gossip replicas have not converged.
    Incomplete,
}

#[derive(Debug, Serialize)]
struct Comparison {
    group: u64,
    keyspace: String,
    partition: Option<u32>,
    /// 0 for gossip.
    index: u64,
    /// By node.
    hashes: SortedMap<u64, Option<String>>,
    result: Verdict,
}

#[derive(Serialize)]
struct Report {
    ok: bool,
    groups: Vec<Comparison>,
    catalog: Option<Comparison>,
    /// Nodes that did not answer, with the reason.
    unreachable: SortedMap<u64, String>,
    /// Edge nodes that did not answer. They are left out, and do not affect `ok`.
    absent: Vec<u64>,
}

type Answers = SortedMap<u64, Result<Answer, String>>;

/// The replicas by group, each with its node.
fn replicas(answers: &Answers) -> SortedMap<u64, Vec<(u64, &Replica)>> {
    let mut groups: SortedMap<u64, Vec<_>> = SortedMap::new();
    // The node that was asked first may be a gateway, which hashes nothing.
    let is_data_node = |answer: &&Answer| answer.gateways.iter().all(|gateway| gateway.id != answer.node);
    for answer in answers.values().flatten().filter(is_data_node) {
        for replica in &answer.replicas {
            groups.entry(replica.group).or_default().push((answer.node, replica));
        }
    }
    groups
}

/// The nodes that gave no answer, each with the reason.
fn failures(answers: &Answers) -> impl Iterator<Item = (u64, String)> {
    answers.iter().filter_map(|(node, answer)| {
        let error = answer.as_ref().err()?;
        Some(match only_heard(answers, *node) {
            Some(heard) => (*node, format!("it runs, but cannot be reached from here ({})", heard.error)),
            None => (*node, error.clone()),
        })
    })
}

/// Hashes at or before index `stale` belong to an earlier run.
fn compare(group: u64, replicas: &[(u64, &Replica)], stale: u64) -> Comparison {
    let has_log = replicas[0].1.replication != "gossip";
    // The catalog logs no entry for this: each node hashes its copy at whatever index it has applied.
    let stale = if group == CATALOG.0 { stale.saturating_sub(1) } else { stale };
    let index = replicas
        .iter()
        .filter_map(|(_, replica)| replica.state_hash)
        .map(|(index, _)| index)
        .max()
        .unwrap_or(0);
    let hash_of = |replica: &Replica| {
        let fresh = replica.state_hash.filter(|(at, _)| !has_log || (*at == index && index > stale));
        fresh.map(|(_, hash)| format!("{hash:016x}"))
    };
    let hashes: SortedMap<_, _> = replicas.iter().map(|(node, replica)| (*node, hash_of(replica))).collect();
    let agree = hashes.values().flatten().min() == hashes.values().flatten().max();
    let result = match agree {
        false if has_log => Verdict::Different,
        true if hashes.values().all(Option::is_some) => Verdict::Equal,
        _ => Verdict::Incomplete,
    };
    let partition = replicas.iter().find_map(|(_, replica)| replica.partition);
    Comparison { group, keyspace: replicas[0].1.keyspace.clone(), partition, index, hashes, result }
}

/// Asks every node to start hashing in the groups that it leads. A node that does not answer is reported by the polling.
fn request_hashes(asking: &Asking, first: &Answer) -> Result<(), Failure> {
    let members: Vec<_> = first.nodes.iter().filter(|node| !first.is_absent(node)).collect();
    let replies = in_parallel(&members, |member| {
        asking.open_member(first, member)?.call(&[b"KEYPACT", b"VERIFY"]).map_err(|error| error.to_string())
    });
    for (member, reply) in members.iter().zip(replies) {
        // These two come from a node that relays, and say only that the member did not answer.
        if let Ok(Value::Error(error)) = reply
            && !matches!(&*error.code, "NODEDOWN" | "UNCERTAIN")
        {
            return Err(Failure::cannot(format!("node {} cannot verify: {error}", member.id)));
        }
    }
    Ok(())
}

impl Verify {
    pub(crate) fn run(self) -> Result<(), Failure> {
        let (asking, first) = self.target.connect().map_err(|failure| Failure::cannot(failure.text))?;
        if first.is_removed() {
            return Err(Failure::cannot(
                "nothing was compared, because a removed node knows no current replicas",
            ));
        }
        let mut report = self.collect(&asking, &first)?;
        let count = |verdict| report.comparisons().filter(|group| group.result == verdict).count();
        let (different, incomplete, total) = (
            count(Verdict::Different),
            count(Verdict::Incomplete),
            counted(report.comparisons().count(), "partition"),
        );
        report.ok = !report.groups.is_empty() && different + incomplete == 0 && report.unreachable.is_empty();
        match self.json {
            true => say_json(&report)?,
            false => report.print(),
        }
        match different {
            _ if report.ok => Ok(()),
            0 => Err(Failure::cannot(format!(
                "not everything was compared: {incomplete} of {total} {} incomplete and {} of {} {} not answer; see `keypact status --check`, or raise --timeout",
                agreeing(incomplete, "is", "are"),
                report.unreachable.len(),
                counted(first.nodes.len(), "node"),
                agreeing(report.unreachable.len(), "does", "do")
            ))),
            _ => Err(Failure::wrong(format!(
                "replicas differ in {different} of {total}: keep copies of the data directories, then replace the node that differs from the others"
            ))),
        }
    }

    fn collect(&self, asking: &Asking, first: &Answer) -> Result<Report, Failure> {
        let applied = |replicas: Vec<(u64, &Replica)>| {
            replicas.iter().map(|(_, replica)| replica.applied).max().unwrap_or(0)
        };
        let stale: SortedMap<u64, u64> = replicas(&asking.ask_cluster(first))
            .into_iter()
            .map(|(group, replicas)| (group, applied(replicas)))
            .collect();
        let (began, mut request_at, mut progress_at) = (Instant::now(), Duration::ZERO, PROGRESS_INTERVAL);
        let (mut groups, mut unreachable) = (SortedMap::<u64, Comparison>::new(), SortedMap::new());
        loop {
            // A request is lost in a failover. Repeating it restarts the hashing, so the intervals grow.
            if began.elapsed() >= request_at {
                request_hashes(asking, first)?;
                request_at = began.elapsed() * 4 + Duration::from_secs(2);
            }
            std::thread::sleep(POLL_INTERVAL);
            let answers = asking.ask_again(first);
            unreachable.extend(failures(&answers));
            groups.retain(|_, comparison| comparison.result != Verdict::Incomplete);
            for (group, replicas) in replicas(&answers) {
                groups
                    .entry(group)
                    .or_insert_with(|| compare(group, &replicas, *stale.get(&group).unwrap_or(&0)));
            }
            let done = groups.values().filter(|comparison| comparison.result != Verdict::Incomplete).count();
            if done == groups.len() || began.elapsed().as_secs() >= self.timeout {
                let catalog = groups.remove(&CATALOG.0);
                let absent = unreachable
                    .extract_if(.., |node, _| first.site(*node).edge)
                    .map(|(node, _)| node)
                    .collect();
                return Ok(Report {
                    absent,
                    ok: false,
                    catalog,
                    groups: groups.into_values().collect(),
                    unreachable,
                });
            }
            if began.elapsed() >= progress_at {
                note(format!("compared {done} of {}", counted(groups.len(), "partition")));
                progress_at += PROGRESS_INTERVAL;
            }
        }
    }
}

impl Report {
    fn comparisons(&self) -> impl Iterator<Item = &Comparison> {
        self.catalog.iter().chain(&self.groups)
    }

    fn print(&self) {
        let row = |group: &Comparison| {
            let nodes: Vec<String> = group.hashes.keys().map(u64::to_string).collect();
            let mut hashes: Vec<&str> =
                group.hashes.values().map(|hash| hash.as_deref().unwrap_or("-")).collect();
            if group.result == Verdict::Equal {
                hashes.truncate(1);
            }
            let result = format!("{:?}", group.result).to_lowercase();
            vec![
                group.keyspace.clone(),
                group.partition.map_or("-".to_owned(), |number| number.to_string()),
                grouped(group.index),
                nodes.join(" "),
                result,
                hashes.join(" "),
            ]
        };
        let rows: Vec<_> = self.comparisons().map(row).collect();
        say(table(
            &["keyspace", "partition", "index", "nodes", "result", "hash"],
            &["partition", "index"],
            &rows,
        ));
        for node in &self.absent {
            note(format!("edge node {node} is absent, and was not compared"));
        }
        for (node, error) in &self.unreachable {
            note(format!("node {node} does not answer: {error}"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_fresh_hashes_of_one_index_are_compared() {
        let rows = [
            ("raft", [Some((9, 1)), Some((9, 1)), Some((9, 1))], Verdict::Equal),
            ("raft", [Some((9, 1)), Some((9, 2)), None], Verdict::Different),
            ("raft", [Some((9, 1)), Some((9, 1)), Some((8, 2))], Verdict::Incomplete),
            ("raft", [Some((5, 1)); 3], Verdict::Incomplete),
            ("raft", [None; 3], Verdict::Incomplete),
            ("gossip", [Some((0, 1)); 3], Verdict::Equal),
            ("gossip", [Some((0, 1)), Some((0, 1)), Some((0, 2))], Verdict::Incomplete),
        ];
        for (replication, hashes, verdict) in rows {
            let replicas = hashes.map(|state_hash| Replica {
                replication: replication.to_owned(),
                state_hash,
                ..Replica::default()
            });
            let by_node: Vec<_> = (1..).zip(&replicas).collect();
            assert_eq!(compare(2, &by_node, 5).result, verdict, "{replication} {hashes:?}");
        }
    }

    #[test]
    fn the_catalog_is_compared_without_a_new_entry() {
        let own = Replica { state_hash: Some((5, 1)), ..Replica::default() };
        for (hash, verdict) in
            [((5, 1), Verdict::Equal), ((5, 2), Verdict::Different), ((4, 2), Verdict::Incomplete)]
        {
            let other = Replica { state_hash: Some(hash), ..Replica::default() };
            assert_eq!(compare(CATALOG.0, &[(1, &own), (2, &other)], 5).result, verdict);
        }
    }
}
