//! Stops a replica whose entry has panicked or met a damaged value, or whose evaluation could not be undone, and brings its state back.
//!
//! The entry may be half applied, so the partition's state is discarded. The protocol is not in doubt and keeps running. To the other
//! components the partition is merely [lent](crate::replica::core::loan), and the entry stays first among the deliveries.
//!
//! ```text
//! panic -> reload up to the entry -> apply it again -> panic -> wait -> refused by an operator -> reload -> skip it
//! failed undo -> reload
//! damage -> wait, for longer each time -> reload up to the entry -> apply it again
//! ```
//! A peer's snapshot also ends the wait. A replica that cannot reload, or that has met damage, asks the catalog for a new copy in its place.
//!
//! Invariant: no reply, checkpoint or snapshot shows a half-applied entry.

use keypact_catalog::{Catalog, EntryId, Feature, Refusal, Refusals};
use keypact_data::internal::quarantine::{
    describe, discard_state, is_from_client, note_repeated, take_failed_expiry,
};
use keypact_data::internal::spill::Damage;
use keypact_data::{Command, Partition, containment};
use keypact_log::{Entry, Position};
use keypact_protocol::{Delivery, GroupId, Lsn, NodeId};
use keypact_resp::Value;
use keypact_shared::api::io::LogLevel;
use keypact_shared::api::job::JobId;
use keypact_shared::env::Env;
use keypact_shared::jobs::{Lane, Output, Owner};
use keypact_support::plant::NodeBug;
use keypact_support::sorted::SortedSet;
use keypact_support::units::MS;
use serde::{Deserialize, Serialize};

use crate::checkpoints::Checkpoints;
use crate::checkpoints::snapshots::Snapshots;
use crate::replica::core::loan::{Loan, Summary, loan_overdue_ns};
use crate::replica::{Core, is_resent_write};

/// A failed reload is repeated after this long, and the pause doubles so many times.
const RETRY_NS: u64 = 100 * MS;
const DOUBLINGS_MAX: u32 = 8;
/// A reload can lose a race with a checkpoint, so only this many failures in a row are reported.
const REPORTED_FAILURES: u32 = 3;
/// The estimated time to load one byte of a checkpoint.
const BYTE_NS: u64 = 5;
/// It precedes the key in the description of a failed expiry.
const EXPIRY_OF: &str = "the expiry of key ";
/// It begins the description of an entry that has met damage.
const NEED_OF: &str = "it needs ";
/// Such an entry is tried again after this long, in case the disk has recovered. The pause doubles so many times.
const DAMAGE_RETRY_NS: u64 = 2_000 * MS;
const DAMAGE_DOUBLINGS_MAX: u32 = 5;

/// The entry at which a replica has stopped. Nodes send it to each other.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct StoppedEntry {
    /// The id of the replica's group.
    pub group: u64,
    pub id: EntryId,
    /// The commands and their keys, escaped.
    pub commands: String,
    pub can_be_refused: bool,
    pub is_applied_elsewhere: bool,
    /// Why the state before the entry cannot be loaded.
    pub reload_error: Option<String>,
    /// The number of the key whose expiry has panicked. The released encoding has no room for it, so a survey sends it beside the entry.
    #[serde(skip)]
    pub expiry: Option<u64>,
}

impl StoppedEntry {
    /// How conditions and `KEYSPACE REFUSE` name the entry.
    pub fn name(&self) -> String {
        format!("{}-{}", self.group, self.id.index)
    }

    /// Whether the expiry of a key has panicked. This is also known of an entry that came without the key's number.
    pub fn is_in_expiry(&self) -> bool {
        self.commands.starts_with(EXPIRY_OF)
    }

    /// Whether the entry needs a damaged value. The released encoding has no room for that either.
    pub fn is_at_damage(&self) -> bool {
        self.commands.starts_with(NEED_OF)
    }
}

