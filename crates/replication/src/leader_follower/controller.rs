//! The controller of one group: grants the leader's lease, fails over, and changes the membership.
//!
//! [`Succession`] decides who may lead and what is lost; this module adds the clock and the messages. Two members never serve at once: a new
//! epoch is activated only after the old leader is sealed or its lease has expired.

use alloc::vec::Vec;

use keypact_protocol::NodeId;

use super::succession::{Plan, Report};
use super::{Body, Choice, Durability, MEMBERS_MAX, Message, Sealing, Succession};
use crate::control::{Content, FailoverError, Frame, Lease, Phase, Placement, Signal};
use crate::shared::config::sync_wait_ns;

type Decisions = crate::control::Decisions<Message>;

/// How many leases an asynchronous failover waits for more members when all that answered have restarted or missed the last epoch.
const STALE_WAIT_LEASES: u64 = 5;
/// The answer to an order waits for this many records in turn: the catalog's previous entry, its entry for the order, and the member's.
pub(super) const WAITS_PER_ORDER: u64 = 3;

/// Events counted since the controller was created.
#[derive(Clone, Copy, Default, Debug)]
#[non_exhaustive]
pub struct ControllerCounters {
    /// Epochs activated.
    pub promotions: u64,
    /// Promotions that may have lost acknowledged writes.
    pub forced: u64,
    /// Promotions that waited for the old leader's lease to expire.
    pub leases_waited_out: u64,
    /// Leaders that reported their own restart.
    pub resigned: u64,
    /// Members that lost their storage.
    pub replaced: u64,
    /// Promotions postponed because too few members were sealed.
    pub waited_for_members: u64,
    /// Log suffixes recorded as lost.
    pub tails_noted: u64,
    /// Increases of the leader's index allowance.
    pub allowed_more: u64,
}

/// The desired membership and `acks`.
#[derive(Clone, Debug)]
struct Target {
    replicas: Vec<Placement>,
    acks: usize,
}

/// The catalog's side of one group: grants the leader's lease, fails over and changes the membership.
///
/// Pass it the members' frames with [`Controller::report`], and call [`Controller::tick`] regularly. When the
/// returned decisions ask for it, save [`Controller::succession`] before sending their orders.
#[derive(Clone, Debug)]
pub struct Controller {
    group: Succession,
    lease: Lease,
    /// `None` for a fixed group of plain [`LeaderFollower`](super::LeaderFollower) members.
    target: Option<Target>,
    force_after_ns: Option<u64>,
    /// An operator has accepted losses for the leader change in progress.
    forced: bool,
    granted_ns: u64,
    /// This controller has neither granted a lease nor promoted a member.
    is_inherited: bool,
    /// The current leader has asked this controller for a lease. From then on, its renewals wait for no disk.
    has_renewed: bool,
    /// How long a record may take to become durable if disks are slow, and otherwise 0.
    slow_wait_ns: u64,
    /// While sealing: when the old leader's lease expires.
    lease_over_ns: u64,
    /// When the current sealing or epoch began.
    since_ns: u64,
    next_resend_ns: u64,
    /// No membership change starts before this, so that one that keeps failing cannot starve writes.
    next_change_ns: u64,
    /// The members that have responded in the current epoch.
    known: Vec<NodeId>,
    /// Members that the current leader reports as caught up.
    synced: Vec<NodeId>,
    /// A planned change, from the drain to the promotion.
    plan: Option<Plan>,
    drain_until_ns: u64,
    holds_removals: bool,
    /// Whether new members begin as learners.
    adds_learners: bool,
    counters: ControllerCounters,
}

