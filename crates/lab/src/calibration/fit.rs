//! Fits the simulator's costs to the probes. Each cost follows from one figure, and applies to every policy.

use super::probes::{ClusterProbes, NodeProbes, Probe, Probes};
use super::{NODES, SIMULATED_NS};
use crate::testbed::{Host, Model, Result, Simulator};

/// No fitted cost is lower, although noise can make the difference of two measurements negative.
const COST_MIN_NS: u64 = 1_000;
/// How often the costs of a cluster are corrected.
const CORRECTIONS: usize = 4;
/// About how many turns of the event loop a replicated write waits for. This only sizes the corrections, and does not change the cost
/// that they approach.
const TURNS_PER_WRITE: i64 = 10;

/// Returns the costs with which a simulated host of this many cores reproduces the probes.
pub(super) fn fit(probes: &Probes, cores: usize) -> Result<Model> {
    let mut costs = Costs::of_one_node(&probes.one_node, cores);
    // A client needs more time when it shares the processor's caches with several nodes.
    costs.host.client_ns = probes.three_nodes.many_writers.client_cpu_ns;
    for _ in 0..CORRECTIONS {
        let simulator = Simulator { model: costs.model(), seed: 1 };
        let simulated = ClusterProbes::run(&simulator, SIMULATED_NS)?;
        costs.correct(&probes.three_nodes, &simulated);
    }
    Ok(costs.model())
}

/// The parameters of the fit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Costs {
    request_ns: u64,
    sync_ns: u64,
    rtt_ns: u64,
    host: Host,
}

impl Costs {
    /// Each cost is what one figure has beyond the costs before it.
    fn of_one_node(probes: &NodeProbes, cores: usize) -> Costs {
        let beyond = |measured_ns: u64, known_ns| measured_ns.saturating_sub(known_ns).max(COST_MIN_NS);

        // Many requests share each turn of the event loop, whereas a single one pays for a whole turn.
        let client_ns = probes.many_readers.client_cpu_ns;
        let request_ns = probes.many_readers.node_cpu_ns;
        let step_ns = beyond(probes.one_reader.node_cpu_ns, request_ns);
        let read_cpu_ns = request_ns + step_ns;
        let rtt_ns = beyond(probes.one_reader.latency_ns, client_ns + read_cpu_ns);

        // A write takes a second turn after its sync.
        let write_cpu_ns = read_cpu_ns + step_ns;
        let sync_cpu_ns = beyond(probes.one_writer.node_cpu_ns, write_cpu_ns);
        let sync_ns = beyond(probes.one_writer.latency_ns, client_ns + rtt_ns + write_cpu_ns + sync_cpu_ns);

        let host = Host { cores, client_ns, step_ns, record_ns: COST_MIN_NS, sync_cpu_ns };
        Costs { request_ns, sync_ns, rtt_ns, host }
    }

    /// Moves two costs toward the measurements of a cluster. A single node does not show them: it has the processor's caches to
    /// itself, and seldom waits for the scheduler. They have no closed form, since they change the sizes of batches.
    fn correct(&mut self, measured: &ClusterProbes, simulated: &ClusterProbes) {
        let nodes = NODES.len() as i64;
        let corrected = |cost_ns: u64, change_ns, probe: Probe| {
            // Where the disk limits the rate, a cost could otherwise exceed the CPU time that the nodes used.
            let limit_ns = probe.node_cpu_ns / NODES.len() as u64;
            cost_ns.saturating_add_signed(change_ns).min(limit_ns).max(COST_MIN_NS)
        };
        let missing_ns = |measured: Probe, simulated: Probe| {
            measured.interval_ns.cast_signed() - simulated.interval_ns.cast_signed()
        };

        // With one writer at each node, a write lasts for as many intervals as there are nodes.
        let write_ns = missing_ns(measured.few_writers, simulated.few_writers) * nodes;
        self.host.step_ns = corrected(self.host.step_ns, write_ns / TURNS_PER_WRITE, measured.few_writers);

        // Every node logs each write, and the cores divide that work.
        let busy_cores = nodes.min(self.host.cores as i64);
        let cpu_ns = missing_ns(measured.many_writers, simulated.many_writers) * busy_cores;
        self.host.record_ns = corrected(self.host.record_ns, cpu_ns / nodes, measured.many_writers);
    }

    fn model(self) -> Model {
        Model {
            request_ns: self.request_ns,
            sync_ns: self.sync_ns,
            client_rtt_ns: self.rtt_ns,
            peer_rtt_ns: self.rtt_ns,
            host: Some(self.host),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testbed::MS;

    const KNOWN: Costs = Costs {
        request_ns: 30_000,
        sync_ns: 300_000,
        rtt_ns: 50_000,
        host: Host { cores: 2, client_ns: 20_000, step_ns: 40_000, record_ns: 1_000, sync_cpu_ns: 100_000 },
    };

    #[test]
    fn the_probes_of_a_simulated_node_reveal_its_costs() {
        let probes = NodeProbes::run(&Simulator { model: KNOWN.model(), seed: 1 }, 200 * MS).unwrap();
        let found = Costs::of_one_node(&probes, 2);
        let all = |costs: Costs| {
            let Costs { request_ns, sync_ns, rtt_ns, host } = costs;
            [request_ns, sync_ns, rtt_ns, host.client_ns, host.step_ns, host.sync_cpu_ns]
        };
        for (found_ns, known_ns) in all(found).into_iter().zip(all(KNOWN)) {
            assert!(found_ns.abs_diff(known_ns) < known_ns / 5, "{found:?} from {probes:?}");
        }
    }

    fn cluster(few_interval_ns: u64, many_interval_ns: u64) -> ClusterProbes {
        let probe =
            |interval_ns| Probe { latency_ns: 0, interval_ns, node_cpu_ns: 240_000, client_cpu_ns: 0 };
        ClusterProbes { few_writers: probe(few_interval_ns), many_writers: probe(many_interval_ns) }
    }

    #[test]
    fn each_rate_of_a_cluster_corrects_its_own_cost_within_limits() {
        let simulated = cluster(300_000, 60_000);
        for (measured, step_and_record_ns) in [
            (simulated, [40_000, 1_000]),
            (cluster(330_000, 60_000), [49_000, 1_000]),
            (cluster(300_000, 75_000), [40_000, 11_000]),
            (cluster(100_000, 30_000), [COST_MIN_NS, COST_MIN_NS]),
            (cluster(5_000_000, 5_000_000), [80_000, 80_000]),
        ] {
            let mut costs = KNOWN;
            costs.correct(&measured, &simulated);
            assert_eq!([costs.host.step_ns, costs.host.record_ns], step_and_record_ns);
        }
    }
}