/// A panic that has just left the partition in doubt.
pub(crate) struct Failure {
    id: EntryId,
    cause: Cause,
    commands: String,
    /// Its index is that of the state to reload.
    summary: Summary,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Cause {
    ClientWrite,
    /// The expiry of the key with this number, which any entry can do on its way.
    Expiry(u64),
    InternalEntry,
    /// The undo of an evaluation after the entry.
    Evaluation,
    /// The entry needs a value that cannot be read.
    Damage {
        is_definite: bool,
    },
}

fn describe_damage(damage: &Damage) -> (Cause, String) {
    (Cause::Damage { is_definite: damage.is_definite() }, format!("{NEED_OF}{}", damage.subject()))
}

impl Failure {
    /// Discards the state in which the entry has panicked.
    #[cold]
    pub(crate) fn of_entry(
        partition: &mut Partition,
        delivery: &Delivery,
        command: Option<&Command>,
        panic: containment::Panic,
    ) -> Box<Failure> {
        let (cause, commands) = match (panic.into_damage(), take_failed_expiry(partition), command) {
            (Some(damage), _, _) => describe_damage(&damage),
            (None, Some((number, key)), _) => (Cause::Expiry(number), format!("{EXPIRY_OF}{key}")),
            (None, None, Some(command)) if is_from_client(command) => (Cause::ClientWrite, describe(command)),
            (None, None, Some(command)) => (Cause::InternalEntry, describe(command)),
            (None, None, None) => (Cause::InternalEntry, String::from("a tick of the clock")),
        };
        let mut summary = Summary::of(partition);
        summary.applied_index = delivery.index - 1;
        discard_state(partition, summary.applied_index);
        note_repeated(partition, delivery.index);
        Box::new(Failure { id: EntryId::of(delivery), cause, commands, summary })
    }

    /// Discards the state if an evaluation could not be undone.
    #[inline]
    pub(crate) fn of_evaluation(core: &mut Core) -> Option<Box<Failure>> {
        let partition = core.partition.here_mut().filter(|partition| partition.is_in_doubt())?;
        if NodeBug::FailedUndoIgnored.is_planted() {
            return None;
        }
        let summary = Summary::of(partition);
        let index = summary.applied_index;
        discard_state(partition, index);
        let slot = core.adapter.tail().and_then(|tail| tail.slot(index));
        Some(Box::new(Failure {
            id: slot.map_or(EntryId::unknown_at(index), |slot| EntryId::of_logged(&slot.entry)),
            cause: Cause::Evaluation,
            commands: String::from("a script or transaction after it"),
            summary,
        }))
    }
}

/// What a job needs, besides the data directory, to rebuild the state before the failed entry.
pub struct ReloadPlan {
    pub group: GroupId,
    /// The index of the last entry to apply.
    pub through: u64,
    /// The entries up to here are on disk, in the checkpoint or from `oldest_lsn` on.
    pub base: Position,
    pub oldest_lsn: Lsn,
    /// The entries after `base`, which may not be on disk.
    pub recent: Vec<Entry>,
    pub refused: Refusals,
    /// The index of an unfinished checkpoint, which must be captured again.
    pub capture_at: Option<u64>,
    /// Whether that checkpoint refers to the spill files.
    pub links_checkpoint: bool,
}

type Reloaded = Result<Box<Partition>, String>;

enum Phase {
    /// A reload is due at this time.
    Due(u64),
    Reloading(JobId),
    /// The entry has failed twice.
    Waiting,
}

struct Stop {
    entry: StoppedEntry,
    /// Whether a refusal that the replica has not tried yet could get it past the entry.
    has_remedy: bool,
    /// The index of the last entry that was applied.
    through: u64,
    phase: Phase,
    /// It has the replica's local settings, and is with the job during a reload.
    placeholder: Option<Box<Partition>>,
    capture_at: Option<u64>,
    failed_reloads: u32,
    is_log_damaged: bool,
    /// The entry needs a value that has stayed unreadable, so another reload is unlikely to help.
    has_lasting_damage: bool,
    /// The nodes that have reported applying the entry.
    applied_by: SortedSet<NodeId>,
}

impl Stop {
    /// Takes the partition away. The stop begins with a reload.
    fn new(Failure { id, cause, commands, summary }: Failure, core: &mut Core) -> Stop {
        let expiry = if let Cause::Expiry(key) = cause { Some(key) } else { None };
        let entry = StoppedEntry {
            group: core.group.0,
            id,
            commands,
            can_be_refused: false,
            is_applied_elsewhere: false,
            reload_error: None,
            expiry,
        };
        Stop {
            entry,
            has_remedy: matches!(cause, Cause::ClientWrite | Cause::Expiry(_))
                && core.refused.covering(id, expiry).is_none(),
            through: summary.applied_index,
            phase: Phase::Due(0),
            placeholder: Some(core.partition.withdraw(summary)),
            capture_at: None,
            failed_reloads: 0,
            is_log_damaged: false,
            has_lasting_damage: false,
            applied_by: SortedSet::new(),
        }
    }

