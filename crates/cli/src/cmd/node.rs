//! `keypact node`: lists and changes the members of a running cluster.

use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use keypact_node::internal::health::Quorum;

use super::keyspace::render::items;
use super::rebalance::MoveArgs;
use crate::failure::Failure;
use crate::input::duration;
use crate::output::{say, say_json};
use add::Add;
use can_stop::CanStop;
use subject::{Name, Subject};
pub(super) use target::{Target, is_uncertain};
use view::{GROUPS, View};

mod add;
mod can_stop;
mod subject;
mod target;
#[cfg(test)]
mod tests;
mod view;

const AFTER: &str = "\
Examples:
  keypact node list
  keypact node token                         for `keypact serve --join`
  keypact node add --dir keypact-data        creates DIR/node-4, which `keypact up` starts
  keypact node transfer 2                    makes node 2 the leader
  keypact node can-stop 2 --wait 600         succeeds once the others can do without it
  keypact node drain 4                       moves its replicas to other nodes
  keypact node remove 4

A change can be repeated: it continues, or reports that it is done. To repeat `add`, name the node with --at or --id.
Exit codes: 0 done; 1 refused, nothing has changed; 2 failed or timed out, and the outcome may be unknown: see `keypact node list`.";

const ADD_AFTER: &str = "\
Examples:
  keypact node add                           in ./keypact-data, on the next free port
  keypact node add --dir cluster --at db4:7001
  keypact node add --id 3                    node 3 again, after it was removed

The new directory gets the cluster's secret and settings from a node in DIR. `keypact up` starts the node, which votes once it has caught up.
On another host, `keypact serve --join` is simpler: it needs neither this command nor a copied directory.";

const REMOVE_AFTER: &str = "\
Examples:
  keypact node remove 3
  keypact node remove 2 --endpoints db1:7001,db3:7001 --json

Drain a running node first. The replicas of a node that is down are rebuilt elsewhere. A majority of the remaining nodes must be running. \
The node's data directory can never rejoin the cluster.";

const DRAIN_AFTER: &str = "\
Examples:
  keypact node drain 3 --dry-run
  keypact node drain 3 && keypact node remove 3
  keypact node drain 3 --cancel && keypact rebalance
  keypact node drain db3                     all nodes of that host

A drained node still answers clients and votes in the catalog unless another node can take its place. The moves continue if this command \
is interrupted; run it again to see the progress. It gives up with exit code 2 when no node has answered for 30 s.";

const TRANSFER_AFTER: &str = "\
Examples:
  keypact node transfer 2
  keypact node transfer 1 --json

This covers the catalog and `default`, as far as the node votes in them; for other keyspaces use `keypact keyspace failover`. Writes pause briefly, and none is lost.";

const TOKEN_AFTER: &str = "\
Example:
  keypact node token --host db1 > token

Anyone with the token can join the cluster and read all data. To change it, set `join_token` on every node.";

/// However short `--timeout` is, the catalog gets this long to take a change.
const COMMIT_SECONDS: u64 = 10;

/// List, add, drain and remove nodes, and transfer leadership
#[derive(Args)]
#[command(after_help = AFTER)]
pub(crate) struct Node {
    #[command(subcommand)]
    action: Action,
}

#[derive(Subcommand)]
enum Action {
    /// List the nodes and their roles in the catalog and `default`
    #[command(after_help = "Examples:\n  keypact node list\n  keypact node list --port 7601 --json")]
    List(Target),
    /// Print the token with which new nodes join
    #[command(after_help = TOKEN_AFTER)]
    Token(Target),
    /// Create a directory for a new node and add it to the cluster
    #[command(after_help = ADD_AFTER)]
    Add(Add),
    /// Check that every partition stays available if a node or a host stops
    #[command(after_help = can_stop::AFTER)]
    CanStop(CanStop),
    /// Move all replicas off a node or a host, and keep new ones away
    #[command(after_help = DRAIN_AFTER)]
    Drain(Drain),
    /// Remove a node from the cluster
    #[command(after_help = REMOVE_AFTER)]
    Remove(Remove),
    /// Transfer leadership to a node
    #[command(after_help = TRANSFER_AFTER)]
    Transfer(Transfer),
}

#[derive(Args)]
struct Drain {
    /// The node's id, or the name of a host for all of its nodes
    node: Name,
    /// Drain all nodes on the node's host
    #[arg(long)]
    whole_host: bool,
    #[command(flatten)]
    moves: MoveArgs,
    /// Let the node hold replicas again
    #[arg(long, conflicts_with = "dry_run")]
    cancel: bool,
}

#[derive(Args)]
struct Remove {
    #[command(flatten)]
    target: Target,
    /// The node's id
    node: u64,
    /// How long to wait until it has left its groups; 0: do not wait
    #[arg(long, alias = "patience", default_value = "60s", value_name = "DURATION", value_parser = duration::seconds)]
    timeout: u64,
}

#[derive(Args)]
struct Transfer {
    #[command(flatten)]
    target: Target,
    /// The node's id
    node: u64,
    /// How long to wait until it leads
    #[arg(long, alias = "patience", default_value = "30s", value_name = "DURATION", value_parser = duration::seconds)]
    timeout: u64,
}

fn deadline(seconds: u64) -> Instant {
    Instant::now() + Duration::from_secs(seconds.min(u32::MAX.into()))
}

impl Node {
    pub(crate) fn run(self) -> Result<(), Failure> {
        match self.action {
            Action::List(target) => target.view()?.tell(target.json),
            Action::Token(target) => print_token(&target),
            Action::Add(add) => add.run(),
            Action::CanStop(can_stop) => can_stop.run(),
            Action::Drain(drain) => drain.run(),
            Action::Remove(remove) => remove.run(),
            Action::Transfer(transfer) => transfer.run(),
        }
    }
}

