//! Replaces a node whose files are damaged by a new incarnation, which the other nodes fill. This is the setting `rejoin_if_damaged`.
//!
//! Invariant: the files stay in place until the cluster has admitted the new incarnation, and they are never deleted.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, SystemTime};

use keypact_server::Identity;
use keypact_server::join::Token;
use keypact_storage::FileDisk;

use super::join::{self, Outcome};
use super::{failure, first_start};
use crate::config::Config;
use crate::failure::Failure;
use crate::{cluster, health};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The beginnings of the names of a node's files. Without `format` the rest counts as damaged, so an interrupted move is repeated.
const NODE_FILES: [&str; 10] = [
    "format",
    "log.",
    "inventory",
    "witness",
    "wal-",
    "spare-",
    "checkpoint-",
    "spill-",
    "feed-",
    "identity",
];

/// Returns false if the process was told to stop meanwhile.
pub(super) fn run(mut config: Config, old: &Identity, is_stopped: &AtomicBool) -> Result<bool, Failure> {
    let directory = config.settings.folder.clone();
    let lock = FileDisk::open(&directory).map_err(Failure::cannot)?;
    let (start, own) = (&mut config.first_start, old.me().clone());
    start.join.extend(old.members.iter().map(|member| member.resp.clone()));
    start.join.retain(|address| *address != own.resp);
    start.bootstrap = false;
    config.options.join_token = Some(Token::of_member(old, &config.options));
    if config.first_start.join.is_empty() {
        return Err(Failure::cannot("it knows no other node; `join` can name some"));
    }
    if !await_replicas(&config, old, is_stopped)? {
        return Ok(false);
    }
    let listeners = first_start::listen(&mut config, &own)?;
    let Outcome::Admitted(new) = join::run(&config, own, &listeners[0], is_stopped)? else {
        return Ok(false);
    };
    let kept = set_aside(&directory)?;
    drop(lock);
    keypact_server::init(&directory, &new).map_err(|error| failure(&error))?;
    tracing::warn!(
        ?kept,
        incarnation = new.incarnation,
        "set the damaged files aside and joined again; delete them once the cluster is healthy"
    );
    Ok(true)
}

/// The catalog admits a replacement by its placements alone. This also requires the other replicas to be up and current.
fn await_replicas(config: &Config, identity: &Identity, is_stopped: &AtomicBool) -> Result<bool, Failure> {
    let asking = join::asking_as_operator(config, identity)?.observing();
    let began = Instant::now();
    let mut logged = String::new();
    while !is_stopped.load(Ordering::Relaxed) {
        let mut answers = config.first_start.join.iter().filter_map(|address| asking.ask(address).ok());
        let obstacle = match answers
            .find(|answer| answer.layout.as_ref().is_some_and(|layout| layout.keyspaces.len() > 1))
        {
            Some(first)
                if first.is_gone(identity.node, identity.incarnation)
                    && first.layout.iter().all(|layout| !layout.nodes.contains(&identity.node)) =>
            {
                return Err(Failure::cannot("it was removed from the cluster"));
            }
            Some(first) => health::observed_snapshot(&asking, &asking.ask_cluster(&first))
                .obstacle_to_rebuilding(identity.node),
            None => Some("no other node answers".to_owned()),
        };
        let Some(reason) = obstacle else { return Ok(true) };
        if began.elapsed() >= Duration::from_millis(config.first_start.join_timeout_ms) {
            return Err(Failure::cannot(reason));
        }
        if reason != logged {
            tracing::info!(reason, "waiting to join again");
            logged = reason;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(false)
}

/// Moves the node's files into a subdirectory, since the directory itself may be a mount point.
fn set_aside(directory: &Path) -> Result<PathBuf, Failure> {
    let kept = directory
        .join(format!("damaged-{}", SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis()));
    cluster::private_directory(&kept)?;
    let move_files = || -> io::Result<()> {
        let names =
            fs::read_dir(directory)?.map(|entry| Ok(entry?.file_name())).collect::<io::Result<Vec<_>>>()?;
        for start in NODE_FILES {
            for name in names.iter().filter(|name| name.to_string_lossy().starts_with(start)) {
                fs::rename(directory.join(name), kept.join(name))?;
            }
            [&kept, directory].iter().try_for_each(|path| fs::File::open(path)?.sync_all())?;
        }
        Ok(())
    };
    move_files()
        .map_err(|error| Failure::cannot(format!("cannot move its files to {}: {error}", kept.display())))?;
    Ok(kept)
}
