//! `SAVE`, `BGSAVE` and `BGREWRITEAOF`. Each writes checkpoints of this node's replicas, which also shortens its log.
//!
//! A save also waits for the RDB file that the driver may write.

use std::time::Duration;

use keypact_data::Command;
use keypact_node::internal::{Save, SaveProgress};
use keypact_protocol::NodeId;
use keypact_resp::{ErrorReply, Value};

use super::Outcome;
use super::tasks::{Caller, Task};
use crate::host::Host;
use crate::text::{Reply, SYNTAX, keyword};

/// A save fails once no replica has been writing for this long.
const STALL_NS: u64 = 30_000_000_000;
const IN_PROGRESS: ErrorReply = ErrorReply::fixed("ERR", "Background save already in progress");

/// What `INFO` reports about saves, or about rewrites of the log.
#[derive(Default)]
pub(crate) struct Record {
    /// When the one in progress began.
    pub(crate) began_ns: Option<u64>,
    pub(crate) count: u64,
    pub(crate) has_failed: bool,
    pub(crate) last_seconds: Option<u64>,
}

/// Who waits in `SAVE`.
pub(crate) enum Waiter {
    Client(Caller),
    /// A core of this service, possibly this one, and the id of its survey.
    Core(NodeId, u64),
}

pub(crate) struct Saves {
    /// With the time of its last progress.
    running: Option<(Save, u64)>,
    callers: Vec<Waiter>,
    /// The replies for each [`Waiter::Core`] whose save has ended.
    pub(crate) replies_to_cores: Vec<(NodeId, u64, Value)>,
    pub(crate) saves: Record,
    pub(crate) rewrites: Record,
    /// Unix time.
    pub(crate) last_saved_seconds: u64,
}

impl Record {
    fn begin(&mut self, now_ns: u64) {
        if self.began_ns.is_none() {
            self.began_ns = Some(now_ns);
            self.count += 1;
        }
    }

    /// Returns whether one was in progress.
    fn end(&mut self, has_succeeded: bool, now_ns: u64) -> bool {
        let Some(began_ns) = self.began_ns.take() else { return false };
        self.has_failed = !has_succeeded;
        self.last_seconds = Some((now_ns - began_ns) / 1_000_000_000);
        true
    }
}

impl Saves {
    pub(super) fn new(wall: Duration) -> Saves {
        Saves {
            running: None,
            callers: Vec::new(),
            replies_to_cores: Vec::new(),
            saves: Record::default(),
            rewrites: Record::default(),
            last_saved_seconds: wall.as_secs(),
        }
    }

    pub(super) fn is_running(&self) -> bool {
        self.running.is_some()
    }

    /// Starts over if one is running, so that the result has all data as of now.
    fn restart(&mut self, host: &mut Host) {
        self.running = Some((Save::begin(&host.node), host.context.now_ns));
        host.poll_timer.poll_soon();
    }

    pub(super) fn begin_save(&mut self, host: &mut Host) {
        self.saves.begin(host.context.now_ns);
        host.world.driver.begin_dump();
        self.restart(host);
    }

    /// Redis runs one `SAVE` after the other, so only a background save makes it fail.
    pub(crate) fn save(&self) -> Result<Outcome, ErrorReply> {
        if self.saves.began_ns.is_some() && self.callers.is_empty() {
            Err(IN_PROGRESS)
        } else {
            Ok(Outcome::Later(Task::Save))
        }
    }

    pub(crate) fn start_for(&mut self, host: &mut Host, waiter: Waiter) {
        self.callers.push(waiter);
        self.begin_save(host);
    }

    /// A save that `is_awaited` by `SHUTDOWN` cannot be cancelled.
    pub(crate) fn bgsave(&mut self, host: &mut Host, command: &Command, is_awaited: bool) -> Reply {
        let is_saving = self.saves.began_ns.is_some();
        match (keyword(command, 1).as_str(), command.arguments().len()) {
            (_, 1) | ("schedule", 2) if is_saving => Err(IN_PROGRESS),
            (_, 1) | ("schedule", 2) => {
                self.begin_save(host);
                Ok(Value::Simple("Background saving started"))
            }
            ("cancel", 2) if is_saving && self.callers.is_empty() && !is_awaited => {
                // Checkpoints that have begun are finished, because their replicas wait for them.
                self.saves.began_ns = None;
                if self.rewrites.began_ns.is_none() {
                    self.running = None;
                }
                Ok(Value::Simple("Background saving cancelled"))
            }
            ("cancel", 2) => {
                Err(ErrorReply::err("Background saving is currently not in progress or scheduled"))
            }
            _ => Err(SYNTAX),
        }
    }

    pub(crate) fn bgrewriteaof(&mut self, host: &mut Host) -> Reply {
        if self.rewrites.began_ns.is_some() {
            return Err(ErrorReply::err("Background append only file rewriting already in progress"));
        }
        self.rewrites.begin(host.context.now_ns);
        self.restart(host);
        Ok(Value::Simple("Background append only file rewriting started"))
    }

    /// Continues the save in progress. When it ends, returns whether it has succeeded.
    pub(super) fn poll(&mut self, host: &mut Host) -> Option<bool> {
        let now_ns = host.context.now_ns;
        let (save, progress_ns) = self.running.as_mut()?;
        let failure = match save.advance(&mut host.node, host.context, &mut host.world) {
            SaveProgress::Writing => {
                *progress_ns = now_ns;
                return None;
            }
            SaveProgress::Waiting if now_ns < *progress_ns + STALL_NS => return None,
            SaveProgress::Waiting => Some("a replica did not begin its checkpoint".to_owned()),
            SaveProgress::DiskFull => Some("the disk is full".to_owned()),
            SaveProgress::Done if self.saves.began_ns.is_some() => host.world.driver.dump_result()?.err(),
            SaveProgress::Done => None,
        };
        match &failure {
            Some(reason) => tracing::warn!("the requested save failed: {reason}"),
            None => tracing::info!("the requested save is complete"),
        }
        self.running = None;
        let has_succeeded = failure.is_none();
        self.rewrites.end(has_succeeded, now_ns);
        let was_saving = self.saves.end(has_succeeded, now_ns);
        if was_saving && has_succeeded {
            self.last_saved_seconds = host.platform.wall().as_secs();
        }
        for waiter in self.callers.drain(..) {
            let reply = match &failure {
                Some(reason) => Value::error("ERR", format!("the save failed: {reason}")),
                None => Value::ok(),
            };
            match waiter {
                Waiter::Client((id, seq)) => host.world.clients.reply(id, seq, reply),
                Waiter::Core(core, survey) => self.replies_to_cores.push((core, survey, reply)),
            }
        }
        Some(has_succeeded)
    }
}
