//! Copies data between Redis and Keypact.
//!
//! ```text
//! files (RDB, AOF) ──────┐
//!                        ├─▶ rdb (decode) ─▶ writer (commands, in batches) ─▶ target (send, retry, check, report)
//! scan (SCAN and DUMP) ──┘
//! ```
//!
//! Values are decoded as they arrive, so memory does not grow with the size of a collection.
//! `follow` keeps applying a running source's writes after such a copy, and `compare` checks the result.

mod compare;
mod files;
mod follow;
mod ledger;
mod libraries;
mod link;
mod locate;
mod peer;
mod rdb;
mod scan;
mod spool;
mod target;
mod topology;
mod writer;

use std::io;
use std::path::PathBuf;
use std::sync::mpsc::sync_channel;

pub(crate) use compare::compare;
pub(crate) use follow::{Options as FollowOptions, follow};
pub(crate) use peer::Server;
pub(crate) use target::Report;

use crate::failure::Failure;
use files::Files;
use peer::Peer;
use target::Target;
use writer::Writer;

const QUEUED_BATCHES: usize = 2;

pub(crate) enum Source {
    File(PathBuf),
    Server(Server),
}

enum Opened {
    Files(Box<Files>),
    Server(Peer),
}

impl Source {
    fn open(&self) -> io::Result<Opened> {
        match self {
            Source::Server(server) => server.connect().map(Opened::Server),
            Source::File(path) => Files::open(path).map(|files| Opened::Files(Box::new(files))),
        }
    }
}

/// Copies every key, or those of the database that a URL names, and every function library.
/// Unless `replace` is set, the target must hold no keys.
pub(crate) fn copy(source: &Source, target: Server, replace: bool) -> Result<Report, Failure> {
    let only_database =
        if let Source::Server(server) = source { server.database } else { None }.or(target.database);
    let target = Server { database: only_database, ..target };
    let unchanged = |error| Failure::cannot(format!("{error}; nothing was changed"));
    let mut target = Target::open(target, replace).map_err(unchanged)?;
    let max_argument_bytes = target.max_argument_bytes().map_err(unchanged)?;
    let stream_detail = target.stream_detail().map_err(unchanged)?;
    let source = source.open().map_err(unchanged)?;
    let (batches, queue) = sync_channel(QUEUED_BATCHES);
    let sender = std::thread::spawn(move || target.run(queue));
    let mut writer = Writer::new(batches, max_argument_bytes, replace)
        .restricted_to(only_database)
        .with_stream_detail(stream_detail);
    let read = match source {
        Opened::Files(files) => files.copy(&mut writer),
        Opened::Server(mut peer) => scan::copy(&mut peer, &mut writer),
    };
    let read = read.and_then(|()| writer.flush());
    drop(writer);
    let incomplete = |side, error| {
        Failure::cannot(format!("{side}: {error}; the copy is incomplete, so run it again with --replace"))
    };
    let sent = sender.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
    let report = sent.map_err(|error| incomplete("target", error))?;
    read.map(|()| report).map_err(|error| incomplete("source", error))
}
