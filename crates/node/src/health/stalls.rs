//! Finds the partitions whose commands have waited for long, and the requests that they wait for.
//!
//! A stalled partition has a leader and a quorum, and its deadlines are extended because it works, so nothing else reveals it.

use keypact_data::internal::{Program, RequestSummary};
use keypact_protocol::{GroupId, NodeId};
use keypact_replica::{Barrier, Replica, Sender, culprit, holding_job, obstructions};
use keypact_shared::api::job::JobId;
use keypact_shared::env::completion::Origin;
use keypact_shared::ids::SessionId;
use keypact_support::sorted::SortedMap;
use keypact_support::units::MS;
use serde::{Deserialize, Serialize};

use super::{Case, Fields, Report};
use crate::Node;

/// A partition is stalled once a job has had it, or a command has waited at it, for this long.
const STALLED_MS: u64 = 10_000;
/// The client of a job is looked up much earlier, because it may give up and disconnect.
const SUSPECT_MS: u64 = 2_000;
/// The connections above this number are those of the node's own modules.
const CLIENT_SESSION_MAX: u64 = u64::MAX - 16;

/// How a node finds one of its clients. Nodes encode it by position, so only append.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ClientHandle {
    Session(u64),
    /// The number of the driver of its transaction.
    Driver(u64),
}

impl ClientHandle {
    /// The client's connection, if `node` is the client's node.
    pub fn session(self, node: &Node) -> Option<SessionId> {
        match self {
            ClientHandle::Session(session) => Some(SessionId(session)),
            ClientHandle::Driver(driver) => node.transactions.session_of(driver),
        }
    }
}

/// The newest that waited at a barrier when it was seen. As long as that one waits, the oldest has waited at least since then.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Mark {
    number: u64,
    seen_ns: u64,
}

impl Mark {
    fn follow(earlier: Option<Mark>, waiting: &core::ops::RangeInclusive<u64>, now_ns: u64) -> Mark {
        let fresh = Mark { number: *waiting.end(), seen_ns: now_ns };
        earlier.filter(|mark| waiting.contains(&mark.number)).unwrap_or(fresh)
    }

    fn age_ms(self, now_ns: u64) -> u64 {
        now_ns.saturating_sub(self.seen_ns) / MS
    }
}

/// A request whose job has had a partition for some time.
#[derive(Debug)]
struct Suspect {
    job: JobId,
    request: RequestSummary,
    sender: Option<(NodeId, ClientHandle)>,
    /// The description of the client, once its node has given one.
    client: Option<String>,
}

impl Suspect {
    fn of(node: &Node, replica: &Replica, job: JobId) -> Option<Suspect> {
        let culprit = culprit(replica)?;
        let sender = culprit.sender.and_then(|sender| locate(node, sender));
        Some(Suspect { job, request: RequestSummary::of(&culprit.command), sender, client: None })
    }

    /// Either kill ends the scripts of a transaction.
    fn case(&self) -> Case {
        match self.request.program {
            Some(Program::Script | Program::Transaction) => Case::StalledByScript,
            Some(Program::Function(_)) => Case::StalledByFunction,
            None => Case::StalledByCommand,
        }
    }

    fn fields(&self) -> Fields {
        Fields {
            command: Some(self.request.command.clone()),
            key: self.request.key.clone(),
            client: self.client.clone(),
            ..Fields::nodes(self.sender.map(|(node, _)| node.0))
        }
    }
}

fn locate(node: &Node, sender: Sender) -> Option<(NodeId, ClientHandle)> {
    let (at, session) = match sender {
        Sender::Driver(at, driver) => return Some((at, ClientHandle::Driver(driver))),
        Sender::Client(at, session) => (at, session),
        Sender::Stream(Origin::Local(session)) => (node.id(), session),
        Sender::Stream(Origin::Remote(stream)) => node.plane.inbound.client_of(stream)?,
    };
    (session.0 <= CLIENT_SESSION_MAX).then_some((at, ClientHandle::Session(session.0)))
}

/// Watches a node's replicas for stalls. It must be used about once a second.
#[derive(Debug, Default)]
pub struct StallWatch {
    marks: SortedMap<(GroupId, Barrier), Mark>,
    suspects: SortedMap<GroupId, Suspect>,
}

impl StallWatch {
    /// Reports each stalled partition. O(local replicas).
    pub fn observe(&mut self, node: &Node, now_ns: u64) -> Vec<Report> {
        let earlier = core::mem::take(&mut self.marks);
        for replica in node.plane.groups.iter() {
            for (barrier, waiting) in obstructions(replica, &node.shared) {
                let key = (replica.group(), barrier);
                self.marks.insert(key, Mark::follow(earlier.get(&key).copied(), &waiting, now_ns));
            }
        }
        self.follow_suspects(node, now_ns);
        let mut reports: Vec<Report> = Vec::new();
        for (&(group, barrier), mark) in &self.marks {
            let waited_ms = mark.age_ms(now_ns);
            // A job comes first among the barriers, and explains the others.
            let is_reported = reports.last().is_some_and(|report| report.group == Some(group.0));
            if waited_ms >= STALLED_MS && !is_reported {
                let (case, fields) = self.explain(node, group, barrier);
                let fields = Fields { value: Some(waited_ms), limit: Some(STALLED_MS), ..fields };
                reports.push(Report::of_partition(case, group.0, fields));
            }
        }
        reports
    }

