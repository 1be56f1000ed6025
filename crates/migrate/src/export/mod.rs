//! `keypact export --follow`: keeps another server up to date from the cluster's change feeds.
//!
//! ```text
//! run (FEED SCAN, FEED READ) ─▶ apply (changes to commands) ─▶ standby (commit with the cursor) ─▶ finish (restore deadlines)
//! periodic (SCAN and DUMP of the keyspaces without a feed, and a snapshot for the last copy)
//! monitor (FEED LAG, FEED SAVE, the status)
//! ```
//! `docs/decisions/0077` and `0085` give the reasons.

mod apply;
mod finish;
mod indexes;
mod keyspaces;
mod monitor;
mod periodic;
mod run;
mod skipped;
mod snapshot;
mod standby;
pub(super) mod state;

use std::io;

use crate::failure::Failure;
use crate::feeds::{FeedOffer, Keyspace, Source, StandingOffer};
use crate::finish::FinishRequest;
use crate::import::progress::Phase;
use crate::output::{say, say_json};
use crate::server::Server;
use crate::unsupported::Unsupported;
use monitor::{Monitor, ReaderEnd};
use run::Run;
use standby::Standby;

const NO_FEED: &str = "no keyspace to export has a feed, so there is nothing to follow";
const INTERRUPTED: &str =
    "the target is not a complete copy: the export had stopped during a copy or after an error";
pub const UNFINISHED: &str = "No key expires at the target until you resume without --service and end it with Ctrl-C, \
                          or run the command with --promote instead of --follow";

pub struct Options {
    pub source: Server,
    /// Its `database` is the only one that is followed.
    pub target: Server,
    /// Allows deleting keys that did not come from this source.
    pub replace: bool,
    /// A signal only pauses the export, and leaves the deadlines postponed.
    pub is_service: bool,
    /// The types that a complete copy may lack, if the target cannot hold them.
    pub allowed_missing: Vec<Unsupported>,
    pub json: bool,
}

/// Why the export cannot simply go on.
enum Stop {
    Failed(io::Error),
    /// The target's state is not the one that this process stored last.
    StateChanged,
    /// The batch does not fit into one transaction of the target.
    BatchFull,
    /// Only a new copy can continue, for this reason.
    NeedsCopy(String),
    /// The user asked to finish, and the target cannot get all writes, for this reason.
    Incomplete(String),
}

impl From<io::Error> for Stop {
    fn from(error: io::Error) -> Stop {
        Stop::Failed(error)
    }
}

/// Runs until the request to finish, which it passes to `on_start` once it will ask the user nothing more. The process may end at any
/// time, and then leaves the cursor stored.
pub fn follow(
    options: &Options,
    offer: &FeedOffer,
    on_start: impl FnOnce(FinishRequest) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let request = FinishRequest::default();
    let (source, standby, standing) = prepare(options, offer, &request)?;
    on_start(request.clone())?;
    let monitor = Monitor::start(source.duplicate(), options);
    let mut run = Run::new(source, standby, &monitor, request, standing, offer.copy_every);
    let obstacle = run
        .run(options.is_service)
        .inspect_err(|_| monitor.end_reader(ReaderEnd::Keep))
        .map_err(Failure::cannot)?;
    // The reader of a paused export stays, so that the cluster's health shows how far it falls behind.
    monitor.end_reader(if options.is_service { ReaderEnd::Save } else { ReaderEnd::Forget });
    if let Some(reason) = obstacle {
        let state = if options.is_service { "is still a standby" } else { "no longer follows the source" };
        return Err(Failure::wrong(format!(
            "could not catch up, since {reason}. The target {state}, and may lack some of the source's data"
        )));
    }
    monitor.enter(if options.is_service { Phase::Paused } else { Phase::Done });
    run.complaint().map_or(Ok(()), |text| Err(Failure::wrong(text)))
}

/// Checks both sides before it offers to turn feeds on.
fn prepare(
    options: &Options,
    offer: &FeedOffer,
    request: &FinishRequest,
) -> Result<(Source, Standby, StandingOffer), Failure> {
    let unchanged = |error: io::Error| Failure::cannot(format!("{error}; nothing was changed"));
    let mut standby = Standby::open(&options.target, request.clone()).map_err(unchanged)?;
    standby.allowed_missing.clone_from(&options.allowed_missing);
    let mut source = Source::new(&options.source);
    if let Err(error) = source.greet() {
        let is_standby = standby.stored_state().is_ok_and(|state| state.is_some());
        let hint = ". If the source is lost, make the target usable with --promote instead of --follow";
        return Err(Failure::cannot(format!(
            "{error}; nothing was changed{}",
            if is_standby { hint } else { "" }
        )));
    }
    standby.check(source.cluster_id(), options.replace).map_err(unchanged)?;
    // Any other error is met again later, where it is retried or explained.
    if let Err(error) = source.call(&[b"FEED", b"READ", b"*", b"$", b"ALLKEYS"])
        && error.has_code("NOPERM")
    {
        return Err(unchanged(io::Error::other(format!("{error}; an export needs +feed and %R~*"))));
    }
    let is_wanted =
        |keyspace: &Keyspace| options.target.database.is_none_or(|only| only == keyspace.database);
    let standing = offer.make(&mut source, is_wanted)?.ok_or_else(|| unchanged(io::Error::other(NO_FEED)))?;
    Ok((source, standby, standing))
}

/// Ends following for good, without the source.
pub fn promote(target: &Server, allowed_missing: &[Unsupported], json: bool) -> Result<(), Failure> {
    let request = FinishRequest::default();
    request.make();
    let state = Standby::open(target, request).and_then(Standby::promote).map_err(Failure::cannot)?;
    let complaint = match state.cursor {
        Some(_) => state.skipped.complaint(&[allowed_missing, &state.allowed_missing].concat()),
        None => Some(INTERRUPTED.to_owned()),
    };
    let last_change_ms = state.last_change_ms.filter(|_| state.cursor.is_some());
    if json {
        say_json(&serde_json::json!({
            "complete": complaint.is_none(), "skipped": state.skipped.causes(), "last_change_ms": last_change_ms,
            "copied_once": state.keyspaces.names(false), "copied_ms": state.copied_ms,
        }))?;
    } else {
        let last = finish::seconds_since(last_change_ms, target)
            .map(|age| format!("; its last change is {age:.1} s old"));
        say(format!(
            "promoted: the target follows no source, and its keys expire{}",
            last.unwrap_or_default()
        ));
    }
    complaint.map_or(Ok(()), |text| Err(Failure::wrong(text)))
}
