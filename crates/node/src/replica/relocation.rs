//! A replica's part in relocations: it holds clients' commands during a fence, and turns away those that were routed before a switch.
//!
//! A held command has not started, so it keeps its place in its stream whether the relocation switches or thaws.
//!
//! The leader also logs what the catalog implies and its partition lacks. That ends fences and imports, and repeats the steps that an
//! asynchronous failover has undone.

use keypact_data::{Command, relocation};
use keypact_protocol::Bug;

use super::Replica;
use super::origins::Origins;
use super::requests::Origin;
use crate::SessionId;
use crate::catalog::{Feature, Phase, Span};
use crate::env::{Env, MS, Shared};
use crate::notices::Module;
use crate::progress::{Cause, round_ns};
use crate::timers::{ReplicaTimer, TimerKey};

/// Held commands do not time out for this long, which covers the election of another catalog leader.
const PATIENCE_NS: u64 = 10_000 * MS;

/// What the catalog says of the group.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum Role {
    #[default]
    Serving,
    /// A target before the switch.
    Filling,
    /// A source during the fence of this epoch.
    Fenced(u64),
    /// A source after the switch, which still has keys that have left it.
    Trimming,
    Retired,
}

/// Everything that a waiting command may wait for.
type Reasons = (u64, bool, bool, bool);

#[derive(Default)]
pub(super) struct Hold {
    role: Role,
    /// The catalog revision that `role` comes from.
    revision: u64,
    /// The revision of the last switch that took keys from this group, or of its last `SWAPDB`, as far as this process has seen.
    switched_at: u64,
    /// In a target, the end of the log at the switch. A replica that has it has the imported keys.
    filled_index: u64,
    /// The end of the log when the last fence was lifted. Up to there, an entry may still fence the partition.
    thawed_index: u64,
    /// Writes wait until then, so that a copy can catch up.
    slowed_until_ns: u64,
    waiting: Origins,
    waiting_since_ns: u64,
    reasons: Reasons,
    /// The term in which the end of the range was last logged again.
    repaired_term: u64,
    /// In a target at an edge: whether the catalog expects its handover, and whether the local sources are merged.
    owes_handover: bool,
    has_handed_over: bool,
}

impl Hold {
    pub(super) fn assert_invariants(&self) {
        self.waiting.assert_invariants();
        if let Role::Fenced(epoch) = self.role {
            assert!(epoch <= self.revision, "a fence's epoch is a revision that the replica has seen");
        }
    }
}

impl Replica {
    pub(super) fn follow_relocations(&mut self, shared: &Shared) {
        let (relocations, hold) = (shared.catalog.topology().relocations(), &mut self.hold);
        hold.revision = shared.catalog.revision();
        hold.owes_handover = relocations.edges_owing_to(self.group).contains(&shared.options.config.id);
        if hold.role == Role::Filling {
            hold.filled_index = self.view.last;
        }
        if matches!(hold.role, Role::Fenced(_)) {
            hold.thawed_index = self.view.last;
        }
        hold.role = if relocations.is_filling(self.group) { Role::Filling } else { Role::Serving };
        for relocation in relocations.of_source(self.group) {
            match relocation.phase {
                Phase::Preparing | Phase::Copying => {}
                Phase::Fenced => hold.role = Role::Fenced(relocation.fence_epoch),
                Phase::Switched(revision) => {
                    hold.switched_at = hold.switched_at.max(revision);
                    hold.role = if relocation.is_trimming() { Role::Trimming } else { Role::Retired };
                }
            }
        }
    }

    /// Whether clients' commands wait for a switch or a thaw, or for the entry that follows it.
    #[inline]
    pub(crate) fn is_held(&self) -> bool {
        match self.hold.role {
            Role::Retired => false,
            Role::Fenced(_) => true,
            // The sender has seen the switch, which may have given a prefix back.
            Role::Filling => !self.fences.is_empty(),
            // Clients would miss their own earlier writes.
            Role::Serving if self.hold.owes_handover && !self.hold.has_handed_over => true,
            Role::Serving if self.hold.thawed_index > 0 && self.may_have_unapplied_fence() => true,
            _ => self.partition().is_some_and(|partition| partition.relocation_fence().is_some()),
        }
    }

    pub(crate) fn end_handover(&mut self) {
        self.hold.has_handed_over = true;
    }

    fn may_have_unapplied_fence(&self) -> bool {
        self.leads() && self.view().applied < self.hold.thawed_index.min(self.view.last)
    }

    /// Whether a command of this connection may go on. If not, its stream is resumed later.
    #[inline]
    pub(crate) fn passes_hold(
        &mut self,
        origin: Origin,
        session: SessionId,
        command: &Command,
        env: &Env<'_>,
    ) -> bool {
        let must_wait = if session == Module::Controller.session() {
            // A command that enters the log behind a swap's entry must be refused although that is not applied yet.
            self.hold.switched_at = self.hold.switched_at.max(relocation::required_revision(command));
            // Commands must be held before the partition begins to refuse them.
            relocation::fence_epoch(command).is_some_and(|epoch| epoch > self.hold.revision)
        } else {
            (self.is_held() && !Bug::RelocationFenceIgnored.is_planted())
                || (env.now_ns() < self.hold.slowed_until_ns && command.spec().is_write())
        };
        if must_wait {
            self.wait_at_hold(origin, env.now_ns());
        }
        !must_wait
    }

    #[cold]
    fn wait_at_hold(&mut self, origin: Origin, now_ns: u64) {
        if self.hold.waiting.is_empty() {
            (self.hold.reasons, self.hold.waiting_since_ns) = (self.hold_reasons(now_ns), now_ns);
        }
        self.hold.waiting.insert(origin);
    }

