//! Clients that do not pipeline, as one load generator runs them.

use std::collections::VecDeque;

use super::client::{Client, Pipeline};
use super::cluster::Cluster;
use super::{CountError, without_counting};

pub(super) const CONNECTIONS: usize = 50;
/// The generator needs about 12 µs for a reply and the next request, so the requests of a round arrive over several steps.
const SENDS_PER_STEP: usize = 4;

struct Member {
    client: Client,
    /// The number of its current or next operation. It has every [`CONNECTIONS`]th one.
    operation: usize,
    is_waiting: bool,
}

pub(super) struct Crowd {
    members: Vec<Member>,
    operations: Vec<Pipeline>,
    /// The members that are about to send, in the order of their last replies.
    ready: VecDeque<usize>,
    answered: usize,
}

impl Crowd {
    pub(super) fn connect(
        cluster: &Cluster,
        node: usize,
        operations: Vec<Pipeline>,
    ) -> Result<Crowd, CountError> {
        let connect = |operation| Ok(Member { client: cluster.connect(node)?, operation, is_waiting: false });
        let members = (0..CONNECTIONS).map(connect).collect::<Result<_, CountError>>()?;
        Ok(Crowd { members, operations, ready: (0..CONNECTIONS).collect(), answered: 0 })
    }

    /// Runs the cluster until this many operations have been answered in all.
    pub(super) fn run_until(&mut self, cluster: &mut Cluster, count: usize) -> Result<(), CountError> {
        cluster.run_until(|| without_counting(|| self.step().map(|()| self.answered >= count)))
    }

    fn step(&mut self) -> Result<(), CountError> {
        for (index, member) in self.members.iter_mut().enumerate() {
            if member.is_waiting && member.client.has_replies(&self.operations[member.operation])? {
                (member.is_waiting, member.operation) = (false, member.operation + CONNECTIONS);
                self.answered += 1;
                if member.operation < self.operations.len() {
                    self.ready.push_back(index);
                }
            }
        }
        for index in self.ready.drain(..self.ready.len().min(SENDS_PER_STEP)) {
            let member = &mut self.members[index];
            member.client.send(&self.operations[member.operation])?;
            member.is_waiting = true;
        }
        Ok(())
    }
}