impl Controller {
    /// Takes over a new or saved group. A previous controller may have granted a lease just before `now_ns`.
    #[must_use]
    pub fn new(group: Succession, lease: Lease, now_ns: u64) -> Controller {
        Controller {
            group,
            lease,
            target: None,
            force_after_ns: None,
            forced: false,
            granted_ns: now_ns,
            is_inherited: true,
            has_renewed: false,
            slow_wait_ns: 0,
            lease_over_ns: lease.expiry_ns(now_ns),
            since_ns: now_ns,
            next_resend_ns: 0,
            next_change_ns: 0,
            known: Vec::new(),
            synced: Vec::new(),
            plan: None,
            drain_until_ns: 0,
            holds_removals: false,
            adds_learners: false,
            counters: ControllerCounters::default(),
        }
    }

    /// Forces every promotion that has been blocked for `after_ns`, even if that loses acknowledged writes.
    pub fn force_after(&mut self, after_ns: Option<u64>) {
        self.force_after_ns = after_ns;
    }

    /// Sets the desired membership of a group of [`Managed`](super::Managed) replicas. Call it before the first step and on every change.
    /// `durability` is that of the replicas and never changes. `acks` is capped at the number of followers.
    pub fn set_target(
        &mut self,
        replicas: Vec<Placement>,
        acks: usize,
        durability: Durability,
        now_ns: u64,
    ) -> Decisions {
        let mut out = Decisions::default();
        self.group.volatile_logs = durability != Durability::Synced;
        let staying = replicas.iter().filter(|replica| replica.stays()).count();
        self.target = Some(Target { replicas, acks: acks.min(staying.saturating_sub(1)) });
        self.register_generations(now_ns, &mut out);
        out
    }

    /// While this is set, leaving replicas stay members although those that replace them have caught up.
    #[doc(hidden)]
    pub fn hold_removals(&mut self, holds: bool) {
        self.holds_removals = holds;
    }

    /// From now on, new members count for no quorum until they replace the leaving ones. Every member and every later controller must be
    /// able to decode that.
    #[doc(hidden)]
    pub fn add_members_as_learners(&mut self) {
        self.adds_learners = true;
    }

    /// The durable state.
    #[must_use]
    pub fn succession(&self) -> &Succession {
        &self.group
    }

    /// Shortens the lists of lost entries to `max_bytes` in total, keeping the newest losses' entries. Counts are unaffected.
    pub fn trim_listed(&mut self, max_bytes: usize) {
        self.group.trim_listed(max_bytes);
    }

    /// Events counted so far.
    #[must_use]
    pub fn counters(&self) -> &ControllerCounters {
        &self.counters
    }

    /// The leader, unless a change of leaders is in progress.
    #[must_use]
    pub fn leader(&self) -> Option<NodeId> {
        self.group.sealing().is_none().then(|| self.group.current().leader)
    }

    /// Whether the group has the desired members and `acks`, and has committed an entry with them.
    #[must_use]
    pub fn is_settled(&self) -> bool {
        let config = &self.group.config;
        self.target.as_ref().is_some_and(|target| target.acks == config.acks)
            && self.staying().count() == config.members.len()
            && self.staying().all(|node| config.members.contains(&node))
            && self.group.learners.is_empty()
            && !self.synced.is_empty()
            && self.joiners_are_synced()
    }

    /// Starts moving leadership to `to`, or to any follower that has caught up. If the group has no leader, `force` promotes the most advanced
    /// reachable member instead.
    ///
    /// # Errors
    /// [`FailoverError`] if there is no such member.
    pub fn failover(
        &mut self,
        to: Option<NodeId>,
        force: bool,
        now_ns: u64,
    ) -> Result<Decisions, FailoverError> {
        let mut out = Decisions::default();
        if let Some(sealing) = self.group.sealing() {
            if !force {
                return Err(FailoverError::WouldLoseWrites);
            }
            if sealing.heard() == 0 {
                return Err(FailoverError::NoCandidate);
            }
            let voter = to.filter(|to| !self.group.is_learner(*to));
            (self.forced, self.plan) = (true, voter.map(|to| self.transfer_plan(to)));
            self.choose(now_ns, &mut out);
        } else if to != self.leader() {
            let successor = self.candidates().find(|node| to.is_none_or(|to| to == *node));
            let successor =
                successor.ok_or(to.map_or(FailoverError::NoCandidate, FailoverError::NotInSync))?;
            self.forced = force;
            self.drain(self.transfer_plan(successor), now_ns, &mut out);
        }
        Ok(out)
    }

