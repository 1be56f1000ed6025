//! The log, in Redis's format, on standard output or in `logfile`.

use std::fmt;
use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::path::PathBuf;

use tracing::{Event, Level, Subscriber};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::registry::LookupSpan;

use crate::cmd::serve::handle_panics;
use crate::cmd::serve::logger::{LEVEL_VARIABLE, Logger, parse_filter};
use crate::redis_config::Startup;

const NOTICE: char = '*';
const WARNING: char = '#';

#[derive(Clone)]
pub(super) struct Log {
    logger: Logger,
    has_file: bool,
    is_silent: bool,
}

impl Log {
    pub(super) fn install(startup: &Startup) -> Result<Log, String> {
        let destination: Box<dyn Write + Send> = match &startup.log_file {
            Some(path) => {
                let file = LogFile(path.clone());
                file.open()
                    .map_err(|error| format!("Can't open the log file {}: {error}", path.display()))?;
                Box::new(file)
            }
            None => Box::new(io::stdout()),
        };
        let failed = |error: &dyn fmt::Display| format!("cannot start the log: {error}");
        let logger = Logger::start(String::new(), destination).map_err(|error| failed(&error))?;
        let own_filter = std::env::var(LEVEL_VARIABLE).ok().filter(|text| !text.trim().is_empty());
        let filter = own_filter.and_then(|text| parse_filter(text.trim()));
        let writer = logger.clone();
        tracing_subscriber::fmt()
            .with_env_filter(filter.unwrap_or_else(|| EnvFilter::new(startup.log_level)))
            .with_writer(move || writer.clone())
            .event_format(RedisFormat)
            .try_init()
            .map_err(|error| failed(&error))?;
        handle_panics(logger.clone());
        Ok(Log { logger, has_file: startup.log_file.is_some(), is_silent: startup.log_level == "off" })
    }

    pub(super) fn has_file(&self) -> bool {
        self.has_file
    }

    /// Writes all lines at once. Some fixtures give up at a word such as `error`, which the name of an ignored directive may
    /// contain, unless the same output tells them that the server is ready.
    pub(super) fn announce(&self, warnings: &[String], notices: &[String]) {
        let warnings = warnings.iter().map(|text| format!("{}{text}\n", head(WARNING)));
        let notices = notices.iter().map(|text| format!("{}{text}\n", head(NOTICE)));
        if !self.is_silent {
            self.logger.enqueue(warnings.chain(notices).collect::<String>().as_bytes());
        }
    }

    /// Writes the last lines of the process.
    pub(super) fn finish(&self, text: &str) {
        let lines: Vec<_> = text.lines().map(|line| format!("{}{line}", head(WARNING))).collect();
        self.logger.finish(&lines.join("\n"));
    }
}

fn head(mark: char) -> String {
    format!("{}:M {} {mark} ", std::process::id(), jiff::Timestamp::now().strftime("%d %b %Y %H:%M:%S%.3f"))
}

struct RedisFormat;

impl<S, N> FormatEvent<S, N> for RedisFormat
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(
        &self,
        context: &FmtContext<'_, S, N>,
        mut line: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let is_warning = matches!(*event.metadata().level(), Level::WARN | Level::ERROR);
        line.write_str(&head(if is_warning { WARNING } else { NOTICE }))?;
        context.format_fields(line.by_ref(), event)?;
        writeln!(line)
    }
}

/// It is opened for each write, so that it can be rotated without a signal.
struct LogFile(PathBuf);

impl LogFile {
    fn open(&self) -> io::Result<File> {
        OpenOptions::new().append(true).create(true).open(&self.0)
    }
}

impl Write for LogFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.open()?.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
