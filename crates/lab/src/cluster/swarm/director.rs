//! Creates the keyspaces before the other clients start, and lets their final checks begin once all operations have ended.
//!
//! Each keyspace is set up by the client with its index, so that they wait for their first elections together. Client 0 does the rest.

use std::collections::BTreeMap;

use keypact_protocol::NodeId;
use keypact_resp::Value;
use keypact_simulator::{Counters, MILLISECOND_NS, Random, SECOND_NS, Violation};

use super::features::Feature;
use super::stage::{Class, Keyspace, Shared};
use crate::clients::{Answer, Client, Controls, Director, Phase, Workload};
use crate::cluster::admin::{awaits_node, has_state};
use crate::cluster::history::{field, items};
use crate::cluster::regions::outages::Schedule;
use crate::exemptions::Exemption;

pub(crate) struct SwarmDirector {
    stage: Shared,
    /// The indices of the keyspaces that are not set up yet, each with its options.
    missing: BTreeMap<usize, String>,
    clients: usize,
    /// Whether faults strike during the set-up too.
    begins_with_faults: bool,
    outages_end_ns: u64,
    phase: Phase,
    /// Whether a restore was left unfinished, which blocks its keyspace until it is aborted.
    is_restoring: bool,
    last_replies: Vec<Value>,
}

impl SwarmDirector {
    pub(super) fn new(shared: &Shared, random: &mut Random) -> SwarmDirector {
        let stage = &mut *shared.borrow_mut();
        let mut missing = BTreeMap::new();
        // `default` exists from the start, and lacks only its feed.
        if stage.has(Feature::Feeds) {
            missing.insert(0, stage.feed_option().to_owned());
        }
        for at in 1..stage.keyspaces.len() {
            if !stage.keyspaces[at].is_in_default {
                missing.insert(at, stage.draw_policy(at, random));
            }
        }
        SwarmDirector {
            stage: Shared::clone(shared),
            missing,
            clients: stage.keyspaces.len(),
            begins_with_faults: random.chance(100_000),
            outages_end_ns: 0,
            phase: Phase::Waiting,
            is_restoring: false,
            last_replies: Vec::new(),
        }
    }

    pub(super) fn stage(&self) -> &Shared {
        &self.stage
    }

    /// The request for a missing keyspace, and a command that shows the result.
    fn set_up(&self, at: usize, options: &str) -> Vec<String> {
        let keyspace = &self.stage.borrow().keyspaces[at];
        let request = match (&*keyspace.name, keyspace.database) {
            ("default", _) => format!("KEYSPACE ALTER default {options}"),
            (name, 0) => format!("KEYSPACE CREATE {name} {options}"),
            (name, database) => format!("KEYSPACE CREATE {name} DATABASE {database} {options}"),
        };
        vec![request, format!("KEYSPACE INFO {}", keyspace.name)]
    }

    fn take_set_up(&mut self, at: usize, replies: &[Value], random: &mut Random) {
        // `default` is active before its `ALTER` too.
        let was_created = || at > 0 && has_state(&replies[1], "active");
        if replies[0].is_ok() || was_created() {
            self.missing.remove(&at);
        } else if matches!(&replies[0], Value::Error(error) if error.message.starts_with("SURVIVE")) {
            // The regional options rule each other out.
            self.missing.insert(at, self.stage.borrow_mut().draw_policy(at, random));
        }
    }

    fn begin_running(&mut self, client: &mut Client<'_, ()>) {
        self.phase = Phase::Running;
        client.controls.set_quiet(false);
        let stage = &mut *self.stage.borrow_mut();
        let loses_region = stage.has(Feature::Regions);
        let loses_edge = stage.has(Feature::Edges);
        let Some(geography) = &stage.geography else { return };
        let end_ns = client.now_ns + client.random.below(2 * SECOND_NS);
        let mut schedule =
            Schedule { geography, end_ns, counters: &mut stage.counters, out: client.controls };
        if loses_region {
            schedule.lose_region(client.random.between(SECOND_NS / 2, 2 * SECOND_NS), client.random);
        }
        if loses_edge {
            schedule.restart_edge_alone();
        }
        self.outages_end_ns = schedule.end_ns;
    }

