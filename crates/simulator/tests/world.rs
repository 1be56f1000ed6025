//! Tests on a toy protocol that seeds find bugs, that runs are reproducible, and that every fault is
//! injected.

use std::ops::ControlFlow;

use crate::primary::{Bug, Config, Primary};
use keypact_protocol::NodeId;
use keypact_simulator::internal::SharedHost;
use keypact_simulator::{
    Agreement, FaultKind, FaultSet, Kv, KvClients, Limits, MILLISECOND_NS, ProcessConfig, ProtocolProcess,
    Random, RecordDisk, Report, SECOND_NS, Scenario, Setup, Swarm, Workload, World, run_seed, run_seeds,
};

struct Toy {
    bug: Bug,
    wire: Option<bool>,
    faults: FaultSet,
}

impl Toy {
    fn with(bug: Bug) -> Toy {
        Toy { bug, wire: None, faults: FaultSet::ALL }
    }
}

impl Scenario for Toy {
    type Process = ProtocolProcess<Primary, Kv>;
    type Clients = KvClients;
    type Observer = Agreement;

    fn name(&self) -> &'static str {
        "toy"
    }

    fn setup(&self, random: &mut Random) -> Setup<Self::Process, KvClients, Agreement> {
        let limits =
            Limits { safety_ns: (SECOND_NS, 4 * SECOND_NS), faults: self.faults, ..Limits::default() };
        let mut swarm = Swarm::draw(&limits, random);
        swarm.wire = self.wire.unwrap_or(swarm.wire);
        let configs = (1..=swarm.nodes as u64)
            .map(|id| ProcessConfig {
                protocol: Config {
                    id: NodeId(id),
                    nodes: swarm.nodes as u64,
                    bug: self.bug,
                    checkpoint_every: 20,
                },
                pending_limit: 64,
            })
            .collect();
        let disks = (0..swarm.nodes).map(|_| RecordDisk::default()).collect();
        let clients = KvClients::new(Workload::draw(random));
        Setup { swarm, configs, disks, clients, observer: Agreement::default() }
    }
}

fn run(toy: &Toy, seeds: u64) -> Report {
    run_seeds(toy, 1, seeds, 1, |_| ControlFlow::Continue(()))
}

/// Runs up to `limit` seeds, and returns the property of the first violation.
fn hunt(toy: &Toy, limit: u64) -> Option<&'static str> {
    let report = run_seeds(toy, 1, limit, 1, |report| {
        if report.failures.is_empty() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    });
    report.failures.first().map(|failure| failure.violation.property)
}

#[test]
fn a_correct_protocol_passes_and_every_fault_is_injected() {
    let report = run(&Toy::with(Bug::None), 200);
    assert_eq!(report.failures, [], "{report:#?}");
    // The toy's `RecordDisk` does not model disk damage.
    let others = [FaultKind::BitRot, FaultKind::MisdirectedWrite, FaultKind::DiskFull, FaultKind::DiskLost];
    for (kind, count) in report.faults.iter().filter(|(kind, _)| !others.contains(kind)) {
        assert!(count > 0, "{} was never injected", kind.name());
    }
    let reached = [
        "batch-of-several",
        "checkpoint-written",
        "snapshot-chunk-read",
        "snapshot-installed",
        "fail-stop",
        "request-redirected",
        "read-waited",
    ];
    assert_eq!(report.never(&reached), [""; 0]);
    assert!(report.operations.ok > 1_000 && report.operations.unknown > 0, "{:?}", report.operations);
}

#[test]
fn a_lost_acknowledged_write_is_found() {
    let property = hunt(&Toy::with(Bug::AcknowledgesAtOnce), 200);
    assert!(
        matches!(property, Some("acknowledged-is-kept" | "state-machine-safety" | "linearizable")),
        "{property:?}"
    );
}

#[test]
fn a_command_applied_twice_is_found() {
    let property = hunt(&Toy::with(Bug::TakesDuplicates), 200);
    assert_eq!(property, Some("state-machine-safety"));
}

#[test]
fn a_cluster_that_stalls_fails_the_liveness_phase() {
    let property = hunt(&Toy::with(Bug::NeverResends), 200);
    assert!(matches!(property, Some("liveness" | "convergence")), "{property:?}");
}

