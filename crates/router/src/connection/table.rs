//! The router's connections, and what the layers above may ask about their commands.

use keypact_catalog::{Attachment, Catalog, Swap};
use keypact_data::internal::prefetch;
use keypact_protocol::GroupId;
use keypact_shared::ids::SessionId;
use keypact_support::table::Table;
use smallvec::SmallVec;

use super::Connection;
use super::milestones::Milestone;
use crate::stream::Stream;

/// A connection is added with the first command that is routed for it, so one that is missing has nothing in flight.
#[derive(Default)]
pub struct Connections {
    pub(crate) by_session: Table<SessionId, Connection>,
    /// Includes every connection with an unanswered command, so that sweeps need not visit the others.
    pub(crate) busy: Vec<SessionId>,
}

impl Connections {
    #[inline(always)]
    pub(crate) fn get(&self, session: &SessionId) -> Option<&Connection> {
        self.by_session.get(session)
    }

    #[inline(always)]
    pub(crate) fn get_mut(&mut self, session: &SessionId) -> Option<&mut Connection> {
        self.by_session.get_mut(session)
    }

    /// Requests these streams and their commands for the processor's cache, so that the misses overlap.
    #[inline]
    pub(crate) fn prefetch(&self, streams: impl Iterator<Item = (SessionId, GroupId)>) {
        let found = streams.filter_map(|(session, group)| self.get(&session)?.streams.get(group));
        let streams: SmallVec<[&Stream; 16]> = found.inspect(|stream| prefetch::value(*stream)).collect();
        for stream in streams {
            stream.prefetch_command();
        }
    }

    /// The epoch of a follower's connection.
    pub fn attachment(&self, session: SessionId) -> Option<Attachment> {
        self.get(&session)?.attachment()
    }

    /// Whether all of the connection's commands are answered.
    pub fn is_idle(&self, session: SessionId) -> bool {
        self.get(&session).is_none_or(Connection::is_idle)
    }

    /// Whether a write of the connection may take effect long after its reply.
    pub fn has_uncertain_write(&self, session: SessionId) -> bool {
        self.get(&session).is_some_and(Connection::has_uncertain_write)
    }

    /// Whether the connection's commands before the milestone are answered.
    pub fn has_reached(&self, session: SessionId, milestone: Milestone) -> bool {
        self.get(&session).is_none_or(|connection| connection.has_reached(milestone))
    }

    /// Whether no command that was routed before the swap began is still in flight. O(busy connections).
    pub fn is_drained_for(&self, swap: Swap, catalog: &Catalog) -> bool {
        !self.busy.iter().filter_map(|session| self.get(session)).any(|it| it.delays(swap, catalog))
    }

    /// Whether a client's command may still have to be resent to one of these groups. O(streams of busy connections).
    pub fn may_resend_to(&self, groups: &[GroupId]) -> bool {
        self.busy.iter().filter_map(|session| self.get(session)).any(|it| it.may_resend_to(groups))
    }
}