    /// Counts every lease as granted at `now_ns`, which only postpones failovers. For a driver that has suspended ticks and renewals.
    pub fn restart_timeouts(&mut self, now_ns: u64) {
        self.granted_ns = now_ns;
    }

    /// Changes the duration of later grants. The next controller must be created with a lease at least as long as any that was granted.
    #[doc(hidden)]
    pub fn resize_lease(&mut self, duration_ns: u64, now_ns: u64) {
        self.lease.resize(duration_ns, now_ns);
    }

    /// Adapts the timeouts to how long the syncs of the catalog and the members take. Leases keep their duration.
    #[doc(hidden)]
    pub fn set_sync_time(&mut self, sync_ms: u64) {
        self.slow_wait_ns = sync_wait_ns(sync_ms);
    }

    /// By how much slow disks may delay the answer to an order.
    fn order_delay_ns(&self) -> u64 {
        WAITS_PER_ORDER * self.slow_wait_ns
    }

    /// Begins a failover if a lease has passed since `heard_ns`, the driver's last contact with the leader. A new controller then
    /// collects log positions while it waits for its predecessor's lease, and not after that.
    #[doc(hidden)]
    pub fn suspect_leader(&mut self, heard_ns: u64, now_ns: u64) -> Decisions {
        let mut out = Decisions::default();
        if self.leader().is_some() && now_ns.saturating_sub(heard_ns) > self.lease.duration_ns {
            self.seal(now_ns, &mut out);
            assert!(self.lease_over_ns > self.granted_ns + self.lease.duration_ns, "suspicion ends no lease");
        }
        out
    }

    /// Shortens later grants to `limit_ns`. The timeouts keep their durations.
    #[doc(hidden)]
    pub fn limit_grants(&mut self, limit_ns: u64) {
        self.lease.grant_limit_ns = limit_ns;
    }

    /// Begins a failover if `node` leads and has no lease from this controller. No lease of a previous controller may last beyond
    /// `until_ns`, from when a successor is promoted.
    #[doc(hidden)]
    pub fn presume_failed(&mut self, node: NodeId, until_ns: u64, now_ns: u64) -> Decisions {
        let mut out = Decisions::default();
        if self.is_inherited && self.group.current().leader == node {
            if self.group.sealing().is_none() {
                self.seal(now_ns, &mut out);
            }
            self.lease_over_ns = self.lease_over_ns.min(until_ns);
        }
        out
    }

    /// Gives a new leader the allowance that its first renewal would ask for, so that one save covers both. Call it just before a save.
    #[doc(hidden)]
    pub fn reserve_allowance(&mut self) {
        let current = *self.group.current();
        let raised = self.group.renewed(current.leader, current.epoch, current.after.index + 1);
        self.counters.allowed_more += u64::from(raised.is_some_and(|(_, is_raised)| is_raised));
    }

    /// Advances time. Call it at least five times per lease.
    pub fn tick(&mut self, now_ns: u64) -> Decisions {
        let mut out = Decisions::default();
        // Missed renewals are the failure detector.
        let delay_ns = if self.has_renewed { 0 } else { self.order_delay_ns() };
        let silent = now_ns.saturating_sub(self.granted_ns) > self.lease.duration_ns + delay_ns;
        if self.group.sealing().is_some() {
            self.resend(now_ns, &mut out);
            self.choose(now_ns, &mut out);
        } else if silent || (self.plan.is_some() && now_ns >= self.drain_until_ns + self.slow_wait_ns) {
            self.seal(now_ns, &mut out);
        } else if self.resend(now_ns, &mut out) {
            self.reconfigure(now_ns, &mut out);
        }
        out
    }

