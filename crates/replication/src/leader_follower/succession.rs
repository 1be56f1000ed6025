//! The history of a group's leaders, and the entries lost in failovers: the catalog's state, as a value
//! without clocks or I/O.
//!
//! The catalog keeps one [`Succession`] per group. A failover has four steps: seal, collect, choose and
//! activate. [`Succession::begin_sealing`] allocates a new epoch. Members reject all older epochs and report
//! the ends of their logs ([`Succession::sealed`]). [`Succession::choose`] then promotes the most advanced
//! one. The catalog tracks the lease itself, and chooses only after it has expired or the old leader is
//! sealed.
//!
//! A member that lost its disk is treated like one that has not answered. When it returns with a new data
//! directory, it reports the replacement ([`Succession::replaced`]) and a new epoch begins. It does not count
//! as sealed until it holds an entry of that epoch or a later one, because everything committed earlier
//! precedes those entries.
//!
//! Only an epoch's leader creates its entries, so a log is identified by its last position. The epochs form a
//! tree in which each branches off at the position where its leader was chosen, and two logs are equal up to
//! the point where their paths part. The catalog can therefore compute a log's lost suffix from its last
//! position alone. The loss is recorded before the member truncates it ([`Succession::tail`]). A reported
//! suffix never becomes part of the group's log again, except by a forced promotion, which marks the report
//! as withdrawn.

use alloc::vec::Vec;
use core::fmt;

use keypact_log::{Entry, Position};
use keypact_protocol::{NodeId, Plant, planted};

use super::MEMBERS_MAX;

/// The membership and limits of a [`Succession`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SuccessionConfig {
    /// All members of the group.
    pub members: Vec<NodeId>,
    /// How many followers must acknowledge an entry before it commits.
    pub acks: usize,
    /// The group's first epoch, at least 1.
    pub epoch: u64,
    /// The leader of the first epoch.
    pub leader: NodeId,
    /// How many entries a leader may append beyond the last index that it reported to the catalog. This
    /// bounds the loss if the leader never returns.
    pub allowance: u64,
    /// The number of epochs to remember, at least 2. For a log that ends in an older epoch, only an upper
    /// bound on its loss is known.
    pub history_max: usize,
    /// The number of loss reports to keep, at least 1. Older ones are dropped and counted.
    pub losses_max: usize,
}

impl SuccessionConfig {
    /// The default configuration for `members`, the first of which leads epoch 1: an allowance of 1,048,576
    /// entries, 1,024 remembered epochs and 1,024 loss reports.
    ///
    /// # Panics
    /// If `members` is empty or longer than [`MEMBERS_MAX`], or if `acks` exceeds the number of followers.
    #[must_use]
    pub fn new(members: Vec<NodeId>, acks: usize) -> SuccessionConfig {
        assert!(!members.is_empty() && members.len() <= MEMBERS_MAX, "a group has 1 to 16 members");
        assert!(acks < members.len(), "acks does not exceed the number of followers");
        let leader = members[0];
        SuccessionConfig {
            members,
            acks,
            epoch: 1,
            leader,
            allowance: 1 << 20,
            history_max: 1_024,
            losses_max: 1_024,
        }
    }
}

/// An activated epoch and its leader.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Leadership {
    /// The epoch's number.
    pub epoch: u64,
    /// The epoch's leader.
    pub leader: NodeId,
    /// The last position of the log that the epoch started from.
    pub after: Position,
    /// The highest index that the leader was allowed to assign.
    pub allowed: u64,
    /// Whether the promotion was forced, and so may have lost acknowledged writes.
    pub forced: bool,
}

/// A member's reply to a seal: the end of its log and its commit index.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Report {
    pub(super) node: NodeId,
    pub(super) last: Position,
    pub(super) visible: u64,
    /// False if the member restarted and has not caught up since.
    pub(super) intact: bool,
}

/// The intended leader and configuration of the next epoch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Plan {
    /// Wins among equally advanced members. The configuration changes only if this member is promoted.
    pub(super) leader: NodeId,
    pub(super) members: Vec<NodeId>,
    /// Those of the members that do not vote.
    pub(super) learners: Vec<NodeId>,
    pub(super) acks: usize,
}

/// A failover in progress, during which the catalog collects the members' log positions.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Sealing {
    /// The epoch that the failover will activate.
    pub epoch: u64,
    pub(super) reports: Vec<Report>,
}

