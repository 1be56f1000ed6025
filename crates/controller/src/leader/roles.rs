//! Hosts the controllers of chain, leader-follower and gossip groups.
//!
//! Invariant: an order leaves only after the state that its controller saved before it has committed, and after this node's leadership of
//! the catalog was confirmed. So a later leader knows every decision that a replica has acted on, and no deposed leader extends a lease.

use bytes::Bytes;
use keypact_catalog::{CATALOG, ControllerState, GroupDescriptor, Replication, Update};
use keypact_protocol::{GroupId, NodeId};
use keypact_resp::Value;
use keypact_router::Services;
use keypact_shared::api::io::LogLevel;
use keypact_support::sorted::{SortedMap, SortedSet};

use super::calls::{Call, Calls};
use crate::groups::{GroupContext, GroupController, GroupEffects, failover, gossip};
use crate::leases::horizon;
use crate::message::{Envelope, Message, send_batched};

/// States are batched into catalog entries of about this size.
const ENTRY_BYTES: usize = 48 << 10;
/// The most entries in flight between distant nodes, where one group's failover should not wait for another's commit.
const DISTANT_ENTRIES_MAX: usize = 8;
/// The most orders that wait for a commit. Controllers repeat orders, so more can be dropped.
const HELD_ORDERS_MAX: usize = 1 << 16;

/// A failed leadership transfer voids the lease for the rest of the term, so controllers cannot wait for it forever.
const TICKS_SKIPPED_MAX: u64 = 10;

type Orders = Vec<(NodeId, Envelope)>;

/// An entry that is being committed.
struct Saving {
    entry: Bytes,
    groups: SortedSet<GroupId>,
    /// `None` after a failure, until the next tick proposes it again.
    call: Option<Call>,
    orders: Orders,
}

#[derive(Default)]
pub(super) struct Roles {
    controllers: SortedMap<GroupId, Box<dyn GroupController>>,
    /// States that have yet to be proposed, and the orders that wait for them.
    unsaved: SortedMap<GroupId, (Bytes, Orders)>,
    /// No group is in two of them, so an entry that is proposed again cannot undo a later state.
    saving: Vec<Saving>,
    /// Orders whose states have committed.
    ready: Orders,
    confirming: Option<(Call, Orders)>,
    ticks_without_lease: u64,
    /// When this node won its election, until the predecessor's groups have controllers.
    elected_ns: Option<u64>,
}

impl Roles {
    pub(super) fn new(elected_ns: u64) -> Roles {
        Roles { elected_ns: Some(elected_ns), ..Roles::default() }
    }

    /// Starts the controllers of new groups and stops those of dropped ones.
    pub(super) fn follow_catalog(&mut self, cx: &mut Services<'_>) {
        self.controllers.retain(|group, _| cx.catalog().group(*group).is_some());
        let managed = cx.catalog().groups().filter(|group| group.policy.replication != Replication::Raft);
        let new: Vec<GroupId> =
            managed.map(|group| group.id).filter(|id| !self.controllers.contains_key(id)).collect();
        // A predecessor grants a lease only if its leadership is confirmed after the request, from which the lease counts.
        let granted_ns = self.elected_ns.take().unwrap_or(cx.now_ns());
        for group in new {
            let Some(mut context) = context(cx, group) else { continue };
            let saved = cx.catalog().topology().controller_state(group);
            let controller = match context.descriptor.policy.replication {
                Replication::Gossip => gossip::new(&mut context, saved),
                _ => failover::new(&mut context, saved, granted_ns),
            };
            let effects = context.effects;
            match controller {
                Ok(controller) => {
                    self.controllers.insert(group, controller);
                    self.absorb(cx, group, effects);
                }
                Err(error) => {
                    cx.log(LogLevel::Error, "failover", Some(group), format!("no controller: {error}"))
                }
            }
        }
    }

