//! `WAITAOF`: asks every replica of the groups that a connection has written whether its last write is on their disks.
//!
//! A leader's `matched` would not do: under `DURABILITY everysec` followers acknowledge before they sync, and a Raft leader can commit
//! without its own disk.

use keypact_catalog::{Catalog, Durability, GroupDescriptor};
use keypact_data::Command;
use keypact_protocol::{GroupId, NodeId};
use keypact_resp::Value;
use keypact_shared::api::io::Traffic;
use keypact_shared::env::Env;
use keypact_shared::ids::SessionId;
use keypact_shared::wire::{Frame, Signal, Token};
use keypact_support::sorted::SortedSet;

use super::Streams;
use super::consistency::{Written, deadline_ns, integer, last_writes, poll_interval_ns};
use crate::router::Scope;

/// The disks of leaders (0 or 1) and of other replicas.
type Disks = (i64, i64);

struct Write {
    group: GroupId,
    token: Token,
    synced: SortedSet<NodeId>,
    /// The one of them that was the leader.
    leader: Option<NodeId>,
}

impl From<(GroupId, Token)> for Write {
    fn from((group, token): (GroupId, Token)) -> Write {
        Write { group, token, synced: SortedSet::new(), leader: None }
    }
}

/// Its reply has the lowest counts among the groups.
pub(crate) struct SyncWait {
    writes: Vec<Write>,
    written: Written,
    /// The lowest counts among the groups whose policy decides them.
    fixed: Option<Disks>,
    wanted: Disks,
    began_ns: u64,
    deadline_ns: u64,
    next_poll_ns: u64,
}

fn lowest(a: Disks, b: Disks) -> Disks {
    (a.0.min(b.0), a.1.min(b.1))
}

/// What a group's policy alone says about an acknowledged write; `None` if its replicas must be asked.
fn by_policy(group: &GroupDescriptor, wanted: Disks) -> Result<Option<Disks>, Value> {
    let acks = i64::from(group.policy.acks);
    match (group.policy.durability, group.keeps_own_state()) {
        (Durability::None, _) if wanted.0 > 0 => Err(Value::error(
            "ERR",
            "WAITAOF cannot be used when numlocal is set but appendonly is disabled.",
        )),
        (Durability::None, _) => Ok(Some((0, 0))),
        (_, false) => Ok(None),
        // Gossip has no log positions to ask about.
        (Durability::Always, true) if wanted.1 <= acks => Ok(Some((1, acks))),
        (_, true) => Err(Value::error(
            "UNSUPPORTED",
            "in a gossip keyspace, WAITAOF needs DURABILITY always and counts at most ACKS replicas",
        )),
    }
}

impl SyncWait {
    pub(crate) fn new(
        command: &Command,
        database: u8,
        streams: &Streams,
        env: &Env<'_>,
    ) -> Result<SyncWait, Value> {
        let local =
            integer(command, 1).ok_or(Value::error("ERR", "value is not an integer or out of range"))?;
        if !(0..=1).contains(&local) {
            return Err(Value::error("ERR", "value is out of range, value must between 0 and 1"));
        }
        let replicas = integer(command, 2).filter(|replicas| *replicas >= 0);
        let wanted = (local, replicas.ok_or(Value::error("ERR", "value is out of range, must be positive"))?);
        let deadline_ns = deadline_ns(command, env)?;
        let began_ns = env.now_ns();
        let catalog = &env.shared.catalog;
        let writes = last_writes(streams, database, catalog);
        let mut wait = SyncWait {
            writes: Vec::new(),
            written: Written::new(writes.iter().map(|write| write.0), catalog),
            fixed: None,
            wanted,
            began_ns,
            deadline_ns,
            next_poll_ns: began_ns,
        };
        writes.into_iter().try_for_each(|write| wait.add(write.into(), catalog))?;
        Ok(wait)
    }

    fn add(&mut self, write: Write, catalog: &Catalog) -> Result<(), Value> {
        match catalog.group(write.group).map(|group| by_policy(group, self.wanted)).transpose()?.flatten() {
            Some(disks) => self.fixed = Some(lowest(disks, self.fixed.unwrap_or(disks))),
            None => self.writes.push(write),
        }
        Ok(())
    }

    pub(crate) fn record(&mut self, from: NodeId, group: GroupId, token: Token, leads: bool) {
        if let Some(write) = self.writes.iter_mut().find(|write| (write.group, write.token) == (group, token))
        {
            write.record(from, leads);
        }
    }

    /// Asks the replicas if that is due, and returns the reply once there is one.
    pub(crate) fn poll(&mut self, session: SessionId, scope: &mut Scope<'_, '_>) -> Option<Value> {
        let now_ns = scope.env.now_ns();
        if now_ns >= self.next_poll_ns {
            self.next_poll_ns = now_ns + poll_interval_ns(now_ns - self.began_ns);
            for heir in self.written.take_heirs(&scope.env.shared.catalog) {
                if let Err(refusal) = self.add((heir, Token::default()).into(), &scope.env.shared.catalog) {
                    return Some(refusal);
                }
            }
            self.writes.retain_mut(|write| write.ask(session, scope));
        }
        let counted = self.writes.iter().map(|write| {
            let shared = &*scope.env.shared;
            // The leader's sibling is no further copy, even before the leader has answered.
            let presumed = || {
                let (node, _) = scope.common.leaders.leader(write.group, scope.groups, shared)?;
                (!write.synced.contains(&node)).then_some(node)
            };
            let leader = write.leader.or_else(presumed).unwrap_or_default();
            let copies =
                shared.catalog.locations().count_further_copies(leader, write.synced.iter().copied());
            (i64::from(write.leader.is_some()), copies as i64)
        });
        let disks = counted.chain(self.fixed).reduce(lowest);
        if disks.is_none_or(|disks| lowest(disks, self.wanted) == self.wanted) || now_ns >= self.deadline_ns {
            let (local, replicas) = disks.unwrap_or_default();
            return Some(Value::Array(vec![Value::Integer(local), Value::Integer(replicas)]));
        }
        scope.sweep_within(self.next_poll_ns.min(self.deadline_ns) - now_ns);
        None
    }
}

impl Write {
    fn record(&mut self, node: NodeId, leads: bool) {
        self.synced.insert(node);
        if leads {
            self.leader = Some(node);
        }
    }

    /// Returns whether the group still exists.
    fn ask(&mut self, session: SessionId, scope: &mut Scope<'_, '_>) -> bool {
        let Some(group) = scope.env.shared.catalog.group(self.group) else { return false };
        // Until the leader has answered, any of them may have become it.
        let nodes = group.replicas.iter().map(|placement| placement.node);
        let nodes: Vec<NodeId> =
            nodes.filter(|node| self.leader.is_none() || !self.synced.contains(node)).collect();
        for node in nodes {
            if node != scope.env.id() {
                let question =
                    Signal::AskSynced { session: session.0, group: self.group.0, token: self.token };
                scope.env.send(node, Traffic::Control, Frame::Signal(question));
            } else if let Some(leads) = scope.groups.check_synced(self.group, self.token) {
                self.record(node, leads);
            }
        }
        true
    }
}
