//! One workload over each replication and partitioning.

use serde::Serialize;

use crate::report::{RATE_CAVEAT, Source, Table, rounded};
use crate::testbed::history::{percentile, stale_percent};
use crate::testbed::mix::Mix;
use crate::testbed::workload::{self, Fault, without};
use crate::testbed::{
    Client, Cluster, Error, Launcher, MS, Model, Result, SECOND, Simulator, admin, in_parallel,
};

const NODES: u64 = 3;
/// Between simulated nodes: a typical round trip within a data centre.
pub(crate) const RTT_MS: f64 = 0.5;
pub(crate) const PARTITIONS: u64 = 12;
pub(crate) const CLIENTS: usize = 48;
/// Name, replication and further options.
pub(crate) const REPLICATIONS: [(&str, &str, &str); 5] = [
    ("raft", "raft", "READS lease"),
    ("chain", "chain", "READS tail"),
    ("leader-follower sync", "leader-follower", "ACKS 1"),
    ("leader-follower async", "leader-follower", "ACKS 0 READS stale"),
    ("gossip", "gossip", "ACKS 0"),
];

/// What one policy achieved.
#[derive(Clone, PartialEq, Debug, Default, Serialize)]
#[non_exhaustive]
pub struct Figures {
    /// Median `GET` latency with one client per node.
    pub read_p50_ms: f64,
    /// Its 99th percentile.
    pub read_p99_ms: f64,
    /// Median `SET` latency with one client per node.
    pub write_p50_ms: f64,
    /// Its 99th percentile.
    pub write_p99_ms: f64,
    /// Requests per second with 48 clients. The simulator overstates it three- to sixfold.
    pub throughput_per_s: f64,
    /// Reads of a frequently written key that missed an acknowledged write.
    pub stale_reads_percent: f64,
    /// The longest time for which a value had been outdated when it was read, the network partition included.
    pub staleness_max_ms: f64,
    /// Writes at the surviving nodes that were acknowledged in time while one node was down.
    pub crash_availability_percent: f64,
    /// The same while one node was cut off. `None` for a single node.
    pub partition_majority_availability_percent: Option<f64>,
    /// The same at the node that was cut off.
    pub partition_minority_availability_percent: Option<f64>,
    /// Writes acknowledged in the runs with faults.
    pub acknowledged_writes: u64,
    /// Those of them that were missing after recovery.
    pub lost_writes: u64,
    /// The share of all stored copies that moved when a node joined, if one did.
    pub join_moved_percent: Option<f64>,
    /// Their size.
    pub join_moved_bytes: Option<u64>,
    /// The duration of that rebalance.
    pub join_ms: Option<f64>,
}

impl Figures {
    pub(crate) const HEADER: [&str; 9] = [
        "read\np50 ms",
        "write\np50 ms",
        "write\np99 ms",
        "ops/s",
        "stale\nreads %",
        "stale\nmax ms",
        "crash\navail %",
        "partition\navail %",
        "writes\nlost",
    ];

    pub(crate) fn cells(&self) -> Vec<String> {
        let sides =
            self.partition_majority_availability_percent.zip(self.partition_minority_availability_percent);
        vec![
            format!("{:.2}", self.read_p50_ms),
            format!("{:.2}", self.write_p50_ms),
            format!("{:.2}", self.write_p99_ms),
            rounded(self.throughput_per_s),
            format!("{:.1}", self.stale_reads_percent),
            rounded(self.staleness_max_ms),
            format!("{:.0}", self.crash_availability_percent),
            sides.map_or("-".to_owned(), |(majority, minority)| format!("{majority:.0} / {minority:.0}")),
            self.lost_writes.to_string(),
        ]
    }
}

/// The conditions under which a policy is tried.
#[derive(Clone, Copy)]
pub(crate) struct Trial {
    pub(crate) nodes: u64,
    pub(crate) read_share: f64,
    /// The workload for throughput, in place of evenly spread `GET`s and `SET`s.
    pub(crate) mix: Option<Mix>,
    /// Whether clients send `READONLY`.
    pub(crate) read_only: bool,
    pub(crate) joins: bool,
    /// Durations and deadlines grow with it.
    pub(crate) rtt_ns: u64,
    pub(crate) source: Source,
}

impl Trial {
    pub(crate) fn standard(source: Source) -> Trial {
        Trial { nodes: NODES, read_share: 0.5, mix: None, read_only: false, joins: true, rtt_ns: 0, source }
    }

    fn deadline_ns(&self) -> u64 {
        (200 * MS).max(5 * self.rtt_ns)
    }

