//! The controller of one chain: grants leases, repairs the chain after failures, and changes the membership.
//!
//! [`Layout`] defines the transitions; this module adds the clock and the messages. A serving member is removed only when it cannot hold a
//! lease: the lease expired, the member restarted, or it gave the lease up.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use keypact_protocol::{GroupId, NodeId};

use super::{Body, Layout, Life, MemberState, Message};
use crate::control::{Content, FailoverError, Frame, Lease, Phase, Placement, Signal};

type Decisions = crate::control::Decisions<Message>;

/// A manual failover that has not finished after this many leases is abandoned.
const FAILOVER_LEASES: u64 = 10;

/// What the controller has observed of one member. None of it is durable.
#[derive(Clone, Copy, Default, Debug)]
struct Contact {
    /// The latest time at which the member may have been granted a lease.
    granted_ns: u64,
    /// When it last requested a lease, in the process lifetime that the layout names.
    renewed_ns: Option<u64>,
    /// A process lifetime that is not yet in the layout, and when its first message arrived.
    new_life: Option<(Life, u64)>,
    /// The epoch in which it gave up its lease.
    drained_in: u64,
    /// The epoch in which its predecessor could not reach it.
    suspected_in: u64,
    /// The member is considered to be shutting down until this time.
    stopping_until_ns: u64,
    /// Until its first report, when the lease of a previous controller has expired; `u64::MAX` if only `granted_ns` bounds it.
    inherited_until_ns: Option<u64>,
}

/// The catalog's side of one chain: grants leases, repairs the chain after failures and changes its
/// membership.
///
/// Pass it the members' frames with [`Controller::report`], and call [`Controller::tick`] regularly. When the
/// returned decisions ask for it, save [`Controller::layout`] before sending their orders.
#[derive(Clone, Debug)]
pub struct Controller {
    group: GroupId,
    layout: Layout,
    lease: Lease,
    /// `None` for a fixed group of plain [`Chain`](super::Chain) members.
    target: Option<Vec<Placement>>,
    contacts: BTreeMap<NodeId, Contact>,
    /// The head that a manual failover asked for, and the deadline.
    next_head: Option<(NodeId, u64)>,
    holds_removals: bool,
}

impl Controller {
    /// Takes over a new or saved chain. A previous controller may have granted leases just before `now_ns`.
    #[must_use]
    pub fn new(group: GroupId, layout: Layout, lease: Lease, now_ns: u64) -> Controller {
        let contact =
            Contact { granted_ns: now_ns, inherited_until_ns: Some(u64::MAX), ..Contact::default() };
        let contacts = layout.members.iter().map(|member| (member.node, contact)).collect();
        Controller { group, layout, lease, target: None, contacts, next_head: None, holds_removals: false }
    }

    /// Sets the desired membership of a chain of [`Managed`](super::Managed) members.
    pub fn set_target(&mut self, replicas: Vec<Placement>) {
        self.target = Some(replicas);
    }

    /// While this is set, leaving replicas stay members although those that replace them have caught up.
    #[doc(hidden)]
    pub fn hold_removals(&mut self, holds: bool) {
        self.holds_removals = holds;
    }

    /// The durable state.
    #[must_use]
    pub fn layout(&self) -> &Layout {
        &self.layout
    }

    /// The head, if any member serves.
    #[must_use]
    pub fn head(&self) -> Option<NodeId> {
        self.layout.serving().next().map(|member| member.node)
    }

    /// Whether every joining replica serves and every leaving one has been removed.
    #[must_use]
    pub fn is_settled(&self) -> bool {
        self.head().is_some()
            && self.joiners_serve()
            && self.layout.members.iter().all(|member| self.stays(member.node))
    }

