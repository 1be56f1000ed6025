//! What a node does when its memory or its disk runs out.
//!
//! ```text
//! limits.rs    usage against `maxmemory` and each keyspace's `MAXMEMORY`; when writes wait or are refused
//! eviction.rs  which partitions evict, and how much
//! usage.rs     sizes and key ages of the partitions that other nodes lead
//! disks.rs     which nodes have a full disk, and which groups continue without them
//! ```
//! Nothing here is durable or needed for safety. Reports between nodes are repeated, and expire when they stop.

pub(crate) mod disks;
pub(crate) mod eviction;
pub(crate) mod limits;
pub(crate) mod usage;

use keypact_protocol::{GroupId, NodeId};
use serde::{Deserialize, Serialize};

use crate::catalog::Feature;
use crate::env::Env;
use crate::groups::Groups;
use crate::wire::Frame;
use crate::{Catalog, Traffic};
use disks::DiskSpace;
use usage::GroupUsage;

/// A message between nodes. Variants are encoded by position: only append.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Message {
    /// Asks for the usage of those of these groups that the receiver leads.
    AskUsage {
        groups: Vec<u64>,
        wants_cohorts: bool,
    },
    Usage(Vec<GroupUsage>),
    /// Asks a group's leader to evict down to this size. A size, unlike an amount, can be requested by several nodes at once.
    Evict {
        group: u64,
        target_bytes: u64,
    },
    /// The state of the sender's disk, and the groups that it wants replicated although it is full.
    Disk {
        space: DiskSpace,
        shrunk_groups: Vec<u64>,
    },
}

impl Message {
    fn send(self, to: NodeId, env: &mut Env<'_>) {
        assert!(is_supported(&env.shared.catalog), "every member can decode it");
        env.send(to, Traffic::Control, Frame::Capacity(self));
    }
}

/// Whether the nodes exchange [`Message`]s. Until they do, each evicts by itself, and any full disk stops all writes.
pub(crate) fn is_supported(catalog: &Catalog) -> bool {
    catalog.supports(Feature::CapacityReports)
}

pub(crate) fn receive(from: NodeId, message: Message, groups: &mut Groups, env: &mut Env<'_>) {
    if !env.shared.peers.is_reachable(from) {
        return;
    }
    match message {
        Message::AskUsage { .. } if !is_supported(&env.shared.catalog) => {}
        Message::AskUsage { groups: asked, wants_cohorts } => {
            usage::answer(from, &asked, wants_cohorts, groups, env)
        }
        Message::Usage(reports) => {
            env.shared.usage.record(from, reports, env.context.now_ns);
            env.shared.limits.request_recount();
        }
        Message::Evict { group, target_bytes } => {
            if let Some(replica) = groups.activate(GroupId(group), env.shared) {
                replica.evict_down_to(target_bytes, env);
            }
        }
        Message::Disk { space, shrunk_groups } => disks::on_report(from, space, shrunk_groups, groups, env),
    }
}

/// The periodic work, once per round of pings.
pub(crate) fn tick(groups: &mut Groups, env: &mut Env<'_>) {
    env.shared.limits.request_recount();
    usage::poll(groups, env);
    disks::tick(groups, env);
}

/// Acts on the changes of a batch. O(1) unless a limit is exceeded, a report has arrived or the disk's state has changed.
#[inline]
pub(crate) fn flush(groups: &mut Groups, env: &mut Env<'_>) {
    if env.shared.disks.take_change() {
        disks::tick(groups, env);
    }
    limits::recount_if_due(groups, env);
    eviction::plan_if_due(groups, env);
}
