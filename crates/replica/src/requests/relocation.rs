//! Decides which commands a replica may serve while relocations and new keyspaces move keys between groups.
//!
//! The replica holds clients' commands during a fence, and turns away those that were routed before a switch. A held command has not
//! started, so it keeps its place in its stream whether the relocation switches or thaws.
//!
//! The leader also logs what the catalog implies and its partition lacks. That ends fences and imports, and repeats the steps that an
//! asynchronous failover has undone.

use keypact_catalog::{Catalog, Destination, Feature, Fences, GroupDescriptor, Phase, Span};
use keypact_data::internal::RetiredTable;
use keypact_data::{Command, relocation};
use keypact_protocol::{Bug, GroupId};
use keypact_shared::env::completion::Origin;
use keypact_shared::env::notices::Module;
use keypact_shared::env::{Env, Shared};
use keypact_shared::ids::SessionId;
use keypact_shared::jobs::progress::{Cause, round_ns};
use keypact_shared::resources::budgets::retired::RETIRED_BYTES_MIN;
use keypact_shared::timers::{ReplicaTimer, TimerKey};
use keypact_support::units::MS;

use super::coverage::Coverage;
use super::origins::Origins;
use crate::replica::Core;

/// Held commands do not time out for this long, which covers the election of another catalog leader.
const PATIENCE_NS: u64 = 10_000 * MS;

/// The group's role according to the catalog.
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
pub struct Ownership {
    /// The prefixes that other keyspaces have claimed.
    fences: Fences,
    coverage: Coverage,
    role: Role,
    /// The catalog revision that `role` comes from.
    revision: u64,
    /// The revision of the last switch that took keys from this group, or of its last `SWAPDB` or follower's epoch, as far as this process has seen.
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

impl Ownership {
    pub(crate) fn assert_invariants(&self) {
        self.waiting.assert_invariants();
        if let Role::Fenced(epoch) = self.role {
            assert!(epoch <= self.revision, "a fence's epoch is a revision that the replica has seen");
        }
    }

    pub(crate) fn follow_relocations(&mut self, core: &Core, shared: &Shared) {
        let relocations = shared.catalog.topology().relocations();
        self.revision = shared.catalog.revision();
        if let Some(database) = shared.catalog.database_of_group(core.group) {
            let epoch = shared.catalog.followers().epoch(Destination::Database(database));
            self.switched_at = self.switched_at.max(epoch);
        }
        self.owes_handover = relocations.edges_owing_to(core.group).contains(&shared.options.config.id);
        if self.role == Role::Filling {
            self.filled_index = core.view.last;
        }
        if matches!(self.role, Role::Fenced(_)) {
            self.thawed_index = core.view.last;
        }
        self.role = if relocations.is_filling(core.group) { Role::Filling } else { Role::Serving };
        for relocation in relocations.of_source(core.group) {
            match relocation.phase {
                Phase::Preparing | Phase::Copying => {}
                Phase::Fenced => self.role = Role::Fenced(relocation.fence_epoch),
                Phase::Switched(revision) => {
                    self.switched_at = self.switched_at.max(revision);
                    self.role = if relocation.is_trimming() { Role::Trimming } else { Role::Retired };
                }
            }
        }
    }

    /// Takes the catalog's descriptor of the group, before `core` has it.
    pub(crate) fn follow_descriptor(&mut self, descriptor: &GroupDescriptor, core: &Core, catalog: &Catalog) {
        self.fences = Fences::of(catalog, descriptor);
        self.coverage.follow(catalog, core.descriptor.as_ref(), descriptor);
    }

    /// Whether the command uses a prefix that another keyspace has claimed.
    #[inline]
    pub fn is_fenced(&self, command: &Command) -> bool {
        self.fences.block(command)
    }

    /// A command for the whole database that was routed before this revision may miss keys that are in other groups now.
    pub fn span_revision(&self, core: &Core) -> u64 {
        self.coverage.revision(core.partition()).max(self.routed_since(core))
    }