    fn hold_reasons(&self, now_ns: u64) -> Reasons {
        (self.hold.revision, self.is_held(), now_ns < self.hold.slowed_until_ns, self.leads())
    }

    /// The revision before which routes to this group are out of date.
    #[inline]
    pub(super) fn routed_since(&self) -> u64 {
        self.hold.switched_at.max(self.partition().map_or(0, |partition| partition.routed_since()))
    }

    /// Whether keys are routed to the group, as far as this node knows. Otherwise it is a target before the switch, or a retired source.
    pub(super) fn is_in_service(&self) -> bool {
        !matches!(self.hold.role, Role::Filling | Role::Retired)
    }

    /// Whether keys may have left the group since the catalog had this revision, or are about to. In a target, they have yet to arrive.
    pub(crate) fn may_have_moved_since(&self, revision: u64) -> bool {
        let has_moved = !self.is_in_service() || revision < self.routed_since();
        self.is_held() || (has_moved && !Bug::RelocationFenceIgnored.is_planted())
    }

    pub(super) fn filled_index(&self) -> u64 {
        self.hold.filled_index
    }

    /// Whether a command that was routed by this catalog revision must be routed again.
    ///
    /// After a switch that is so for all keys, also those that stay. Otherwise a command could overtake one that spans both kinds.
    #[inline]
    pub(crate) fn is_misrouted(
        &self,
        session: SessionId,
        revision: u64,
        command: &Command,
        shared: &Shared,
    ) -> bool {
        if session == Module::Controller.session() && self.is_out_of_date(command) {
            return true;
        }
        let has_moved = self.hold.role == Role::Retired || revision < self.routed_since();
        (has_moved && session != Module::Controller.session())
            || (revision < self.coverage.revision(self.partition()) && command.covers_keyspace())
            || shared.catalog.is_renumbered_since(self.group, revision)
    }

    /// A late fence would pause clients for nothing. A late trim could delete keys whose prefix has come back.
    fn is_out_of_date(&self, command: &Command) -> bool {
        relocation::fence_epoch(command).is_some_and(|epoch| self.hold.role != Role::Fenced(epoch))
            || (relocation::is_trim(command) && self.hold.role != Role::Trimming)
    }

    /// Has writes wait for this long.
    pub(crate) fn slow_writes(&mut self, pause_ns: u64, env: &Env<'_>) {
        self.hold.slowed_until_ns = env.now_ns() + pause_ns;
    }

    /// Resumes the waiting streams if anything has changed for them, and returns whether it did.
    #[inline]
    pub(super) fn advance_hold(&mut self, env: &mut Env<'_>) -> bool {
        if !self.listings.is_empty() && !env.shared.catalog.topology().relocations().is_empty() {
            // A retired source is kept while it shows progress.
            env.shared.note_progress(self.group, Cause::Jobs, env.context.now_ns);
        }
        if self.hold.waiting.is_empty() {
            return false;
        }
        let now_ns = env.now_ns();
        if self.hold_reasons(now_ns) != self.hold.reasons {
            self.resume_held(env);
            return true;
        }
        let mut wake_ns = Some(self.hold.slowed_until_ns).filter(|until_ns| now_ns < *until_ns);
        if self.is_held() && now_ns < self.hold.waiting_since_ns + PATIENCE_NS {
            env.shared.note_progress(self.group, Cause::Locks, now_ns);
            wake_ns = wake_ns.or(Some(now_ns + round_ns(&env.shared.options)));
        }
        if let Some(at_ns) = wake_ns {
            env.shared.timers.set_no_later(TimerKey::Replica(self.group, ReplicaTimer::Hold), at_ns);
        }
        false
    }

    pub(super) fn resume_held(&mut self, env: &mut Env<'_>) {
        self.hold.waiting.resume(self.group, env);
    }

    /// At a leader that may propose: logs what the partition lacks. Returns whether it proposed anything.
    #[inline]
    pub(super) fn reconcile_relocation(&mut self, env: &mut Env<'_>) -> bool {
        if self.hold.role != Role::Serving || !env.shared.catalog.supports(Feature::Relocations) {
            return false;
        }
        let entry = self.missing_entry(env.shared);
        entry.is_some_and(|entry| self.propose_maintenance(Some(&entry), env).is_some())
    }

    fn missing_entry(&mut self, shared: &Shared) -> Option<Command> {
        let (partition, descriptor) = (self.partition.here()?, self.descriptor.as_ref()?);
        if let Some(fence) = partition.relocation_fence() {
            // The catalog has moved on from this fence. If it has switched, a trim precedes this entry, or the log is lossy.
            return (fence.epoch <= self.hold.revision).then(|| relocation::unfence(fence.epoch));
        }
        // The split of cluster version 2 has its own steps.
        if shared.catalog.topology().split().is_some() {
            return None;
        }
        let end = if let Span::Range { end, .. } = &descriptor.span { end.as_ref() } else { None };
        if descriptor.is_split_off && !partition.has_imported() {
            return Some(relocation::activate(end));
        }
        if descriptor.policy.is_synchronous() || self.hold.revision < partition.routed_since() {
            return None;
        }
        if let Some(trim) = partition.unfinished_trim() {
            return Some(trim);
        }
        let end = end.filter(|end| partition.ends_at(None) || !partition.ends_at(Some(end)))?;
        let is_new_term = core::mem::replace(&mut self.hold.repaired_term, self.view.term) != self.view.term;
        is_new_term.then(|| relocation::trim(0, 0, &relocation::Selector::From(end.clone()), false))
    }
}
