//! `keypact import --follow`: copies a running source, then applies its writes until the user ends it.
//!
//! ```text
//!           ┌ feed (PSYNC) ─▶ queue ─▶ snapshot (first copy), replay (stream) ─▶ batch ─▶ moves, eviction ─▶ state (commit)
//! per shard ┤                                    └─▶ dirty (keys that cannot be replayed) ─▶ recopy, copier
//!           └ events (where PSYNC is refused) ─────▶ copier
//! ```
//! `docs/decisions/0061` gives the reasons.

pub(super) mod batch;
mod copier;
pub(super) mod deadlines;
mod dirty;
mod earlier_runs;
mod events;
mod eviction;
mod feed;
mod indexes;
pub(super) mod layout;
mod left_out;
mod moves;
pub(super) mod progress;
mod queue;
mod recopy;
mod replay;
mod snapshot;
pub(super) mod state;
pub(super) mod task;

use std::io;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;

pub use deadlines::original as original_deadline;
use keypact_node::internal::NodeBug;
use keypact_node::internal::sorted::SortedMap;
pub use task::Options;

use super::journal::Journal;
use super::link::{Link, is_permanent, permanent};
use super::meter::Pace;
use super::topology::{Shard, Topology, scan_all};
use crate::failure::Failure;
use crate::finish::FinishRequest;
use crate::host::Instant;
use crate::host::thread::{self, JoinHandle};
use crate::output::{counted, note, say, say_json};
use crate::registration::{Registration, Role};
use crate::target::quoted;
use crate::unsupported::Unsupported;
use deadlines::{Postponed, Shift};
use events::Scanner;
use layout::Layout;
use progress::{Phase, Progress, Status};
use replay::{Replay, Stop};
use state::{ImportState, state_key};
use task::{Complaints, End, Key, PATIENCE, Task};

const TICK: Duration = Duration::from_millis(20);
const STATUS_INTERVAL: Duration = Duration::from_secs(1);
/// How long the last step waits for a target that does not answer.
const CLEANUP_PATIENCE: Duration = Duration::from_secs(30);
const ADVICE: &str = "To switch, stop the writes to the source and press Ctrl-C. \
                      Until then, only the source expires keys, and TTL in Keypact is 1,585 years too high";
pub const UNFINISHED: &str =
    "Run the same command to resume, and end it with Ctrl-C: until then, no key expires in Keypact";

/// Runs until the request to finish. The process may end at any time, and then leaves the position stored.
pub fn follow(mut options: Options, request: FinishRequest) -> Result<(), Failure> {
    prepare(&mut options).map_err(|error| Failure::cannot(format!("{error}; nothing was changed")))?;
    let mut run = Run { options, request, shown: None, has_advised: false };
    let unfinished = |error| Failure::cannot(format!("{error}. {UNFINISHED}"));
    let (Ended { has_caught_up, postponed, evicted_keys, examples }, mut status) =
        run.follow_all().map_err(unfinished)?;
    status.phase = Phase::Finishing;
    run.show(&status);
    clean_up(&run.options, postponed).map_err(unfinished)?;
    if !has_caught_up {
        return Err(Failure::wrong(
            "could not catch up, since the source did not answer or was resharding. Keypact no longer follows it, and may lack some of its data",
        ));
    }
    if evicted_keys > 0 {
        return Err(Failure::wrong(format!(
            "caught up, but Keypact has evicted at least {}; the keys that it holds are whole, and it no longer follows \
             the source. To get all keys, raise its memory limit and import again with --replace",
            counted(evicted_keys, "key")
        )));
    }
    let lacked = status.skipped.iter().filter(|kind| !run.options.allowed_missing.contains(kind));
    let lacked: Vec<String> = lacked.map(|cause| describe(*cause, examples.get(cause))).collect();
    status.phase = Phase::Done;
    status.complete = lacked.is_empty();
    run.show(&status);
    if !status.complete {
        return Err(Failure::wrong(format!(
            "Keypact is not a complete copy. It lacks {}",
            lacked.join(". It lacks ")
        )));
    }
    Ok(())
}