    /// Handles a frame that a member sent to [`CATALOG`](super::CATALOG).
    pub fn report(&mut self, from: NodeId, frame: &Frame<Message>, now_ns: u64) -> Decisions {
        let mut out = Decisions::default();
        match &frame.0 {
            _ if !self.group.config.members.contains(&from) => {}
            Content::Message { message, intact } => self.on_message(from, message, *intact, now_ns, &mut out),
            Content::Signal { signal: Signal::Hello, .. } => self.instruct(from, &mut out),
            Content::Signal { epoch, signal } if self.leads(from, *epoch) => match signal {
                Signal::Progress { synced } => {
                    self.synced = synced.iter().copied().map(NodeId).collect();
                    self.reconfigure(now_ns, &mut out);
                }
                Signal::Drained if self.plan.is_some() => self.seal(now_ns, &mut out),
                Signal::Stopping if self.plan.is_none() => {
                    return self.failover(None, false, now_ns).unwrap_or_default();
                }
                _ => {}
            },
            Content::Signal { .. } | Content::Reply { .. } => {}
        }
        out
    }

    fn on_message(
        &mut self,
        from: NodeId,
        message: &Message,
        intact: bool,
        now_ns: u64,
        out: &mut Decisions,
    ) {
        let epoch = message.epoch;
        match message.body {
            Body::Renew { sent_ns, last } => {
                let Some((allowed, raised)) = self.group.renewed(from, epoch, last) else { return };
                (self.granted_ns, self.is_inherited) = (now_ns, false);
                self.has_renewed = true;
                self.mark_known(from);
                self.counters.allowed_more += u64::from(raised);
                out.save |= raised;
                let lease_ns = self.lease.grant_ns();
                out.send(from, Message { epoch, body: Body::Grant { sent_ns, lease_ns, allowed } });
            }
            Body::Sealed { last, visible } if last.term <= epoch => {
                out.save |= self.group.record_seal(epoch, Report { node: from, last, visible, intact });
                if self.group.sealing().is_some() {
                    self.choose(now_ns, out);
                } else if epoch == self.group.current().epoch {
                    self.mark_known(from);
                }
            }
            Body::Tail { last, ref entries, .. } => {
                let Some(changed) = self.group.tail(from, epoch, last, entries) else { return };
                out.save |= changed;
                self.counters.tails_noted += 1;
                out.send(from, Message { epoch, body: Body::Noted { last, kept: self.group.kept(last) } });
            }
            Body::Resigned if self.leads(from, epoch) => {
                self.counters.resigned += 1;
                self.seal(now_ns, out);
                // The process that held the lease has ended.
                self.lease_over_ns = now_ns;
            }
            Body::Replaced { token } => {
                let placed = |replica: &Placement| (replica.node, replica.generation) == (from, token);
                if self.target.is_some() && !self.replicas().iter().any(placed) {
                    return;
                }
                let epoch = self.replace(from, token, now_ns, out);
                out.send(from, Message { epoch, body: Body::Admit { token } });
                if self.leader().is_some() && self.target.is_some() {
                    self.assign(from, out);
                }
            }
            _ => {}
        }
    }

    fn leads(&self, node: NodeId, epoch: u64) -> bool {
        self.leader() == Some(node) && self.group.current().epoch == epoch
    }

    fn mark_known(&mut self, node: NodeId) {
        if !self.known.contains(&node) {
            self.known.push(node);
        }
    }

    fn replicas(&self) -> &[Placement] {
        self.target.as_ref().map_or(&[], |target| &target.replicas)
    }

    fn staying(&self) -> impl Iterator<Item = NodeId> {
        self.replicas().iter().filter(|replica| replica.stays()).map(|replica| replica.node)
    }

