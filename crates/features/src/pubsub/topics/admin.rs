//! `TOPIC CREATE` and `TOPIC DROP`, and what is known of the other nodes' definitions.

use std::collections::VecDeque;

use bytes::Bytes;
use keypact_catalog::{Catalog, RecordChange, System, Table, Update};
use keypact_data::Command;
use keypact_ordering::clock::ReplicaId;
use keypact_protocol::{GroupId, Incarnation, NodeId};
use keypact_resp::{ErrorReply, Value};
use keypact_router::Services;
use keypact_router::replica::Order;
use keypact_shared::peers::inquiry::Retry;
use keypact_support::sorted::SortedMap;
use keypact_support::units::MS;

use super::wire::Frame;
use super::{TICK_NS, deadline_ns, definitions, live_peers, tag};
use crate::command::{Caller, Completion};
use crate::pubsub::distance::may_be_absent;

const TOPICS_MAX: usize = 4_096;
const NAME_BYTES_MAX: usize = 64;
/// How long a committed change waits for the live nodes to adopt it.
const SPREAD_NS: u64 = 3_000 * MS;

enum Stage {
    /// To be proposed from this time on.
    Planned(u64),
    CreatingLog,
    Proposed {
        revision: u64,
    },
    Committed {
        revision: u64,
    },
}

struct Change {
    caller: Caller,
    name: Bytes,
    /// `None` drops the topic.
    order: Option<Order>,
    stage: Stage,
    deadline_ns: u64,
}

/// Changes run one at a time. A connection has at most one.
#[derive(Default)]
pub(super) struct Admin {
    changes: VecDeque<Change>,
    /// Each probed node's revision, and whether it was ready.
    states: SortedMap<NodeId, (u64, bool)>,
    retry: Retry,
}

pub(super) fn log_group(catalog: &Catalog) -> Option<GroupId> {
    catalog.topology().system_groups(System::Topics).first().copied()
}

pub(super) fn topic_name(command: &Command) -> Result<&str, ErrorReply> {
    let name = str::from_utf8(command.argument(2).unwrap_or_default()).unwrap_or_default();
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte);
    if !(1..=NAME_BYTES_MAX).contains(&name.len()) || !name.bytes().all(is_allowed) {
        return Err(ErrorReply::err("a topic name has 1 to 64 letters, digits, '_', '.' or '-'"));
    }
    Ok(name)
}

pub(super) fn no_such_topic(name: &str) -> ErrorReply {
    ErrorReply::err(format!("no such topic '{name}'"))
}

impl Change {
    fn propose(&mut self, cx: &mut Services<'_>) -> Result<(), ErrorReply> {
        let catalog = cx.catalog();
        let table = Table::Topics;
        let name = String::from_utf8_lossy(&self.name);
        let change = match (self.order, definitions::named(catalog, &self.name)) {
            (None, None) => return Err(no_such_topic(&name)),
            (None, Some(_)) => RecordChange::Delete { table, key: self.name.clone() },
            (Some(_), Some(order)) => {
                return Err(ErrorReply::err(format!(
                    "topic '{name}' already exists, with order {}",
                    order.name()
                )));
            }
            _ if definitions::all(catalog).count() >= TOPICS_MAX => {
                return Err(ErrorReply::err(format!("a cluster has at most {TOPICS_MAX} topics")));
            }
            (Some(Order::Total), None) if log_group(catalog).is_none() => {
                self.stage = Stage::CreatingLog;
                cx.change_catalog(tag::CATALOG, System::Topics.request());
                return Ok(());
            }
            (Some(order), None) => RecordChange::put(table, &self.name, order.name().as_bytes()),
        };
        let revision = definitions::revision(catalog);
        self.stage = Stage::Proposed { revision: revision + 1 };
        let update = Update::Records(vec![RecordChange::Expect { table, revision }, change]);
        cx.change_catalog(tag::CATALOG, update.encode());
        Ok(())
    }
}

impl Admin {
    pub(super) fn is_idle(&self) -> bool {
        self.changes.is_empty()
    }