/// Tells which keys Keypact lacks, and what to do.
fn describe(cause: Unsupported, example: Option<&Key>) -> String {
    let example =
        example.map(|(database, key)| format!(", such as key {} of database {database}", quoted(key)));
    let remedy = match cause {
        Unsupported::TooLarge => "split them, or raise value_limit_bytes",
        _ => cause.remedy(),
    };
    format!("{}{}: {remedy}", cause.plural(), example.unwrap_or_default())
}

/// Does everything that must precede the first write.
fn prepare(options: &mut Options) -> io::Result<()> {
    let mut states = check_sides(options)?;
    let target = options.target.clone();
    let registration = Registration::make(&target, options.database, Role::Follower, || {
        states = check_sides(options)?;
        Ok(())
    })?;
    let is_fenced = |state: &ImportState| state.is_registered && registration.is_some();
    if states.iter().any(|state| state.may_be_copying() && !is_fenced(state))
        && !NodeBug::ImportOvertakesKilledRun.is_planted()
    {
        earlier_runs::await_end(&options.target, options.database)?;
    }
    options.target.registration = registration;
    options.target.client_name = Some(earlier_runs::client_name(options.database));
    Ok(())
}

/// Returns the shards' stored states, and adds the target's other nodes to its addresses. A run that resumes waits for its
/// source instead of failing.
fn check_sides(options: &mut Options) -> io::Result<Vec<ImportState>> {
    let mut target = Link::new(&options.target, None);
    target.select(options.database.unwrap_or(0))?;
    let stored = ImportState::parse(&target.require(&[b"GET", &state_key(0)])?)?;
    if stored.as_ref().is_none_or(|state| state.database != options.database) {
        if !options.replace {
            scan_all(&options.target, options.database, |_, database, keys| match keys.is_empty() {
                true => Ok(()),
                false => Err(permanent(format!(
                    "database {database} of the target holds keys; pass --replace to delete them and mirror the source"
                ))),
            })?;
        }
        Topology::discover(&options.source)?;
        // Keypact has no replication stream, and following itself would never end.
        if Link::new(&options.source, None).info("server")?.contains("\nkeypact_version:") {
            return Err(permanent("the source is Keypact; --follow needs Redis or Valkey"));
        }
    }
    if let Ok(topology) = Topology::of_cluster(&mut target) {
        options.target = topology.extend(&options.target);
    }
    match stored {
        Some(first) if first.others_may_postpone => {
            target.select(options.database.unwrap_or(0))?;
            ImportState::read_all(&mut target)
        }
        only => Ok(only.into_iter().collect()),
    }
}

/// What the shards have left at the target.
#[derive(Default)]
struct Ended {
    has_caught_up: bool,
    postponed: Postponed,
    evicted_keys: u64,
    /// For each cause, one of the keys that are left out.
    examples: SortedMap<Unsupported, Key>,
}

/// The thread returns how it ended, the deadlines that it postponed, and the number of evicted keys.
type Worker = (Arc<Task>, Option<JoinHandle<io::Result<(End, Postponed, u64)>>>);

struct Run {
    options: Options,
    request: FinishRequest,
    shown: Option<(Instant, Status)>,
    has_advised: bool,
}

impl Run {
    fn follow_all(&mut self) -> io::Result<(Ended, Status)> {
        let mut is_fresh = false;
        loop {
            let Some(topology) = self.await_source()? else {
                let ended = Ended { has_caught_up: false, postponed: Postponed::ALL, ..Ended::default() };
                return Ok((ended, Status::default()));
            };
            self.options.source = topology.extend(&self.options.source);
            let mut workers = self.start(&topology, is_fresh);
            if let Some(ended) = self.supervise(&topology, &mut workers)? {
                return Ok(ended);
            }
            note("slots of the source have moved, so all keys are copied again");
            workers.iter().for_each(|(task, _)| task.is_cancelled.store(true, Relaxed));
            workers.into_iter().filter_map(|(_, thread)| thread).for_each(|thread| drop(thread.join()));
            is_fresh = true;
        }
    }

