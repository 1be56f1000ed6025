//! Runs `keypact recover` on copies of one or two directories, as if all other nodes were lost at that moment. The cluster goes on, so
//! a seed has many recoveries. During the later ones, a node is cut off and falls behind. The last one continues in [`restores`].
//!
//! | property | must hold |
//! |---|---|
//! | `recovery-keeps-writes` | an acknowledged write is kept with its deadline, unless the report warns of its loss and no survivor had it |
//! | `recovery-is-atomic` | a transaction is kept whole or not at all, apart from the manual's exceptions; a refused one is absent |
//! | `recovery-runs` | it can read the directories, accepts a single survivor, and refuses two of three |

use std::collections::BTreeSet;

use keypact_migrate::backup::recover::check_is_advisable;
use keypact_node::backup::{Salvage, Salvaged};
use keypact_node::{Node, NodeOptions};
use keypact_protocol::NodeId;
use keypact_resp::Value;
use keypact_simulator::{MILLISECOND_NS, Outage, Random, SECOND_NS, Violation};
use keypact_storage::WalOptions;

use super::outcome::{DEADLINE_MS, Outcome, Write};
use super::restores::{self, Recovered};
use super::samples::{DEFINITIONS, command};
use crate::clients::{self, Answer, Workload};
use crate::cluster::swarm::features::Feature;
use crate::cluster::swarm::followers::Archive;
use crate::cluster::swarm::stage::{Class, Shared, Site, is_uncertain, think_ns};
use crate::node::disk::WALL_START_MS;
use crate::node::driver::guards::Machines;
use crate::node::driver::read_stopped;

/// A writer's call has the index of its write.
type Client<'a> = clients::Client<'a, Option<usize>>;

pub(super) const COUNTERS: &[&str] =
    &["recovery-checked", "recovered-write-checked", "recovered-transaction-in-doubt"];

/// The other clients write.
const OPERATOR: usize = 0;
const CLIENTS: usize = 4;
const RECOVERIES: u32 = 10;
/// A node is cut off after this many of them.
const CALM_RECOVERIES: u32 = 4;
const ISOLATION_NS: u64 = 1_500 * MILLISECOND_NS;

pub(super) struct Recoveries {
    stage: Shared,
    machines: Machines,
    configs: Vec<(NodeOptions, WalOptions)>,
    /// The replies that show the [`DEFINITIONS`] so far.
    definitions: Vec<Value>,
    writes: Vec<Write>,
    /// The node that was cut off, and when.
    isolated: Option<(NodeId, u64)>,
    done: u32,
    last: Option<Recovered>,
}

fn failed(detail: String) -> Violation {
    Violation::new("recovery-runs", detail)
}

impl Recoveries {
    pub(super) fn new(
        stage: Shared,
        machines: Machines,
        configs: Vec<(NodeOptions, WalOptions)>,
    ) -> Recoveries {
        stage.borrow_mut().running_operations += 1;
        Recoveries {
            stage,
            machines,
            configs,
            definitions: Vec::new(),
            writes: Vec::new(),
            isolated: None,
            done: 0,
            last: None,
        }
    }

    fn write(&mut self, client: &mut Client<'_>) {
        let stage = self.stage.borrow();
        let number = self.writes.len();
        let first = stage.site(client.random.index(stage.keyspaces.len()));
        let keyspace = stage.keyspace(first);
        let mut sites = vec![first];
        if keyspace.class == Class::Linearizable && keyspace.database == 0 && client.random.chance(700_000) {
            sites.push(stage.site(client.random.index(3)));
        }
        let mut keys = Vec::new();
        for (share, site) in sites.into_iter().enumerate() {
            let position = client.random.below(4);
            keys.push((site, stage.stem(site, position, &format!("kept{number}-{share}"))));
        }
        let mut commands: Vec<_> =
            keys.iter().map(|(_, key)| format!("SET {key} x PXAT {DEADLINE_MS}")).collect();
        if keys.len() > 1 {
            commands.insert(0, "MULTI".to_owned());
            commands.push("EXEC".to_owned());
        }
        self.writes.push(Write { keys, sent_ns: client.now_ns, acknowledged_ns: None, is_refused: false });
        // Each side of the network partition keeps a writer.
        if client.node().is_none() {
            client.connect(NodeId(client.index as u64));
        }
        stage.call(client, keyspace.database, Some(number), &commands, 0);
    }

    fn draw_survivors(&self, random: &mut Random) -> Vec<NodeId> {
        let mut survivors: Vec<NodeId> = self.machines.lock().keys().copied().collect();
        random.shuffle(&mut survivors);
        if let Some((behind, _)) = self.isolated
            && random.chance(500_000)
        {
            // The node that is behind comes first, and so survives.
            survivors.sort_by_key(|id| *id != behind);
        }
        survivors.truncate(random.pick(&[1, 2, 2]));
        random.shuffle(&mut survivors);
        survivors
    }

