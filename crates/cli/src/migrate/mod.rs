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
//! `export` keeps a target up to date from the cluster's change feeds.

mod compare;
pub(crate) mod export;
mod files;
mod follow;
mod journal;
mod ledger;
mod libraries;
pub(crate) mod link;
mod locate;
mod meter;
mod peer;
mod rdb;
mod scan;
mod spool;
mod target;
mod topology;
mod writer;

use std::io;
use std::path::PathBuf;
use std::sync::mpsc::{Receiver, sync_channel};

pub(crate) use compare::compare;
pub(crate) use follow::{Options as FollowOptions, follow};
pub(crate) use peer::Server;
pub(crate) use target::Report;

use crate::failure::Failure;
use files::Files;
use peer::Peer;
use target::Target;
use writer::{Batch, Writer};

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
    let transfer = Transfer::open(target, replace).map_err(unchanged)?;
    let source = source.open().map_err(unchanged)?;
    let copied = transfer.run(|writer| match source {
        Opened::Files(files) => files.copy(writer),
        Opened::Server(mut peer) => scan::copy(&mut peer, writer),
    });
    copied.map_err(|(side, error)| {
        Failure::cannot(format!("{side}: {error}; the copy is incomplete, so run it again with --replace"))
    })
}

/// A writer, and the target that gets its batches.
struct Transfer {
    writer: Writer,
    queue: Receiver<Batch>,
    target: Target,
}

impl Transfer {
    fn open(server: Server, replace: bool) -> io::Result<Transfer> {
        let (only_database, (batches, queue)) = (server.database, sync_channel(QUEUED_BATCHES));
        let mut target = Target::open(server, replace)?;
        let writer = Writer::new(batches, target.max_argument_bytes()?, replace)
            .restricted_to(only_database)
            .with_stream_detail(target.stream_detail()?);
        Ok(Transfer { writer, queue, target })
    }

    /// Sends what `read` writes. An error comes with the side that failed.
    fn run(
        self,
        read: impl FnOnce(&mut Writer) -> io::Result<()>,
    ) -> Result<Report, (&'static str, io::Error)> {
        let Transfer { mut writer, queue, target } = self;
        let sender = std::thread::spawn(move || target.run(queue));
        let read = read(&mut writer).and_then(|()| writer.flush());
        drop(writer);
        let sent = sender.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        let report = sent.map_err(|error| ("target", error))?;
        read.map(|()| report).map_err(|error| ("source", error))
    }
}