impl Sealing {
    pub(super) fn begun(epoch: u64) -> Sealing {
        Sealing { epoch, reports: Vec::new() }
    }

    /// Whether `node` has reported that it is sealed.
    #[must_use]
    pub fn has(&self, node: NodeId) -> bool {
        self.reports.iter().any(|report| report.node == node)
    }

    /// The number of members that have reported that they are sealed.
    #[must_use]
    pub fn heard(&self) -> usize {
        self.reports.len()
    }
}

/// The maximum number of remembered data directory replacements. Each member's latest is always kept.
pub(super) const REPLACED_MAX: usize = 4 * MEMBERS_MAX;

/// The replacement of a member's data directory.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Replaced {
    pub(super) node: NodeId,
    /// Identifies the process that reported the replacement.
    pub(super) token: u64,
    /// The epoch that the replacement started.
    pub(super) epoch: u64,
}

/// The size of a [`Loss`]: exact, or an upper bound.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Extent {
    /// The member reported its log, so the lost entries are exactly those after [`Loss::after`] up to `last`.
    Known {
        /// The position of the last lost entry.
        last: Position,
        /// The first lost entries, as many as the member's report could hold. May be empty.
        listed: Vec<Entry>,
    },
    /// Only an upper bound is known: the member is a former leader that has not reported its log, or its log
    /// is older than the remembered history.
    Unknown {
        /// The epoch that the member led; 0 if its log is older than the remembered history.
        led: u64,
        /// The maximum number of lost entries.
        at_most: u64,
    },
}

/// The entries of one member's log that a failover discarded.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Loss {
    /// The member whose log holds, or held, the lost entries.
    pub member: NodeId,
    /// The epoch in which the loss was recorded.
    pub epoch: u64,
    /// The last index of that log that survived.
    pub after: u64,
    /// How many entries after `after` were lost, and which.
    pub extent: Extent,
    /// Whether the lost entries may have been acknowledged to clients. This is possible only with `acks` = 0
    /// or after a forced promotion.
    pub answered: bool,
    /// Whether a forced promotion later chose a log that contains these entries, so that they were not lost
    /// after all.
    pub withdrawn: bool,
}

impl Loss {
    /// An upper bound on the number of lost entries. It is exact for [`Extent::Known`].
    #[must_use]
    pub fn at_most(&self) -> u64 {
        match &self.extent {
            Extent::Known { last, .. } => {
                assert!(last.index >= self.after, "a loss ends after it starts");
                last.index - self.after
            }
            Extent::Unknown { at_most, .. } => *at_most,
        }
    }
}

impl fmt::Display for Loss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (member, epoch, count) = (self.member, self.epoch, self.at_most());
        match &self.extent {
            Extent::Known { last, .. } => {
                write!(f, "epoch {epoch}: {member} had {count} entries beyond {}, up to ", self.after)?;
                write!(f, "{} of epoch {}", last.index, last.term)?;
            }
            Extent::Unknown { led, .. } => {
                write!(
                    f,
                    "epoch {epoch}: {member}, which led epoch {led}, is silent: unknown, at most {count}"
                )?;
            }
        }
        if self.withdrawn {
            f.write_str(" (withdrawn: they are kept after all)")?;
        } else if self.answered {
            f.write_str(" (clients may have been told that they were applied)")?;
        }
        Ok(())
    }
}

/// Whether a promotion may lose acknowledged writes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Choice {
    /// Promote a member only if no acknowledged write can be lost.
    Safe,
    /// Promote the most advanced sealed member, even if acknowledged writes may be lost.
    Forced,
}

/// Why no member can be promoted. Nothing changed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Blocked {
    /// No failover is in progress.
    NotSealing,
    /// Too few members are sealed to be sure that one of them has every acknowledged write.
    TooFewSealed {
        /// The number of sealed members, not counting those that may have lost entries with a disk or a
        /// restart.
        sealed: usize,
        /// The number needed: members − `acks`, without those that are still joining.
        needed: usize,
    },
    /// Enough members are sealed, but none can safely lead: the candidates lack required entries, or have
    /// applied entries that were reported lost.
    NobodyWhole,
}

impl fmt::Display for Blocked {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Blocked::NotSealing => f.write_str("no failover is in progress"),
            Blocked::TooFewSealed { sealed, needed } => {
                write!(f, "{sealed} members are sealed, but a safe promotion needs {needed}")
            }
            Blocked::NobodyWhole => f.write_str("no sealed member has all the required entries"),
        }
    }
}

