//! Applies the node's [memory and disk limits](keypact_shared::resources::capacity) to its replicas, and exchanges the reports with peers.

pub(crate) mod blocks;
pub(crate) mod disks;
mod eviction;
mod limits;
mod spills;
mod usage;

use keypact_protocol::{GroupId, NodeId};
use keypact_shared::api::io::Traffic;
use keypact_shared::env::Env;
use keypact_shared::resources::capacity::disks::Reserve;
use keypact_shared::resources::capacity::is_supported;
use keypact_shared::wire::Frame;
use keypact_shared::wire::capacity::Message;

use super::Groups;

fn send(to: NodeId, message: Message, env: &mut Env<'_>) {
    assert!(is_supported(&env.shared.catalog), "every member can decode it");
    env.send(to, Traffic::Control, Frame::Capacity(message));
}

pub fn receive_capacity(from: NodeId, message: Message, groups: &mut Groups, env: &mut Env<'_>) {
    if !env.shared.peers.is_reachable(from) {
        return;
    }
    match message {
        Message::AskUsage { .. } if !is_supported(&env.shared.catalog) => {}
        Message::AskUsage { groups: asked, wants_cohorts } => {
            usage::answer(from, &asked, wants_cohorts, groups, env)
        }
        Message::Usage(reports) => {
            groups.usage.record(from, reports, env.context.now_ns);
            env.shared.limits.request_recount();
        }
        Message::Evict { group, target_bytes } => {
            if let Some(replica) = groups.activate(GroupId(group), env.shared) {
                replica.evictions.evict_down_to(target_bytes, &replica.core, env);
            }
        }
        Message::Tick { group } => {
            if let Some(replica) = groups.activate(GroupId(group), env.shared) {
                replica.log_tick(env);
            }
        }
        Message::Disk { space, shrunk_groups } => {
            let reserve = Reserve::assumed(env.shared.options.log_segment_bytes);
            disks::on_report(from, space, reserve, shrunk_groups, groups, env)
        }
        Message::MeasuredDisk { space, shrunk_groups, available_bytes, is_overgrown } => {
            disks::on_report(
                from,
                space,
                Reserve { available_bytes, is_overgrown },
                shrunk_groups,
                groups,
                env,
            );
        }
    }
}

/// The periodic work, once per round of pings.
pub fn tick_pressure(groups: &mut Groups, env: &mut Env<'_>) {
    env.shared.limits.request_recount();
    usage::poll(groups, env);
    disks::tick(groups, env);
}

/// Acts on the changes of a batch. O(1) unless a limit is exceeded, a report has arrived or the disk's state has changed.
#[inline]
pub fn flush_pressure(groups: &mut Groups, env: &mut Env<'_>) {
    if env.shared.disks.take_change() {
        disks::tick(groups, env);
    }
    limits::recount_if_due(groups, env);
    eviction::plan_if_due(groups, env);
    blocks::spill(env);
    if env.shared.spills.is_in_use() {
        spills::request(groups, env);
    }
}
