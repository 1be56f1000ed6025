//! Keys, clients and fault schedules that experiments share.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use keypact_simulator::Random;

use super::admin::{self, strings};
use super::history::History;
use super::{Client, Cluster, Result, Sample, ensure};

pub(crate) const KEYS: u64 = 600;

pub(crate) fn key(index: u64) -> String {
    format!("lab:{index:05}")
}

/// Writes a 64-byte value.
pub(crate) fn set(index: u64) -> String {
    format!("SET {} {index:064}", key(index))
}

/// The options that divide the keys into equal partitions.
pub(crate) fn partitioned(partitioning: &str, partitions: u64) -> String {
    if partitioning != "range" {
        return format!("PARTITIONING {partitioning} PARTITIONS {partitions}");
    }
    let points: Vec<String> = (1..partitions).map(|index| key(index * KEYS / partitions)).collect();
    format!("PARTITIONING range SPLIT {}", points.join(" "))
}

/// Writes every key once.
pub(crate) fn fill(cluster: &mut dyn Cluster) -> Result<()> {
    let pipeline = (0..KEYS).map(set).collect::<Vec<_>>().join(";");
    fill_with(cluster, &pipeline)
}

/// Sends a pipeline of writes to node 1, and waits until all have succeeded.
pub(super) fn fill_with(cluster: &mut dyn Cluster, pipeline: &str) -> Result<()> {
    cluster.start_clients(vec![Client::repeating("fill", 1, pipeline).times(1)]);
    cluster.run_for(1)?;
    let samples = cluster.stop_clients()?;
    ensure(History::of(&samples).ok().count() == 1.0, "all keys are written")
}

/// Clients, spread over `nodes`, that `GET` and `SET` random keys.
pub(crate) fn mixed(nodes: &[u64], clients: usize, read_share: f64) -> Vec<Client> {
    let client = |index: usize| {
        let mut random = Random::new(index as u64);
        // Evenly spaced writes give the exact share even in a short run.
        let mut write_credit = index as f64 / clients as f64;
        Client::new("mixed", nodes[index % nodes.len()], move |_| {
            write_credit = write_credit.fract() + 1.0 - read_share;
            let index = random.below(KEYS);
            if write_credit >= 1.0 { set(index) } else { format!("GET {}", key(index)) }
        })
    };
    (0..clients).map(client).collect()
}

/// Samples, and the time span that counts.
pub(crate) struct Recording {
    pub(crate) samples: Vec<Sample>,
    pub(crate) window: Range<u64>,
}

impl Recording {
    pub(crate) fn all(&self) -> History<'_> {
        History::of(&self.samples)
    }

    pub(crate) fn counted(&self) -> History<'_> {
        self.all().begun_in(&self.window)
    }

    pub(crate) fn per_second(&self) -> f64 {
        self.all().per_second(&self.window)
    }
}

/// Runs clients for `duration_ns`, after a quarter of that to warm up.
pub(crate) fn run(cluster: &mut dyn Cluster, clients: Vec<Client>, duration_ns: u64) -> Result<Recording> {
    let recording = run_with(cluster, clients, duration_ns / 4, &mut |cluster| cluster.run_for(duration_ns))?;
    ensure(recording.all().ok().count() > 0.0, "requests succeed without faults")?;
    Ok(recording)
}

/// Runs clients for `warm_ns`, and then for as long as `action` takes.
pub(crate) fn run_with(
    cluster: &mut dyn Cluster,
    clients: Vec<Client>,
    warm_ns: u64,
    action: &mut dyn FnMut(&mut dyn Cluster) -> Result<()>,
) -> Result<Recording> {
    cluster.start_clients(clients);
    cluster.run_for(warm_ns)?;
    let began_ns = cluster.now_ns();
    action(cluster)?;
    let window = began_ns..cluster.now_ns();
    let samples = cluster.stop_clients()?;
    Ok(Recording { samples, window })
}

/// One client at `writer` increments a counter every `period_ns`, and one at each of `readers` reads it.
pub(crate) fn counter_clients(writer: u64, readers: &[u64], period_ns: u64) -> Vec<Client> {
    // The periods differ, so that reads fall at every distance from a write.
    let reader = |node: &u64| {
        Client::repeating("read", *node, "GET lab:counter").every(period_ns * 382 / 1_000 + node)
    };
    let mut clients: Vec<Client> = readers.iter().map(reader).collect();
    clients.push(Client::repeating("write", writer, "INCR lab:counter").every(period_ns));
    clients
}

/// Clients that add unique members to sets in all partitions. Each begins one write per `deadline_ns` whatever became of the last, so
/// an outage does not reduce the number of attempts.
pub(crate) fn probes(nodes: &[u64], deadline_ns: u64) -> Vec<Client> {
    const PER_NODE: u64 = 6;
    const SETS: u64 = 24;
    let probe = |node: u64, index: u64| {
        let client = Client::new("probe", node, move |count| {
            let set = (count + index * SETS / PER_NODE + node) % SETS;
            format!("SADD {}s {node}.{index}.{count}", key(set * KEYS / SETS))
        });
        client.every(deadline_ns).timeout(deadline_ns).after(deadline_ns * index / PER_NODE)
    };
    nodes.iter().flat_map(|node| (0..PER_NODE).map(|index| probe(*node, index))).collect()
}

/// Waits until `nodes` agree on each set, and counts the acknowledged `SADD`s that are missing. No client may be running.
pub(crate) fn lost_writes(cluster: &mut dyn Cluster, nodes: &[u64], history: &History<'_>) -> Result<u64> {
    let writes = history.ok().filter(&|sample| sample.word(0) == "SADD");
    let sets: BTreeSet<&str> = writes.0.iter().map(|write| write.word(1)).collect();
    let mut views: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    admin::wait_until(cluster, "the replicas converge", &mut |cluster| {
        for request in sets.iter().map(|set| format!("SMEMBERS {set}")) {
            let reader = |node: &u64| Client::repeating("read", *node, &request).times(1);
            cluster.start_clients(nodes.iter().map(reader).collect());
        }
        cluster.run_for(1)?;
        views.clear();
        for read in cluster.stop_clients()? {
            if !read.is_ok() {
                return Ok(false);
            }
            let members: BTreeSet<String> = strings(&read.reply).into_iter().collect();
            let first_view = views.entry(read.word(1).to_owned()).or_insert_with(|| members.clone());
            if *first_view != members {
                return Ok(false);
            }
        }
        Ok(true)
    })?;
    let lost = writes.filter(&|write| !views[write.word(1)].contains(write.word(2)));
    Ok(lost.0.len() as u64)
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Fault {
    Crash,
    Isolation,
}

impl Fault {
    /// Runs clients while `victim` suffers this fault for `duration_ns`. The fault lasts until [`Fault::repair`].
    pub(crate) fn run(
        self,
        cluster: &mut dyn Cluster,
        victim: u64,
        clients: Vec<Client>,
        duration_ns: u64,
    ) -> Result<Recording> {
        run_with(cluster, clients, duration_ns / 10, &mut |cluster| {
            match self {
                Fault::Crash => cluster.kill(victim)?,
                Fault::Isolation => cluster.isolate(victim),
            }
            cluster.run_for(duration_ns)
        })
    }

    pub(crate) fn repair(self, cluster: &mut dyn Cluster, victim: u64) -> Result<()> {
        cluster.heal();
        if self == Fault::Crash { cluster.restart(victim) } else { Ok(()) }
    }
}

pub(crate) fn without(nodes: &[u64], excluded: u64) -> Vec<u64> {
    nodes.iter().copied().filter(|node| *node != excluded).collect()
}