impl core::error::Error for Blocked {}

/// The catalog's record of one group: its epochs and leaders, any failover in progress, and the entries lost
/// in failovers.
///
/// A failover calls [`Succession::begin_sealing`], then [`Succession::sealed`] for each member's reply, then
/// [`Succession::choose`]. Every change except those replies must be durable before any message that follows
/// from it is sent. [`Controller`](super::Controller) does all this with leases and timeouts.
///
/// Invariants: epochs increase; each starts from the log of an earlier one; an epoch being sealed is newer
/// than all activated ones.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Succession {
    pub(super) config: SuccessionConfig,
    /// The activated epochs, oldest first. Never empty.
    pub(super) history: Vec<Leadership>,
    pub(super) sealing: Option<Sealing>,
    /// Data directory replacements, oldest first, at most [`REPLACED_MAX`]. A member's earlier ones are kept
    /// so that a delayed report is not mistaken for another lost disk.
    pub(super) replaced: Vec<Replaced>,
    pub(super) losses: Vec<Loss>,
    pub(super) losses_forgotten: u64,
    /// Where the log ended when members were last removed or `acks` was raised. Earlier writes may have fewer copies than the configuration
    /// promises, so a safe promotion needs a log at least this advanced.
    pub(super) floor: Position,
    /// The members that [count for no quorum](super::voters). The leader is never one of them.
    pub(super) learners: Vec<NodeId>,
    /// Members acknowledge before they sync, so a restart may shorten a log. The controller sets it; it is not saved.
    pub(super) volatile_logs: bool,
}

impl Succession {
    /// The record of a new group, with its first epoch activated.
    ///
    /// # Panics
    /// If the first epoch is 0, its leader is not a member, `history_max` is below 2 or `losses_max` is 0.
    #[must_use]
    pub fn new(config: SuccessionConfig) -> Succession {
        assert!(config.history_max > 1 && config.losses_max > 0, "the limits are large enough");
        let SuccessionConfig { epoch, leader, .. } = config;
        assert!(config.members.contains(&leader) && epoch > 0, "a member leads the first epoch");
        let first = Leadership { epoch, leader, after: Position::default(), allowed: 0, forced: false };
        Succession {
            config,
            history: Vec::from([first]),
            sealing: None,
            replaced: Vec::new(),
            losses: Vec::new(),
            losses_forgotten: 0,
            floor: Position::default(),
            learners: Vec::new(),
            volatile_logs: false,
        }
    }

    /// The current members, `acks` and limits.
    #[must_use]
    pub fn config(&self) -> &SuccessionConfig {
        &self.config
    }

    pub(super) fn trim_listed(&mut self, max_bytes: usize) {
        let mut total = 0;
        for loss in self.losses.iter_mut().rev() {
            if let Extent::Known { listed, .. } = &mut loss.extent {
                listed.retain(|entry| {
                    total += entry.len_bytes();
                    total <= max_bytes
                });
            }
        }
    }

    /// The latest activated epoch.
    #[must_use]
    pub fn current(&self) -> &Leadership {
        self.history.last().expect("the history is never empty")
    }

    /// The remembered epochs, oldest first.
    #[must_use]
    pub fn history(&self) -> &[Leadership] {
        &self.history
    }

    /// The failover in progress, if any.
    #[must_use]
    pub fn sealing(&self) -> Option<&Sealing> {
        self.sealing.as_ref()
    }

    /// The recorded losses, oldest first.
    #[must_use]
    pub fn losses(&self) -> &[Loss] {
        &self.losses
    }

    /// The number of loss reports dropped because `losses_max` was reached.
    #[must_use]
    pub fn losses_forgotten(&self) -> u64 {
        self.losses_forgotten
    }

    /// The epoch being sealed or, if there is none, the current epoch.
    fn newest(&self) -> u64 {
        self.sealing.as_ref().map_or(self.current().epoch, |sealing| sealing.epoch)
    }

    /// Starts a failover, replacing any in progress. Returns the new epoch, which the caller sends to all
    /// members in a [`Body::Seal`](super::Body::Seal).
    pub fn begin_sealing(&mut self) -> u64 {
        let epoch = self.newest() + 1;
        self.sealing = Some(Sealing::begun(epoch));
        self.assert_invariants();
        epoch
    }

