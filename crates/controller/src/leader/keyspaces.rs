//! Finishes creating and dropping keyspaces.
//!
//! ```text
//! Creating: replicas start ─▶ each group answers ─▶ leaders spread ─▶ `default` fences the prefix ─▶ Active
//!                                                                       └─ it has such keys ─▶ Dropping
//! Dropping: all nodes stop routing to it ─▶ `default` lifts the fence ─▶ gone
//!                                        └─ it is closed ─▶ named readers finish its feed ─▶ its groups are removed ─▶ Dropping
//! ```
//! Only the keyspace's state is in the catalog. Every step is idempotent, so a new leader starts from the first.

use bytes::Bytes;
use keypact_catalog::{
    Catalog, Change, DEFAULT_KEYSPACE, GroupDescriptor, KeyspaceDescriptor, KeyspaceId, KeyspaceState,
    PlacementState, Replication,
};
use keypact_data::{Command, entry};
use keypact_protocol::GroupId;
use keypact_resp::Value;
use keypact_router::Services;
use keypact_shared::api::io::LogLevel;
use keypact_shared::peers::inquiry::Retry;
use keypact_support::sorted::SortedMap;

use super::calls::Call;
use super::leases::Announcement;
use super::version_2_splits::{is_splitting, set_range};
use super::{RETRY_NS, STRAGGLER_NS, Shared};
use crate::commands::reply::has_code;
use crate::controller::{RESUME_TIMER, SECOND_NS};

/// A keyspace that cannot be activated in this time is dropped.
const CREATE_NS: u64 = 120 * SECOND_NS;
/// Time for the last writes before an unlogged fence to reach the replica that is scanned.
const SPREAD_NS: u64 = SECOND_NS / 2;
/// A closed keyspace stays at least this long. A followed backup records its progress every second, also while it has no changes, and
/// the readers are surveyed every two.
const CLOSED_NS_MIN: u64 = 5 * SECOND_NS / 2;
/// It stays up to this long for a reader that is behind, so that the drop is answered before its timeout.
const CLOSED_NS_MAX: u64 = 6 * SECOND_NS;
/// The most commands in flight per keyspace.
const CALLS_MAX: usize = 256;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Step {
    /// Waits until the live nodes have started the replicas of this revision.
    Propagate(u64),
    Probe,
    Settle,
    Fence,
    /// Looks for keys with the prefix, where `default` cannot keep a fence.
    Scan,
    AwaitReaders,
    Unfence,
    Commit,
}

/// A command that one group has yet to confirm.
#[derive(Debug)]
struct Job {
    group: GroupId,
    cursor: Bytes,
    call: Option<Call>,
    retry: Retry,
}

#[derive(Debug)]
struct Task {
    state: KeyspaceState,
    is_closed: bool,
    announcement: Announcement,
    /// When it began, or a group that it waited for last had jobs.
    began_ns: u64,
    step: Step,
    step_began_ns: u64,
    jobs: Vec<Job>,
    commit: Vec<Call>,
    commit_retry: Retry,
    /// Why the keyspace is dropped instead of activated.
    failure: Option<String>,
}

#[derive(Debug, Default)]
pub(super) struct Keyspaces {
    tasks: SortedMap<KeyspaceId, Task>,
}

/// Whether `default` keeps fences in its log. Otherwise see `Fences`.
pub(super) fn default_has_fences(catalog: &Catalog) -> bool {
    catalog.keyspace(DEFAULT_KEYSPACE).is_some_and(|default| !default.policy.replication.is_tunable())
}

/// Refuses a new prefix that `default` could not give up now.
pub(super) fn check_default(catalog: &Catalog, shared: &Shared) -> Result<(), String> {
    // During a move, either the old or the new replicas may form the quorum.
    let is_down = |group: &GroupDescriptor| {
        let holders = group.replicas.iter().filter(|placement| placement.state != PlacementState::Joining);
        let holders: Vec<_> = holders.map(|placement| placement.node).collect();
        !shared.can_write(group) && shared.check_writable(&group.policy, &holders).is_err()
    };
    let groups = catalog.keyspace(DEFAULT_KEYSPACE).into_iter().flat_map(|default| &default.groups);
    if default_has_fences(catalog) && groups.filter_map(|id| catalog.group(*id)).any(is_down) {
        return Err(
            "keyspace 'default' must give up the prefix, and has no quorum; start its nodes, or create the \
                    keyspace with DATABASE"
                .to_owned(),
        );
    }
    Ok(())
}