    /// Starts making `to`, or the head's successor, the head. The members before it move to the tail one at a time.
    ///
    /// # Errors
    /// [`FailoverError`] if that member does not serve.
    pub fn failover(&mut self, to: Option<NodeId>, now_ns: u64) -> Result<Decisions, FailoverError> {
        let head = self.head().ok_or(FailoverError::WouldLoseWrites)?;
        let wanted = |node: &NodeId| self.stays(*node) && to.map_or(*node != head, |to| to == *node);
        let next = self.layout.serving().map(|member| member.node).find(wanted);
        let next = next.ok_or(to.map_or(FailoverError::NoCandidate, FailoverError::NotInSync))?;
        self.next_head = Some((next, now_ns + FAILOVER_LEASES * self.lease.duration_ns));
        Ok(self.tick(now_ns))
    }

    /// Takes one step towards `order`: a member leaves, and returns as the tail. It does nothing unless exactly these members serve, so
    /// repeated calls move one member at a time.
    #[doc(hidden)]
    #[must_use]
    pub fn reorder(&self, order: &[NodeId]) -> Decisions {
        let mut out = Decisions::default();
        let serving = || self.layout.serving().map(|member| member.node);
        if self.next_head.is_some()
            || serving().count() != order.len()
            || !serving().all(|node| order.contains(&node))
        {
            return out;
        }
        // The longest prefix of `order` that is a subsequence of the chain can stay.
        let mut rest = serving();
        if let Some(node) = order.iter().find(|wanted| !rest.any(|node| node == **wanted)) {
            assert!(*node != order[0], "the next head keeps serving");
            out.signal(*node, self.layout.epoch, Signal::Drain { successor: None });
        }
        out
    }

    /// Counts every lease as granted at `now_ns`, which only postpones failovers. For a driver that has suspended ticks and renewals.
    pub fn restart_timeouts(&mut self, now_ns: u64) {
        self.contacts.values_mut().for_each(|contact| contact.granted_ns = now_ns);
    }

    /// Changes the duration of later grants. The next controller must be created with a lease at least as long as any that was granted.
    #[doc(hidden)]
    pub fn resize_lease(&mut self, duration_ns: u64, now_ns: u64) {
        self.lease.resize(duration_ns, now_ns);
    }

    /// Shortens later grants to `limit_ns`. The timeouts keep their durations.
    #[doc(hidden)]
    pub fn limit_grants(&mut self, limit_ns: u64) {
        self.lease.grant_limit_ns = limit_ns;
    }

    /// Removes `node` from `until_ns` on, unless it has reported to this controller by then. No lease of a previous controller may
    /// last beyond that time.
    #[doc(hidden)]
    pub fn presume_failed(&mut self, node: NodeId, until_ns: u64) {
        if let Some(contact) = self.contacts.get_mut(&node) {
            contact.inherited_until_ns = contact.inherited_until_ns.map(|known_ns| known_ns.min(until_ns));
        }
    }

    /// Advances time. Call it at least five times per lease.
    pub fn tick(&mut self, now_ns: u64) -> Decisions {
        let (mut out, epoch) = (Decisions::default(), self.layout.epoch);
        self.repair(now_ns);
        self.reconfigure(now_ns);
        self.announce(epoch, &mut out);
        self.drain_next(now_ns, &mut out);
        out
    }

    /// Handles a frame that a member sent to [`CATALOG`](super::CATALOG).
    pub fn report(&mut self, from: NodeId, frame: &Frame<Message>, now_ns: u64) -> Decisions {
        let (mut out, epoch) = (Decisions::default(), self.layout.epoch);
        let Some(contact) = self.contacts.get_mut(&from) else { return out };
        contact.inherited_until_ns = None;
        let mut renewal = None;
        match frame.0 {
            Content::Message { ref message, .. } => match message.body {
                Body::Renew { life, sent_ns } if life.copy > 0 => {
                    self.on_renew(from, life, now_ns);
                    renewal = Some((message.epoch, life, sent_ns));
                }
                Body::Synced { node, life } => _ = self.layout.synced(from, message.epoch, node, life),
                _ => {}
            },
            Content::Signal { epoch: sent_in, .. } if sent_in != epoch => {}
            Content::Signal { signal: Signal::Drained, .. } => contact.drained_in = epoch,
            Content::Signal { signal: Signal::Stopping, .. } => {
                contact.stopping_until_ns = now_ns + self.lease.duration_ns;
            }
            Content::Signal { signal: Signal::Suspect { node }, .. } => {
                self.contacts.entry(NodeId(node)).and_modify(|suspect| suspect.suspected_in = epoch);
            }
            Content::Signal { .. } | Content::Reply { .. } => {}
        }
        // Expiry alone waits for the next tick: renewals of the other members may be queued behind this report.
        if self.contacts.values().any(|contact| contact.new_life.is_some() || contact.drained_in == epoch) {
            self.repair(now_ns);
        }
        self.announce(epoch, &mut out);
        if let Some(renewal) = renewal {
            self.grant(from, renewal, now_ns, &mut out);
        }
        out
    }