    /// Records that `node` lost its data directory; `token` identifies the process with the new one.
    ///
    /// Returns the epoch in which to admit it and whether the token is new, or `None` if `node` is not a
    /// member. A new token starts a failover, as [`Succession::begin_sealing`] does.
    pub fn replaced(&mut self, node: NodeId, token: u64) -> Option<(u64, bool)> {
        if !self.config.members.contains(&node) {
            return None;
        }
        if self.replaced.iter().any(|replaced| (replaced.node, replaced.token) == (node, token)) {
            return Some((self.newest(), false));
        }
        // Leaders of earlier epochs may still count the lost disk's acknowledgements.
        let epoch = self.begin_sealing();
        self.remember(Replaced { node, token, epoch });
        Some((epoch, true))
    }

    /// Records the token of a member that has had none, so that admitting it does not count as a lost disk. Returns whether it had none.
    pub(super) fn register_first(&mut self, node: NodeId, token: u64) -> bool {
        let is_first = self.replaced.iter().all(|replaced| replaced.node != node);
        if is_first {
            // A removed leader returns with an empty log, which says nothing about what its old one held.
            let after_losses = self.losses.iter().filter_map(|loss| match loss.extent {
                Extent::Unknown { led, .. } if loss.member == node => Some(led + 1),
                _ => None,
            });
            let epoch = after_losses.max().unwrap_or(0);
            self.remember(Replaced { node, token, epoch });
        }
        is_first
    }

    fn remember(&mut self, replaced: Replaced) {
        self.replaced.push(replaced);
        if self.replaced.len() > REPLACED_MAX {
            let has_newer =
                |at: &usize| self.replaced[at + 1..].iter().any(|l| l.node == self.replaced[*at].node);
            let oldest = (0..REPLACED_MAX).find(has_newer).expect("some member has two replacements");
            self.replaced.remove(oldest);
        }
    }

    /// The epoch that began when the member last lost its disk; 0 if it never did.
    fn replaced_in(&self, node: NodeId) -> u64 {
        self.replaced.iter().rfind(|replaced| replaced.node == node).map_or(0, |replaced| replaced.epoch)
    }

    /// Whether the report counts towards a safe promotion: the member has not lost acknowledged entries with
    /// a disk or, if logs are volatile, in a restart.
    fn is_complete(&self, report: &Report) -> bool {
        self.has_its_storage(report) && (report.intact || !self.volatile_logs)
    }

    /// Whether the reporting member never lost its disk, or has since received an entry of the epoch that
    /// replaced it or a later one.
    pub(super) fn has_its_storage(&self, report: &Report) -> bool {
        report.last.term >= self.replaced_in(report.node)
    }

    /// Handles a lease renewal from `node`, whose log ends at index `last`.
    ///
    /// Returns the highest index that it may assign and whether that limit was raised, in which case the
    /// record must be durable before the grant is sent. Returns `None` if `node` does not lead `epoch`, the
    /// epoch is not current, or a failover is in progress.
    pub fn renewed(&mut self, node: NodeId, epoch: u64, last: u64) -> Option<(u64, bool)> {
        let ahead = self.config.allowance;
        let current = self.history.last_mut().expect("the history is never empty");
        if self.sealing.is_some() || (current.epoch, current.leader) != (epoch, node) {
            return None;
        }
        // Raise the limit only when half of the allowance is used, so that the catalog rarely writes.
        let changed = last + ahead.div_ceil(2) > current.allowed;
        if changed {
            current.allowed = last + ahead;
        }
        assert!(current.allowed > last || ahead == 0, "the allowance exceeds the log");
        Some((current.allowed, changed))
    }

    /// Records that `node` is sealed in `epoch`, with a log that ends at `last` and commit index `visible`.
    ///
    /// During that epoch's failover, the report counts towards the choice of a leader. After the epoch's
    /// activation, it reveals what the member's log has lost. Returns whether state that must be saved has
    /// changed.
    pub fn sealed(&mut self, node: NodeId, epoch: u64, last: Position, visible: u64) -> bool {
        self.record_seal(epoch, Report { node, last, visible, intact: true })
    }

    pub(super) fn record_seal(&mut self, epoch: u64, report: Report) -> bool {
        let Report { node, last, .. } = report;
        if !self.config.members.contains(&node) {
            return false;
        }
        let current = self.current().epoch;
        match &mut self.sealing {
            Some(sealing) if sealing.epoch == epoch => {
                sealing.reports.retain(|report| report.node != node);
                sealing.reports.push(report);
                assert!(sealing.reports.len() <= self.config.members.len(), "one report per member");
                false
            }
            None if current == epoch => self.record_log_end(node, last, &[]),
            _ => false,
        }
    }