    fn fault_ns(&self) -> u64 {
        (3 * SECOND).max(30 * self.rtt_ns)
    }

    /// Real processes are noisy and need longer runs.
    fn load_ns(&self) -> u64 {
        if self.source == Source::Measured { 500 * MS } else { 40 * MS }
    }

    pub(crate) fn legend(&self) -> Vec<String> {
        let reads = rounded(self.read_share * 100.0);
        let deadline_ms = self.deadline_ns() / MS;
        let fault_s = rounded(self.fault_ns() as f64 / SECOND as f64);
        let plain = format!("{reads} % GET and the rest SET, 64-byte values");
        let load = self.mix.map_or(plain, |mix| mix.describe(self.read_share));
        let text = format!(
            "Latency: one client per node. Ops/s: {CLIENTS} clients, {load}.\n\
             Stale: reads of a hot key that miss an acknowledged write; the share without faults, the age in a partition.\n\
             Avail: writes acknowledged within {deadline_ms} ms while a leader's node is killed or cut off for {fault_s} s.\n\
             Partition: at the other nodes / at the isolated node.\n\
             Lost: acknowledged SADDs missing after both faults. Gossip merges these, but keeps one of concurrent SETs."
        );
        let caveat = (self.source == Source::Simulated).then_some(RATE_CAVEAT);
        caveat.into_iter().chain(text.lines()).map(str::to_owned).collect()
    }

    pub(crate) fn run(&self, launcher: &dyn Launcher, options: &str) -> Result<Figures> {
        let launched = if self.joins { self.nodes + 1 } else { self.nodes };
        let mut cluster = launcher.launch(launched, false)?;
        if self.joins {
            admin::reserve(&mut *cluster, self.nodes + 1)?;
        }
        let mut figures = self.without_faults(&mut *cluster, options)?;
        self.with_fault(&mut *cluster, Fault::Crash, &mut figures)?;
        if self.joins {
            let joined = admin::join(&mut *cluster, self.nodes + 1)?;
            figures.join_moved_percent = Some(joined.moved_percent);
            figures.join_moved_bytes = Some(joined.moved_bytes);
            figures.join_ms = Some(joined.duration_ms);
        }
        drop(cluster);
        if self.nodes > 1 {
            let mut cluster = launcher.launch(self.nodes, true)?;
            admin::create(&mut *cluster, options)?;
            self.with_fault(&mut *cluster, Fault::Isolation, &mut figures)?;
        }
        Ok(figures)
    }

    /// Creates the keyspace, and measures latency, throughput and staleness.
    fn without_faults(&self, cluster: &mut dyn Cluster, options: &str) -> Result<Figures> {
        admin::create(cluster, options)?;
        workload::fill(cluster)?;
        let nodes: Vec<u64> = (1..=self.nodes).collect();
        let mut run = |clients: Vec<Client>, duration_ns| {
            let clients = clients.into_iter().map(|client| client.read_only(self.read_only));
            workload::run(cluster, clients.collect(), duration_ns)
        };
        let long_ns = self.load_ns() + 20 * self.rtt_ns;
        let light =
            workload::mixed(&nodes, nodes.len(), 0.5).into_iter().map(|client| client.every(self.rtt_ns));
        let light = run(light.collect(), long_ns)?;
        let [reads, writes] = ["GET", "SET"].map(|name| light.all().filter(&|sample| sample.word(0) == name));
        // The writer takes turns at each node: a forwarded write's reply is no faster than its replication, which hides staleness.
        let mut ages = Vec::new();
        for writer in &nodes {
            let counter = workload::counter_clients(*writer, &nodes, 2 * MS + self.rtt_ns);
            let counted = run(counter, long_ns.max(100 * MS) / self.nodes)?;
            ages.extend(counted.all().read_ages_ms());
        }
        let throughput_per_s = self.throughput(cluster, &nodes)?;
        Ok(Figures {
            read_p50_ms: reads.latency_ms(0.5),
            read_p99_ms: reads.latency_ms(0.99),
            write_p50_ms: writes.latency_ms(0.5),
            write_p99_ms: writes.latency_ms(0.99),
            stale_reads_percent: stale_percent(&ages),
            staleness_max_ms: percentile(&ages, 1.0),
            throughput_per_s,
            ..Figures::default()
        })
    }