    fn on_renew(&mut self, from: NodeId, life: Life, now_ns: u64) {
        let member = *self.layout.member(from).expect("every contact is a member");
        let stays = self.stays(from);
        let contact = self.contacts.get_mut(&from).expect("the caller found the contact");
        let restarted = life.copy == member.life.copy && life.start > member.life.start;
        if restarted {
            contact.stopping_until_ns = 0;
        }
        if self.layout.is_new() || (restarted && member.state == MemberState::Serving) {
            let (newest, _) = contact.new_life.get_or_insert((life, now_ns));
            *newest = life.max(*newest);
            return;
        }
        let leaves = !stays || now_ns < contact.stopping_until_ns;
        if !(leaves && member.state == MemberState::Offline) && self.layout.heard(from, life) {
            contact.granted_ns = now_ns;
        }
        if life == member.life {
            contact.renewed_ns = Some(now_ns);
        }
    }

    /// Answers a renewal with a grant, or with the current layout if the member is in another epoch. Outdated
    /// processes and suspected members get no answer.
    fn grant(
        &mut self,
        to: NodeId,
        (epoch, life, sent_ns): (u64, Life, u64),
        now_ns: u64,
        out: &mut Decisions,
    ) {
        let contact = self.contacts.get_mut(&to).expect("the caller found the contact");
        let is_current = self.layout.member(to).is_some_and(|member| member.life == life);
        if !is_current || contact.suspected_in == self.layout.epoch {
            return;
        }
        contact.granted_ns = now_ns;
        if epoch == self.layout.epoch {
            out.send(to, self.message(Body::Grant { life, sent_ns, lease_ns: self.lease.grant_ns() }));
        } else if !out.save {
            out.send(to, self.assignment());
        }
    }

    /// Starts a new chain in its configured order, once all members have reported or one has waited for a lease.
    fn start(&mut self, now_ns: u64) {
        let lives = || self.contacts.values().map(|contact| contact.new_life);
        let overdue = lives().flatten().any(|(_, heard_ns)| now_ns >= self.lease.expiry_ns(heard_ns));
        if overdue || lives().all(|life| life.is_some()) {
            self.layout.start(|node| self.contacts[&node].new_life.map(|(life, _)| life));
            for contact in self.contacts.values_mut() {
                (contact.new_life, contact.granted_ns) = (None, now_ns);
            }
        }
    }

    /// Removes members that cannot hold a lease.
    fn repair(&mut self, now_ns: u64) {
        if self.layout.is_new() {
            return self.start(now_ns);
        }
        let has_no_lease = |node: &NodeId| {
            let contact = &self.contacts[node];
            contact.new_life.is_some()
                || contact.drained_in == self.layout.epoch
                || now_ns >= self.lease.expiry_ns(contact.granted_ns)
                || contact.inherited_until_ns.is_some_and(|until_ns| now_ns >= until_ns)
        };
        let present = self.layout.members.iter().filter(|member| member.state <= MemberState::Waiting);
        let gone: Vec<NodeId> = present.map(|member| member.node).filter(has_no_lease).collect();
        if gone.is_empty() || !self.has_live_survivor_or_none(&gone, now_ns) {
            return;
        }
        self.layout.missed(&gone);
        for (node, contact) in &mut self.contacts {
            if let Some((life, _)) = contact.new_life.take() {
                contact.granted_ns = now_ns;
                self.layout.heard(*node, life);
            }
        }
    }