    /// Records the loss in a log that ends at `last`, before `node` truncates or replaces it. `entries` are
    /// the first entries that may be lost.
    ///
    /// Returns whether the record changed; the member may proceed once the record is durable. Returns `None`,
    /// and records nothing, if `epoch` is not current, a failover is in progress, or `node` is not a member.
    pub fn tail(&mut self, node: NodeId, epoch: u64, last: Position, entries: &[Entry]) -> Option<bool> {
        let present = self.sealing.is_none() && self.current().epoch == epoch;
        if !present || !self.config.members.contains(&node) {
            return None;
        }
        Some(self.record_log_end(node, last, entries))
    }

    /// The index up to which a log that ends at `last` matches the current leader's log; 0 if the history no
    /// longer covers it. O(epochs · log epochs).
    #[must_use]
    pub fn kept(&self, last: Position) -> u64 {
        common(&self.history, last, self.present()).unwrap_or(0)
    }

    /// A position that stands for the end of the current leader's log, however long it is.
    fn present(&self) -> Position {
        Position { index: u64::MAX, term: self.current().epoch }
    }

    /// Promotes the most advanced sealed member and activates the new epoch. Call it only when the old leader
    /// is sealed or its lease has expired. Returns the new leadership, which must be durable before it is
    /// announced.
    ///
    /// # Errors
    /// Returns [`Blocked`] if no member can be promoted under `choice`. Nothing changed.
    pub fn choose(&mut self, choice: Choice) -> Result<Leadership, Blocked> {
        self.choose_planned(choice, None)
    }

    /// Chooses by the old configuration's quorum, then switches to the plan's configuration.
    pub(super) fn choose_planned(
        &mut self,
        choice: Choice,
        plan: Option<&Plan>,
    ) -> Result<Leadership, Blocked> {
        let sealing = self.sealing.as_ref().ok_or(Blocked::NotSealing)?;
        if planted(Plant::PromotesUnsealed) {
            return Ok(self.promote_unsealed());
        }
        let needed = self.seals_needed();
        let complete: Vec<NodeId> = sealing
            .reports
            .iter()
            .filter(|report| self.is_complete(report) && !self.is_learner(report.node))
            .map(|report| report.node)
            .collect();
        let sealed = complete.len();
        // The old leader alone is enough, because it holds every committed entry.
        let enough = sealed >= needed || complete.contains(&self.current().leader);
        let claims: Vec<(Report, Position)> =
            sealing.reports.iter().map(|report| (*report, self.claim(report.last))).collect();
        let planned = |node| plan.is_some_and(|plan| plan.leader == node);
        let may_lead =
            |(report, _): &&(Report, Position)| !self.is_learner(report.node) || planned(report.node);
        let ends = claims.iter().filter(may_lead).map(|(_, claim)| order(claim));
        let floor = ends.fold(order(&self.floor), Ord::max);
        let complete = || claims.iter().filter(|(report, claim)| report.visible <= claim.index);
        let rank = |(report, claim): &&(Report, Position)| {
            let node = report.node;
            (order(claim), planned(node), !self.is_learner(node), core::cmp::Reverse(node))
        };
        let best = complete().filter(may_lead).max_by_key(rank);
        let safe = enough && best.is_some_and(|(_, claim)| order(claim) == floor);
        // Where writes may be lost, a learner's log is as good as any.
        let best = if safe { best } else { complete().max_by_key(rank) };
        let chosen = match (choice, best) {
            (_, Some((report, claim))) if safe || choice == Choice::Forced => (report.node, *claim),
            (Choice::Forced, None) if !sealing.reports.is_empty() => {
                // Every sealed member has applied entries that were reported lost, so one of those logs must
                // be used.
                let reports = sealing.reports.iter();
                let best = reports.max_by_key(|report| order(&report.last)).expect("a member is sealed");
                (best.node, best.last)
            }
            _ if !enough => return Err(Blocked::TooFewSealed { sealed, needed }),
            _ => return Err(Blocked::NobodyWhole),
        };
        let reports: Vec<Report> = sealing.reports.clone();
        let epoch = sealing.epoch;
        let new = self.activate(epoch, chosen, !safe, &reports);
        self.floor = core::cmp::min_by_key(self.floor, new.after, order);
        if let Some(plan) = plan.filter(|plan| plan.leader == new.leader) {
            self.reconfigure(plan, new.after);
        }
        self.learners.retain(|learner| *learner != new.leader);
        Ok(new)
    }