    fn fail_reload(&mut self, reason: String, core: &mut Core, env: &mut Env<'_>) {
        env.log(
            LogLevel::Warn,
            "quarantine",
            Some(core.group),
            format!("cannot reload the replica yet: {reason}"),
        );
        self.phase = Phase::Due(env.now_ns() + (RETRY_NS << self.failed_reloads.min(DOUBLINGS_MAX)));
        self.failed_reloads += 1;
        self.entry.reload_error = (self.failed_reloads >= REPORTED_FAILURES).then_some(reason);
        core.partition.set_overdue_at(0);
    }

    /// Returns `None` if a new leader has discarded the entry. It sends a snapshot then.
    fn plan(&self, core: &Core, checkpoints: &Checkpoints) -> Option<ReloadPlan> {
        let tail = core.adapter.tail()?;
        let base = tail.base();
        let id = self.entry.id;
        if id.index > base.index && EntryId::of_logged(&tail.slot(id.index)?.entry) != id {
            return None;
        }
        let recent = tail.slots_from(base.index + 1)?.map(|slot| &slot.entry);
        Some(ReloadPlan {
            group: core.group,
            through: self.through,
            base,
            oldest_lsn: checkpoints.marks.oldest_needed_lsn(core),
            recent: recent.take_while(|entry| entry.index() <= self.through).cloned().collect(),
            refused: core.refused.clone(),
            capture_at: self.capture_at,
            links_checkpoint: core.links_checkpoints,
        })
    }
}

#[derive(Default)]
pub struct Quarantine {
    stop: Option<Box<Stop>>,
    /// The entry that has panicked last, and the number of refusals at that time.
    last_failed: Option<(EntryId, usize)>,
    /// How often it has failed again since.
    repeats: u32,
}

impl Quarantine {
    /// Stops the replica. Its partition must be here, as the placeholder that the failure has left.
    #[cold]
    pub(crate) fn begin(
        &mut self,
        failure: Failure,
        core: &mut Core,
        checkpoints: &mut Checkpoints,
        env: &mut Env<'_>,
    ) {
        let cause = failure.cause;
        // A refusal earns another attempt, also if it has arrived while a job had the entry.
        let attempt = (failure.id, core.refused.len());
        let is_repeat = cause != Cause::Evaluation && self.last_failed.replace(attempt) == Some(attempt);
        self.repeats = if is_repeat { self.repeats + 1 } else { 0 };
        let mut stop = Box::new(Stop::new(failure, core));
        stop.capture_at = checkpoints.lose_capture();
        let consequence = match cause {
            Cause::Evaluation => "met a bug and could not be undone; the replica reloads",
            Cause::Damage { is_definite } if is_definite || is_repeat => {
                let pause_ns = DAMAGE_RETRY_NS << self.repeats.min(DAMAGE_DOUBLINGS_MAX);
                stop.phase = Phase::Due(env.now_ns() + pause_ns);
                stop.has_lasting_damage = true;
                "met damage; the replica stops"
            }
            Cause::Damage { .. } => "met an error of the disk; the replica reloads and tries again",
            _ if is_repeat => {
                stop.phase = Phase::Waiting;
                "met a bug again; the replica stops"
            }
            _ => "met a bug once; the replica reloads and tries again",
        };
        let message = format!("entry {} ({}) {consequence}", stop.entry.name(), stop.entry.commands);
        env.log(LogLevel::Error, "quarantine", Some(core.group), message);
        self.stop = Some(stop);
        self.follow_version(&env.shared.catalog);
        env.shared.stopped.insert(core.group);
        // The commands of a burst assume that the partition stays.
        env.shared.burst.end();
    }