    /// The clients that their nodes have yet to [describe](StallWatch::describe_client).
    pub fn unknown_clients(&self) -> Vec<(NodeId, ClientHandle)> {
        let unknown = self.suspects.values().filter(|suspect| suspect.client.is_none());
        unknown.filter_map(|suspect| suspect.sender).collect()
    }

    pub fn describe_client(&mut self, node: NodeId, handle: ClientHandle, description: &str) {
        for suspect in self.suspects.values_mut().filter(|suspect| suspect.sender == Some((node, handle))) {
            suspect.client = Some(description.to_owned());
        }
    }

    /// Describes each job's request only once, because a large transaction must be decoded for that.
    fn follow_suspects(&mut self, node: &Node, now_ns: u64) {
        let mut earlier = core::mem::take(&mut self.suspects);
        for (&(group, _), mark) in &self.marks {
            if mark.age_ms(now_ns) < SUSPECT_MS || self.suspects.contains_key(&group) {
                continue;
            }
            let Some(replica) = node.plane.groups.get(group) else { continue };
            let Some(job) = holding_job(&replica.core) else { continue };
            let known = earlier.remove(&group).filter(|suspect| suspect.job == job);
            if let Some(suspect) = known.or_else(|| Suspect::of(node, replica, job)) {
                self.suspects.insert(group, suspect);
            }
        }
    }

    fn explain(&self, node: &Node, group: GroupId, barrier: Barrier) -> (Case, Fields) {
        let work = match barrier {
            Barrier::Locks => return (Case::StalledByLocks, Fields::default()),
            Barrier::Disk => return (Case::StalledByDisk, Fields::default()),
            Barrier::Job => "a background job, such as a step of a checkpoint or a merge",
            Barrier::Scripts => "a queue of scripts and their writes",
        };
        let jobs = &node.shared.jobs;
        let job = node.plane.groups.get(group).and_then(|replica| holding_job(&replica.core));
        let suspect = self.suspects.get(&group);
        if jobs.awaiting_memory().any(|(_, waiter)| Some(waiter) == job) {
            return (Case::StalledForMemory, suspect.map(Suspect::fields).unwrap_or_default());
        }
        if job.is_some_and(|job| jobs.awaits_worker(job)) {
            return self.explain_lack_of_workers(node, group);
        }
        match suspect {
            Some(suspect) => (suspect.case(), suspect.fields()),
            None => (Case::StalledByWork, Fields::detail(work)),
        }
    }

    /// The partition's own request is innocent. Each keyspace may always run one job, so it waits for one of the same keyspace.
    fn explain_lack_of_workers(&self, node: &Node, group: GroupId) -> (Case, Fields) {
        let shared = &node.shared;
        let keyspace_of = |group: GroupId| shared.catalog.group(group).map(|descriptor| descriptor.keyspace);
        let is_waiting = |job: JobId| {
            shared.jobs.awaits_worker(job) || shared.jobs.awaiting_memory().any(|(_, waiter)| waiter == job)
        };
        let neighbours = self.suspects.iter().filter(|(other, _)| keyspace_of(**other) == keyspace_of(group));
        let running = neighbours.filter(|(_, suspect)| !is_waiting(suspect.job));
        let Some((other, suspect)) = running.min_by_key(|(_, suspect)| suspect.job) else {
            return (Case::StalledByWork, Fields::detail("other jobs, which occupy all worker threads"));
        };
        let detail = format!("that runs in {}, and no worker thread is free", shared.partition_name(*other));
        (suspect.case(), Fields { detail: Some(detail), ..suspect.fields() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The age after looking once a second at a queue with these numbers.
    fn age_ms(queues: &[(u64, u64)]) -> u64 {
        let mut mark = None;
        let mut now_ns = 0;
        for &(oldest, newest) in queues {
            now_ns += 1_000 * MS;
            mark = Some(Mark::follow(mark, &(oldest..=newest), now_ns));
        }
        mark.unwrap().age_ms(now_ns)
    }

    #[test]
    fn a_wait_grows_only_while_one_of_the_same_requests_waits() {
        assert_eq!(age_ms(&[(7, 7); 11]), STALLED_MS, "one job");
        assert_eq!(age_ms(&[(1, 1), (2, 2), (3, 3)]), 0, "a new job each time");
        assert_eq!(age_ms(&[(1, 9), (2, 12), (3, 15)]), 2_000, "a queue that moves slowly");
        assert_eq!(age_ms(&[(1, 90), (100, 190), (200, 290)]), 0, "a long queue that moves fast");
        assert_eq!(age_ms(&[(50, 60), (1, 2)]), 0, "a new replica, whose numbers start again");
    }
}
