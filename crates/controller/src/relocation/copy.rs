//! The copy of one source, at its sender.
//!
//! Invariant: after its seals, a copy sends nothing until the catalog has lifted that fence. So no import is in flight at the switch.

use keypact_catalog::{Catalog, GroupDescriptor, Purpose, Relocation, Replication, Route};
use keypact_crdt::clock::DotContext;
use keypact_data::Command;
use keypact_data::convergent::history::{HistoryCopier, Renaming};
use keypact_data::relocation::{CopyError, CopyStatus, Format};
use keypact_protocol::{GroupId, NodeId};
use keypact_resp::Value;
use keypact_router::Services;
use keypact_support::plant::NodeBug;
use keypact_support::sorted::SortedMap;

use super::credit::Credit;
use super::is_lossy;
use super::report::{Finding, Progress, decode_version};
use super::throttle::{BACKLOG_BYTES_MIN, Throttle};
use super::window::{Broken, Seal, SendWindow, Sent};
use crate::message::Message;

/// The most unconfirmed imports of one source. With more targets than that, each has one.
const IMPORTS_MAX: usize = 8;
/// Bytes of a command reserved for everything else.
const HEADER_BYTES: usize = 1 << 10;
/// The most unsent bytes of one source, however many targets it has.
const UNSENT_BYTES_MAX: usize = 2 << 20;
/// The backlog of all sources at which a fence may begin.
const FENCE_BACKLOG_BYTES: u64 = 256 << 10;
/// A gossip target takes longer for each byte, because it versions every field.
const GOSSIP_FENCE_BACKLOG_BYTES: u64 = 64 << 10;

/// What all copies of one attempt know of its targets.
#[derive(Debug, Default)]
pub(super) struct Targets {
    route: Option<Route>,
    /// How many sources feed each.
    sources: Vec<u32>,
}

fn descriptors<'a>(catalog: &'a Catalog, groups: &'a [GroupId]) -> impl Iterator<Item = &'a GroupDescriptor> {
    groups.iter().map(|id| catalog.group(*id).expect("a relocation has its groups until it switches"))
}

/// The most bytes of one import.
fn import_bytes(cx: &Services<'_>) -> usize {
    (2 * cx.options().copy_turn_bytes).min(cx.options().config.command_limit_bytes() - HEADER_BYTES)
}