    /// Calls a group's controller, if it has one.
    pub(super) fn with<T>(
        &mut self,
        cx: &mut Services<'_>,
        group: GroupId,
        call: impl FnOnce(&mut dyn GroupController, &mut GroupContext<'_>) -> T,
    ) -> Option<T> {
        let mut context = context(cx, group)?;
        let result = call(self.controllers.get_mut(&group)?.as_mut(), &mut context);
        let effects = context.effects;
        self.absorb(cx, group, effects);
        Some(result)
    }

    pub(super) fn report(&mut self, cx: &mut Services<'_>, from: NodeId, report: Envelope) {
        self.with(cx, report.group, |controller, context| {
            if context
                .descriptor
                .placement(from)
                .is_some_and(|placement| placement.generation == report.generation)
            {
                controller.report(from, report.bytes, context);
            }
        });
    }

    pub(super) fn tick(&mut self, cx: &mut Services<'_>, calls: &mut Calls, inherited_until_ns: Option<u64>) {
        // Without a lease this node has probably stalled or been cut off, and must not blame the silence on the replicas.
        let hears_store = cx.options().external_catalog && cx.view(CATALOG).is_some_and(|view| !view.paused);
        self.ticks_without_lease =
            if has_lease(cx) || hears_store { 0 } else { self.ticks_without_lease + 1 };
        if (1..=TICKS_SKIPPED_MAX).contains(&self.ticks_without_lease) {
            return;
        }
        for group in self.controllers.keys().copied().collect::<Vec<_>>() {
            self.with(cx, group, |controller, context| {
                if let Some(until_ns) = inherited_until_ns {
                    controller.bound_inherited_leases(until_ns, context);
                }
                controller.tick(context);
            });
        }
        for saving in self.saving.iter_mut().filter(|saving| saving.call.is_none()) {
            saving.call = Some(calls.propose(cx, &saving.entry));
        }
    }

    fn is_saving(&self, group: GroupId) -> bool {
        self.saving.iter().any(|saving| saving.groups.contains(&group))
    }

    /// The group's controller, if the state that it saved last has committed.
    fn committed(&self, group: GroupId) -> Option<&dyn GroupController> {
        let is_saved = !self.unsaved.contains_key(&group) && !self.is_saving(group);
        self.controllers.get(&group).filter(|_| is_saved).map(Box::as_ref)
    }

    /// Whether the group has reached its descriptor, by a state that has committed.
    pub(super) fn is_settled(&self, descriptor: &GroupDescriptor) -> bool {
        self.committed(descriptor.id).is_some_and(|controller| controller.is_settled(descriptor))
    }

    /// Whether the group's leaving replicas are out of it, by a state that has committed.
    pub(super) fn has_removed_leaving(&self, descriptor: &GroupDescriptor) -> bool {
        self.committed(descriptor.id).is_some_and(|controller| controller.has_removed_leaving(descriptor))
    }

    pub(super) fn is_changing_acks(&self, descriptor: &GroupDescriptor) -> bool {
        self.controllers.get(&descriptor.id).is_some_and(|controller| controller.is_changing_acks(descriptor))
    }

    pub(super) fn losses(&self, group: GroupId) -> Vec<Value> {
        self.controllers.get(&group).map_or_else(Vec::new, |controller| controller.losses())
    }

    fn absorb(&mut self, cx: &mut Services<'_>, group: GroupId, effects: GroupEffects) {
        for line in effects.log {
            cx.log(LogLevel::Info, "failover", Some(group), line);
        }
        if let Some(state) = effects.saved {
            self.unsaved.entry(group).or_default().0 = state;
        }
        if effects.orders.is_empty() {
            return;
        }
        debug_assert!(
            self.saving.iter().filter(|saving| saving.groups.contains(&group)).count() <= 1,
            "a group has at most one state in flight, so its orders wait for the right entry"
        );
        let saving = self.saving.iter_mut().find(|saving| saving.groups.contains(&group));
        // An unsaved state is newer than one in flight, and an order must wait for the newest.
        let queue = match (self.unsaved.get_mut(&group), saving) {
            (Some((_, orders)), _) => orders,
            (None, Some(saving)) => &mut saving.orders,
            (None, None) => &mut self.ready,
        };
        let Some(descriptor) = cx.catalog().group(group).filter(|_| queue.len() < HELD_ORDERS_MAX) else {
            return;
        };
        queue.extend(effects.orders.into_iter().filter_map(|(to, bytes)| {
            Some((to, Envelope { group, generation: descriptor.placement(to)?.generation, bytes }))
        }));
    }

    /// Proposes saved states and sends the orders that may leave.
    pub(super) fn flush(&mut self, cx: &mut Services<'_>, calls: &mut Calls) {
        self.saving.retain_mut(|saving| {
            let Some(result) = saving.call.and_then(|call| calls.poll(call)) else { return true };
            saving.call = None;
            if result.is_ok() {
                self.ready.append(&mut saving.orders);
            }
            !result.is_ok()
        });
        let entries_max = if cx.peers().durable_distance_ms() > 0 { DISTANT_ENTRIES_MAX } else { 1 };
        if self.saving.len() < entries_max && !self.unsaved.is_empty() {
            self.save(cx, calls);
        }
        // Orders that became ready later wait for a confirmation of their own, because this one began before them.
        if let Some((call, orders)) = &mut self.confirming {
            let Some(result) = calls.poll(*call) else { return };
            if !matches!(result, Value::Error(_)) {
                let confirmed = core::mem::take(orders);
                send(cx, confirmed);
            }
            self.confirming = None;
        }
        let orders = core::mem::take(&mut self.ready);
        if orders.is_empty() || has_lease(cx) {
            send(cx, orders);
        } else {
            self.confirming = Some((calls.confirm_leadership(cx), orders));
        }
    }

    fn save(&mut self, cx: &mut Services<'_>, calls: &mut Calls) {
        let mut states = Vec::new();
        let mut orders = Orders::new();
        let mut bytes = 0;
        let due: Vec<GroupId> =
            self.unsaved.keys().copied().filter(|group| !self.is_saving(*group)).collect();
        if due.is_empty() {
            return;
        }
        for group in due {
            bytes += self.unsaved[&group].0.len() + size_of::<ControllerState>();
            if bytes > ENTRY_BYTES && !states.is_empty() {
                break;
            }
            let (state, held) = self.unsaved.remove(&group).expect("it was just listed");
            let leader = self.controllers.get(&group).and_then(|controller| controller.leader());
            states.push(ControllerState { group, leader, state });
            orders.extend(held);
        }
        debug_assert!(!states.is_empty(), "an entry takes its first state, however large that is");
        let groups = states.iter().map(|state| state.group).collect();
        let entry = Update::Controllers(states).encode();
        let call = calls.propose(cx, &entry);
        self.saving.push(Saving { call: Some(call), entry, groups, orders });
    }
}

/// Never with an external store, whose leases can be revoked early: each batch of orders is confirmed by a read.
fn has_lease(cx: &Services<'_>) -> bool {
    cx.raft(CATALOG).is_some_and(|raft| raft.lease_holds(cx.now_ns()))
}

fn context<'a>(cx: &'a Services<'_>, group: GroupId) -> Option<GroupContext<'a>> {
    Some(GroupContext {
        descriptor: cx.catalog().group(group)?,
        catalog: cx.catalog(),
        config: &cx.options().config,
        now_ns: cx.now_ns(),
        grant_limit_ns: horizon::grant_limit_ns(cx),
        peers: cx.peers(),
        effects: GroupEffects::default(),
    })
}

fn send(cx: &mut Services<'_>, orders: Orders) {
    let mut by_node: SortedMap<NodeId, Vec<Envelope>> = SortedMap::new();
    for (node, order) in orders {
        by_node.entry(node).or_default().push(order);
    }
    for (node, orders) in by_node {
        send_batched(cx, node, orders, Message::Orders);
    }
}