    /// Waits until the source answers and no slot has moved for a second. `None` if the user ends the wait.
    fn await_source(&mut self) -> io::Result<Option<Topology>> {
        let (mut complaints, mut stable) = (Complaints::default(), None::<(u64, Instant)>);
        let started = Instant::now();
        while self.request.time().is_none_or(|time| started.max(time).elapsed() < PATIENCE) {
            let discovered = Topology::discover(&self.options.source).and_then(|topology| {
                match topology.is_resharding(&self.options.source)? {
                    true => Err(io::Error::other("the cluster is moving slots")),
                    false => Ok(topology),
                }
            });
            match (complaints.tolerate(discovered)?, stable) {
                (None, _) => stable = None,
                (Some(topology), _) if !topology.is_cluster() || self.shown.is_none() => {
                    return Ok(Some(topology));
                }
                (Some(topology), Some((known, since))) if known == topology.fingerprint() => {
                    if since.elapsed() >= STATUS_INTERVAL {
                        return Ok(Some(topology));
                    }
                }
                (Some(topology), _) => stable = Some((topology.fingerprint(), Instant::now())),
            }
            let mut status = Status::default();
            status.add(&Progress::default());
            self.show(&status);
            thread::sleep(feed::SAMPLE_INTERVAL);
        }
        Ok(None)
    }

    fn start(&self, topology: &Topology, is_fresh: bool) -> Vec<Worker> {
        let start = |(index, shard): (usize, &Shard)| {
            let task = Arc::new(Task {
                options: self.options.clone(),
                index,
                shard: shard.clone(),
                fingerprint: topology.fingerprint(),
                request: self.request.clone(),
                is_cancelled: AtomicBool::new(false),
                progress: Mutex::new(Progress::new()),
            });
            (Arc::clone(&task), Some(thread::spawn(move || follow_shard(&task, is_fresh))))
        };
        topology.shards.iter().enumerate().map(start).collect()
    }

    /// Shows the status until all shards have ended. `None` if slots have moved.
    fn supervise(
        &mut self,
        topology: &Topology,
        workers: &mut [Worker],
    ) -> io::Result<Option<(Ended, Status)>> {
        let mut ended = Ended { has_caught_up: true, ..Ended::default() };
        let mut checked_at = Instant::now();
        loop {
            let mut status = Status::default();
            for (task, thread) in workers.iter_mut() {
                if let Some(thread) = thread.take_if(|thread| thread.is_finished()) {
                    let (end, own, evicted_keys) =
                        thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
                    match end {
                        End::CaughtUp => {}
                        End::Unreachable => ended.has_caught_up = false,
                        End::Resharded => return Ok(None),
                    }
                    ended.postponed.keys |= own.keys;
                    ended.postponed.fields |= own.fields;
                    ended.evicted_keys = ended.evicted_keys.max(evicted_keys);
                    let left_out = &task.progress().left_out;
                    let example = |cause| Some((cause, left_out.example(cause)?.clone()));
                    ended.examples.extend(left_out.causes().filter_map(example));
                }
                status.add(&task.progress());
            }
            let has_ended = workers.iter().all(|(_, thread)| thread.is_none());
            if topology.is_cluster() && (has_ended || checked_at.elapsed() >= STATUS_INTERVAL) {
                let source = &self.options.source;
                let has_moved =
                    Topology::discover(source).is_ok_and(|now| now.fingerprint() != topology.fingerprint());
                if has_moved || (has_ended && topology.is_resharding(source).unwrap_or(false)) {
                    return Ok(None);
                }
                checked_at = Instant::now();
            }
            if has_ended {
                return Ok(Some((ended, status)));
            }
            if !self.request.is_made() || status.phase != Phase::Connecting {
                self.show(&status);
            }
            thread::sleep(TICK);
        }
    }