    /// Requests per second. A simulated client stops after 100 requests, since local and remote requests can differ in
    /// latency by four orders of magnitude and no one duration suits both.
    pub(crate) fn throughput(&self, cluster: &mut dyn Cluster, nodes: &[u64]) -> Result<f64> {
        let clients = workload::mixed(nodes, CLIENTS, self.read_share);
        if self.source == Source::Measured {
            return Ok(workload::run(cluster, clients, self.load_ns())?.per_second());
        }
        let mut rounds = vec![clients];
        if let Some(mix) = self.mix {
            mix.fill(cluster)?;
            // The busiest clients visit each node in turn, so that no policy wins by where its leader happens to be.
            rounds =
                (0..nodes.len()).map(|turn| mix.clients(nodes, turn, CLIENTS, self.read_share)).collect();
        }
        let requests = 100 / rounds.len() as u64;
        let mut served = 0.0;
        let mut busy_ms = 0.0;
        for clients in rounds {
            let clients = clients.into_iter().map(|client| client.read_only(self.read_only).times(requests));
            let run = workload::run(cluster, clients.collect(), self.load_ns() + 30 * self.rtt_ns)?;
            served += run.all().ok().count();
            busy_ms += run.samples.iter().map(|sample| sample.latency_ms()).sum::<f64>();
        }
        // Little's law.
        Ok(CLIENTS as f64 * 1e3 * served / busy_ms)
    }

    fn with_fault(&self, cluster: &mut dyn Cluster, fault: Fault, figures: &mut Figures) -> Result<()> {
        let nodes: Vec<u64> = (1..=self.nodes).collect();
        let victim = choose_victim(cluster, &nodes)?;
        let others = without(&nodes, victim);
        let witness = others.first().copied().unwrap_or(victim);
        let mut clients = workload::probes(&nodes, self.deadline_ns());
        if fault == Fault::Isolation {
            for client in workload::counter_clients(witness, &[victim], self.deadline_ns() / 2) {
                clients.push(client.timeout(self.deadline_ns()).read_only(self.read_only));
            }
        }
        let mut run = fault.run(cluster, victim, clients, self.fault_ns())?;
        figures.staleness_max_ms =
            run.all().read_ages_ms().into_iter().fold(figures.staleness_max_ms, f64::max);
        run.samples.retain(|sample| sample.label == "probe");
        if witness != victim {
            admin::confirm_unreachable(cluster, witness, victim)?;
        }
        fault.repair(cluster, victim)?;
        admin::settle(cluster)?;
        // Long enough for anti-entropy to reach the replicas that are not read below.
        cluster.run_for(SECOND + 2 * self.rtt_ns)?;
        figures.acknowledged_writes += run.all().ok().0.len() as u64;
        figures.lost_writes += workload::lost_writes(cluster, &[witness, victim], &run.all())?;
        let elsewhere =
            run.counted().filter(&|sample| sample.node != victim || others.is_empty()).ok_percent();
        if fault == Fault::Crash {
            figures.crash_availability_percent = elsewhere;
        } else {
            figures.partition_majority_availability_percent = Some(elsewhere);
            figures.partition_minority_availability_percent =
                Some(run.counted().filter(&|sample| sample.node == victim).ok_percent());
        }
        Ok(())
    }
}

/// The node that takes writes for the most partitions. The catalog's leader is spared if possible, so that all policies meet the same fault.
fn choose_victim(cluster: &mut dyn Cluster, nodes: &[u64]) -> Result<u64> {
    let layout = admin::settle(cluster)?;
    let spared = cluster.catalog_leader();
    let led = |node: u64| layout.iter().filter(|partition| partition.takes_writes_at(node)).count();
    let leaders = nodes.iter().copied().filter(|node| led(*node) > 0);
    leaders
        .max_by_key(|node| (Some(*node) != spared, led(*node)))
        .ok_or_else(|| Error::new("no node takes writes"))
}

/// One policy of a comparison.
#[derive(Clone, PartialEq, Debug, Serialize)]
#[non_exhaustive]
pub struct Row {
    /// The replication and its variant.
    pub name: &'static str,
    /// As in `KEYSPACE CREATE`.
    pub replication: &'static str,
    /// As in `KEYSPACE CREATE`.
    pub partitioning: &'static str,
    /// All options of `KEYSPACE CREATE`.
    pub options: String,
    /// Where the figures come from.
    pub source: Source,
    /// The results.
    #[serde(flatten)]
    pub figures: Figures,
}

/// What `keypact lab compare --json` prints.
#[derive(Clone, PartialEq, Debug, Serialize)]
#[non_exhaustive]
pub struct Comparison {
    /// Where the figures come from.
    pub source: Source,
    /// How far simulated rates are from real ones.
    pub caveat: Option<&'static str>,
    /// The seed of a simulation.
    pub seed: Option<u64>,
    /// One for each policy.
    pub rows: Vec<Row>,
}