    fn reconfigure(&mut self, plan: &Plan, after: Position) {
        assert!(plan.members.contains(&plan.leader), "the leader is a member");
        assert!(
            plan.acks + plan.learners.len() < plan.members.len() && plan.members.len() <= MEMBERS_MAX,
            "the configuration is valid"
        );
        if plan.acks > self.config.acks || self.voters().any(|node| !plan.is_voter(node)) {
            self.floor = after;
        }
        self.replaced.retain(|replaced| plan.members.contains(&replaced.node));
        (self.config.members, self.config.acks) = (plan.members.clone(), plan.acks);
        self.learners.clone_from(&plan.learners);
    }

    /// Injected bug: promotes the next member in the list, whatever its log holds.
    fn promote_unsealed(&mut self) -> Leadership {
        let epoch = self.sealing.as_ref().expect("a failover is in progress").epoch;
        let members = &self.config.members;
        let at = members.iter().position(|member| *member == self.current().leader).unwrap_or(0);
        let leader = members[(at + 1) % members.len()];
        let heard = self.sealing.as_ref().and_then(|s| s.reports.iter().find(|report| report.node == leader));
        let after = heard.map_or(self.current().after, |report| report.last);
        self.activate(epoch, (leader, after), false, &[])
    }

    fn activate(
        &mut self,
        epoch: u64,
        (leader, after): (NodeId, Position),
        forced: bool,
        reports: &[Report],
    ) -> Leadership {
        let old = *self.current();
        // A replaced data directory does not reveal what the lost one held.
        let heard = reports.iter().any(|report| report.node == old.leader && self.is_complete(report));
        for loss in &mut self.losses {
            if let Extent::Known { last, .. } = &loss.extent {
                loss.withdrawn |= common(&self.history, after, *last).is_some_and(|kept| kept > loss.after);
            }
        }
        assert!(epoch > old.epoch && after.term < epoch, "an epoch starts from an earlier epoch's log");
        assert!(self.config.members.contains(&leader), "the leader is a member");
        let new = Leadership { epoch, leader, after, allowed: after.index + 1, forced };
        self.sealing = None;
        self.history.push(new);
        if self.history.len() > self.config.history_max {
            self.history.remove(0);
        }
        for report in reports {
            self.record_log_end(report.node, report.last, &[]);
        }
        let at_most = old.allowed.max(old.after.index + 1).saturating_sub(after.index);
        if !heard && at_most > 0 {
            let extent = Extent::Unknown { led: old.epoch, at_most };
            self.add(old.leader, after.index, extent, old.epoch);
        }
        self.assert_invariants();
        new
    }

    /// Where a log that ends at `last` would end if its member led: without the suffix that was reported
    /// lost.
    pub(super) fn claim(&self, last: Position) -> Position {
        let mut kept = last;
        for loss in self.losses.iter().filter(|loss| !loss.withdrawn) {
            let Extent::Known { last: lost, .. } = &loss.extent else { continue };
            // Logs whose common epoch is no longer remembered share nothing relevant.
            if common(&self.history, kept, *lost).is_some_and(|index| index > loss.after) {
                kept = position_at(&self.history, kept, loss.after).unwrap_or_default();
            }
        }
        assert!(kept.index <= last.index, "a claim is within the log");
        kept
    }

