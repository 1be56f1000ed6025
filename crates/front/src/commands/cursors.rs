//! Lets a client at a host's address use a search cursor that another of its cores holds, as a pool of connections does.
//!
//! A core that has no capacity for a new cursor offers it to its siblings in turn, so only a full host refuses one.
//!
//! The client's core has admitted the command. The cursor's core runs it in a session of its own, with the same user's restrictions.

use keypact_data::Command;
use keypact_node::internal::is_cursor_of;
use keypact_node::internal::sorted::SortedMap;
use keypact_node::{Event, SessionId};
use keypact_protocol::NodeId;
use keypact_resp::{ErrorReply, Value};

use crate::access::Access;
use crate::connection::Port;
use crate::cores::{self, Visitor};
use crate::host::Host;
use crate::host::world::VISITOR_SESSION_BITS;
use crate::text::{argument, number};

/// The position of the client's command in its session, after `SELECT`.
const COMMAND_SEQ: u64 = 1;
/// Session ids count up from the start time, shifted by this many bits, so that a restart reuses none.
const SERIAL_BITS: u32 = 16;

/// The live sibling that must run this command, if it names one's cursor.
pub(crate) fn owner(host: &Host, id: SessionId, command: &Command) -> Option<NodeId> {
    if !matches!(command.spec().name, "ft.cursor|read" | "ft.cursor|del") || !addresses_host(host, id) {
        return None;
    }
    let cursor = number(argument(command, 3))?;
    let members = host.node.members();
    members.siblings().find(|sibling| is_cursor_of(*sibling, cursor) && members.is_alive(*sibling))
}

/// Whether this command may open a cursor, and a sibling could hold that. An argument that only looks like the option does no harm.
pub(crate) fn may_open_at_sibling(host: &Host, id: SessionId, command: &Command) -> bool {
    command.spec().name == "ft.aggregate"
        && addresses_host(host, id)
        && command.arguments().iter().any(|word| word.eq_ignore_ascii_case(b"WITHCURSOR"))
}

/// The live sibling that is offered a new cursor after `last`, which is `None` for this core.
pub(crate) fn next_candidate(host: &Host, last: Option<NodeId>) -> Option<NodeId> {
    cores::live_siblings(host).into_iter().filter(|sibling| Some(*sibling) > last).min()
}

fn addresses_host(host: &Host, id: SessionId) -> bool {
    cores::shares_figures(&host.node) && host.world.clients.get(id).is_some_and(|it| it.port == Port::Client)
}

/// Describes a connection to the core that runs its command.
pub(crate) fn visitor(host: &Host, id: SessionId, command: &Command) -> Option<Visitor> {
    let profile = &host.world.clients.get(id)?.profile;
    Some(Visitor {
        database: profile.database,
        is_resp3: command.is_resp3(),
        restricted_user: profile.is_restricted.then(|| profile.user_name().to_vec()),
    })
}

/// The commands that this core runs for its siblings' clients, at most one for each of those.
#[derive(Default)]
pub(crate) struct Visits {
    /// The sibling and its survey.
    open: SortedMap<SessionId, (NodeId, u64)>,
    last_serial: u64,
}

impl Visits {
    pub(crate) fn is_empty(&self) -> bool {
        self.open.is_empty()
    }

    /// Gives a command to the node.
    ///
    /// # Errors
    /// This core does not know the user, so the command has not run.
    pub(crate) fn start(
        &mut self,
        host: &mut Host,
        access: &Access,
        asker: (NodeId, u64),
        visitor: &Visitor,
        mut command: Command,
    ) -> Result<(), ErrorReply> {
        self.last_serial = (self.last_serial + 1).max(host.context.wall_ms << SERIAL_BITS);
        let session = SessionId(VISITOR_SESSION_BITS | self.last_serial);
        if let Some(name) = &visitor.restricted_user {
            let unknown =
                ErrorReply::fixed("NOPERM", "the core that holds this cursor does not know the user");
            let account = access.users.get(name).ok_or(unknown)?;
            Access::restrict_query(&host.node, session, account, visitor.database, &mut command);
        }
        command.set_resp3(visitor.is_resp3);
        let select = Command::from_parts(&[b"SELECT", visitor.database.to_string().as_bytes()])?;
        self.open.insert(session, asker);
        host.step(Event::Command { session, seq: 0, command: select });
        host.step(Event::Command { session, seq: COMMAND_SEQ, command });
        host.poll_timer.poll_soon();
        Ok(())
    }

    /// Closes the sessions that the node has answered. Returns each reply with its sibling and survey.
    pub(crate) fn take_replies(&mut self, host: &mut Host) -> Vec<(NodeId, u64, Value)> {
        let mut replies = Vec::new();
        for (session, seq, reply) in std::mem::take(&mut host.world.visitor_replies) {
            if seq == COMMAND_SEQ
                && let Some((sibling, survey)) = self.open.remove(&session)
            {
                host.step(Event::SessionClosed(session));
                replies.push((sibling, survey, reply));
            }
        }
        replies
    }
}