    /// Whether clients' commands wait for a switch or a thaw, or for the entry that follows it.
    #[inline]
    pub fn is_held(&self, core: &Core) -> bool {
        match self.role {
            Role::Retired => false,
            Role::Fenced(_) => true,
            // The sender has seen the switch, which may have given a prefix back.
            Role::Filling => !self.fences.is_empty(),
            // Clients would miss their own earlier writes.
            Role::Serving if self.owes_handover && !self.has_handed_over => true,
            Role::Serving if self.thawed_index > 0 && self.may_have_unapplied_fence(core) => true,
            _ => core.partition().is_some_and(|partition| partition.source().fence().is_some()),
        }
    }

    /// Whether clients' writes wait for a copy to catch up.
    #[inline]
    pub(crate) fn slows_writes(&self, now_ns: u64) -> bool {
        now_ns < self.slowed_until_ns
    }

    pub fn end_handover(&mut self) {
        self.has_handed_over = true;
    }

    fn may_have_unapplied_fence(&self, core: &Core) -> bool {
        core.leads() && core.view().applied < self.thawed_index.min(core.view.last)
    }

    /// Whether a command of this connection may go on. If not, its stream is resumed later.
    pub(crate) fn admits(
        &mut self,
        origin: Origin,
        session: SessionId,
        command: &Command,
        core: &Core,
        env: &Env<'_>,
    ) -> bool {
        let must_wait = if session == Module::Controller.session() {
            // A command that enters the log behind a swap's entry must be refused although that is not applied yet.
            self.switched_at = self.switched_at.max(relocation::required_revision(command));
            // Commands must be held before the partition begins to refuse them.
            relocation::fence_epoch(command).is_some_and(|epoch| epoch > self.revision)
        } else {
            (self.is_held(core) && !Bug::RelocationFenceIgnored.is_planted())
                || (self.slows_writes(env.now_ns()) && command.spec().is_write())
        };
        if must_wait {
            self.hold(origin, core, env.now_ns());
        }
        !must_wait
    }

    #[cold]
    fn hold(&mut self, origin: Origin, core: &Core, now_ns: u64) {
        if self.waiting.is_empty() {
            self.reasons = self.hold_reasons(core, now_ns);
            self.waiting_since_ns = now_ns;
        }
        self.waiting.insert(origin);
    }

    fn hold_reasons(&self, core: &Core, now_ns: u64) -> Reasons {
        (self.revision, self.is_held(core), now_ns < self.slowed_until_ns, core.leads())
    }

    /// The revision before which routes to this group are out of date.
    #[inline]
    pub(crate) fn routed_since(&self, core: &Core) -> u64 {
        self.switched_at.max(core.partition().map_or(0, |partition| partition.source().routed_since()))
    }

    /// Whether keys are routed to the group, as far as this node knows. Otherwise it is a target before the switch, or a retired source.
    pub(crate) fn is_in_service(&self) -> bool {
        !matches!(self.role, Role::Filling | Role::Retired)
    }

    /// Whether the group is a target before the switch, for which no client waits.
    #[inline]
    pub(crate) fn is_filling(&self) -> bool {
        self.role == Role::Filling
    }

    /// The replica is being dropped. If it is a large source after its switch, its keys are freed gradually.
    pub(crate) fn retire_keys(&self, core: &mut Core, env: &mut Env<'_>) {
        if self.role == Role::Retired
            && let Some(partition) = core.partition.here_mut()
            && partition.memory_bytes() >= RETIRED_BYTES_MIN
        {
            let Shared { budgets, timers, .. } = &mut *env.shared;
            budgets.retired.push(RetiredTable::take(partition), timers, env.context.now_ns);
        }
    }

    /// Whether keys may have left the group since the catalog had this revision, or are about to. In a target, they have yet to arrive.
    pub fn may_have_moved_since(&self, revision: u64, core: &Core) -> bool {
        let has_moved = !self.is_in_service() || revision < self.routed_since(core);
        self.is_held(core) || (has_moved && !Bug::RelocationFenceIgnored.is_planted())
    }

    pub(crate) fn filled_index(&self) -> u64 {
        self.filled_index
    }