    /// Whether to remove `gone` now.
    ///
    /// After a power failure, members time out one by one. Removing them in that order would make the chain
    /// depend on the last one, which may be the slowest to return. So removal waits until a remaining member
    /// has renewed recently, or until all are gone and become last servers together.
    fn has_live_survivor_or_none(&self, gone: &[NodeId], now_ns: u64) -> bool {
        let restarts =
            self.contacts.values().filter_map(|contact| contact.new_life).map(|(_, heard_ns)| heard_ns);
        let since_ns = restarts.fold(now_ns.saturating_sub(self.lease.duration_ns / 2), u64::max);
        let mut survivors = self.layout.serving().filter(|member| !gone.contains(&member.node)).peekable();
        survivors.peek().is_none()
            || survivors.any(|member| self.contacts[&member.node].renewed_ns >= Some(since_ns))
    }

    fn stays(&self, node: NodeId) -> bool {
        self.target
            .as_ref()
            .is_none_or(|target| target.iter().any(|replica| replica.node == node && replica.stays()))
    }

    fn joiners_serve(&self) -> bool {
        let serves = |replica: &Placement| {
            self.layout
                .serving()
                .any(|member| (member.node, member.life.copy) == (replica.node, replica.generation))
        };
        self.target.iter().flatten().filter(|replica| replica.phase == Phase::Joining).all(serves)
    }

    /// Adds missing members, and removes leaving ones that no longer serve.
    fn reconfigure(&mut self, now_ns: u64) {
        for replica in self.target.iter().flatten().filter(|replica| replica.stays()) {
            if self.layout.add(replica.node) {
                self.contacts.insert(replica.node, Contact { granted_ns: now_ns, ..Contact::default() });
            }
        }
        let leaving: Vec<NodeId> = self.contacts.keys().copied().filter(|node| !self.stays(*node)).collect();
        for node in leaving {
            if self.layout.remove(node) {
                self.contacts.remove(&node);
            }
        }
    }

    /// Asks one member to leave the chain: one that is stopping or leaving, or the head during a manual
    /// failover.
    fn drain_next(&mut self, now_ns: u64, out: &mut Decisions) {
        let head = self.head();
        self.next_head.take_if(|(node, until_ns)| {
            Some(*node) == head
                || now_ns >= *until_ns
                || self.layout.serving().all(|member| member.node != *node)
        });
        let stops = |node: NodeId| now_ns < self.contacts[&node].stopping_until_ns;
        let linked = || self.layout.members.iter().filter(|member| member.state <= MemberState::Syncing);
        let may_remove = self.joiners_serve() && !self.holds_removals;
        let leaves = |node: &NodeId| stops(*node) || (!self.stays(*node) && may_remove);
        let rotates = self.next_head.is_some() && linked().all(|member| member.state == MemberState::Serving);
        if let Some(node) = linked().map(|member| member.node).find(leaves).or(head.filter(|_| rotates))
            && self
                .layout
                .serving()
                .any(|other| other.node != node && self.stays(other.node) && !stops(other.node))
        {
            out.signal(node, self.layout.epoch, Signal::Drain { successor: None });
        }
    }

    /// Saves and sends the layout if it changed since `epoch`. A member that misses it gets it in answer to its next renewal.
    fn announce(&self, epoch: u64, out: &mut Decisions) {
        if self.layout.epoch != epoch {
            assert!(self.contacts.len() == self.layout.members.len(), "every member has a contact");
            out.save = true;
            for member in &self.layout.members {
                out.send(member.node, self.assignment());
            }
        }
    }

    /// The message that tells members the current layout.
    #[must_use]
    pub fn assignment(&self) -> Message {
        self.message(Body::Assign { members: self.layout.members.clone() })
    }

    fn message(&self, body: Body) -> Message {
        Message { group: self.group, epoch: self.layout.epoch, body }
    }
}