impl Keyspaces {
    pub(super) fn follow_catalog(&mut self, cx: &mut Services<'_>) {
        let catalog = cx.catalog();
        let now_ns = cx.now_ns();
        self.tasks.retain(|id, task| {
            catalog.keyspace(*id).is_some_and(|it| (it.state, it.is_closed()) == (task.state, task.is_closed))
        });
        let has_task = |state| matches!(state, KeyspaceState::Creating | KeyspaceState::Dropping);
        for keyspace in catalog.topology().keyspaces().filter(|keyspace| has_task(keyspace.state)) {
            self.tasks.entry(keyspace.id).or_insert_with(|| Task {
                state: keyspace.state,
                is_closed: keyspace.is_closed(),
                announcement: Announcement::now(cx),
                began_ns: now_ns,
                step: Step::Propagate(catalog.revision()),
                step_began_ns: now_ns,
                jobs: Vec::new(),
                commit: Vec::new(),
                commit_retry: Retry::default(),
                failure: None,
            });
        }
    }

    /// Why a creation is being abandoned.
    pub(super) fn failure(&self, keyspace: KeyspaceId) -> Option<&String> {
        self.tasks.get(&keyspace)?.failure.as_ref()
    }

    pub(super) fn advance(&mut self, cx: &mut Services<'_>, shared: &mut Shared) {
        for (id, task) in &mut self.tasks {
            if let Some(keyspace) = cx.catalog().keyspace(*id).cloned() {
                task.advance(cx, shared, &keyspace);
            }
        }
    }
}

impl Task {
    fn advance(&mut self, cx: &mut Services<'_>, shared: &mut Shared, keyspace: &KeyspaceDescriptor) {
        let awaited = self.jobs.iter().take(CALLS_MAX).map(|job| cx.progress(job.group).leader_jobs_ns);
        self.began_ns = awaited.fold(self.began_ns, u64::max);
        if self.state == KeyspaceState::Creating
            && self.step != Step::Commit
            && cx.now_ns() > self.began_ns + CREATE_NS
        {
            self.failure = Some("its replicas did not become available".to_owned());
        }
        while self.step != Step::Commit {
            self.run_jobs(cx, shared, keyspace);
            let Some(step) = self.next_step(cx, shared, keyspace) else { return };
            self.enter(cx, shared, keyspace, step);
        }
        if !shared.calls.any_running(&mut self.commit) && self.commit_retry.is_due(cx.now_ns()) {
            self.commit_retry = Retry::at(cx.now_ns() + RETRY_NS);
            let change = match (self.state, &self.failure) {
                _ if self.is_closed => Change::Drop(keyspace.id),
                (KeyspaceState::Dropping, _) => Change::Forget(keyspace.id),
                (_, Some(_)) => Change::Drop(keyspace.id),
                (_, None) => Change::Activate(keyspace.id),
            };
            self.commit.push(shared.calls.change(cx, change));
        }
    }

    fn next_step(&self, cx: &Services<'_>, shared: &Shared, keyspace: &KeyspaceDescriptor) -> Option<Step> {
        let catalog = cx.catalog();
        let is_patient = cx.now_ns() < self.step_began_ns + STRAGGLER_NS;
        let mut groups = keyspace.groups.iter().filter_map(|group| catalog.group(*group));
        match self.step {
            _ if self.failure.is_some() => Some(Step::Commit),
            _ if !self.jobs.is_empty() => None,
            Step::Propagate(revision) if is_patient && !shared.nodes.have_reached(0, revision) => None,
            Step::Propagate(_) if self.state == KeyspaceState::Creating => Some(Step::Probe),
            Step::Propagate(_) if self.is_closed => Some(Step::AwaitReaders),
            Step::AwaitReaders => {
                let wait_ns = if cx.holds().has_unread_closed_feed { CLOSED_NS_MAX } else { CLOSED_NS_MIN };
                (cx.now_ns() >= self.step_began_ns + wait_ns).then_some(Step::Commit)
            }
            Step::Probe => Some(Step::Settle),
            Step::Settle
                if keyspace.database > 0
                    && !keyspace.is_system()
                    && !shared.leases.is_in_force(cx, self.announcement) =>
            {
                None
            }
            // A client's command is waiting for it, and any leader will do for that.
            Step::Settle if keyspace.is_system() => Some(Step::Commit),
            Step::Settle if is_patient && !groups.all(|group| is_settled(shared, group)) => None,
            Step::Propagate(_) | Step::Settle if keyspace.prefix().is_none() => Some(Step::Commit),
            // A partition that is being split off would miss the change of fences.
            Step::Propagate(_) | Step::Settle if is_splitting(catalog, DEFAULT_KEYSPACE) => None,
            Step::Propagate(_) if default_has_fences(catalog) => Some(Step::Unfence),
            Step::Settle if default_has_fences(catalog) => Some(Step::Fence),
            Step::Settle if cx.now_ns() < self.step_began_ns + SPREAD_NS => None,
            Step::Settle => Some(Step::Scan),
            _ => Some(Step::Commit),
        }
    }

