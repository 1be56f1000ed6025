//! Probes: loads of only reads or only writes, to which the simulator's costs are fitted.

use serde::Serialize;

use super::NODES;
use crate::comparison::CLIENTS;
use crate::testbed::history::median;
use crate::testbed::{Client, Cluster, Launcher, MS, Result, SECOND, workload};

/// What one probe measured, for each request.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
pub(super) struct Probe {
    /// The median latency.
    pub(super) latency_ns: u64,
    /// The inverse of the throughput.
    pub(super) interval_ns: u64,
    /// The sum over all nodes.
    pub(super) node_cpu_ns: u64,
    pub(super) client_cpu_ns: u64,
}

impl Probe {
    fn run(cluster: &mut dyn Cluster, clients: Vec<Client>, duration_ns: u64) -> Result<Probe> {
        let before = cluster.cpu_time()?;
        let recording = workload::run(cluster, clients, duration_ns)?;
        let after = cluster.cpu_time()?;
        let requests = recording.samples.len() as u64;
        let clients_ns = after.clients_ns - before.clients_ns;
        // Both ends of a connection make the same system calls, so one is the best estimate of the other.
        let nodes_ns =
            after.nodes_ns.zip(before.nodes_ns).map_or(clients_ns, |(after, before)| after - before);
        Ok(Probe {
            latency_ns: (recording.counted().latency_ms(0.5) * MS as f64) as u64,
            interval_ns: (SECOND as f64 / recording.per_second()) as u64,
            node_cpu_ns: nodes_ns / requests,
            client_cpu_ns: clients_ns / requests,
        })
    }

    fn median<R>(rounds: &[R], probe: fn(&R) -> Probe) -> Probe {
        let of = |figure: fn(Probe) -> u64| {
            let values: Vec<f64> = rounds.iter().map(|round| figure(probe(round)) as f64).collect();
            median(&values) as u64
        };
        Probe {
            latency_ns: of(|probe| probe.latency_ns),
            interval_ns: of(|probe| probe.interval_ns),
            node_cpu_ns: of(|probe| probe.node_cpu_ns),
            client_cpu_ns: of(|probe| probe.client_cpu_ns),
        }
    }
}

/// The probes of a single node with one partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
pub(super) struct NodeProbes {
    pub(super) many_readers: Probe,
    pub(super) one_reader: Probe,
    pub(super) one_writer: Probe,
}

impl NodeProbes {
    pub(super) fn run(launcher: &dyn Launcher, duration_ns: u64) -> Result<NodeProbes> {
        let mut cluster = super::launch_warm(launcher, 1, "REPLICATION raft", duration_ns)?;
        let mut run = |clients, read_share| {
            Probe::run(&mut *cluster, workload::mixed(&[1], clients, read_share), duration_ns)
        };
        Ok(NodeProbes {
            many_readers: run(CLIENTS, 1.0)?,
            one_reader: run(1, 1.0)?,
            one_writer: run(1, 0.0)?,
        })
    }
}

/// The probes of three nodes with the default policy.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
pub(super) struct ClusterProbes {
    /// One at each node.
    pub(super) few_writers: Probe,
    pub(super) many_writers: Probe,
}

impl ClusterProbes {
    pub(super) fn run(launcher: &dyn Launcher, duration_ns: u64) -> Result<ClusterProbes> {
        let options = super::partitioned("REPLICATION raft");
        let mut cluster = super::launch_warm(launcher, NODES.len(), &options, duration_ns)?;
        let mut run = |clients| Probe::run(&mut *cluster, workload::mixed(&NODES, clients, 0.0), duration_ns);
        Ok(ClusterProbes { few_writers: run(NODES.len())?, many_writers: run(CLIENTS)? })
    }
}

/// All measurements that the costs are fitted to.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
pub(super) struct Probes {
    pub(super) one_node: NodeProbes,
    pub(super) three_nodes: ClusterProbes,
}

impl Probes {
    /// Runs each probe for `duration_ns`.
    pub(super) fn run(launcher: &dyn Launcher, duration_ns: u64) -> Result<Probes> {
        Ok(Probes {
            one_node: NodeProbes::run(launcher, duration_ns)?,
            three_nodes: ClusterProbes::run(launcher, duration_ns)?,
        })
    }

    /// The median of each figure.
    pub(super) fn median(rounds: &[Probes]) -> Probes {
        Probes {
            one_node: NodeProbes {
                many_readers: Probe::median(rounds, |round| round.one_node.many_readers),
                one_reader: Probe::median(rounds, |round| round.one_node.one_reader),
                one_writer: Probe::median(rounds, |round| round.one_node.one_writer),
            },
            three_nodes: ClusterProbes {
                few_writers: Probe::median(rounds, |round| round.three_nodes.few_writers),
                many_writers: Probe::median(rounds, |round| round.three_nodes.many_writers),
            },
        }
    }
}