    /// Ends what could not end by itself, and asks what still runs.
    fn settle(&self, now_ns: u64) -> Vec<String> {
        let stage = self.stage.borrow();
        // A change out of gossip would wait for ever for a node whose disk is corrupt.
        let has_failed_node = !stage.faults.failed_nodes(now_ns).is_empty();
        let blocked =
            stage.keyspaces.iter().filter(|each| has_failed_node && each.class != Class::Linearizable);
        let mut commands: Vec<String> =
            blocked.map(|each| format!("KEYSPACE ALTER {} CANCEL", each.name)).collect();
        if self.is_restoring {
            commands.push("BACKUP ABORT".to_owned());
        }
        commands.extend(["BACKUP INFO", "KEYSPACE MOVES"].map(str::to_owned));
        commands
    }
}

/// Whether a row of `KEYSPACE MOVES` names one of these nodes as its obstacle.
fn awaits_one_of(nodes: &[NodeId], row: &Value) -> bool {
    let obstacle =
        String::from_utf8_lossy(field(row, "obstacle").and_then(Value::as_bytes).unwrap_or_default());
    let mut named = obstacle.split([' ', ',']).filter_map(|word| word.parse().ok());
    awaits_node(row) && named.any(|id| nodes.contains(&NodeId(id)))
}

impl Workload for SwarmDirector {
    type Purpose = ();

    fn clients(&self) -> usize {
        self.clients
    }

    fn act(&mut self, client: &mut Client<'_, ()>) {
        let commands = match self.phase {
            _ if let Some(options) = self.missing.get(&client.index) => self.set_up(client.index, options),
            Phase::Waiting if self.missing.is_empty() => return self.begin_running(client),
            Phase::Waiting => return,
            _ if client.now_ns <= self.outages_end_ns || self.stage.borrow().running_operations > 0 => return,
            _ => self.settle(client.now_ns),
        };
        client.connect_anywhere(500_000);
        client.call((), &commands, self.stage.borrow().timeout_ns());
    }

    fn answered(&mut self, client: &mut Client<'_, ()>, (): (), answer: Answer) -> Result<(), Violation> {
        if self.phase == Phase::Waiting {
            self.take_set_up(client.index, &answer.replies, client.random);
        } else if let [.., info @ Value::Map(_), moves] = &answer.replies[..] {
            self.is_restoring = field(info, "restoring") != Some(&Value::Integer(0));
            let stage = self.stage.borrow();
            let failed = stage.faults.failed_nodes(client.now_ns);
            let is_blocked = |row| Exemption::BlockedMove.applies(awaits_one_of(&failed, row));
            let have_moves_ended = items(moves).is_some_and(|rows| rows.iter().all(is_blocked));
            if have_moves_ended && !self.is_restoring && !stage.keyspaces.iter().any(Keyspace::is_being_reset)
            {
                self.phase = Phase::Healed;
            }
        }
        self.last_replies = answer.replies;
        Ok(())
    }

    /// It keeps asking during the final checks, because a node that lags may have hidden an unfinished restore.
    fn pause_ns(&mut self, client: &mut Client<'_, ()>) -> Option<u64> {
        match self.phase {
            _ if client.index > 0 && !self.missing.contains_key(&client.index) => None,
            Phase::Waiting => Some(10 * MILLISECOND_NS),
            Phase::Running => client.is_healed().then_some(100 * MILLISECOND_NS),
            Phase::Healed => Some(SECOND_NS),
        }
    }

    fn heal(&mut self, _: u64) {
        self.stage.borrow_mut().have_faults_ended = true;
    }

    fn unfinished(&self) -> Option<String> {
        (self.phase != Phase::Healed).then(|| {
            let missing = &self.missing;
            let running = self.stage.borrow().running_operations;
            format!(
                "the keyspaces {missing:?}, {running} operations, or the moves in {:?}",
                self.last_replies
            )
        })
    }

    fn count(&self, counters: &mut Counters) {
        let stage = self.stage.borrow();
        counters.merge(&stage.counters);
        counters.add("reply-screened", stage.screened_replies.get());
        counters.add("ended-during-reset", stage.keyspaces.iter().any(Keyspace::is_being_reset).into());
    }
}

impl Director for SwarmDirector {
    fn prepare(&mut self, random: &mut Random, controls: &mut dyn Controls) {
        controls.set_quiet(!self.begins_with_faults);
        if let Some(geography) = &self.stage.borrow().geography {
            geography.delay_links(random, controls);
        }
    }

    fn phase(&self) -> Phase {
        self.phase
    }
}