    /// The voters that should lead, in order of preference. Those that are leaving still serve while their replacements are learners.
    fn successors(&self) -> impl Iterator<Item = NodeId> {
        let has_learners = !self.group.learners.is_empty();
        let leaving = self.replicas().iter().filter(move |replica| has_learners && !replica.stays());
        let replicas = self.staying().chain(leaving.map(|replica| replica.node));
        replicas.filter(|node| !self.group.is_learner(*node))
    }

    /// Followers that can take over without delay.
    fn candidates(&self) -> impl Iterator<Item = NodeId> {
        self.successors().filter(|node| self.synced.contains(node) && Some(*node) != self.leader())
    }

    fn joiners_are_synced(&self) -> bool {
        self.replicas()
            .iter()
            .all(|replica| replica.phase != Phase::Joining || self.synced.contains(&replica.node))
    }

    /// Registers each member's generation as its token. A member's first generation has lost nothing; any
    /// later one replaces lost storage.
    fn register_generations(&mut self, now_ns: u64, out: &mut Decisions) {
        for at in 0..self.replicas().len() {
            let Placement { node, generation, .. } = self.replicas()[at];
            if self.group.config.members.contains(&node) {
                out.save |= self.group.register_first(node, generation);
                self.replace(node, generation, now_ns, out);
            }
        }
    }

    /// Records a member's token, starting a failover if it is new. Returns the epoch in which the member is
    /// admitted.
    fn replace(&mut self, node: NodeId, token: u64, now_ns: u64, out: &mut Decisions) -> u64 {
        let (epoch, is_new) = self.group.replaced(node, token).expect("the caller checked the membership");
        if is_new {
            self.counters.replaced += 1;
            self.plan = None;
            // If the member led, its lease must still expire: the token may come from a delayed message.
            self.announce_seal(now_ns, out);
        }
        epoch
    }

    /// Repeats unanswered orders. Returns whether that was due.
    fn resend(&mut self, now_ns: u64, out: &mut Decisions) -> bool {
        if self.target.is_some() && now_ns < self.next_resend_ns {
            return false;
        }
        self.next_resend_ns = now_ns + self.lease.duration_ns / 4;
        // An assignment also makes the leader repeat its progress report.
        let polled = self
            .leader()
            .filter(|_| !self.is_settled() || self.synced.len() < self.group.config.members.len());
        for &member in &self.group.config.members {
            if self.target.is_none() || !self.known.contains(&member) || polled == Some(member) {
                self.instruct(member, out);
            }
        }
        true
    }

    /// Sends `member` what it needs next: a seal during a failover, and otherwise the current assignment.
    fn instruct(&self, member: NodeId, out: &mut Decisions) {
        match self.group.sealing() {
            Some(sealing) if sealing.has(member) => {}
            Some(sealing) => out.send(member, Message { epoch: sealing.epoch, body: Body::Seal }),
            None => {
                self.assign(member, out);
                // A member that missed the sealing still reports its log position, which may reveal a loss.
                let epoch = self.group.current().epoch;
                if !self.known.contains(&member) && (self.target.is_some() || epoch > self.group.config.epoch)
                {
                    out.send(member, Message { epoch, body: Body::Seal });
                }
            }
        }
    }

    fn assign(&self, member: NodeId, out: &mut Decisions) {
        let (current, config) = (self.group.current(), &self.group.config);
        let (epoch, leader, after) = (current.epoch, current.leader, current.after);
        if self.target.is_none() {
            return out.send(member, Message { epoch, body: Body::Assign { leader, after } });
        }
        let members = config.members.iter().map(|member| member.0).collect();
        let after = (after.index, after.term);
        let learners: Vec<u64> = self.group.learners.iter().map(|learner| learner.0).collect();
        let signal = if learners.is_empty() {
            Signal::Configure { leader: leader.0, after, members, acks: config.acks }
        } else {
            Signal::ConfigureLearners { leader: leader.0, after, members, acks: config.acks, learners }
        };
        out.signal(member, epoch, signal);
    }

