//! Connects the clients to the node's [`Scheduler`](keypact_node::internal::scheduler::Scheduler), which divides the node among keyspaces
//! and users, and enforces their quotas.
//!
//! A connection whose command must wait keeps that command, and is not read. TCP then slows its client down.

use keypact_data::Command;
use keypact_node::internal::scheduler::{Demand, Denied, Tenant, weight};
use keypact_node::{Node, SessionId};
use keypact_resp::{ErrorReply, Value};

use super::Connection;
use super::classes::Class;
use super::profile::ReplyMode;
use super::registry::Clients;

const SHED: ErrorReply = ErrorReply::fixed(
    "TRYAGAIN",
    "OVERLOADED too many connections are waiting; nothing was applied; try again later",
);

/// A connection's standing with the scheduler.
#[derive(Default)]
pub(crate) struct Standing {
    /// The command that had to wait. It runs before any further input.
    pub(crate) deferred: Option<Command>,
    /// The connection is in one of the scheduler's queues.
    pub(crate) is_queued: bool,
    /// It has had to wait in the middle of a pipeline. Then none of its commands is shed, because a bulk load does not retry.
    has_pipelined: bool,
    /// The tenant of the last data command that it has sent inside `MULTI`. `EXEC` is charged to it.
    pub(crate) transaction: Option<Tenant>,
}

impl Connection {
    #[inline(always)]
    fn is_in_pipeline(&self) -> bool {
        self.in_flight() > 0 || self.has_input() || self.profile.reply_mode != ReplyMode::On
    }

    /// Inside `MULTI`, each command counts against the quotas when it is queued, and all are in flight with `EXEC`.
    #[cold]
    fn demand_in_transaction(&mut self, demand: Option<Demand>, class: Class) -> Option<Demand> {
        if class == Class::Exec {
            let tenant = self.standing.transaction?;
            let (commands, bytes) = self.queued()?;
            let weight = weight(commands, bytes);
            return Some(Demand { tenant, keyspace_rate: 0, user_rate: 0, weight, may_shed: false });
        }
        let demand = demand?;
        self.standing.transaction = Some(demand.tenant);
        Some(Demand { weight: 0, ..demand })
    }
}

/// Asks the scheduler whether a permitted command runs now. If not, pass it to [`Clients::turn_away`].
#[inline(always)]
pub(crate) fn admit(
    clients: &mut Clients,
    node: &Node,
    id: SessionId,
    command: &Command,
    class: Class,
) -> Result<(), Denied> {
    let connection = clients.current(id);
    let Some(account) = &connection.profile.account else { return Ok(()) };
    let mut demand =
        Demand::of(node.catalog(), connection.next_database(), command, account.id, account.user.rate());
    if connection.transaction.is_some() {
        demand = connection.demand_in_transaction(demand, class);
    } else if let Some(demand) = &mut demand {
        match class {
            Class::Blocking => demand.weight = 0,
            _ => demand.may_shed = !connection.standing.has_pipelined && !connection.is_in_pipeline(),
        }
    }
    let Some(demand) = demand else { return Ok(()) };
    clients.ticket = clients.scheduler.admit(id, &demand, clients.now_ns)?;
    Ok(())
}

impl Clients {
    /// Keeps or refuses a command that [`admit`] has denied.
    #[cold]
    pub(crate) fn turn_away(&mut self, id: SessionId, command: Command, denied: Denied) {
        if denied == Denied::Shed {
            self.statistics.count_rejection(command.id());
            return self.reply_now(id, Value::Error(SHED));
        }
        let connection = self.current(id);
        connection.standing.has_pipelined |= connection.is_in_pipeline();
        connection.standing.deferred = Some(command);
        connection.standing.is_queued = true;
    }

    /// The next queued connection that may continue.
    pub(crate) fn resume(&mut self) -> Option<SessionId> {
        loop {
            let id = self.scheduler.resume(self.now_ns)?;
            // The scheduler may still name a connection that has closed, or has dropped its command.
            if let Some(connection) = self.get_mut(id)
                && connection.standing.is_queued
            {
                connection.standing.is_queued = false;
                return Some(id);
            }
        }
    }

    /// When a queued connection needs a batch, unless [`Clients::has_work`] already covers that.
    pub(crate) fn resume_at_ns(&self) -> u64 {
        let at_ns = self.scheduler.next_turn_ns();
        if at_ns > self.now_ns { at_ns } else { u64::MAX }
    }
}