    /// Also returns the keys that a survivor has in a checkpoint.
    fn salvage(
        &self,
        survivors: &[NodeId],
        client: &mut Client<'_>,
    ) -> Result<(Salvaged, BTreeSet<String>), String> {
        let mut salvage = Salvage::default();
        let mut checkpointed = BTreeSet::new();
        for id in survivors {
            let mut files = self.machines.with(*id, |machine| machine.files.fork());
            files.crash(|bound| client.random.below(bound));
            let (options, wal) = self.configs[id.0 as usize - 1].clone();
            let node = read_stopped(options, wal, files, client.random.bits())?;
            for (_, key) in self.writes.iter().flat_map(|write| &write.keys) {
                let exists = clients::parse_command(&format!("EXISTS {key}"));
                if node.partitions().any(|(_, partition)| partition.read(0, &exists) == Value::Integer(1)) {
                    checkpointed.insert(key.clone());
                }
            }
            salvage.add(node);
        }
        let salvaged = salvage.finish(WALL_START_MS + client.now_ns / MILLISECOND_NS)?;
        Ok((salvaged, checkpointed))
    }

    fn recover(&mut self, survivors: &[NodeId], client: &mut Client<'_>) -> Result<(), Violation> {
        let stage = &mut *self.stage.borrow_mut();
        let (salvaged, checkpointed) = self.salvage(survivors, client).map_err(failed)?;
        match (check_is_advisable(&salvaged, false), survivors.len(), stage.nodes) {
            (Err(refusal), 1, _) => return Err(failed(refusal.text)),
            (Ok(()), 2, 3) if self.isolated.is_none() && !stage.has(Feature::Alter) => {
                return Err(failed("a majority needs no --force".to_owned()));
            }
            _ => {}
        }
        stage.counters.add("recovered-transaction-in-doubt", salvaged.transactions.len() as u64);
        let calm_until_ns = self.isolated.map_or(client.now_ns, |(_, since_ns)| since_ns);
        let cut_off = self.isolated.map(|(node, _)| node);
        let outcome = Outcome::new(&salvaged, checkpointed, calm_until_ns, cut_off, &self.writes, stage);
        let archive = Archive::of_survivors(salvaged).map_err(|failure| failed(failure.text))?;
        outcome.check(&archive.snapshot()?)?;
        stage.counters.add("recovered-write-checked", self.writes.len() as u64);
        stage.counters.add("recovery-checked", 1);
        stage.counters.add(clients::HISTORY_CHECKED, 1);
        self.last = Some(Recovered { archive, nodes: survivors.len(), random: client.random.fork() });
        Ok(())
    }

    fn operate(&mut self, client: &mut Client<'_>) {
        if let Some((write, read)) = DEFINITIONS.get(self.definitions.len()) {
            client.connect_anywhere(0);
            return client.call_in(0, None, vec![command(write), command(read)], 5 * SECOND_NS);
        }
        let survivors = self.draw_survivors(client.random);
        if let Err(Violation { property, detail }) = self.recover(&survivors, client) {
            let detail = format!("a recovery from {survivors:?}, with the cut {:?}: {detail}", self.isolated);
            client.report(Violation::new(property, detail));
        }
        self.done += 1;
        if self.done == CALM_RECOVERIES {
            client.controls.outage_at(client.now_ns, Outage::CutOff, vec![survivors[0]], ISOLATION_NS);
            self.isolated = Some((survivors[0], client.now_ns));
        }
        if self.done == RECOVERIES {
            self.stage.borrow_mut().running_operations -= 1;
        }
    }
}

impl Workload for Recoveries {
    type Purpose = Option<usize>;

    fn clients(&self) -> usize {
        CLIENTS
    }

    fn act(&mut self, client: &mut Client<'_>) {
        if client.index == OPERATOR { self.operate(client) } else { self.write(client) }
    }

    fn answered(
        &mut self,
        _: &mut Client<'_>,
        number: Option<usize>,
        mut answer: Answer,
    ) -> Result<(), Violation> {
        let Some(number) = number else {
            self.definitions.push(answer.last().clone());
            return match answer.error() {
                Some(error) => Err(clients::unexpected(error)),
                None => Ok(()),
            };
        };
        let write = &mut self.writes[number];
        let sites: Vec<Site> = write.keys.iter().map(|(site, _)| *site).collect();
        let has_succeeded = self.stage.borrow().screen(&sites, &mut answer)?;
        if has_succeeded {
            write.acknowledged_ns = Some(answer.now_ns);
        } else {
            write.is_refused = !answer.replies.iter().any(is_uncertain);
        }
        Ok(())
    }

    fn pause_ns(&mut self, client: &mut Client<'_>) -> Option<u64> {
        match client.index {
            _ if self.done == RECOVERIES => None,
            OPERATOR if self.definitions.len() < DEFINITIONS.len() => Some(0),
            OPERATOR => Some(client.random.between(150 * MILLISECOND_NS, 400 * MILLISECOND_NS)),
            _ => think_ns(client, 50),
        }
    }

    fn unfinished(&self) -> Option<String> {
        (self.done < RECOVERIES).then(|| "the recoveries".to_owned())
    }

    fn judge(&self, _: &[&Node]) -> Result<(), Violation> {
        let Some(last) = &self.last else { return Ok(()) };
        restores::run(last, &self.definitions, &mut self.stage.borrow_mut().counters)
    }
}
