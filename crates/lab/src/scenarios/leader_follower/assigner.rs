//! Runs the leader-follower [`Controller`] as one process with a disk, in place of the replicated catalog.

use keypact_protocol::NodeId;
use keypact_replication::control::{Decisions, Lease};
use keypact_replication::leader_follower::{
    Body, CATALOG, Config, Controller, ControllerCounters, LeaderFollower, Message, Succession,
    SuccessionConfig,
};

use crate::scenarios::seat::{Catalog, Way, Wishes};

/// What the assigner is told, in every life.
#[derive(Clone, Debug)]
pub struct AssignerConfig {
    /// The group.
    pub group: SuccessionConfig,
    /// How long a lease is, nanoseconds.
    pub lease_ns: u64,
    /// How much faster one clock may run than another, parts per million.
    pub drift_bound_ppm: u64,
    /// When an operator's patience ends: a promotion that may lose what was acknowledged is then forced, nanoseconds after the sealing began. `None`:
    /// never.
    pub force_after_ns: Option<u64>,
}

impl AssignerConfig {
    fn controller(&self, group: Succession, now_ns: u64) -> Controller {
        let mut controller = Controller::new(group, Lease::new(self.lease_ns, self.drift_bound_ppm), now_ns);
        controller.force_after(self.force_after_ns);
        controller
    }
}

/// See the module's documentation.
#[derive(Clone, Debug)]
pub struct Assigner {
    config: AssignerConfig,
    controller: Controller,
}

impl Catalog for Assigner {
    type Member = LeaderFollower;
    type Config = AssignerConfig;
    type Kept = Succession;

    const NODE: NodeId = CATALOG;

    fn new(config: AssignerConfig) -> Assigner {
        Assigner { controller: config.controller(Succession::new(config.group.clone()), 0), config }
    }

    fn tick_ns(config: &AssignerConfig) -> u64 {
        config.lease_ns / 5
    }

    fn member_id(config: &Config) -> NodeId {
        config.id
    }

    fn way(message: &Message) -> Way {
        match message.body {
            Body::Sealed { .. }
            | Body::Renew { .. }
            | Body::Tail { .. }
            | Body::Resigned
            | Body::Replaced { .. } => Way::ToCatalog,
            Body::Seal
            | Body::Assign { .. }
            | Body::Grant { .. }
            | Body::Noted { .. }
            | Body::Admit { .. } => Way::FromCatalog,
            _ => Way::Between,
        }
    }

    fn replay(&mut self, kept: Succession) {
        self.controller = self.config.controller(kept, 0);
    }

    fn start(&mut self, now_ns: u64) {
        self.controller = self.config.controller(self.group().clone(), now_ns);
    }

    fn tick(&mut self, now_ns: u64) -> Wishes<Assigner> {
        let decisions = self.controller.tick(now_ns);
        self.wishes(&decisions)
    }

    fn hear(&mut self, from: NodeId, message: &Message, now_ns: u64) -> Wishes<Assigner> {
        let decisions = self.controller.report(from, &message.clone().into(), now_ns);
        self.wishes(&decisions)
    }
}

impl Assigner {
    /// What it knows of the group.
    #[must_use]
    pub fn group(&self) -> &Succession {
        self.controller.succession()
    }

    pub(super) fn counters(&self) -> &ControllerCounters {
        self.controller.counters()
    }

    fn wishes(&self, decisions: &Decisions<Message>) -> Wishes<Assigner> {
        Wishes::unframed(decisions, || self.group().clone())
    }
}