    pub(super) fn begin(
        &mut self,
        cx: &Services<'_>,
        caller: Caller,
        command: &Command,
    ) -> Result<(), ErrorReply> {
        let name = Bytes::copy_from_slice(topic_name(command)?.as_bytes());
        let order = command.argument(3).map(|keyword| {
            let order =
                command.argument(4).and_then(Order::parse).filter(|_| keyword.eq_ignore_ascii_case(b"order"));
            order.ok_or(ErrorReply::err("syntax error; use TOPIC CREATE name ORDER fifo|causal|total"))
        });
        let order = order.transpose()?;
        let mut nodes = cx.peers().roster().nodes().iter();
        if order.is_some()
            && nodes.any(|node| ReplicaId::of_life(node.node_id(), Incarnation(node.incarnation)).is_none())
        {
            return Err(super::UNSUPPORTED_NODE);
        }
        self.changes.push_back(Change {
            caller,
            name,
            order,
            stage: Stage::Planned(0),
            deadline_ns: deadline_ns(cx),
        });
        Ok(())
    }

    /// Takes the catalog's reply.
    pub(super) fn replied(&mut self, cx: &Services<'_>, reply: Value) -> Option<Completion> {
        let change = self.changes.front_mut()?;
        change.stage = match (&reply, &change.stage) {
            (Value::Error(error), _) if !error.message.starts_with("CONFLICT") => {
                return self.changes.pop_front().map(|change| (change.caller, reply));
            }
            (_, &Stage::Proposed { revision }) if !matches!(reply, Value::Error(_)) => {
                change.deadline_ns = cx.now_ns() + SPREAD_NS;
                Stage::Committed { revision }
            }
            _ => Stage::Planned(cx.now_ns() + TICK_NS),
        };
        None
    }

    /// Advances the first change, and returns its reply if it has ended.
    pub(super) fn advance(&mut self, cx: &mut Services<'_>, is_ready: bool) -> Option<Completion> {
        let change = self.changes.front_mut()?;
        let is_late = cx.now_ns() >= change.deadline_ns;
        let reply = match change.stage {
            Stage::Planned(_) if is_late => {
                Value::error("TRYAGAIN", "the catalog did not take the change in time; nothing was applied")
            }
            Stage::Planned(at_ns) if at_ns <= cx.now_ns() => change.propose(cx).err()?.into(),
            Stage::Committed { revision } => {
                let has_adopted = |state: Option<&(u64, bool)>| state >= Some(&(revision, true));
                let is_spread = has_adopted(Some(&(definitions::revision(cx.catalog()), is_ready)))
                    && live_peers(cx)
                        .iter()
                        .all(|node| may_be_absent(cx, *node) || has_adopted(self.states.get(node)));
                if !is_spread && !is_late {
                    self.probe(cx);
                    return None;
                }
                Value::ok()
            }
            _ => return None,
        };
        self.changes.pop_front().map(|change| (change.caller, reply))
    }

    pub(super) fn probe(&mut self, cx: &mut Services<'_>) {
        if self.retry.poll(cx.now_ns(), TICK_NS / 2) {
            live_peers(cx).into_iter().for_each(|node| Frame::Probe.send(cx, node));
        }
    }

    pub(super) fn record_state(&mut self, from: NodeId, revision: u64, is_ready: bool) {
        self.states.insert(from, (revision, is_ready));
    }

    /// Whether a majority of the nodes, this one included, has reported its revision. Edges, gateways and all but a
    /// service's first core do not count.
    pub(super) fn has_heard_majority(&self, cx: &Services<'_>) -> bool {
        let counts =
            |node: NodeId| !may_be_absent(cx, node) && cx.catalog().topology().counts_for_majority(node);
        let heard = self.states.keys().copied().chain([cx.id()]).filter(|node| counts(*node));
        let members = cx.peers().roster().nodes().iter().filter(|member| counts(member.node_id()));
        2 * heard.count() > members.count() && cx.catalog().is_founded()
    }
}