impl Targets {
    pub(super) fn new(catalog: &Catalog, relocation: &Relocation) -> Targets {
        let sources: Vec<_> = descriptors(catalog, &relocation.sources).collect();
        let count = |target| sources.iter().filter(|source| source.may_share_keys(target)).count() as u32;
        Targets {
            route: Some(Route::new(
                relocation.keyspace,
                &relocation.policy,
                &relocation.targets,
                catalog.topology(),
            )),
            sources: descriptors(catalog, &relocation.targets).map(count).collect(),
        }
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
enum CopyPhase {
    /// Other sources have their first pass.
    Waiting,
    Running,
    /// Everything under the fence of this epoch and mark is in the windows.
    Sealing(u64, u64),
    Failed(Option<String>),
}

#[derive(Debug)]
pub(super) struct Copy {
    source: GroupDescriptor,
    /// The prefix that another source is giving back to this one's keyspace. Keys that have it here are left over.
    returning: Option<String>,
    state: CopyPhase,
    /// By the target's position.
    windows: SortedMap<usize, SendWindow>,
    first_target: u64,
    format: Format,
    status: CopyStatus,
    imported_bytes: u64,
    backlog_limit: u64,
    throttle: Throttle,
    credit: Credit,
    /// While the copy yields to clients, the only target that gets new imports until the next step.
    sole_target: Option<usize>,
    /// Gossip: the epoch at which each other replica last stopped taking writes, and its version then.
    held: SortedMap<NodeId, (u64, DotContext)>,
    has_news: bool,
    /// Takes the place of the replica's own copier if edges hand over later.
    history: Option<HistoryCopier>,
}

impl Copy {
    pub(super) fn new(catalog: &Catalog, relocation: &Relocation, source: GroupId, is_lost: bool) -> Copy {
        let source = catalog.group(source).expect("a relocation has its groups until it switches").clone();
        let targets = descriptors(catalog, &relocation.targets).enumerate();
        let fed = targets.filter(|(_, target)| source.may_share_keys(target));
        let is_convergent = relocation.policy.replication == Replication::Gossip;
        let returning = match relocation.purpose {
            Purpose::Return(from) if from != source.keyspace => {
                catalog.keyspace(from).and_then(|from| from.prefix())
            }
            _ => None,
        };
        let backlog_limit = if is_convergent { GOSSIP_FENCE_BACKLOG_BYTES } else { FENCE_BACKLOG_BYTES };
        let format = if is_convergent { Format::Convergent } else { Format::Logged };
        Copy {
            returning,
            history: (!relocation.edges.is_empty()).then(|| HistoryCopier::new(Renaming(source.id.0))),
            windows: fed.map(|(position, _)| (position, SendWindow::new(source.id.0, format))).collect(),
            source,
            state: if is_lost { CopyPhase::Failed(None) } else { CopyPhase::Waiting },
            first_target: relocation.attempt(),
            format,
            status: CopyStatus::default(),
            imported_bytes: 0,
            backlog_limit: (backlog_limit / relocation.sources.len() as u64).max(BACKLOG_BYTES_MIN),
            throttle: Throttle::default(),
            credit: Credit::default(),
            sole_target: None,
            held: SortedMap::new(),
            has_news: false,
        }
    }

    pub(super) fn is_waiting(&self) -> bool {
        self.state == CopyPhase::Waiting
    }

    pub(super) fn is_in_first_pass(&self) -> bool {
        self.state == CopyPhase::Running && self.status.walked_permille < 1_000
    }

    pub(super) fn begin(&mut self, cx: &mut Services<'_>, relocation: &Relocation) {
        let selector = relocation.purpose.selector();
        let has_begun = self.history.is_some()
            || cx
                .replica_mut(self.source.id)
                .map(|replica| replica.core.begin_copy(relocation.attempt(), selector, self.format))
                .is_some();
        self.state = if has_begun { CopyPhase::Running } else { CopyPhase::Failed(None) };
    }

    fn unsent_bytes(&self) -> usize {
        self.windows.values().map(SendWindow::unsent_bytes).sum()
    }

    /// Whether a step of this size needs no allowance. A copy that has caught up only follows its writers, and clients wait for a fence.
    pub(super) fn is_exempt(&self, relocation: &Relocation, bytes: usize) -> bool {
        self.throttle.is_caught_up() || relocation.fence().is_some() || self.credit.covers(bytes)
    }

    /// The copy leaves out a step for lack of allowance.
    pub(super) fn note_yield(&mut self) {
        self.throttle.note_yield();
    }

    /// Copies about `budget` bytes into the windows. Returns what it spent, and whether it could go on at once.
    pub(super) fn step(
        &mut self,
        cx: &mut Services<'_>,
        relocation: &Relocation,
        targets: &Targets,
        budget: usize,
    ) -> (usize, bool) {
        let is_exempt = self.is_exempt(relocation, budget);
        let was_first_pass = self.is_in_first_pass();
        let (spent, has_more) = self.fill_windows(cx, relocation, targets, budget);
        self.credit.spend(if is_exempt { spent } else { 0 });
        if self.state == CopyPhase::Running {
            self.credit.observe(self.status.backlog_bytes, if was_first_pass { 0 } else { spent });
        }
        // Each import costs a round of replication. Small steps over many targets would cause many tiny ones, so the targets take turns.
        let takes_turns = has_more
            && !is_exempt
            && cx.background().is_yielding()
            && self.unsent_bytes() < self.capacity(cx) / 2;
        let fullest = self.windows.iter().filter(|_| takes_turns).max_by_key(|(_, it)| it.unsent_bytes());
        self.sole_target = fullest.map(|(position, _)| *position);
        (spent, has_more)
    }

    /// The unsent bytes at which the copy waits for its targets.
    fn capacity(&self, cx: &Services<'_>) -> usize {
        (import_bytes(cx) * self.windows.len()).min(UNSENT_BYTES_MAX)
    }

    fn fill_windows(
        &mut self,
        cx: &mut Services<'_>,
        relocation: &Relocation,
        targets: &Targets,
        budget: usize,
    ) -> (usize, bool) {
        // The source takes writes again once the fence is lifted, so the seals no longer end the copy.
        if matches!(self.state, CopyPhase::Sealing(epoch, _) if relocation.fence() != Some(epoch)) {
            self.state = CopyPhase::Running;
        }
        if self.state != CopyPhase::Running || self.unsent_bytes() >= self.capacity(cx) {
            return (0, false);
        }
        let route = targets.route.as_ref().expect("a reader knows the targets");
        let source = &self.source;
        let windows = &mut self.windows;
        let mut spent = 0;
        // A lossy partition may have forgotten where its range ends.
        let may_have_strays = is_lossy(source);
        let mut emit = |key: Option<&[u8]>, bytes: &[u8]| {
            spent += bytes.len();
            let Some(key) = key else { return windows.values_mut().for_each(|window| window.push(bytes)) };
            if let Some(window) = windows.get_mut(&route.position(key))
                && (!may_have_strays || source.is_in_range(key))
                && self.returning.as_ref().is_none_or(|prefix| !key.starts_with(prefix.as_bytes()))
            {
                window.push(bytes);
            }
        };
        let store = cx.replica(source.id).and_then(|replica| replica.core.adapter.convergent_store());
        let result = match (&mut self.history, store) {
            (None, _) => copy_step(cx, source.id, relocation.attempt(), budget, &mut |key, bytes| {
                emit(Some(key), bytes)
            }),
            (Some(_), None) if cx.replica(source.id).is_some_and(|it| it.core.awaits_store()) => None,
            (Some(_), None) => Some(Err(CopyError::Lost)),
            (Some(history), Some(store)) => {
                let (status, obsolete) = history.step(store, budget, &mut emit);
                obsolete.into_iter().for_each(|snapshot| cx.jobs_mut().discard(snapshot));
                Some(Ok(status))
            }
        };
        match result {
            None => return (spent, false),
            Some(Ok(status)) => self.status = status,
            Some(Err(CopyError::Unsupported(reason))) => self.state = CopyPhase::Failed(Some(reason)),
            Some(Err(CopyError::Lost)) => self.state = CopyPhase::Failed(None),
        }
        if self.state != CopyPhase::Running {
            return (spent, false);
        }
        if !self.status.is_drained {
            // Skipping the keys that stay takes time too.
            return (budget, true);
        }
        // Only a drained copy seals, because a seal tells its target that it has every write under the fence.
        if let Some((epoch, mark)) = relocation.fence().zip(self.mark(cx, relocation)) {
            self.state = CopyPhase::Sealing(epoch, mark);
            for (position, window) in &mut self.windows {
                window.seal(Seal {
                    epoch,
                    sources: targets.sources[*position],
                    unix_ms: self.status.unix_ms,
                });
            }
        }
        (spent, false)
    }

    /// The fence's mark, once the local replica has every write that the source will ever take under it.
    fn mark(&self, cx: &Services<'_>, relocation: &Relocation) -> Option<u64> {
        let epoch = relocation.fence()?;
        let group = cx.catalog().group(self.source.id)?;
        if !group.keeps_own_state() {
            let fence = cx.partition(group.id)?.source().fence();
            return fence.filter(|fence| fence.epoch == epoch).map(|fence| fence.mark);
        }
        let is_final = cx.persisted_revision() >= epoch
            && cx.replica(group.id).is_some_and(|it| it.ownership.is_held(it.core))
            && !group.is_moving();
        let own = cx.replica(group.id)?.core.settled_gossip_version().filter(|_| is_final)?;
        // An edge that hands over need not be awaited. A connected one is, so that all its writes are visible from the switch on.
        let is_awaited =
            |node| node != cx.id() && (cx.peers().is_alive(node) || !relocation.edges.contains(&node));
        let mut others = group.replicas.iter().filter(|placement| is_awaited(placement.node));
        let has_all = others.all(|placement| {
            self.held
                .get(&placement.node)
                .is_some_and(|(at, version)| *at == epoch && own.contains_all(version))
        });
        has_all.then_some(0)
    }

    pub(super) fn on_replica_held(&mut self, node: NodeId, epoch: u64, version: &[u8]) {
        if let Some(version) = decode_version(version)
            && self.held.get(&node).is_none_or(|(known, _)| *known <= epoch)
        {
            self.held.insert(node, (epoch, version));
        }
    }

    /// Passes the commands that are due to `submit`, each with its target's position.
    pub(super) fn send(
        &mut self,
        cx: &mut Services<'_>,
        submit: &mut dyn FnMut(&mut Services<'_>, usize, Sent, Command),
    ) {
        if matches!(self.state, CopyPhase::Waiting | CopyPhase::Failed(_)) {
            return;
        }
        let max_bytes = import_bytes(cx);
        let size = IMPORTS_MAX.div_ceil(self.windows.len().max(1));
        for (position, window) in &mut self.windows {
            let size = if self.sole_target.is_none_or(|sole| sole == *position) { size } else { 0 };
            while let Some((sent, command)) = window.next(max_bytes, size, cx.now_ns()) {
                submit(cx, *position, sent, command);
            }
        }
    }

    pub(super) fn on_reply(&mut self, cx: &Services<'_>, position: usize, sent: Sent, reply: &Value) {
        let window = self.windows.get_mut(&position).expect("only an outbox sends");
        match window.on_reply(sent, reply, cx.now_ns()) {
            Ok(bytes) => self.imported_bytes += bytes as u64,
            Err(Broken) if matches!(self.state, CopyPhase::Failed(_)) => {}
            Err(Broken) => self.state = CopyPhase::Failed(None),
        }
    }

    fn backlog_bytes(&self) -> u64 {
        self.status.backlog_bytes.saturating_add(self.unsent_bytes() as u64)
    }

    /// Slows the source's writers if the copy does not catch up with them.
    pub(super) fn throttle(&mut self, cx: &mut Services<'_>, is_fenced: bool) {
        if self.state != CopyPhase::Running || self.is_in_first_pass() {
            return;
        }
        let was_caught_up = self.throttle.is_caught_up();
        let backlog = self.backlog_bytes();
        self.throttle.follow_fence(is_fenced, backlog);
        let pause = self.throttle.observe(cx.now_ns(), backlog, self.backlog_limit, self.imported_bytes);
        self.has_news |= self.throttle.is_caught_up() != was_caught_up;
        if let Some((pause_ns, group)) = pause.zip(cx.catalog().group(self.source.id)) {
            for node in group.replicas.iter().map(|placement| placement.node).collect::<Vec<_>>() {
                Message::SlowWrites { group: self.source.id, pause_ns }.send(cx, node);
            }
        }
    }

    /// Whether it has caught up or fallen behind since the last call.
    pub(super) fn take_news(&mut self) -> bool {
        core::mem::take(&mut self.has_news)
    }

    pub(super) fn progress(&self) -> Progress {
        Progress {
            keys: self.status.keys,
            bytes: self.status.bytes,
            permille: self.status.walked_permille,
            imported_bytes: self.imported_bytes,
            backlog_bytes: self.backlog_bytes(),
            is_caught_up: self.throttle.is_caught_up() && !matches!(self.state, CopyPhase::Failed(_)),
            is_slowing: self.throttle.is_slowing(),
        }
    }

    /// What the catalog's leader must know.
    pub(super) fn outcome(&self, fence: Option<u64>) -> Option<Finding> {
        match &self.state {
            CopyPhase::Failed(reason) => Some(Finding::Failed(reason.clone())),
            &CopyPhase::Sealing(epoch, mark) if fence == Some(epoch) => {
                let mut versions = Vec::new();
                for (position, window) in &self.windows {
                    let version = Some(window.sealed(epoch)?).filter(|version| !version.is_empty());
                    versions.extend(
                        version.map(|version| (self.first_target + *position as u64, version.to_vec())),
                    );
                }
                Some(Finding::Sealed { epoch, mark, versions })
            }
            _ => None,
        }
    }
}

/// Makes one bounded step of a copy at the local replica. Returns `None` while a job has its state.
fn copy_step(
    cx: &mut Services<'_>,
    group: GroupId,
    id: u64,
    max_bytes: usize,
    emit: &mut dyn FnMut(&[u8], &[u8]),
) -> Option<Result<CopyStatus, CopyError>> {
    // A copy leaves out expired keys, so it must use the time by which the replica serves them.
    let now_ms = match NodeBug::RelocationByOwnClock.is_planted() {
        true => cx.clocks().wall_ms,
        false => cx.group_wall_ms(group),
    };
    let Some(replica) = cx.replica_mut(group) else { return Some(Err(CopyError::Lost)) };
    let status = replica.core.copy_step(id, max_bytes, now_ms, emit)?;
    if replica
        .core
        .partition()
        .is_some_and(|partition| partition.has_discarded() || partition.storage().has_spill_area())
    {
        // The replica's next flush starts freeing that, and reading ahead.
        cx.activate(group);
    }
    Some(status)
}
