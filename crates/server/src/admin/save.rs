//! `SAVE`, `BGSAVE` and `BGREWRITEAOF`. Each writes checkpoints of this node's replicas, which also shortens its log.

use keypact_data::Command;
use keypact_node::internal::{Save, SaveProgress};
use keypact_resp::{ErrorReply, Value};

use super::tasks::{Caller, Task};
use super::{Outcome, Reply, SYNTAX, keyword};
use crate::platform::clock;
use crate::runtime::Core;

/// A save fails once no replica has been writing for this long.
const STALL_NS: u64 = 30_000_000_000;
const IN_PROGRESS: ErrorReply = ErrorReply::fixed("ERR", "Background save already in progress");

/// What `INFO` tells about saves, or about rewrites of the log.
#[derive(Default)]
struct Record {
    /// When the one in progress began.
    began_ns: Option<u64>,
    count: u64,
    has_failed: bool,
    last_seconds: Option<u64>,
}

pub(super) struct Saves {
    /// With the time of its last progress.
    running: Option<(Save, u64)>,
    /// The clients that wait in `SAVE`.
    callers: Vec<Caller>,
    saves: Record,
    rewrites: Record,
    /// Unix time.
    pub(super) last_saved_seconds: u64,
}

impl Default for Saves {
    fn default() -> Saves {
        let (running, callers, saves, rewrites) = Default::default();
        Saves { running, callers, saves, rewrites, last_saved_seconds: clock::wall().as_secs() }
    }
}

impl Record {
    fn begin(&mut self, now_ns: u64) {
        self.count += u64::from(self.began_ns.is_none());
        self.began_ns.get_or_insert(now_ns);
    }

    /// Returns whether one was in progress.
    fn end(&mut self, has_succeeded: bool, now_ns: u64) -> bool {
        let Some(began_ns) = self.began_ns.take() else { return false };
        (self.has_failed, self.last_seconds) = (!has_succeeded, Some((now_ns - began_ns) / 1_000_000_000));
        true
    }

    /// In progress, status, last duration, current duration, count.
    fn figures(&self, now_ns: u64) -> [String; 5] {
        let seconds = |seconds: Option<u64>| seconds.map_or("-1".to_owned(), |seconds| seconds.to_string());
        [
            u8::from(self.began_ns.is_some()).to_string(),
            if self.has_failed { "err" } else { "ok" }.to_owned(),
            seconds(self.last_seconds),
            seconds(self.began_ns.map(|began_ns| (now_ns - began_ns) / 1_000_000_000)),
            self.count.to_string(),
        ]
    }
}

impl Saves {
    pub(super) fn is_running(&self) -> bool {
        self.running.is_some()
    }

    /// Fields of `INFO persistence`.
    pub(super) fn fields(&self, now_ns: u64) -> impl Iterator<Item = (&'static str, String)> {
        #[rustfmt::skip]
        let names = [
            "rdb_bgsave_in_progress", "rdb_last_bgsave_status", "rdb_last_bgsave_time_sec", "rdb_current_bgsave_time_sec",
            "rdb_saves", "aof_rewrite_in_progress", "aof_last_bgrewrite_status", "aof_last_rewrite_time_sec",
            "aof_current_rewrite_time_sec", "aof_rewrites",
        ];
        names.into_iter().zip(self.saves.figures(now_ns).into_iter().chain(self.rewrites.figures(now_ns)))
    }
}

/// Starts over if one is running, so that the result has all data as of now.
fn begin(core: &mut Core) {
    core.tasks.saves.running = Some((core.node.begin_save(), core.context.now_ns));
    core.tasks.poll_soon();
}

pub(super) fn begin_save(core: &mut Core) {
    core.tasks.saves.saves.begin(core.context.now_ns);
    begin(core);
}

/// Redis runs one `SAVE` after the other, so only a background save makes it fail.
pub(super) fn save(core: &Core) -> Result<Outcome, ErrorReply> {
    let Saves { saves, callers, .. } = &core.tasks.saves;
    if saves.began_ns.is_some() && callers.is_empty() {
        Err(IN_PROGRESS)
    } else {
        Ok(Outcome::Later(Task::Save))
    }
}

pub(super) fn start_for(core: &mut Core, caller: Caller) {
    core.tasks.saves.callers.push(caller);
    begin_save(core);
}

pub(super) fn bgsave(core: &mut Core, command: &Command) -> Reply {
    let saves = &mut core.tasks.saves;
    let is_saving = saves.saves.began_ns.is_some();
    match (keyword(command, 1).as_str(), command.arguments().len()) {
        (_, 1) | ("schedule", 2) if is_saving => Err(IN_PROGRESS),
        (_, 1) | ("schedule", 2) => {
            begin_save(core);
            Ok(Value::Simple("Background saving started"))
        }
        ("cancel", 2) if is_saving && saves.callers.is_empty() && core.tasks.stopping.is_none() => {
            // Checkpoints that have begun are finished, because their replicas wait for them.
            saves.saves.began_ns = None;
            saves.running.take_if(|_| saves.rewrites.began_ns.is_none());
            Ok(Value::Simple("Background saving cancelled"))
        }
        ("cancel", 2) => Err(ErrorReply::err("Background saving is currently not in progress or scheduled")),
        _ => Err(SYNTAX),
    }
}

pub(super) fn bgrewriteaof(core: &mut Core) -> Reply {
    if core.tasks.saves.rewrites.began_ns.is_some() {
        return Err(ErrorReply::err("Background append only file rewriting already in progress"));
    }
    core.tasks.saves.rewrites.begin(core.context.now_ns);
    begin(core);
    Ok(Value::Simple("Background append only file rewriting started"))
}

/// Continues the save in progress. When it ends, returns whether it has succeeded.
pub(super) fn poll(core: &mut Core) -> Option<bool> {
    let (saves, now_ns) = (&mut core.tasks.saves, core.context.now_ns);
    let (save, progress_ns) = saves.running.as_mut()?;
    let failure = match core.node.continue_save(save, core.context, &mut core.world) {
        SaveProgress::Writing => {
            *progress_ns = now_ns;
            return None;
        }
        SaveProgress::Waiting if now_ns < *progress_ns + STALL_NS => return None,
        SaveProgress::Waiting => Some("a replica did not begin its checkpoint"),
        SaveProgress::DiskFull => Some("the disk is full"),
        SaveProgress::Done => None,
    };
    match failure {
        Some(reason) => tracing::warn!("the requested save failed: {reason}"),
        None => tracing::info!("the requested save is complete"),
    }
    saves.running = None;
    saves.rewrites.end(failure.is_none(), now_ns);
    if saves.saves.end(failure.is_none(), now_ns) && failure.is_none() {
        saves.last_saved_seconds = clock::wall().as_secs();
    }
    for (id, seq) in saves.callers.drain(..) {
        let reply =
            failure.map_or(Value::ok(), |reason| Value::error("ERR", format!("the save failed: {reason}")));
        core.world.clients.reply(id, seq, reply);
    }
    Some(failure.is_none())
}
