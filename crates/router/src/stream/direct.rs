//! Starts a command of a [burst](keypact_shared::env::burst) in a stream that has nothing to wait for.
//!
//! The result is the one that [`Stream::push`] would have. The replica and the leader's address are checked once per burst, though, and the
//! command is neither cloned nor moved on its way. If anything is unusual, the burst ends and the command takes the general path.

use keypact_data::Command;
use keypact_replica::{Candidate, Replica};
use keypact_shared::env::Env;
use keypact_shared::env::completion::{Origin, Ticket};

use super::{BACKOFF_NS, Sent, Stream};
use crate::connection::queue::{Attempts, Header, Queue, Request};
use crate::router::{SWEEP_NS, Scope};

/// What the short path has done with a command.
enum Start {
    Proposed,
    Forwarded { place: u64 },
    Answered,
}

impl Stream {
    #[inline(always)]
    pub(crate) fn push_in_burst(
        &mut self,
        mut header: Header,
        mut command: Command,
        queue: &mut Queue,
        scope: &mut Scope<'_, '_>,
    ) {
        header.attempts = Attempts::at(self.last_position + 1);
        queue.routed += 1;
        match self.start_in_burst(&header, &mut command, queue, scope) {
            Some(Start::Proposed) => {
                debug_assert!(self.sent.is_empty(), "commands are in flight at one node only");
                self.local.push_back(header);
                if self.is_sequenced() {
                    command.remove_trailer();
                    self.kept.push_back(Request { header, command });
                }
            }
            Some(Start::Forwarded { place }) => {
                debug_assert!(self.local.is_empty(), "commands are in flight at one node only");
                command.remove_trailer();
                self.sent.push_back(Sent {
                    request: Request { header, command },
                    place,
                    sent_ns: header.arrived_ns,
                    is_overtaken: false,
                    is_resendable: header.is_write,
                });
            }
            Some(Start::Answered) => {}
            None => {
                queue.routed -= 1;
                scope.env.shared.burst.end();
                return self.push(Request { header, command }, queue, scope);
            }
        }
        self.last_position += 1;
        if queue.routed > 0 || queue.is_stalled {
            scope.sweep_within(SWEEP_NS);
        }
    }

    /// After `None`, the command has had no effect and has no trailer.
    #[inline(always)]
    fn start_in_burst(
        &mut self,
        header: &Header,
        command: &mut Command,
        queue: &mut Queue,
        scope: &mut Scope<'_, '_>,
    ) -> Option<Start> {
        let Scope { common, groups, env } = scope;
        if !self.waiting.is_empty()
            || self.refusal.is_some_and(|refusal| header.arrived_ns < refusal.at_ns + BACKOFF_NS)
            || !(self.is_sequenced() || env.shared.peers.others().next().is_none())
        {
            return None;
        }
        let leader = match header.is_write {
            true => groups.activate_if(self.group, env.shared, |replica| replica.core.leads()),
            false => groups.get_mut(self.group).filter(|replica| replica.core.leads()),
        };
        match leader {
            Some(_) if !self.sent.is_empty() || !common.backpressured.is_empty() => None,
            Some(replica) if header.is_write => self.write_in_burst(header, command, replica, queue, env),
            Some(replica) if self.local.is_empty() => {
                let read = Candidate::new(queue.session, command, env);
                let value = replica.read_in_burst(read, env.shared)?.into_value();
                queue.answer(self.group, header, value, env);
                Some(Start::Answered)
            }
            None if self.local.is_empty() && self.is_sequenced() => {
                let (target, term) = common.leaders.target_in_burst(self.group, groups, env.shared)?;
                self.route.as_ref().filter(|route| route.leads_to(target, term))?;
                self.add_trailer(header, command, env);
                let place = self.send(command, None, queue, env);
                Some(Start::Forwarded { place })
            }
            _ => None,
        }
    }

    #[inline(always)]
    fn write_in_burst(
        &mut self,
        header: &Header,
        command: &mut Command,
        replica: &mut Replica,
        queue: &mut Queue,
        env: &mut Env<'_>,
    ) -> Option<Start> {
        let origin = Origin::Local(queue.session);
        let client = (env.id(), queue.session);
        if !replica.admits_in_burst(origin, queue.session, command, env) {
            return None;
        }
        if self.local.is_empty()
            && let Some((value, token)) = replica.answer_redundant(command, env)
        {
            self.answer(header, value, Some(token), queue, env);
            return Some(Start::Answered);
        }
        self.add_trailer(header, command, env);
        replica.write_in_burst(Ticket { origin, number: header.order }, client, command, env);
        Some(Start::Proposed)
    }
}
