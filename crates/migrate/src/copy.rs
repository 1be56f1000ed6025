//! Copies all keys between Redis and Keypact once.
//!
//! ```text
//! files (RDB, AOF) ──────┐
//!                        ├─▶ rdb (decode) ─▶ writer (commands, in batches) ─▶ target (send, retry, check, report)
//! scan (SCAN and DUMP) ──┘
//! ```
//!
//! Values are decoded as they arrive, so memory does not grow with the size of a collection.

use std::io;
use std::path::PathBuf;

use crate::clock::Clock;
use crate::failure::Failure;
use crate::files::Files;
use crate::host::channel::{Receiver, sync_channel};
use crate::host::thread;
use crate::peer::Peer;
use crate::server::Server;
pub use crate::target::Report;
use crate::target::Target;
use crate::unsupported::Unsupported;
use crate::writer::{Batch, Writer};
use crate::{indexes, scan};

pub(crate) const QUEUED_BATCHES: usize = 2;

pub enum Source {
    File(PathBuf),
    Server(Server),
}

enum Opened {
    Files(Box<Files>),
    Server(Peer),
}

impl Source {
    fn open(&self, target_clock: Option<Clock>) -> io::Result<Opened> {
        match self {
            Source::Server(server) => server.connect().map(Opened::Server),
            Source::File(path) => Files::open(path, target_clock).map(|files| Opened::Files(Box::new(files))),
        }
    }
}

/// Copies every key, or those of the database that a URL names, every function library, and a running server's indexes.
/// Unless `replace` is set, the target must hold no keys.
pub fn copy(
    source: &Source,
    target: Server,
    replace: bool,
    allowed_missing: &[Unsupported],
) -> Result<Report, Failure> {
    let only_database =
        if let Source::Server(server) = source { server.database } else { None }.or(target.database);
    let target = Server { database: only_database, ..target };
    let unchanged = |error| Failure::cannot(format!("{error}; nothing was changed"));
    let mut transfer = Transfer::open(target.clone(), replace).map_err(unchanged)?;
    let opened = source.open(transfer.target.clock).map_err(unchanged)?;
    transfer.target.register().map_err(unchanged)?;
    transfer.target.allow_missing(allowed_missing);
    let mut has_indexes = false;
    let copied = transfer.run(|writer| match opened {
        Opened::Files(files) => files.copy(writer),
        Opened::Server(mut peer) => scan::copy(&mut peer, writer).map(|found| has_indexes = found),
    });
    let copied = copied.and_then(|report| {
        if has_indexes && let Source::Server(source) = source {
            indexes::copy(source, &target).map_err(|error| ("indexes", error))?;
        }
        Ok(report)
    });
    copied.map_err(|(side, error)| {
        Failure::cannot(format!("{side}: {error}; the copy is incomplete, so run it again with --replace"))
    })
}

/// A writer, and the target that gets its batches.
pub(crate) struct Transfer {
    writer: Writer,
    queue: Receiver<Batch>,
    target: Target,
}

impl Transfer {
    pub(crate) fn open(server: Server, replace: bool) -> io::Result<Transfer> {
        let (only_database, (batches, queue)) = (server.database, sync_channel(QUEUED_BATCHES));
        let mut target = Target::open(server, replace)?;
        let writer = Writer::new(batches, target.max_argument_bytes()?, replace)
            .restricted_to(only_database)
            .with_stream_detail(target.stream_detail()?);
        Ok(Transfer { writer, queue, target })
    }

    /// Sends what `read` writes. An error comes with the side that failed.
    pub(crate) fn run(
        self,
        read: impl FnOnce(&mut Writer) -> io::Result<()>,
    ) -> Result<Report, (&'static str, io::Error)> {
        let Transfer { mut writer, queue, target } = self;
        let sender = thread::spawn(move || target.run(queue));
        let read = read(&mut writer).and_then(|()| writer.flush());
        drop(writer);
        let sent = sender.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        let report = sent.map_err(|error| ("target", error))?;
        read.map(|()| report).map_err(|error| ("source", error))
    }
}
