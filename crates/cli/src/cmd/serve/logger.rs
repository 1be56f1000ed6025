//! The node's log. A thread of its own writes standard error, so a closed, full or stalled destination costs lines, never the node.

use std::io::{self, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::{Duration, Instant};

use crate::output::{agreeing, counted};
use keypact_migrate::host::Stream;
use keypact_migrate::secrets::conceal;
use tracing_subscriber::EnvFilter;

/// The variable that sets the log level.
pub(super) const LEVEL_VARIABLE: &str = "KEYPACT_LOG";
/// Lines that may wait. Further lines are dropped and counted.
const QUEUE_LINES: usize = 8_192;
/// How long an ending process waits for its last lines to be written.
const FLUSH_LIMIT: Duration = Duration::from_secs(1);

#[derive(Default)]
struct Counts {
    waiting: AtomicU64,
    dropped: AtomicU64,
}

#[derive(Clone)]
pub(super) struct Logger {
    lines: SyncSender<Vec<u8>>,
    counts: Arc<Counts>,
    /// Begins each line.
    prefix: Arc<str>,
}

impl Logger {
    /// Starts the thread and routes `tracing` to it. The cores of a service write to one destination, so their lines name them.
    pub(super) fn install(core: Option<u8>) -> io::Result<Logger> {
        let prefix = core.map_or_else(String::new, |number| format!("core {number}: "));
        let logger = Logger::start(prefix, Box::new(io::stderr()))?;
        let writer = logger.clone();
        let level = std::env::var(LEVEL_VARIABLE).unwrap_or_default();
        let filter = parse_filter(level.trim());
        let is_understood = filter.is_some();
        tracing_subscriber::fmt()
            .with_env_filter(filter.unwrap_or_else(|| EnvFilter::new("info")))
            .with_writer(move || writer.clone())
            .with_target(false)
            .try_init()
            .map_err(io::Error::other)?;
        if !is_understood {
            tracing::warn!(
                ?level,
                "{LEVEL_VARIABLE} is not error, warn, info, debug or a filter: using info"
            );
        }
        Ok(logger)
    }

    /// Only starts the thread.
    pub(super) fn start(prefix: String, mut destination: Box<dyn Write + Send>) -> io::Result<Logger> {
        let (lines, queue) = sync_channel(QUEUE_LINES);
        let logger = Logger { lines, counts: Arc::default(), prefix: prefix.into() };
        let counts = logger.counts.clone();
        let write = move || write_lines(&queue, &counts, &mut destination);
        std::thread::Builder::new().name("stderr".to_owned()).spawn(write)?;
        Ok(logger)
    }

    pub(super) fn enqueue(&self, line: &[u8]) {
        let text = String::from_utf8_lossy(line);
        let line = [self.prefix.as_bytes(), conceal(Stream::Error, &text).as_bytes()].concat();
        self.counts.waiting.fetch_add(1, Ordering::Relaxed);
        if self.lines.try_send(line).is_err() {
            self.counts.waiting.fetch_sub(1, Ordering::Relaxed);
            self.counts.dropped.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Writes the process's last line, and waits briefly for the queue to empty.
    pub(super) fn finish(&self, text: &str) {
        self.enqueue(format!("{text}\n").as_bytes());
        let began = Instant::now();
        while self.counts.waiting.load(Ordering::Relaxed) > 0 && began.elapsed() < FLUSH_LIMIT {
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}

/// A mistyped level would be read as a module name and silence the log.
pub(super) fn parse_filter(text: &str) -> Option<EnvFilter> {
    let text = if text.is_empty() { "info" } else { text };
    let is_level = text.parse::<tracing::level_filters::LevelFilter>().is_ok();
    EnvFilter::try_new(text).ok().filter(|_| is_level || text.contains('=') || text.contains("keypact"))
}

impl Write for Logger {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.enqueue(line);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn write_lines(queue: &Receiver<Vec<u8>>, counts: &Counts, destination: &mut dyn Write) {
    for mut line in queue {
        let dropped = counts.dropped.swap(0, Ordering::Relaxed);
        if dropped > 0 {
            line.extend(
                format!(
                    "{} {} dropped: standard error was not writable\n",
                    counted(dropped, "log line"),
                    agreeing(dropped, "was", "were")
                )
                .bytes(),
            );
        }
        if destination.write_all(&line).is_err() {
            counts.dropped.fetch_add(dropped + 1, Ordering::Relaxed);
        }
        counts.waiting.fetch_sub(1, Ordering::Relaxed);
    }
}
