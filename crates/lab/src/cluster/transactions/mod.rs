//! Scenario `transactions`: whole nodes commit across partitions and keyspaces, which are altered, moved, split and dropped under faults.
//! See [`workload`] for what is checked.

mod clients;
pub(super) mod workload;

use keypact_simulator::{FaultSet, Judged, MILLISECOND_NS, Random, Scenario, Setup, Violation, World};

pub(super) use self::clients::{Pace, TransactionWorkload};
use super::keyspace::{Keyspace, Replication};
use super::{Admin, ClusterProcess, ClusterWatch, DAMAGE, assemble, draw_faults};
use crate::clients::Driver;
use crate::node::workers::WorkerModel;

type TransactionClients = Driver<TransactionWorkload>;

const SOMETIMES: [&str; 26] = [
    "job-completed",
    "crash-during-job",
    "leader-change-during-job",
    "list-committed",
    "transfer-committed",
    "watch-committed",
    "watch-aborted",
    "total-checked",
    "token-repeated",
    "token-resolved-doubt",
    "listed-in-doubt",
    "keyspace-dropped",
    "move-accepted",
    "split",
    "switch-for-alter",
    "switch-for-split",
    "switch-for-merge",
    "switch-for-adopt",
    "switch-for-keep",
    "change-cancelled",
    "fence-lifted",
    "copy-restarted",
    "crash-during-fence",
    "manual-failover",
    "snapshot-installed",
    "lost-disk-rebuilt",
];

#[derive(Clone, Copy, Debug)]
pub(crate) struct TransactionsScenario;

pub(super) fn draw_keyspaces(
    replications: &[Replication],
    loses_disks: bool,
    random: &mut Random,
) -> Vec<Keyspace> {
    let mut keyspaces = vec![Keyspace::initial()];
    for number in 1..=workload::SCRATCH {
        keyspaces.push(Keyspace::draw(number, random.pick(replications), None, loses_disks, random));
    }
    keyspaces
}

impl Scenario for TransactionsScenario {
    type Process = ClusterProcess;
    type Clients = TransactionClients;
    type Observer = ClusterWatch;

    fn name(&self) -> &'static str {
        "transactions"
    }

    fn setup(&self, random: &mut Random) -> Setup<ClusterProcess, TransactionClients, ClusterWatch> {
        let (swarm, mut replications) = draw_faults(random);
        replications.retain(|replication| replication.is_linearizable());
        if replications.is_empty() {
            replications = Replication::LINEARIZABLE.to_vec();
        }
        let loses_disks = swarm.faults.and(DAMAGE) != FaultSet::NONE;
        let keyspaces = draw_keyspaces(&replications, loses_disks, random);
        let nodes = swarm.nodes as u64;
        let relocation_ppm = super::draw_relocation_ppm(random);
        let admin = Admin { nodes, replications, loses_disks, relocation_ppm, ..Admin::default() };
        // A transaction, a rival for its locks and a job then often meet at one partition.
        let is_crowded = random.chance(333_333);
        let pace = Pace {
            is_in_step: is_crowded,
            clients: random.between(3, 7) as u32,
            think_max_ns: random.pick(&[30, 100, 300]) * MILLISECOND_NS,
            admin_max_ns: random.pick(&[200, 1_000]) * MILLISECOND_NS,
        };
        let checkpoint_after_bytes = random.pick(&[4_000, 40_000]);
        let quiesce_after_ms = random.pick(&[100, 1_000]);
        let memory_budget_bytes = super::draw_memory_budget(random);
        let mut setup = assemble(swarm, Driver::new(TransactionWorkload::new(pace, admin, keyspaces)));
        super::draw_upgrade(&mut setup.disks, random);
        let workers = WorkerModel::draw(&setup.swarm, random);
        if is_crowded { workers.with_slow_jobs() } else { workers }.install(&mut setup.disks);
        super::draw_relocations(&mut setup, random);
        for (options, _) in &mut setup.configs {
            options.config.hold_ms = 800;
            options.config.forward_timeout_ms = 1_000;
            options.config.checkpoint_after_bytes = checkpoint_after_bytes;
            options.memory_budget_bytes = memory_budget_bytes;
            options.quiesce_after_ms = quiesce_after_ms;
            options.command_timeout_ms = 4_000;
        }
        setup
    }

    /// The clients have judged the history by now.
    fn judge(
        &self,
        world: &World<ClusterProcess, TransactionClients, ClusterWatch>,
    ) -> Result<Judged, Violation> {
        Ok(crate::clients::judged(world.counters()))
    }

    fn sometimes(&self) -> &'static [&'static str] {
        &SOMETIMES
    }
}