    /// Prints a new phase at once. Otherwise JSON comes every second, and text at most that often and only if it has changed.
    fn show(&mut self, status: &Status) {
        let is_due = self.shown.as_ref().is_none_or(|(at, last)| {
            let is_new = self.options.json || last.line() != status.line();
            last.phase != status.phase || (at.elapsed() >= STATUS_INTERVAL && is_new)
        });
        if is_due {
            match (self.options.json, status.phase) {
                (true, _) => say_json(status).expect("a status has only numbers and names"),
                (false, Phase::Done) => say(status.line()),
                (false, _) => note(status.line()),
            }
            if status.is_replaying() && !std::mem::replace(&mut self.has_advised, true) {
                note(ADVICE);
            }
            self.shown = Some((Instant::now(), status.clone()));
        }
    }
}

fn follow_shard(task: &Arc<Task>, mut is_fresh: bool) -> io::Result<(End, Postponed, u64)> {
    let mut scans = task.options.scan;
    loop {
        let mut target = task.target();
        let layout = task.retry(|| Layout::read(&mut target, task.options.database.unwrap_or(0)))?;
        let (mut journal, mut state) = Journal::claim(task, layout.has_transactions)?;
        if is_fresh {
            state.position = None;
            journal.store(task, &mut state)?;
        }
        if scans {
            let end = Scanner::new(task, &mut journal, &mut state, &layout).run()?;
            return Ok((end, state.postponed, state.evicted_keys(task)?));
        }
        match Replay::new(task, &mut journal, &mut state, layout).run() {
            Stop::End(end) => return Ok((end, state.postponed, state.evicted_keys(task)?)),
            Stop::Failed(error) => return Err(error),
            Stop::Refused(reason) => {
                note(format!(
                    "the source refuses PSYNC ({reason}), so it is followed by its keyspace events"
                ));
                scans = true;
            }
            Stop::NeedsFullCopy(reason) => {
                note(format!("{reason}; all keys are copied again"));
                task.progress().begin_epoch();
                is_fresh = true;
            }
        }
    }
}

/// Restores the deadlines and deletes the stored positions.
fn clean_up(options: &Options, postponed: Postponed) -> io::Result<()> {
    let (home, mut failed_at) = (options.database.unwrap_or(0), None);
    let mut complaints = Complaints::default();
    loop {
        match try_clean_up(options, home, postponed) {
            Err(error)
                if !is_permanent(&error)
                    && failed_at.get_or_insert_with(Instant::now).elapsed() < CLEANUP_PATIENCE =>
            {
                complaints.pause("target", &error)
            }
            result => return result,
        }
    }
}

fn try_clean_up(options: &Options, home: u64, postponed: Postponed) -> io::Result<()> {
    let mut target = Link::new(&options.target, None);
    target.select(home)?;
    let mut states = ImportState::read_all(&mut target)?;
    if postponed.is_any() {
        // A key may expire from now on, so a run that resumes must copy everything.
        for (shard, state) in states.iter_mut().enumerate() {
            state.position = None;
            target.require(&[b"SET", &state_key(shard), &serde_json::to_vec(state)?])?;
        }
        let mut heartbeats = Pace::new();
        scan_all(&options.target, options.database, |link, database, keys| {
            if let Some(state) = states.first_mut().filter(|_| heartbeats.is_due()) {
                state.serial += 1;
                target.require(&[b"SET", &state_key(0), &serde_json::to_vec(state)?])?;
            }
            postponed.shift(Shift::Restore, link, database, &keys)
        })?;
    }
    (0..states.len()).rev().try_for_each(|shard| target.require(&[b"DEL", &state_key(shard)]).map(drop))
}
