//! Runs the chain [`Controller`] as one process with a disk, in place of the replicated catalog.

use bytes::Bytes;
use keypact_protocol::{DecodeError, GroupId, NodeId, Wire};
use keypact_replication::chain::{Body, CATALOG, Chain, Config, Controller, Layout, MemberState, Message};
use keypact_replication::control::{Decisions, Lease};

use crate::scenarios::seat::{Catalog, Way, Wishes};

/// What the catalog is told, in every life.
#[derive(Clone, Debug)]
pub struct CatalogConfig {
    /// The group.
    pub group: GroupId,
    /// Its members.
    pub members: Vec<NodeId>,
    /// How long a lease is, nanoseconds.
    pub lease_ns: u64,
    /// How much faster one clock may run than another, parts per million.
    pub drift_bound_ppm: u64,
    /// Whether leases are of whole nodes: whoever is there gets one at once, in whatever epoch it is. Who stands where is told from time to time.
    pub of_nodes: bool,
}

impl CatalogConfig {
    fn controller(&self, layout: Layout, now_ns: u64) -> Controller {
        Controller::new(self.group, layout, Lease::new(self.lease_ns, self.drift_bound_ppm), now_ns)
    }
}

/// What the catalog must not forget: the layout, whole, as the message that tells it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CatalogRecord(pub Layout);

impl Wire for CatalogRecord {
    fn encode(&self, out: &mut Vec<u8>) {
        self.0.encode(out);
    }

    fn decode(bytes: Bytes) -> Result<CatalogRecord, DecodeError> {
        Layout::decode(bytes).map(CatalogRecord)
    }
}

/// What was reached.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct Reached {
    pub(super) removed: u64,
    pub(super) several_removed: u64,
    pub(super) head_removed: u64,
    pub(super) middle_removed: u64,
    pub(super) tail_removed: u64,
    pub(super) syncing_removed: u64,
    pub(super) all_gone: u64,
    pub(super) began_again: u64,
    pub(super) restarted: u64,
}

/// See the module's documentation.
#[derive(Clone, Debug)]
pub struct ChainCatalog {
    config: CatalogConfig,
    controller: Controller,
    pub(super) reached: Reached,
}

impl Catalog for ChainCatalog {
    type Member = Chain;
    type Config = CatalogConfig;
    type Kept = CatalogRecord;

    const NODE: NodeId = CATALOG;

    fn new(config: CatalogConfig) -> ChainCatalog {
        let controller = config.controller(Layout::new(&config.members), 0);
        ChainCatalog { config, controller, reached: Reached::default() }
    }

    fn tick_ns(config: &CatalogConfig) -> u64 {
        config.lease_ns / 5
    }

    fn member_id(config: &Config) -> NodeId {
        config.id
    }

    fn way(message: &Message) -> Way {
        match message.body {
            Body::Synced { .. } | Body::Renew { .. } => Way::ToCatalog,
            Body::Assign { .. } | Body::Grant { .. } => Way::FromCatalog,
            _ => Way::Between,
        }
    }

    fn replay(&mut self, CatalogRecord(layout): CatalogRecord) {
        self.controller = self.config.controller(layout, 0);
    }

    fn start(&mut self, now_ns: u64) {
        self.controller = self.config.controller(self.layout().clone(), now_ns);
    }

    fn tick(&mut self, now_ns: u64) -> Wishes<ChainCatalog> {
        let mut wishes = self.step(|controller| controller.tick(now_ns));
        if self.config.of_nodes && wishes.record.is_none() {
            for node in &self.config.members {
                wishes.messages.push((*node, self.controller.assignment()));
            }
        }
        wishes
    }

    fn hear(&mut self, from: NodeId, message: &Message, now_ns: u64) -> Wishes<ChainCatalog> {
        let mut wishes = self.step(|controller| controller.report(from, &message.clone().into(), now_ns));
        if self.config.of_nodes
            && let Body::Renew { life, sent_ns } = message.body
        {
            // Members must not take a grant of an epoch that they do not know as a lease for their own.
            let body = Body::Grant { life, sent_ns, lease_ns: self.config.lease_ns };
            let grant = Message { group: self.config.group, epoch: self.layout().epoch, body };
            let is_current = self.layout().member(from).is_some_and(|member| member.life == life);
            wishes.messages = if is_current { vec![(from, grant)] } else { Vec::new() };
        }
        wishes
    }
}

impl ChainCatalog {
    pub(super) fn layout(&self) -> &Layout {
        self.controller.layout()
    }

    fn step(&mut self, act: impl FnOnce(&mut Controller) -> Decisions<Message>) -> Wishes<ChainCatalog> {
        let before = self.layout().clone();
        let decisions = act(&mut self.controller);
        if decisions.save {
            self.count(&before);
        }
        let mut wishes = Wishes::unframed(&decisions, || CatalogRecord(self.layout().clone()));
        if self.config.of_nodes {
            wishes.messages.clear();
        }
        wishes
    }

    fn count(&mut self, before: &Layout) {
        let mut gone = Vec::new();
        for old in &before.members {
            let new = *self.layout().member(old.node).expect("the membership is fixed");
            let resumed = old.state == MemberState::LastServer && new.state == MemberState::Serving;
            if resumed && old.life.copy > 0 {
                self.reached.began_again += 1;
            }
            if old.state == MemberState::Serving && old.life != new.life {
                self.reached.restarted += 1;
            }
            if old.state <= MemberState::Waiting && new.state > MemberState::Waiting {
                gone.push(old.node);
            }
        }
        self.count_removed(before, &gone);
    }

    fn count_removed(&mut self, before: &Layout, gone: &[NodeId]) {
        let serving: Vec<NodeId> = before.serving().map(|member| member.node).collect();
        let removed = serving.iter().filter(|node| gone.contains(node)).count();
        let reached = &mut self.reached;
        reached.removed += removed as u64;
        if removed == serving.len() {
            reached.all_gone += u64::from(removed > 0);
        } else {
            reached.several_removed += u64::from(removed > 1);
            for (at, _) in serving.iter().enumerate().filter(|(_, node)| gone.contains(node)) {
                match at {
                    0 => reached.head_removed += 1,
                    at if at + 1 == serving.len() => reached.tail_removed += 1,
                    _ => reached.middle_removed += 1,
                }
            }
        }
        let syncs = |node: &&NodeId| before.member(**node).is_some_and(|m| m.state == MemberState::Syncing);
        reached.syncing_removed += gone.iter().filter(syncs).count() as u64;
    }
}