    /// Whether a command that was routed by this catalog revision must be routed again.
    ///
    /// After a switch that is so for all keys, also those that stay. Otherwise a command could overtake one that spans both kinds.
    #[inline]
    pub fn is_misrouted(
        &self,
        session: SessionId,
        revision: u64,
        command: &Command,
        core: &Core,
        shared: &Shared,
    ) -> bool {
        if session == Module::Controller.session() && self.is_out_of_date(command) {
            return true;
        }
        let has_moved = self.role == Role::Retired || revision < self.routed_since(core);
        (has_moved && session != Module::Controller.session())
            || (revision < self.coverage.revision(core.partition()) && command.covers_keyspace())
            || shared.catalog.is_renumbered_since(core.group, revision)
    }

    /// A late fence would pause clients for nothing. A late trim could delete keys whose prefix has come back.
    fn is_out_of_date(&self, command: &Command) -> bool {
        relocation::fence_epoch(command).is_some_and(|epoch| self.role != Role::Fenced(epoch))
            || (relocation::is_trim(command) && self.role != Role::Trimming)
    }

    /// Has writes wait until this time.
    pub fn slow_writes(&mut self, until_ns: u64) {
        self.slowed_until_ns = until_ns;
    }

    /// Resumes the waiting streams if anything has changed for them, and returns whether it did.
    #[inline]
    pub(crate) fn advance(&mut self, core: &Core, has_listings: bool, env: &mut Env<'_>) -> bool {
        if has_listings && !env.shared.catalog.topology().relocations().is_empty() {
            // A retired source is kept while it shows progress.
            env.shared.note_progress(core.group, Cause::Jobs, env.context.now_ns);
        }
        if self.waiting.is_empty() {
            return false;
        }
        let now_ns = env.now_ns();
        if self.hold_reasons(core, now_ns) != self.reasons {
            self.resume_waiters(core.group, env);
            return true;
        }
        let mut wake_ns = Some(self.slowed_until_ns).filter(|until_ns| now_ns < *until_ns);
        if self.is_held(core) && now_ns < self.waiting_since_ns + PATIENCE_NS {
            env.shared.note_progress(core.group, Cause::Locks, now_ns);
            wake_ns = wake_ns.or(Some(now_ns + round_ns(&env.shared.options)));
        }
        if let Some(at_ns) = wake_ns {
            env.shared.timers.set_no_later(TimerKey::Replica(core.group, ReplicaTimer::Hold), at_ns);
        }
        false
    }

    pub(crate) fn resume_waiters(&mut self, group: GroupId, env: &mut Env<'_>) {
        self.waiting.resume(group, env);
    }

    /// The entry that the partition lacks, if any. The caller must lead, and propose it.
    #[inline]
    pub(crate) fn reconcile(&mut self, core: &Core, shared: &Shared) -> Option<Command> {
        if self.role != Role::Serving || !shared.catalog.supports(Feature::Relocations) {
            return None;
        }
        self.missing_entry(core, shared)
    }

    fn missing_entry(&mut self, core: &Core, shared: &Shared) -> Option<Command> {
        let partition = core.partition.here()?;
        let descriptor = core.descriptor.as_ref()?;
        if let Some(fence) = partition.source().fence() {
            // The catalog has moved on from this fence. If it has switched, a trim precedes this entry, or the log is lossy.
            return (fence.epoch <= self.revision).then(|| relocation::unfence(fence.epoch));
        }
        // The split of cluster version 2 has its own steps.
        if shared.catalog.topology().split().is_some() {
            return None;
        }
        let end = if let Span::Range { end, .. } = &descriptor.span { end.as_ref() } else { None };
        if descriptor.is_split_off && !partition.has_imported() {
            return Some(relocation::activate(end));
        }
        if descriptor.policy.is_synchronous() || self.revision < partition.source().routed_since() {
            return None;
        }
        if let Some(trim) = partition.source().unfinished_trim() {
            return Some(trim);
        }
        let end = end.filter(|end| partition.ends_at(None) || !partition.ends_at(Some(end)))?;
        let is_new_term = core::mem::replace(&mut self.repaired_term, core.view.term) != core.view.term;
        is_new_term.then(|| relocation::trim(0, 0, &relocation::Selector::From(end.clone()), false))
    }
}