#[test]
fn a_panic_is_a_violation_that_names_the_node_and_location() {
    let report = run(&Toy::with(Bug::Panics), 20);
    let failure = &report.failures.first().expect("20 commands are soon reached").violation;
    assert_eq!(failure.property, "no-panic");
    assert!(failure.detail.starts_with("n1: planted panic, "), "{}", failure.detail);
    assert!(failure.detail.contains("primary/mod.rs:"), "{}", failure.detail);
}

#[test]
fn trace_hashes_are_reproducible_and_differ_between_seeds() {
    let toy = Toy::with(Bug::None);
    let (first, again) = (run(&toy, 30), run(&toy, 30));
    assert_eq!(first, again);
    let hashes: std::collections::BTreeSet<u64> =
        (1..=30).map(|seed| run_seed(&toy, seed, None).trace_hash).collect();
    assert_eq!(hashes.len(), 30);
}

#[test]
fn the_number_of_threads_changes_nothing() {
    let toy = Toy::with(Bug::None);
    let two = run_seeds(&toy, 1, 30, 2, |_| ControlFlow::Continue(()));
    assert_eq!(two, run(&toy, 30));
}

#[test]
fn messages_through_the_wire_have_the_same_effect() {
    let typed = run(&Toy { wire: Some(false), ..Toy::with(Bug::None) }, 30);
    let encoded = run(&Toy { wire: Some(true), ..Toy::with(Bug::None) }, 30);
    assert_eq!(typed, encoded);
}

#[test]
fn a_correct_protocol_passes_on_a_shared_host_and_repeats_its_trace() {
    let trace_hash = |seed| {
        let mut host = SharedHost::with_cores(1 + seed as usize % 2);
        host.client_ns = 20_000;
        host.sync_cpu_ns = 50_000;
        let mut world = World::new(Toy::with(Bug::None).setup(&mut Random::new(seed)), seed);
        world.share_host(host);
        assert_eq!(world.run(), Ok(()), "seed {seed}");
        world.trace_hash()
    };
    for seed in 1..=20 {
        assert_eq!(trace_hash(seed), trace_hash(seed));
    }
}

/// Saturates a host for a second, and returns how many cores its processes and clients kept busy.
fn busy_cores(cores: usize) -> f64 {
    let mut setup = Toy::with(Bug::None).setup(&mut Random::new(1));
    setup.swarm = Swarm { step_ns: MILLISECOND_NS, ..Swarm::calm(setup.swarm.nodes) };
    let workload = Workload {
        clients: 16,
        operations: u32::MAX,
        think_max_ns: 0,
        timeout_ns: SECOND_NS,
        ..setup.clients.workload().clone()
    };
    setup.clients = KvClients::new(workload);
    let mut host = SharedHost::with_cores(cores);
    host.client_ns = 5 * MILLISECOND_NS;
    let mut world = World::new(setup, 1);
    world.share_host(host);
    world.begin().expect("the world starts");
    world.run_until(SECOND_NS).expect("the run has no violation");
    let work = (1..=world.swarm().nodes as u64).map(|node| world.work(NodeId(node)));
    let busy_ns: u64 = work.map(|work| work.busy_ns + work.replies * host.client_ns).sum();
    busy_ns as f64 / SECOND_NS as f64
}

#[test]
fn processes_and_clients_together_use_all_cores_and_no_more() {
    for cores in [1, 2] {
        // The count includes the replies that still wait for a core, which take up to 80 ms.
        let busy = busy_cores(cores);
        assert!((busy - cores as f64).abs() < 0.1 * cores as f64, "{busy} of {cores} cores");
    }
}

/// Prints one seed: `SEED=7 cargo test -p keypact-simulator --test integration -- --ignored --nocapture one_seed`.
#[test]
#[ignore = "prints"]
fn one_seed() {
    let seed = std::env::var("SEED").expect("SEED is set").parse().expect("SEED is a number");
    let report = run_seed(&Toy::with(Bug::None), seed, Some(Box::new(|line| println!("{line}"))));
    println!("{report:#?}");
}