/// Which policies to compare. The default is all.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Selection {
    /// Only this replication.
    pub replication: Option<keypact_node::Replication>,
    /// Only this partitioning.
    pub partitioning: Option<keypact_node::Partitioning>,
}

impl Selection {
    fn rows(&self, source: Source) -> Result<Vec<Row>> {
        let mut rows = Vec::new();
        for (name, replication, rest) in REPLICATIONS {
            for partitioning in ["hash", "range", "ring"] {
                let options = format!(
                    "REPLICATION {replication} {rest} {}",
                    workload::partitioned(partitioning, PARTITIONS)
                );
                let is_selected = self.replication.is_none_or(|only| only.name() == replication)
                    && self.partitioning.is_none_or(|only| only.name() == partitioning);
                let is_possible = (replication, partitioning) != ("gossip", "range");
                if is_selected && is_possible {
                    rows.push(Row {
                        name,
                        replication,
                        partitioning,
                        options,
                        source,
                        figures: Figures::default(),
                    });
                }
            }
        }
        if rows.is_empty() {
            return Err(Error::new("gossip cannot use range partitioning; use hash or ring"));
        }
        Ok(rows)
    }
}

fn run_row(rows: &[Row], index: usize, launcher: &dyn Launcher, progress: &dyn Fn(&str)) -> Result<Row> {
    let row = &rows[index];
    let name = format!("{}, {}", row.name, row.partitioning);
    progress(&format!("[{}/{}] {name}", index + 1, rows.len()));
    let figures = Trial::standard(row.source).run(launcher, &row.options);
    let figures = figures.map_err(|error| Error::new(format!("{name}: {error}")))?;
    Ok(Row { figures, ..row.clone() })
}

impl Comparison {
    /// Compares policies in the simulator. `progress` is called as each begins.
    ///
    /// # Errors
    /// Nothing is selected, or a cluster did not start or recover.
    pub fn simulate(
        selection: &Selection,
        seed: u64,
        progress: &(dyn Fn(&str) + Sync),
    ) -> Result<Comparison> {
        let rows = selection.rows(Source::Simulated)?;
        let simulator =
            Simulator { model: Model { peer_rtt_ns: (RTT_MS * MS as f64) as u64, ..Model::default() }, seed };
        let rows = in_parallel(rows.len(), &|index| run_row(&rows, index, &simulator, progress));
        Ok(Comparison {
            source: Source::Simulated,
            caveat: Some(RATE_CAVEAT),
            seed: Some(seed),
            rows: rows.into_iter().collect::<Result<_>>()?,
        })
    }

    /// Compares policies on real processes, one at a time.
    ///
    /// # Errors
    /// As for [`Comparison::simulate`].
    pub fn measure(
        selection: &Selection,
        launcher: &dyn Launcher,
        progress: &dyn Fn(&str),
    ) -> Result<Comparison> {
        let rows = selection.rows(Source::Measured)?;
        let rows = (0..rows.len()).map(|index| run_row(&rows, index, launcher, progress));
        Ok(Comparison {
            source: Source::Measured,
            caveat: None,
            seed: None,
            rows: rows.collect::<Result<_>>()?,
        })
    }

    /// The results, formatted.
    #[must_use]
    pub fn table(&self) -> Table {
        let cells = |row: &Row| {
            let moved = row.figures.join_moved_percent.map_or("-".to_owned(), |moved| format!("{moved:.0}"));
            [vec![row.name.to_owned(), row.partitioning.to_owned()], row.figures.cells(), vec![moved]]
                .concat()
        };
        let origin = match self.seed {
            Some(seed) => format!("simulated (seed {seed}), with {RTT_MS} ms round trips between nodes"),
            None => "measured on real processes that share one machine".to_owned(),
        };
        let mut notes = Trial::standard(self.source).legend();
        notes.push("Moved: the share of stored data copied by a rebalance onto a fourth node; 25 % is an even share.".to_owned());
        notes.push(
            "Sync: ACKS 1. Async: ACKS 0 READS stale. Gossip cannot use range partitioning.".to_owned(),
        );
        Table {
            caption: format!("{NODES} nodes, {PARTITIONS} partitions. All figures are {origin}."),
            header: [&["replication", "partitioning"][..], &Figures::HEADER, &["join\nmoved %"]].concat(),
            text_columns: 2,
            rows: self.rows.iter().map(cells).collect(),
            notes,
        }
    }
}