    /// The same for a replica that recovery could not bring up to its applied index. The caller must add it to the stopped ones.
    pub(crate) fn begin_after_recovery(&mut self, damage: &Damage, core: &mut Core) {
        let summary = core.partition.summary().expect("only a partition has values");
        let (cause, commands) = describe_damage(damage);
        let failure = Failure { id: EntryId::unknown_at(summary.applied_index), cause, commands, summary };
        self.stop = Some(Box::new(Stop { has_lasting_damage: true, ..Stop::new(failure, core) }));
    }

    /// The entry at which the replica has stopped, if only for a reload.
    pub fn entry(&self) -> Option<&StoppedEntry> {
        self.stop.as_ref().map(|stop| &stop.entry)
    }

    /// That entry, if the replica is not expected to get past it by itself.
    #[inline]
    pub fn lasting(&self) -> Option<&StoppedEntry> {
        let stop = self.stop.as_ref()?;
        let is_waiting = matches!(stop.phase, Phase::Waiting) || stop.has_lasting_damage;
        (is_waiting || stop.entry.reload_error.is_some()).then_some(&stop.entry)
    }

    /// Whether a command fails at once. If it waited, so would its connection's commands for other partitions.
    #[inline]
    pub(crate) fn turns_away(&self, command: &Command) -> bool {
        // The first copy of a resent write may be in the log.
        self.lasting().is_some()
            && is_from_client(command)
            && (!is_resent_write(command) || NodeBug::StoppedReplicaRefusesResend.is_planted())
    }

    /// The reply to such a command.
    pub(crate) fn refusal(&self) -> Value {
        let is_at_damage = self.entry().is_some_and(StoppedEntry::is_at_damage);
        let cause = if is_at_damage { "a damaged value" } else { "a bug" };
        let text = format!(
            "STOPPED {cause} has stopped this partition, as `keypact status` explains; nothing was applied"
        );
        Value::error("CLUSTERDOWN", text)
    }

    /// Whether the replica is stopped and no job is reloading it, so that a peer's snapshot can take the state's place.
    pub(crate) fn is_idle(&self) -> bool {
        self.stop.as_ref().is_some_and(|stop| stop.placeholder.is_some())
    }

    pub(crate) fn has_job(&self, job: JobId) -> bool {
        self.stop.as_ref().is_some_and(|stop| matches!(stop.phase, Phase::Reloading(own) if own == job))
    }

    /// The cluster may be upgraded while the replica is stopped, and only then has a remedy for an expiry.
    pub fn follow_version(&mut self, catalog: &Catalog) {
        if let Some(Stop { entry, has_remedy, .. }) = self.stop.as_deref_mut() {
            entry.can_be_refused =
                *has_remedy && (entry.expiry.is_none() || catalog.supports(Feature::Remedies));
        }
    }

    /// Takes a refusal that the durable manifest has.
    pub fn on_refused(&mut self, refusal: Refusal, core: &mut Core) {
        if !core.refused.add(refusal) {
            return;
        }
        let refused = core.refused.clone();
        core.partition.adjust(move |partition| refused.prepare(partition));
        if let Some(stop) = &mut self.stop
            && matches!(stop.phase, Phase::Waiting)
            && refusal.covers(stop.entry.id, stop.entry.expiry)
        {
            stop.phase = Phase::Due(0);
        }
    }

    pub(crate) fn on_log_damaged(&mut self) {
        self.stop.iter_mut().for_each(|stop| stop.is_log_damaged = true);
    }

    /// If the replica is stranded: the nodes that have applied its entry. A stranded replica has no state from which it could replace its
    /// damaged files, so only a new copy from those nodes helps.
    pub fn rescuers(&self) -> Option<&SortedSet<NodeId>> {
        let stop = self.stop.as_ref()?;
        let is_stranded = stop.entry.reload_error.is_some()
            || stop.has_lasting_damage
            || (stop.is_log_damaged && matches!(stop.phase, Phase::Waiting));
        is_stranded.then_some(&stop.applied_by)
    }

