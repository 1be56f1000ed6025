//! Copies data between Redis and Keypact.
//!
//! ```text
//! RDB file ──────────────┐
//!                        ├─▶ rdb (decode) ─▶ writer (commands, in batches) ─▶ target (send, retry, check, report)
//! scan (SCAN and DUMP) ──┘
//! ```
//!
//! Values are decoded as they arrive, so memory does not grow with the size of a collection.

mod ledger;
mod peer;
mod rdb;
mod scan;
mod spool;
mod target;
mod writer;

use std::fs::File;
use std::io::{self, BufReader, Seek};
use std::path::PathBuf;
use std::sync::mpsc::sync_channel;

pub(crate) use peer::Server;
pub(crate) use target::Report;

use crate::failure::Failure;
use crate::output::note;
use peer::Peer;
use target::Target;
use writer::Writer;

const QUEUED_BATCHES: usize = 2;

pub(crate) enum Source {
    File(PathBuf),
    Server(Server),
}

enum Opened {
    File(BufReader<File>),
    Server(Peer),
}

impl Source {
    /// A file is read once in full, so that a damaged one changes nothing.
    fn open(&self) -> io::Result<Opened> {
        let path = match self {
            Source::Server(server) => return server.connect().map(Opened::Server),
            Source::File(path) => path,
        };
        let verify = || {
            if !path.metadata()?.is_file() {
                return Err(io::Error::other("not a regular file"));
            }
            let mut file = BufReader::with_capacity(1 << 16, File::open(path)?);
            note(format!("checking {}", path.display()));
            if !rdb::read_file(&mut file, &mut Writer::discarding())? {
                note("warning: the file was saved without a checksum");
            }
            file.rewind().map(|()| Opened::File(file))
        };
        verify().map_err(|error| io::Error::other(format!("{}: {error}", path.display())))
    }
}

/// Copies every key and function library. Unless `replace` is set, the target must hold no keys.
pub(crate) fn copy(source: &Source, target: Server, replace: bool) -> Result<Report, Failure> {
    let unchanged = |error| Failure::cannot(format!("{error}; nothing was changed"));
    let mut target = Target::open(target, replace).map_err(unchanged)?;
    let max_argument_bytes = target.max_argument_bytes().map_err(unchanged)?;
    let source = source.open().map_err(unchanged)?;
    let (batches, queue) = sync_channel(QUEUED_BATCHES);
    let sender = std::thread::spawn(move || target.run(queue));
    let mut writer = Writer::new(batches, max_argument_bytes, replace);
    let read = match source {
        Opened::File(mut file) => rdb::read_file(&mut file, &mut writer).map(drop),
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