    fn transfer_plan(&self, leader: NodeId) -> Plan {
        let members = self.group.config.members.clone();
        Plan { leader, members, learners: self.group.learners.clone(), acks: self.due_acks() }
    }

    /// The desired `acks`, except that writes are not made to wait for replicas that are still joining.
    fn due_acks(&self) -> usize {
        let config = &self.group.config;
        let established = |replica: &&Placement| {
            replica.phase != Phase::Joining && self.group.voters().any(|voter| voter == replica.node)
        };
        let followers = self.replicas().iter().filter(established).count().saturating_sub(1);
        self.target.as_ref().map_or(config.acks, |target| target.acks.min(followers.max(config.acks)))
    }

    /// Whether the group still has to switch to the desired `acks`. An unplanned failover switches with its promotion.
    #[must_use]
    pub fn is_changing_acks(&self) -> bool {
        self.due_acks() != self.group.config.acks && (self.leader().is_some() || self.plan.is_some())
    }

    /// Adding members and changing `acks` come first. Promoting learners and removing members wait until enough replicas have caught up.
    fn next_plan(&self) -> Option<Plan> {
        let (target, config, leader) = (self.target.as_ref()?, &self.group.config, self.leader()?);
        let missing = self.staying().filter(|node| !config.members.contains(node));
        let members: Vec<NodeId> = config.members.iter().copied().chain(missing).take(MEMBERS_MAX).collect();
        if members.len() > config.members.len() || self.due_acks() != config.acks {
            let added = members[config.members.len()..].iter().filter(|_| self.adds_learners);
            let learners = self.group.learners.iter().chain(added).copied().collect();
            return Some(Plan { leader, members, learners, acks: self.due_acks() });
        }
        let members: Vec<NodeId> = self.staying().filter(|node| config.members.contains(node)).collect();
        let has_learners = !self.group.learners.is_empty();
        let differs = members.len() < config.members.len() || target.acks > config.acks || has_learners;
        let copies = members.iter().filter(|node| self.synced.contains(node)).count();
        // A group that cannot commit without its learners has no reason to keep its voters.
        let needs_learners = has_learners
            && self.group.voters().filter(|node| self.synced.contains(node)).count() <= config.acks;
        let is_held = self.holds_removals && !needs_learners;
        if !differs || copies <= target.acks || !self.joiners_are_synced() || is_held {
            return None;
        }
        let successor = members.iter().copied().find(|node| self.synced.contains(node));
        let leader = if members.contains(&leader) { leader } else { successor? };
        Some(Plan { leader, members, learners: Vec::new(), acks: target.acks })
    }

    fn reconfigure(&mut self, now_ns: u64, out: &mut Decisions) {
        if self.plan.is_none()
            && now_ns >= self.next_change_ns
            && !self.is_settled()
            && let Some(plan) = self.next_plan()
        {
            self.drain(plan, now_ns, out);
        }
    }

    fn drain(&mut self, plan: Plan, now_ns: u64, out: &mut Decisions) {
        let current = self.group.current();
        out.signal(current.leader, current.epoch, Signal::Drain { successor: Some(plan.leader.0) });
        self.drain_until_ns = now_ns + self.lease.duration_ns / 2;
        self.plan = Some(plan);
    }

    fn seal(&mut self, now_ns: u64, out: &mut Decisions) {
        self.group.begin_sealing();
        self.announce_seal(now_ns, out);
    }

    fn announce_seal(&mut self, now_ns: u64, out: &mut Decisions) {
        (self.lease_over_ns, self.since_ns) = (self.lease.expiry_ns(self.granted_ns), now_ns);
        self.known.clear();
        self.synced.clear();
        out.save = true;
        for &member in &self.group.config.members {
            self.instruct(member, out);
        }
    }

