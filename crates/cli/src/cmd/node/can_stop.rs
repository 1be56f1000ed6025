//! `keypact node can-stop`: whether every partition stays available without a node or a host.

use std::thread;
use std::time::{Duration, Instant};

use clap::Args;
use keypact_node::internal::health::Obstacle;
use serde_json::json;

use super::subject::{Name, Subject};
use super::{Target, deadline};
use crate::failure::Failure;
use crate::health::{self, Answers};
use crate::input::duration;
use crate::output::{counted, note, say, say_json};
use crate::probe::{Asking, indirect_members};

pub(super) const AFTER: &str = "\
Examples:
  keypact node can-stop 2
  keypact node can-stop 2 --wait 600 && ssh db2 systemctl restart keypact
  keypact node can-stop --host db2 --json     the node at that address
  keypact node can-stop db2                   all nodes of that host together

A node can stop if the catalog and each of its partitions keep a quorum of replicas that are running, current, connected and have disk space. \
The answer reserves nothing, so stop one node or host at a time.
Exit codes: 0 it can stop; 1 it cannot; 2 no node answers, or the cluster has no such node or host.";

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);
/// Further reasons are only counted, except in JSON.
const REASONS_SHOWN: usize = 10;
const UNCHECKED: &str = "cannot be checked";

#[derive(Args)]
pub(super) struct CanStop {
    #[command(flatten)]
    target: Target,
    /// The node's id, or the name of a host for all of its nodes [default: the node at --host and --port]
    node: Option<Name>,
    /// Check for all nodes on the node's host together
    #[arg(long)]
    whole_host: bool,
    /// Wait up to this long for the answer to become yes
    #[arg(long, default_value_t = 0, value_name = "DURATION", value_parser = duration::seconds)]
    wait: u64,
    /// Accept an outage of partitions that tolerate no failure even when healthy, such as those with REPLICAS 1
    #[arg(long)]
    allow_unreplicated: bool,
}

/// Rewords the obstacles that would be gone if the nodes that run, but gave no observation, were known to be current.
fn explain_unobserved(obstacles: &mut [Obstacle], asking: &Asking, answers: &Answers, nodes: &[u64]) {
    let mut unobserved = indirect_members(answers);
    unobserved.retain(|row| row.relay_error.is_some());
    let Some(why) = unobserved.first().and_then(|row| row.relay_error.as_ref()) else { return };
    let names = health::name_nodes(unobserved.iter());
    let certain = health::snapshot(asking, answers).obstacles_to_stopping(nodes);
    for obstacle in obstacles {
        let Obstacle { keyspace, partition, .. } = &*obstacle;
        let same = certain.iter().find(|it| it.keyspace == *keyspace && it.partition == *partition);
        let name = obstacle.message.split(' ').next().unwrap_or(keyspace);
        obstacle.message = match same {
            Some(same) => same.message.clone(),
            None => format!(
                "{name} {UNCHECKED}: {names} cannot be reached from here for a fresh observation ({why}); \
                 run this where the nodes' client ports can be reached"
            ),
        };
    }
}

impl CanStop {
    pub(super) fn run(self) -> Result<(), Failure> {
        let name = self.node.clone().map_or_else(|| self.target.named_node().map(Name::Node), Ok)?;
        let subject = Subject::find(&self.target, name, self.whole_host)
            .map_err(|failure| Failure::cannot(failure.text))?
            .map_err(Failure::cannot)?;
        let obstacles = self.wait_for(subject.nodes())?;
        if self.target.json {
            let can_stop = obstacles.is_empty();
            say_json(&match &subject {
                Subject::Node(node) => json!({ "node": node, "can_stop": can_stop, "reasons": obstacles }),
                Subject::Host(host) => {
                    json!({ "host": host.name, "nodes": host.nodes, "can_stop": can_stop, "reasons": obstacles })
                }
            })?;
        } else if obstacles.is_empty() {
            say(format!("{subject} can stop"));
        } else {
            obstacles.iter().take(REASONS_SHOWN).for_each(|obstacle| say(&obstacle.message));
            if obstacles.len() > REASONS_SHOWN {
                say(format!("and {} more; --json lists all", obstacles.len() - REASONS_SHOWN));
            }
        }
        let count = match obstacles.len() {
            0 => return Ok(()),
            count => counted(count, "partition"),
        };
        if obstacles.iter().all(|obstacle| obstacle.message.contains(UNCHECKED)) {
            return Err(Failure::wrong(format!("{subject} must not stop yet: {count} {UNCHECKED}")));
        }
        let hint = match obstacles.iter().all(|obstacle| obstacle.permanent) {
            true => "; --allow-unreplicated accepts that",
            false => "",
        };
        Err(Failure::wrong(format!("{subject} cannot stop: {count} would be unavailable{hint}")))
    }

    /// The obstacles at the deadline, or as soon as waiting would remove none of them.
    fn wait_for(&self, nodes: &[u64]) -> Result<Vec<Obstacle>, Failure> {
        let (until, mut next_note) = (deadline(self.wait), Instant::now());
        loop {
            let (asking, answers) = self.target.observe().map_err(|failure| Failure::cannot(failure.text))?;
            let snapshot = health::observed_snapshot(&asking, &answers);
            for node in nodes.iter().filter(|node| !snapshot.layout().nodes.contains(node)) {
                if self.target.view()?.gateway(*node).is_none() {
                    return Err(Failure::cannot(format!(
                        "node {node} is not a member; see `keypact node list`"
                    )));
                }
            }
            let mut obstacles = snapshot.obstacles_to_stopping(nodes);
            explain_unobserved(&mut obstacles, &asking, &answers, nodes);
            obstacles.retain(|obstacle| !(obstacle.permanent && self.allow_unreplicated));
            let awaited = obstacles.iter().find(|obstacle| !obstacle.permanent);
            let Some(awaited) = awaited.filter(|_| Instant::now() < until) else { return Ok(obstacles) };
            if Instant::now() >= next_note {
                note(format!("  waiting: {}", awaited.message));
                next_note = Instant::now() + PROGRESS_INTERVAL;
            }
            thread::sleep(POLL_INTERVAL);
        }
    }
}