fn print_token(target: &Target) -> Result<(), Failure> {
    let token = target.call(&["KEYPACT", "NODE", "TOKEN"])?;
    if target.json {
        return say_json(&serde_json::json!({ "token": token }));
    }
    say(token.as_str().unwrap_or_default());
    Ok(())
}

impl Drain {
    fn run(self) -> Result<(), Failure> {
        let target = &self.moves.target;
        let subject = Subject::find(target, self.node, self.whole_host)?
            .map_err(|reason| Failure::wrong(format!("refused: {reason}")))?;
        let nodes = &subject.with_further_cores(target);
        let ids: Vec<String> = nodes.iter().map(u64::to_string).collect();
        let command: Vec<&str> = ["DRAIN"].into_iter().chain(ids.iter().map(String::as_str)).collect();
        if self.cancel {
            return self.moves.cancel(
                &command,
                &format!("{subject} may hold replicas again; `keypact rebalance` moves some to it"),
            );
        }
        let done = format!("{subject} holds no replicas");
        if target.view().is_ok_and(|view| nodes.iter().all(|node| view.was_removed(*node))) {
            return self.moves.finish("done", &[], &done);
        }
        target.warn_of_lost_replicas(nodes);
        self.moves.run(
            &command,
            |row| nodes.iter().any(|node| items(&row["remove"]).contains(&(*node).into())),
            &done,
        )
    }
}

impl Remove {
    fn run(self) -> Result<(), Failure> {
        let (node, target) = (self.node, &self.target);
        let view = target.view()?;
        if view.gateway(node).is_some_and(|gateway| gateway.alive) {
            return Err(Failure::wrong(format!(
                "refused: node {node} is a running gateway, which would join again; stop it, and the cluster removes it"
            )));
        }
        if !view.was_removed(node) {
            target.warn_of_lost_replicas(&[node]);
            self.dismiss(deadline(self.timeout.max(COMMIT_SECONDS)))
                .map_err(|failure| self.explain(failure))?;
        }
        if self.timeout == 0 {
            return Ok(());
        }
        let has_left = |view: &View| {
            view.groups().all(|group| !view.needs(group, node) && view.leader(group).is_some())
                && self.dependent_keyspace().is_ok_and(|keyspace| keyspace.is_none())
        };
        let progress = |_: &View| match self.dependent_keyspace() {
            Ok(Some(keyspace)) => {
                format!("node {node} is leaving, and keyspace {keyspace} still needs it to run")
            }
            _ => format!("node {node} is leaving"),
        };
        let view = target.wait(self.timeout, &has_left, &progress)?;
        target.done(&view, &format!("node {node} is removed; stop its process unless `keypact up` runs it"))
    }

    /// A keyspace with a Raft partition that has no majority without the removed node, until its replica is replaced.
    fn dependent_keyspace(&self) -> Result<Option<String>, Failure> {
        let snapshot = self.target.snapshot()?;
        let dependent = snapshot.layout().partitions().find(|(_, _, partition)| {
            partition.quorum == Quorum::Majority
                && partition.leaving.contains(&self.node)
                && partition.active.len() <= partition.leaving.len()
        });
        Ok(dependent.map(|(keyspace, ..)| keyspace.name.clone()))
    }

    fn dismiss(&self, deadline: Instant) -> Result<(), Failure> {
        let words = ["REMOVE", &self.node.to_string()];
        Ok(self.target.change("catalog", &words, &|view| !view.knows(self.node), deadline)?)
    }

    /// A refusal because of the node's replicas does not name the keyspace; the list of nodes does.
    fn explain(&self, failure: Failure) -> Failure {
        if failure.code != 1 || failure.text.contains("quorum") {
            return failure;
        }
        let nodes = self.target.keyspace(&["NODES"]).unwrap_or_default();
        let row = items(&nodes).iter().find(|row| row["node"] == self.node);
        match row.and_then(|row| row["removal_obstacle"].as_str()) {
            Some(obstacle) => {
                Failure::wrong(format!("refused: node {} cannot be removed: {obstacle}", self.node))
            }
            None => failure,
        }
    }
}

impl Transfer {
    fn run(self) -> Result<(), Failure> {
        let (node, target, deadline) = (self.node, &self.target, deadline(self.timeout));
        let view = target.view()?;
        if !view.knows(node) {
            return Err(Failure::wrong(format!("refused: node {node} is not a member")));
        }
        let groups: Vec<&str> = view.groups().filter(|group| view.may_lead(group, node)).collect();
        if groups.is_empty() {
            return Err(Failure::wrong(format!(
                "refused: node {node} has no vote in the catalog or in `default`; `keypact node list` shows the voters, and \
                 `keypact keyspace failover` moves the leaders of other keyspaces"
            )));
        }
        for &group in &groups {
            let leads = |view: &View| view.leads(group, node);
            if leads(&target.view()?) {
                continue;
            }
            match target
                .change(group, &["TRANSFER", group, &node.to_string()], &leads, deadline)
                .map_err(Failure::from)
            {
                Ok(()) => {}
                // It may have won an election meanwhile.
                Err(_) if target.view().is_ok_and(|view| leads(&view)) => {}
                Err(failure) if group == groups[0] => return Err(failure),
                Err(failure) => {
                    return Err(Failure::cannot(format!(
                        "{}; node {node} now leads the catalog",
                        failure.text
                    )));
                }
            }
        }
        let limit = if groups[0] == GROUPS[0] { "" } else { " `default`; it has no vote in the catalog" };
        target.done(&target.view()?, &format!("node {node} leads{limit}"))
    }
}