    fn enter(
        &mut self,
        cx: &mut Services<'_>,
        shared: &mut Shared,
        keyspace: &KeyspaceDescriptor,
        step: Step,
    ) {
        self.step = step;
        self.step_began_ns = cx.now_ns();
        let addressed = match step {
            Step::Probe => Some(keyspace),
            Step::Fence | Step::Scan | Step::Unfence => cx.catalog().keyspace(DEFAULT_KEYSPACE),
            Step::Propagate(_) | Step::Settle | Step::AwaitReaders | Step::Commit => None,
        };
        let groups = addressed.into_iter().flat_map(|keyspace| &keyspace.groups);
        self.jobs = groups
            .map(|&group| Job { group, cursor: Bytes::from("0"), call: None, retry: Retry::default() })
            .collect();
        if step == Step::Settle {
            keyspace.groups.iter().for_each(|group| shared.transfers.restore(cx, &shared.nodes, *group));
        }
        if step == Step::Commit && self.is_closed && cx.holds().has_unread_closed_feed {
            let text = format!(
                "keyspace '{}' is dropped before a named reader has finished its feed",
                keyspace.name
            );
            cx.log(LogLevel::Warn, "keyspace", None, text);
        } else if step == Step::Commit && !self.is_closed {
            let outcome = match (self.state, &self.failure) {
                (KeyspaceState::Dropping, _) => "is dropped".to_owned(),
                (_, Some(reason)) => format!("is not created: {reason}"),
                (_, None) => format!("is created: {}", keyspace.policy),
            };
            cx.log(LogLevel::Info, "keyspace", None, format!("keyspace '{}' {outcome}", keyspace.name));
        }
    }

    fn run_jobs(&mut self, cx: &mut Services<'_>, shared: &mut Shared, keyspace: &KeyspaceDescriptor) {
        let prefix = keyspace.prefix().unwrap_or_default();
        self.jobs.retain_mut(|job| {
            let Some(reply) = job.call.and_then(|call| shared.calls.poll(call)) else { return true };
            job.call = None;
            let page = scan_page(&reply);
            if has_code(&reply, "NOTEMPTY") || page.is_some_and(|(_, has_keys)| has_keys) {
                self.failure =
                    Some(format!("keys with the prefix '{prefix}' already exist in keyspace 'default'; ADOPT takes them over"));
            } else if matches!(reply, Value::Error(_)) {
                job.retry = Retry::at(cx.now_ns() + RETRY_NS);
                return true;
            } else if let Some((cursor, _)) = page.filter(|(cursor, _)| *cursor != b"0") {
                job.cursor = Bytes::copy_from_slice(cursor);
                // A local replica answers at once, so the whole scan would otherwise run in one batch.
                job.retry = Retry::at(cx.now_ns() + 1);
                cx.set_timer_no_later(RESUME_TIMER, job.retry.due_ns());
                return true;
            }
            false
        });
        let now_ns = cx.now_ns();
        for job in
            self.jobs.iter_mut().take(CALLS_MAX).filter(|job| job.call.is_none() && job.retry.is_due(now_ns))
        {
            // The revision orders a deposed leader's late command before those of its successor.
            let command = match self.step {
                Step::Fence => entry::fence(prefix.as_bytes(), cx.catalog().revision()),
                Step::Unfence => entry::unfence(prefix.as_bytes(), cx.catalog().revision()),
                Step::Scan => fixed(&[
                    b"SCAN",
                    &job.cursor,
                    b"MATCH",
                    format!("{prefix}*").as_bytes(),
                    b"COUNT",
                    b"4096",
                ]),
                _ => cx.catalog().group(job.group).and_then(set_range).unwrap_or_else(|| fixed(&[b"DBSIZE"])),
            };
            job.call = Some(shared.calls.submit(cx, job.group, command));
        }
    }
}

/// Whether a new group has its preferred leader, and all its replicas unless one of them is down.
pub(super) fn is_settled(shared: &Shared, group: &GroupDescriptor) -> bool {
    let is_degraded = group.replicas.iter().any(|placement| !shared.nodes.is_alive(placement.node));
    shared.transfers.target(group.id).is_none()
        && (group.policy.replication == Replication::Raft || is_degraded || shared.roles.is_settled(group))
}

fn fixed(parts: &[&[u8]]) -> Command {
    Command::from_parts(parts).expect("the command and its arity are fixed")
}

/// The cursor of a `SCAN` reply, and whether it names any key.
fn scan_page(reply: &Value) -> Option<(&[u8], bool)> {
    let Value::Array(parts) = reply else { return None };
    match parts.as_slice() {
        [cursor, Value::Array(keys)] => Some((cursor.as_bytes()?, !keys.is_empty())),
        [cursor, Value::Bulks(keys)] => Some((cursor.as_bytes()?, !keys.is_empty())),
        _ => None,
    }
}