    /// Whether to promote although acknowledged writes may be lost.
    fn accepts_loss(&self, sealing: &Sealing, waited_ns: u64) -> bool {
        let (config, current) = (&self.group.config, self.group.current());
        let awaits_follower =
            config.members.iter().any(|node| *node != current.leader && !sealing.has(*node));
        let delay_ns = if awaits_follower { self.order_delay_ns() } else { 0 };
        let had_time = waited_ns > self.lease.duration_ns / 5 + delay_ns;
        if (self.forced && had_time) || self.force_after_ns.is_some_and(|after_ns| waited_ns > after_ns) {
            return true;
        }
        if self.target.is_none() || (config.acks > 0 && !self.group.volatile_logs) {
            return false;
        }
        // The policy allows losing recent writes. It does not allow an empty or outdated replica to win merely by answering first.
        if sealing.heard() == config.members.len() {
            return true;
        }
        let joins = |Report { node, last, .. }: Report| {
            // A joining voter that has entries was promoted, so it had caught up.
            let was_promoted = self.adds_learners && !self.group.is_learner(node) && last.index > 0;
            let is_joining = |replica: &Placement| replica.node == node && replica.phase == Phase::Joining;
            self.replicas().iter().any(is_joining) && !was_promoted
        };
        let overdue = waited_ns > STALE_WAIT_LEASES * self.lease.duration_ns + self.order_delay_ns();
        let eligible = |report: &Report| {
            let recent = report.intact && report.last.term == current.epoch;
            (recent && had_time) || (overdue && !joins(*report) && self.group.has_its_storage(report))
        };
        let sealed_voters = self.group.voters().filter(|voter| sealing.has(*voter)).count();
        let quorum = config.acks == 0 || sealed_voters >= self.group.seals_needed();
        quorum && sealing.reports.iter().any(eligible)
    }

    /// Promotes the most advanced member once enough are sealed and the old leader cannot serve.
    fn choose(&mut self, now_ns: u64, out: &mut Decisions) {
        let Some(sealing) = self.group.sealing() else { return };
        let old_leader = self.group.current().leader;
        // A replaced replica's answer says nothing about the process that holds the lease.
        let silenced = sealing
            .reports
            .iter()
            .any(|report| report.node == old_leader && self.group.has_its_storage(report));
        let waited_ns = now_ns.saturating_sub(self.since_ns);
        let ready_plan = self.plan.as_ref().filter(|plan| self.group.is_ready_for(plan));
        let awaits_reports = |plan: &Plan| match ready_plan {
            Some(_) => !sealing.has(plan.leader),
            None => plan.members.iter().any(|node| !sealing.has(*node)),
        };
        let awaits_successor = self.plan.as_ref().is_some_and(awaits_reports)
            && waited_ns < self.lease.duration_ns / 2 + self.order_delay_ns();
        if awaits_successor || (!silenced && now_ns < self.lease_over_ns) {
            return;
        }
        let choice = if self.accepts_loss(sealing, waited_ns) { Choice::Forced } else { Choice::Safe };
        let heard = sealing.reports.iter().map(|report| report.node).collect();
        // Without a plan, the placement order breaks ties, which keeps leaders spread.
        let fallback = self.successors().find(|node| sealing.has(*node)).map(|node| self.transfer_plan(node));
        let was_ready = ready_plan.is_some();
        let Ok(chosen) = self.group.choose_planned(choice, ready_plan.or(fallback.as_ref())) else {
            self.counters.waited_for_members += 1;
            return;
        };
        self.counters.promotions += 1;
        self.counters.forced += u64::from(chosen.forced);
        self.counters.leases_waited_out += u64::from(!silenced);
        if self.plan.take().is_some_and(|plan| !was_ready || plan.leader != chosen.leader) {
            self.next_change_ns = now_ns + 2 * (self.lease.duration_ns + self.order_delay_ns());
        }
        (self.known, self.granted_ns, self.since_ns, self.forced) = (heard, now_ns, now_ns, false);
        self.is_inherited = false;
        self.has_renewed = false;
        out.save = true;
        self.register_generations(now_ns, out);
        for &member in &self.group.config.members {
            self.assign(member, out);
        }
    }
}
