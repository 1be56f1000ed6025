//! What keeps a replica from answering its clients at this moment.
//!
//! The replica keeps no times for this, so that commands pay nothing. Whatever waits has a number that gives its order of arrival, and
//! an observer that looks now and then can tell from those numbers for how long the oldest has waited.

use core::ops::RangeInclusive;

use keypact_data::Command;
use keypact_protocol::NodeId;
use keypact_shared::api::job::JobId;
use keypact_shared::env::Shared;
use keypact_shared::env::completion::Origin;
use keypact_shared::ids::SessionId;

use crate::replica::core::loan::Holding;
use crate::replica::{Core, Replica};

/// Who has sent a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Sender {
    /// A connection at this node or at another.
    Client(NodeId, SessionId),
    /// The connection of a stream, which the router knows.
    Stream(Origin),
    /// The connection of the transaction driver with this number, which that node knows.
    Driver(NodeId, u64),
}

/// The request on whose behalf a job has a partition.
#[derive(Clone, Debug)]
pub struct Culprit {
    pub command: Command,
    /// A follower does not know it.
    pub sender: Option<Sender>,
}

/// Where commands can wait at a replica.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Barrier {
    /// A job has the partition.
    Job,
    /// Writes wait for the scripts before them.
    Scripts,
    /// Commands wait for a transaction's locks.
    Locks,
    /// Commands wait for values from disk.
    Disk,
}

/// A barrier, and the numbers of the oldest and the newest that wait there.
pub type Obstruction = (Barrier, RangeInclusive<u64>);

/// What commands wait for now. It takes O(the jobs that read from disk).
pub fn obstructions(replica: &Replica, shared: &Shared) -> Vec<Obstruction> {
    if replica.quarantine.entry().is_some() || shared.unrouted_copy(replica.group()).is_some() {
        return Vec::new();
    }
    let only = |number: u64| number..=number;
    let job = holding_job(&replica.core).filter(|_| is_awaited(replica));
    let mut found = Vec::from_iter(job.map(|job| (Barrier::Job, only(job.number()))));
    if serves_clients(&replica.core) {
        let held = replica.executor.scripts.held_writes();
        found.extend(held.map(|held| (Barrier::Scripts, held.first.0..=held.last.0)));
        found.extend(replica.locks.oldest_stream().map(|number| (Barrier::Locks, only(number))));
        if replica.residency.is_on_disk() {
            let read = shared.jobs.oldest_disk_read(replica.group());
            found.extend(read.map(|job| (Barrier::Disk, only(job.number()))));
        }
    }
    found
}

/// The job without which no command can run here.
pub fn holding_job(core: &Core) -> Option<JobId> {
    match &core.partition {
        Holding::Lent(loan) => loan.job(),
        Holding::Here(_) => None,
        Holding::Absent => core.adapter.gossip()?.changing_job(),
    }
}

/// The request that the holding job runs, unless it does background work.
pub fn culprit(replica: &Replica) -> Option<Culprit> {
    if let Some((id, command)) = replica.executor.scripts.evaluated_request() {
        return Some(Culprit { command: command.clone(), sender: replica.executor.requests.sender_of(id) });
    }
    match &replica.core.partition {
        Holding::Lent(loan) => loan.culprit.clone(),
        Holding::Here(_) => None,
        Holding::Absent => {
            let (id, command) = replica.core.adapter.gossip()?.running_write()?;
            Some(Culprit { command: command.clone(), sender: replica.executor.requests.sender_of(*id) })
        }
    }
}

/// Whether it takes the partition's writes or its strong reads.
fn serves_clients(core: &Core) -> bool {
    core.leads() || core.view.reader == Some(core.node)
}

/// Whether the job that has the partition delays a client. Background work and a follower's entries may not.
fn is_awaited(replica: &Replica) -> bool {
    let has_streams = matches!(&replica.core.partition, Holding::Lent(loan) if loan.has_waiting_streams());
    let has_requests = replica.executor.requests.len() > 0 || culprit(replica).is_some();
    has_streams || (serves_clients(&replica.core) && has_requests)
}