    /// Updates the losses after learning that the log of `node` ends at `last`. Entries that the current
    /// leader's log lacks are recorded as lost. Earlier upper bounds for the member are dropped, unless it
    /// may have lost entries with a disk or a restart. Returns whether anything changed.
    fn record_log_end(&mut self, node: NodeId, last: Position, entries: &[Entry]) -> bool {
        let after = common(&self.history, last, self.present());
        let beyond_memory = Extent::Unknown { led: 0, at_most: last.index };
        if after.is_none()
            && self.losses.iter().any(|loss| loss.member == node && loss.extent == beyond_memory)
        {
            return false;
        }
        let before = self.losses.len();
        let replaced_in = self.replaced_in(node);
        self.losses.retain(|loss| match loss.extent {
            Extent::Unknown { led, .. } => loss.member != node || led < replaced_in || self.volatile_logs,
            Extent::Known { .. } => true,
        });
        let mut changed = before != self.losses.len();
        let Some(after) = after else {
            self.add(node, 0, beyond_memory, 0);
            return true;
        };
        if after >= last.index {
            return changed;
        }
        let same = |loss: &&mut Loss| {
            let tail = matches!(&loss.extent, Extent::Known { last: lost, .. } if *lost == last);
            tail && loss.member == node && !loss.withdrawn
        };
        let lost: Vec<Entry> = entries.iter().filter(|entry| entry.index() > after).cloned().collect();
        let first = position_at(&self.history, last, after + 1).map_or(0, |position| position.term);
        let answered = self.may_be_answered(first);
        if let Some(loss) = self.losses.iter_mut().find(same) {
            // A later failover may have lost more of the same log.
            let more = after < loss.after;
            (loss.after, loss.answered) = (loss.after.min(after), loss.answered | answered);
            if let Extent::Known { listed, .. } = &mut loss.extent
                && (more || listed.is_empty())
                && *listed != lost
            {
                *listed = lost;
                changed = true;
            }
            return changed | more;
        }
        self.add(node, after, Extent::Known { last, listed: lost }, first);
        true
    }

    /// Whether lost entries that were created in epoch `made_in` may have been acknowledged to clients.
    fn may_be_answered(&self, made_in: u64) -> bool {
        let forced = |leadership: &Leadership| leadership.forced && leadership.epoch > made_in;
        self.config.acks == 0 || self.history.iter().any(forced)
    }

    /// Records a loss, dropping the oldest if the list is full. `made_in` is the epoch of the first lost
    /// entry.
    fn add(&mut self, member: NodeId, after: u64, extent: Extent, made_in: u64) {
        let epoch = self.current().epoch;
        let answered = self.may_be_answered(made_in);
        if self.losses.len() == self.config.losses_max {
            self.losses.remove(0);
            self.losses_forgotten += 1;
        }
        assert!(self.losses.len() < self.config.losses_max, "losses are bounded");
        self.losses.push(Loss { member, epoch, after, extent, answered, withdrawn: false });
    }

    /// Panics if an invariant is violated. O(history).
    pub fn assert_invariants(&self) {
        assert!(!self.history.is_empty(), "the history is never empty");
        assert!(self.history.len() <= self.config.history_max, "the history is bounded");
        assert!(self.losses.len() <= self.config.losses_max, "losses are bounded");
        let rises = |pair: &[Leadership]| pair[0].epoch < pair[1].epoch && pair[1].after.term < pair[1].epoch;
        assert!(self.history.windows(2).all(rises), "an epoch starts from an earlier epoch's log");
        let newest = self.current().epoch;
        assert!(
            self.sealing.as_ref().is_none_or(|sealing| sealing.epoch > newest),
            "the epoch being sealed is the newest"
        );
    }
}

/// A sort key that orders logs by how advanced they are: by last epoch, then by last index.
pub(super) fn order(last: &Position) -> (u64, u64) {
    (last.term, last.index)
}

/// The last position of the log that `epoch` started from, or `None` if the epoch is no longer remembered.
fn beginning(history: &[Leadership], epoch: u64) -> Option<Position> {
    if epoch == 0 {
        return Some(Position::default());
    }
    let at = history.binary_search_by_key(&epoch, |leadership| leadership.epoch).ok()?;
    Some(history[at].after)
}

/// The index up to which two logs with these last positions are equal, or `None` if an epoch is no longer
/// remembered. O(epochs · log epochs).
fn common(history: &[Leadership], mut one: Position, mut other: Position) -> Option<u64> {
    while one.term != other.term {
        let later = if one.term > other.term { &mut one } else { &mut other };
        let before = beginning(history, later.term)?;
        assert!(before.term < later.term, "an epoch starts from an earlier epoch's log");
        *later = before;
    }
    Some(one.index.min(other.index))
}

/// The position at `index` in the log that ends at `last`, or `None` if an epoch is no longer remembered.
fn position_at(history: &[Leadership], last: Position, index: u64) -> Option<Position> {
    assert!(index <= last.index, "the index is in the log");
    let mut position = last;
    loop {
        let before = beginning(history, position.term)?;
        if index > before.index || position.term == 0 {
            return Some(Position { index, term: position.term });
        }
        position = before;
    }
}
