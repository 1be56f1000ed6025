//! Many clients of one node each wait for their replies, so that the node gathers their writes into rounds. Some of them read, pause,
//! reconnect or finish while the others wait for them.
//!
//! | property | must hold |
//! |---|---|
//! | `round-answers-all` | every call is answered soon, whatever the other clients do |
//! | `round-keeps-order` | each reply has the exact count of its client's increments |

use keypact_node::{NodeConfig, NodeOptions};
use keypact_protocol::NodeId;
use keypact_resp::Value;
use keypact_simulator::{MICROSECOND_NS, MILLISECOND_NS, Random, SECOND_NS, Swarm, Violation};

use super::Theme;
use super::availability::configure_calm;
use crate::clients::{self, Answer, Workload, require, unexpected};
use crate::cluster::swarm::stage::{Shared, Stage};
use crate::cluster::swarm::{SwarmClients, SwarmSetup, add};
use crate::node::front::ROUND_COUNTERS;

type Client<'a> = clients::Client<'a, Call>;

const PREPARATION_TIMEOUT_NS: u64 = 10 * SECOND_NS;
/// It leaves time for the slowest syncs of a healthy disk.
const TIMEOUT_NS: u64 = SECOND_NS;
const INCREMENT_SCRIPT: &str = "return(redis.call('INCR',KEYS[1]))";

pub(super) struct Rounds;

impl Theme for Rounds {
    fn prepare(&self, swarm: &mut Swarm, stage: &mut Stage, random: &mut Random) {
        swarm.nodes = random.pick(&[3, 4]);
        swarm.safety_ns = SECOND_NS;
        stage.keyspaces.truncate(3);
        stage.running_operations += 1;
    }

    fn add_clients(&self, clients: &mut SwarmClients, stage: &Shared, random: &mut Random) {
        let count = random.pick(&[10, 20, 40]);
        let writers = (0..count).map(|_| Writer { count: 0, calls_left: random.between(15, 40) }).collect();
        let crowd = Crowd {
            stage: Shared::clone(stage),
            node: NodeId(random.between(1, 3)),
            partitions: random.pick(&[1, 1, 6]),
            depth: random.pick(&[1, 1, 24]),
            script_ppm: random.pick(&[0, 0, 300_000, 1_000_000]),
            writers,
            phase: Phase::New,
        };
        add(clients, Some(crowd));
    }

    fn configure(&self, setup: &mut SwarmSetup, _: &mut Random) {
        configure_calm(setup);
        // With late jobs and entries of 16 bytes, the machine itself would need over a second for the scripts of one round.
        for disk in &mut setup.disks {
            disk.workers = disk.workers.punctual().with_whole_entries();
        }
        // A staged script holds back its pipeline, and takes at least 10 ms to apply. A server stages only writes of megabytes.
        for (options, _) in &mut setup.configs {
            let defaults =
                NodeOptions::new(NodeConfig::new(options.config.id, options.config.members.clone()));
            options.staging_above_bytes = defaults.staging_above_bytes;
            options.entry_part_bytes = defaults.entry_part_bytes;
        }
    }

    fn counters(&self) -> Vec<&'static str> {
        ROUND_COUNTERS.to_vec()
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Phase {
    New,
    Preparing,
    Writing,
}

enum Call {
    Preparation,
    Increments,
    Read,
}

struct Writer {
    /// The value of its key.
    count: i64,
    calls_left: u64,
}

struct Crowd {
    stage: Shared,
    /// All clients connect to it.
    node: NodeId,
    partitions: u32,
    /// The increments in a call.
    depth: usize,
    script_ppm: u32,
    writers: Vec<Writer>,
    phase: Phase,
}

fn key(index: usize) -> String {
    format!("turns:{index}")
}

impl Crowd {
    /// Creates the keyspace and all keys, after which their partitions have leaders.
    fn prepare(&mut self, client: &mut Client<'_>) {
        let mut commands = vec![format!("KEYSPACE CREATE turns PARTITIONS {}", self.partitions)];
        commands.extend((0..self.writers.len()).map(|index| format!("SET {} 0", key(index))));
        self.phase = Phase::Preparing;
        client.call(Call::Preparation, &commands, PREPARATION_TIMEOUT_NS);
    }

    fn calls_left(&self) -> u64 {
        self.writers.iter().map(|writer| writer.calls_left).sum()
    }

    fn check(&mut self, index: usize, call: &Call, answer: &Answer) -> Result<(), Violation> {
        let waited_ns = answer.now_ns - answer.sent_ns;
        require(waited_ns < TIMEOUT_NS, "round-answers-all", || {
            format!("a call had no reply for {} ms, without any fault", waited_ns / MILLISECOND_NS)
        })?;
        let count = &mut self.writers[index].count;
        for reply in &answer.replies {
            let expected = if matches!(call, Call::Read) {
                Value::bulk(count.to_string())
            } else {
                *count += 1;
                Value::Integer(*count)
            };
            require(*reply == expected, "round-keeps-order", || format!("{reply:?} is not {expected:?}"))?;
        }
        Ok(())
    }
}

impl Workload for Crowd {
    type Purpose = Call;

    fn clients(&self) -> usize {
        self.writers.len()
    }

    fn act(&mut self, client: &mut Client<'_>) {
        if client.node().is_none() || client.random.chance(5_000) {
            client.connect(self.node);
        }
        if self.phase == Phase::New {
            return self.prepare(client);
        }
        let key = key(client.index);
        if client.random.chance(30_000) {
            return client.call(Call::Read, &[format!("GET {key}")], TIMEOUT_NS);
        }
        let increment = if client.random.chance(self.script_ppm) {
            format!("EVAL {INCREMENT_SCRIPT} 1 {key}")
        } else {
            format!("INCR {key}")
        };
        client.call(Call::Increments, &vec![increment; self.depth], TIMEOUT_NS);
    }

    fn answered(&mut self, client: &mut Client<'_>, call: Call, answer: Answer) -> Result<(), Violation> {
        if matches!(call, Call::Preparation) {
            if let Some(error) = answer.error() {
                return Err(unexpected(error));
            }
            self.phase = Phase::Writing;
            for index in 0..self.writers.len() {
                client.wake(index, client.now_ns + MILLISECOND_NS);
            }
            return Ok(());
        }
        self.check(client.index, &call, &answer)?;
        self.writers[client.index].calls_left -= 1;
        if self.writers[client.index].calls_left > 0 {
            let longest_ns =
                if client.random.chance(10_000) { 30 * MILLISECOND_NS } else { 100 * MICROSECOND_NS };
            let pause_ns = client.random.between(1, longest_ns);
            client.wake(client.index, client.now_ns + pause_ns);
        } else if self.calls_left() == 0 {
            self.stage.borrow_mut().running_operations -= 1;
        }
        Ok(())
    }

    /// Only the first step needs a pause, because each answer wakes the clients that act next.
    fn pause_ns(&mut self, client: &mut Client<'_>) -> Option<u64> {
        (client.index == 0 && self.phase == Phase::New).then_some(MILLISECOND_NS)
    }

    fn unfinished(&self) -> Option<String> {
        let calls_left = self.calls_left();
        (calls_left > 0).then(|| format!("{calls_left} calls in rounds, in the phase {:?}", self.phase))
    }
}
