//! What the node offers to each [`Module`].
//!
//! A component of the node owns its state and its methods. [`Services`] gives access to it, and does not repeat those methods:
//!
//! ```text
//! cx.peers().is_alive(node);
//! cx.connections().is_idle(session);
//! cx.jobs_mut().discard(garbage);
//! let replica = cx.activate(group)?;          // the components of a local replica
//! replica.locks.release(owner);
//! ```
//! An operation is a method here if it needs the caller's module, as timers, messages and proposals do, or if it joins several
//! components, or calls the driver.
//!
//! No module is ever called from inside a service. Results come later, usually in the same batch, as [`Notice`]s.

mod background;
mod catalog;
mod change_feeds;
mod clients;
mod jobs;
mod journal;
mod membership;
mod peers;
mod progress;
mod replicas;
mod resources;
mod scripts;
mod tracking;
mod waiters;

use keypact_protocol::{Context, GroupId, NodeId};
use keypact_replica::Holds;
use keypact_shared::api::io::LogLevel;
use keypact_shared::api::options::NodeOptions;
use keypact_shared::api::status::Counters;
use keypact_shared::env::Env;
pub(crate) use keypact_shared::env::notices::{Module, Notice};
use keypact_shared::timers::TimerKey;

use crate::data_plane::DataPlane;
pub(crate) use crate::router::{Milestone, Routing};

/// A feature's only access to the layers below it. The fields must stay private.
pub struct Services<'a> {
    module: Module,
    plane: &'a mut DataPlane,
    env: Env<'a>,
}

/// The node itself.
impl<'a> Services<'a> {
    #[inline]
    pub fn new(module: Module, plane: &'a mut DataPlane, env: Env<'a>) -> Services<'a> {
        Services { module, plane, env }
    }

    #[inline]
    pub fn id(&self) -> NodeId {
        self.env.id()
    }

    #[inline]
    pub fn boot_id(&self) -> u64 {
        self.env.shared.boot_id
    }

    #[inline]
    pub fn now_ns(&self) -> u64 {
        self.env.now_ns()
    }

    /// Wall time, bounded by the majority of the catalog's voters. A comparison with a key's deadline needs [`Services::group_wall_ms`].
    #[inline]
    pub fn wall_ms(&self) -> u64 {
        self.env.shared.peers.clock.base().unix_ms(self.env.context)
    }

    /// The node's own clocks, not bounded by any group's.
    #[inline]
    pub fn clocks(&self) -> Context {
        self.env.context
    }

    #[inline]
    pub fn options(&self) -> &NodeOptions {
        &self.env.shared.options
    }

    pub fn uses_own_ports(&self) -> bool {
        self.env.shared.uses_own_ports()
    }

    #[inline]
    pub fn counters(&mut self) -> &mut Counters {
        &mut self.env.shared.counters
    }

    /// Whether the node is shutting down, and should not be made a leader.
    pub fn is_leaving(&self) -> bool {
        self.env.shared.is_leaving
    }

    /// Stops the node with a fatal error.
    pub fn stop_node(&mut self, reason: String) {
        self.env.shared.fatal = Some(reason);
    }

    #[inline]
    pub fn holds(&self) -> Holds {
        self.plane.groups.holds
    }

    pub fn holds_mut(&mut self) -> &mut Holds {
        &mut self.plane.groups.holds
    }

    #[inline]
    pub fn notify(&mut self, module: Module, notice: Notice) {
        self.env.notify(module, notice);
    }

    /// Replaces the earlier setting of this tag.
    pub fn set_timer(&mut self, tag: u64, at_ns: u64) {
        self.env.shared.timers.set(TimerKey::Module(self.module, tag), at_ns);
    }

    /// Keeps an earlier setting of this tag if that is due sooner.
    pub fn set_timer_no_later(&mut self, tag: u64, at_ns: u64) {
        self.env.shared.timers.set_no_later(TimerKey::Module(self.module, tag), at_ns);
    }

    pub fn cancel_timer(&mut self, tag: u64) {
        self.env.shared.timers.cancel(TimerKey::Module(self.module, tag));
    }

    pub fn partition_name(&self, group: GroupId) -> String {
        self.env.shared.partition_name(group)
    }

    pub fn log(&mut self, level: LogLevel, kind: &'static str, group: Option<GroupId>, message: String) {
        self.env.log(level, kind, group, message);
    }
}
