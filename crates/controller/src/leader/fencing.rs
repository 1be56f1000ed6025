//! Waits until no command of a follower's earlier epochs can take effect any more.
//!
//! | where such a command is | what ends it |
//! |---|---|
//! | at a node that has the new epoch | The router or the replica refuses it. |
//! | at a stalled node, or on its way to a leader | An entry makes the partition refuse earlier catalog revisions. |
//! | in a log, or in a transaction that has its locks | A second entry waits for all locks, and so follows it. |
//! | at a stalled node, for gossip or as a `SWAPDB` | That node's lease expires. |
//!
//! A partition that lacks its entries when the leases have expired is listed in the catalog, and gets them from [`LateFences`]. So a tool
//! needs only the partitions that it writes to (`docs/decisions/0149`).
//!
//! Nothing else is stored. After a failover the request is repeated, and begins another epoch.

use keypact_catalog::{Catalog, Change, Destination, Feature, Followers, LateFence, NewEpoch};
use keypact_data::{Command, entry, relocation};
use keypact_protocol::GroupId;
use keypact_resp::Value;
use keypact_router::Services;
use keypact_shared::peers::inquiry::Retry;
use keypact_support::sorted::SortedMap;

use super::admin::{Decision, Goal};
use super::calls::{Call, Calls};
use super::{RETRY_NS, Shared};
use crate::commands::reply::integer;

/// The most partitions that are fenced at a time.
const PARTITIONS_MAX: usize = 256;

pub(super) fn decide(catalog: &Catalog, epoch: NewEpoch) -> Decision {
    let goal = match catalog.followers().epoch(epoch.destination) {
        // A follower fences before it writes, so none has written yet.
        0 => Goal::Committed,
        _ => Goal::Fenced(epoch.destination, None),
    };
    Decision { changes: vec![Change::Epoch(epoch)], goal, ..Decision::reply(Value::ok()) }
}

/// The reply to a complete fence. If it has left partitions for later, that is the first epoch to which the tool may attach.
pub(super) fn reply(catalog: &Catalog, destination: Destination) -> Value {
    let mut groups = destination.databases().flat_map(|database| catalog.routes().groups(database));
    match groups.any(|group| catalog.followers().awaits_late_fence(*group)) {
        true => integer(catalog.followers().epoch(destination)),
        false => Value::ok(),
    }
}

/// A partition that lacks one of its two entries.
#[derive(Clone, Debug)]
struct Unfenced {
    group: GroupId,
    has_revision: bool,
    call: Option<Call>,
    retry: Retry,
}

impl Unfenced {
    fn new(group: GroupId) -> Unfenced {
        Unfenced { group, has_revision: false, call: None, retry: Retry::default() }
    }

    /// Whether the group takes no more commands.
    fn is_gone(&self, catalog: &Catalog) -> bool {
        catalog.group(self.group).is_none() || catalog.topology().relocations().has_retired(self.group)
    }

    /// Returns whether both entries are applied.
    fn advance(&mut self, cx: &mut Services<'_>, calls: &mut Calls, epoch: u64) -> bool {
        if let Some(reply) = self.call.and_then(|call| calls.poll(call)) {
            self.call = None;
            match reply {
                Value::Error(_) => self.retry = Retry::at(cx.now_ns() + RETRY_NS),
                _ if self.has_revision => return true,
                _ => self.has_revision = true,
            }
        }
        if self.call.is_none() && self.retry.is_due(cx.now_ns()) {
            // The barrier comes second. Otherwise a command of an earlier epoch could still be logged behind it.
            let entry = if self.has_revision { barrier() } else { relocation::require_revision(epoch) };
            self.call = Some(calls.submit(cx, self.group, entry));
        }
        false
    }
}

/// An entry that changes nothing, and needs the lock of the whole partition.
fn barrier() -> Command {
    entry::batch(None, &[Command::from_parts(&[b"DBSIZE"]).expect("it takes no argument")])
}

#[derive(Clone, Debug)]
pub(super) struct Fencing {
    destination: Destination,
    epoch: u64,
    /// An index of the catalog that has the epoch.
    index: u64,
    leases_end_ns: u64,
    partitions: Vec<Unfenced>,
    /// The change that leaves those partitions for later.
    deferral: Vec<Call>,
}

impl Fencing {
    /// The new epoch must be applied. A group that enters service later gets only commands that were routed by a later revision.
    pub(super) fn new(cx: &Services<'_>, destination: Destination) -> Fencing {
        let catalog = cx.catalog();
        let groups = destination.databases().flat_map(|database| catalog.routes().groups(database));
        let logged =
            groups.filter(|group| !catalog.group(**group).is_some_and(|group| group.keeps_own_state()));
        Fencing {
            destination,
            epoch: catalog.followers().epoch(destination),
            index: catalog.applied_index(),
            leases_end_ns: cx.now_ns() + Followers::tool_lease_wait_ns(cx.options().config.drift_bound_ppm),
            partitions: logged.copied().map(Unfenced::new).collect(),
            deferral: Vec::new(),
        }
    }

    /// Returns whether the fence is complete.
    pub(super) fn advance(&mut self, cx: &mut Services<'_>, shared: &mut Shared) -> bool {
        let mut running = 0;
        self.partitions.retain_mut(|partition| {
            let is_done = partition.is_gone(cx.catalog())
                || cx.catalog().followers().awaits_late_fence(partition.group)
                || (running < PARTITIONS_MAX && partition.advance(cx, &mut shared.calls, self.epoch));
            running += usize::from(!is_done);
            !is_done
        });
        if cx.now_ns() >= self.leases_end_ns && !self.partitions.is_empty() {
            self.defer(cx, &mut shared.calls);
        }
        let mut members = cx.peers().roster().nodes().iter();
        self.partitions.is_empty()
            && (cx.now_ns() >= self.leases_end_ns
                || members.all(|member| shared.nodes.catalog_index(member.node_id()) >= Some(self.index)))
    }

    fn defer(&mut self, cx: &mut Services<'_>, calls: &mut Calls) {
        if cx.catalog().supports(Feature::LateFences) && !calls.any_running(&mut self.deferral) {
            let groups = self.partitions.iter().map(|partition| partition.group).collect();
            let call = calls.change(cx, Change::LateFences(self.destination, groups));
            self.deferral.push(call);
        }
    }
}

/// Fences the partitions that the catalog lists, as soon as each is available, and then removes it from that list.
#[derive(Debug, Default)]
pub(super) struct LateFences {
    /// By group and epoch. Once the entries are applied, the call is the change of the catalog.
    tasks: SortedMap<(GroupId, u64), (Unfenced, Vec<Call>)>,
}

impl LateFences {
    pub(super) fn advance(&mut self, cx: &mut Services<'_>, calls: &mut Calls) {
        let listed: Vec<LateFence> = cx.catalog().followers().late_fences().collect();
        let mut earlier = core::mem::take(&mut self.tasks);
        for fence in listed {
            let id = (fence.group, fence.epoch);
            let (mut partition, mut completion) =
                earlier.remove(&id).unwrap_or_else(|| (Unfenced::new(fence.group), Vec::new()));
            if !calls.any_running(&mut completion)
                && (partition.is_gone(cx.catalog()) || partition.advance(cx, calls, fence.epoch))
            {
                let call = calls.propose(cx, &fence.completion());
                completion.push(call);
            }
            self.tasks.insert(id, (partition, completion));
        }
    }
}