    /// Notes that `node` has applied this index. If this replica has stopped there, it returns the nodes that can elect its successor.
    pub fn on_applied_elsewhere(&mut self, node: NodeId, index: u64, core: &mut Core) -> Option<Vec<NodeId>> {
        let stop = self.stop.as_mut().filter(|stop| stop.entry.id.index == index)?;
        stop.entry.is_applied_elsewhere = true;
        stop.applied_by.insert(node);
        core.is_left_behind = true;
        // A Raft leader gives way only to a majority, and a stopped replica still votes.
        Some(stop.applied_by.iter().copied().chain([core.node]).collect())
    }

    pub fn is_reload_due(&self, snapshots: &Snapshots, now_ns: u64) -> bool {
        let is_due = |stop: &Stop| matches!(stop.phase, Phase::Due(at_ns) if at_ns <= now_ns);
        self.stop.as_deref().is_some_and(is_due) && !snapshots.is_complete()
    }

    /// Starts the job of a reload that is due.
    pub fn reload(
        &mut self,
        load: impl FnOnce(ReloadPlan) -> Reloaded + Send + 'static,
        core: &mut Core,
        checkpoints: &Checkpoints,
        env: &mut Env<'_>,
    ) {
        let stop = self.stop.as_mut().expect("only a stopped replica is reloaded");
        let Some(plan) = stop.plan(core, checkpoints) else {
            return stop.fail_reload(String::from("the log no longer has the entry"), core, env);
        };
        let mut placeholder = stop.placeholder.take().expect("one reload runs at a time");
        let cost_ns = MS + core.checkpoint_bytes() * BYTE_NS;
        let job = env.shared.jobs.submit(
            Owner::Replica(core.group),
            Lane::Loans(core.keyspace()),
            cost_ns,
            move || {
                // Both states may not fit in memory. The old one may be so broken that freeing it panics.
                _ = containment::contain(|| placeholder.reclaim(usize::MAX));
                let reloaded: Reloaded =
                    containment::contain(|| load(plan)).unwrap_or_else(|_| Err(String::from("it met a bug")));
                (placeholder, reloaded)
            },
        );
        stop.phase = Phase::Reloading(job);
        core.partition.set_overdue_at(loan_overdue_ns(cost_ns, env));
    }

    /// Takes the result of that job. If the partition is back, it returns the loan that has ended.
    pub(crate) fn on_reloaded(
        &mut self,
        output: Output,
        core: &mut Core,
        snapshots: &Snapshots,
        env: &mut Env<'_>,
    ) -> Option<Box<Loan>> {
        let stop = self.stop.as_mut().expect("the job was just matched");
        let (placeholder, reloaded): (Box<Partition>, Reloaded) = output.take();
        let reason = match reloaded {
            Ok(mut partition) if !snapshots.is_complete() => {
                partition.replace(*placeholder);
                env.log_group(
                    "reload",
                    core.group,
                    format_args!("reloaded the state before entry {}", stop.entry.name()),
                );
                return Some(self.end(partition, core, env));
            }
            Ok(partition) => {
                env.shared.jobs.discard(partition);
                String::from("a peer's snapshot is replacing the checkpoint")
            }
            Err(reason) => reason,
        };
        stop.placeholder = Some(placeholder);
        stop.fail_reload(reason, core, env);
        None
    }

    /// Ends the stop, if there is one, and puts the placeholder back. A peer's snapshot must replace it at once.
    pub(crate) fn end_for_snapshot(&mut self, core: &mut Core, env: &mut Env<'_>) -> Option<Box<Loan>> {
        let placeholder = self.stop.as_mut()?.placeholder.take().expect("a snapshot waits for a reload");
        Some(self.end(placeholder, core, env))
    }

    fn end(&mut self, partition: Box<Partition>, core: &mut Core, env: &mut Env<'_>) -> Box<Loan> {
        self.stop = None;
        env.shared.stopped.remove(&core.group);
        let mut loan = core.partition.put_back(partition);
        loan.is_reported = core::mem::take(&mut core.is_left_behind);
        loan
    }
}
