//! `keypact changes`: lists the changes in a continuous backup.

mod listing;
mod row;

use std::ffi::OsString;
use std::io::{self, BufWriter, ErrorKind, Write};
use std::time::Duration;

use keypact_backup::Location;
use keypact_backup::internal::Keys;
use keypact_migrate::backup::entries;
use keypact_migrate::backup::progress::Progress;
use keypact_migrate::backup::ranges::{self, Candidate, Range};
use keypact_migrate::backup::restore::check_format;
use keypact_migrate::backup::survey::COMMIT_DELAY_MS_MAX;
use keypact_migrate::backup::time;

use self::listing::{Filter, Listing};
use self::row::Row;
use super::S3Flags;
use super::secrets::DecryptFlags;
use crate::failure::Failure;
use crate::input::{duration, moment};
use crate::output::{counted, note};

const AFTER: &str = r#"Examples:
  keypact changes /backups/live --around '2030-05-17 14:03' --within 5m
  keypact changes /backups/live --since '2h ago' --keyspace cart --operation del,flush
  keypact changes s3://bucket/live --key user:42 --json

Each line has a change's time, keyspace, operation, key and the start of its values. The changes of one transaction have the same time. To undo a change, pass the millisecond before it to `keypact restore --at`.
Operations are those of the feed, so an expiry or an eviction is a `del`. A `flush`, a `keyspace create`, a `keyspace alter` and a `keyspace drop` have no key, and pass the filters on keys. A creation or an alteration has the time at which the backup noticed it, and a drop the earliest time at which it can have happened.
A time is a date and time, which is local unless it names a zone; Unix seconds or milliseconds; or a duration followed by `ago`.

With --json, each line is one whole change. A key or value that is not UTF-8 is {"base64":"..."}:
  {"time_ms":1905256979000,"time":"2030-05-17T14:02:59.000Z","keyspace":"cart",
   "operation":"set","key":"cart:ada","values":["50"]}

No cluster is needed. Warnings name the periods and keyspaces whose changes the backup lacks.
Exit codes: 0 done; 1 the backup is damaged; 2 any other failure, or the backup has none of the period."#;

/// List the changes in a continuous backup, to find the moment to restore
#[derive(clap::Args)]
#[command(after_help = AFTER)]
pub(crate) struct Changes {
    /// A directory on this host, or s3://bucket/prefix
    source: OsString,
    /// Only changes near this time
    #[arg(long, alias = "at", value_name = "TIME", value_parser = moment::parse, conflicts_with_all = ["since", "until"])]
    around: Option<u64>,
    /// How far before and after --around
    #[arg(long, value_name = "DURATION", default_value = "1m", value_parser = duration::parse, requires = "around")]
    within: Duration,
    /// Only changes at or after this time
    #[arg(long, value_name = "TIME", value_parser = moment::parse)]
    since: Option<u64>,
    /// Only changes at or before this time
    #[arg(long, value_name = "TIME", value_parser = moment::parse)]
    until: Option<u64>,
    /// Only these keyspaces
    #[arg(long, value_name = "NAME,..", value_delimiter = ',')]
    keyspace: Vec<String>,
    /// Only this key; may be repeated, and adds to --match
    #[arg(long)]
    key: Vec<OsString>,
    /// Only keys that match this glob pattern; may be repeated
    #[arg(long = "match", value_name = "PATTERN")]
    pattern: Vec<OsString>,
    /// Only these operations, such as del, flush or keyspace
    #[arg(long, value_name = "NAME,..", value_delimiter = ',')]
    operation: Vec<String>,
    /// Print a line of JSON for each change
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    decrypt: DecryptFlags,
    #[command(flatten)]
    s3: S3Flags,
}

/// Why the listing ends early.
enum Stop {
    ClosedPipe,
    Failed(Failure),
}

impl<T: Into<Failure>> From<T> for Stop {
    fn from(error: T) -> Stop {
        Stop::Failed(error.into())
    }
}

impl Changes {
    pub(crate) fn run(self) -> Result<(), Failure> {
        match self.list() {
            Ok(()) | Err(Stop::ClosedPipe) => Ok(()),
            Err(Stop::Failed(failure)) => Err(failure),
        }
    }

    fn filter(&self) -> Result<Filter, Failure> {
        let within_ms = self.within.as_millis() as u64;
        let since_ms = self.around.map(|ms| ms.saturating_sub(within_ms)).or(self.since);
        let until_ms = self.around.map(|ms| ms.saturating_add(within_ms)).or(self.until);
        if since_ms.zip(until_ms).is_some_and(|(since_ms, until_ms)| since_ms > until_ms) {
            return Err(Failure::cannot("--since is later than --until"));
        }
        let bytes = |texts: &[OsString]| texts.iter().map(|text| text.as_encoded_bytes().to_vec()).collect();
        Ok(Filter {
            since_ms,
            until_ms,
            keyspaces: self.keyspace.iter().map(|name| name.trim().to_owned()).collect(),
            keys: bytes(&self.key),
            patterns: bytes(&self.pattern),
            operations: self.operation.iter().map(|name| name.trim().to_ascii_lowercase()).collect(),
        })
    }

    fn list(&self) -> Result<(), Stop> {
        let listing = Listing::new(self.filter()?);
        let mut scan =
            Scan { listing, keys: self.decrypt.keys()?, json: self.json, printed: 0, damage: Vec::new() };
        let mut candidates = Vec::new();
        for backup in ranges::open(Location::open(&self.source, &self.s3.options(), false)?)? {
            match backup {
                Ok(backup) if backup.manifest().feed().is_none() => {}
                Ok(backup) => candidates.push(Candidate::new(backup)?),
                Err(damage) => scan.damage.push(damage.to_string()),
            }
        }
        let mut covered = Vec::new();
        let mut candidates = candidates.into_iter().peekable();
        while let Some(candidate) = candidates.next() {
            let next_ms = candidates.peek().map(|next| next.range.from_ms);
            covered.push(scan.read(candidate, next_ms)?);
        }
        scan.finish(&ranges::merge(covered)).map_err(Stop::Failed)
    }
}

/// One pass over the full backups, oldest first.
struct Scan {
    listing: Listing,
    keys: Keys,
    json: bool,
    printed: u64,
    damage: Vec<String>,
}

impl Scan {
    /// Lists a full backup's changes up to `next_ms`, at which the next one starts. Returns the times that it covers.
    fn read(&mut self, candidate: Candidate, next_ms: Option<u64>) -> Result<Range, Stop> {
        let Candidate { mut backup, mut range, files, .. } = candidate;
        let Some(last_ms) = self.listing.begin(range, next_ms, &backup.manifest().keyspaces) else {
            return self.print_rest().map(|()| range);
        };
        check_format(&backup)?;
        backup.unlock(&self.keys)?;
        let count = files.as_ref().ok().copied();
        let mut progress = count
            .filter(|count| *count > 0 && self.printed == 0)
            .map(|count| Progress::files("reading changes", count));
        let mut covered_ms = range.from_ms;
        // No file can be skipped: while one partition lags, the changes of the others are far ahead of the files' positions.
        for file in backup.changes(count.unwrap_or(u64::MAX)) {
            let (position, bytes) = match file {
                Err(damage @ keypact_backup::Error::Damaged { .. }) => {
                    if covered_ms < last_ms {
                        self.damage.push(files.as_ref().err().unwrap_or(&damage).to_string());
                    }
                    range.to_ms = covered_ms;
                    break;
                }
                file => file?,
            };
            entries::visit(&bytes, |time_ms, entry| {
                self.listing.add(time_ms, entry);
                Ok(())
            })?;
            covered_ms = covered_ms.max(position.complete_ms.saturating_sub(1));
            let rows = self.listing.take_through(covered_ms.saturating_sub(COMMIT_DELAY_MS_MAX));
            // The bar would overwrite the lines.
            progress.take_if(|_| !rows.is_empty());
            progress.iter_mut().for_each(|progress| progress.set(position.files));
            self.print(&rows)?;
            if covered_ms > last_ms.saturating_add(COMMIT_DELAY_MS_MAX) {
                range.to_ms = range.to_ms.max(covered_ms);
                break;
            }
        }
        drop(progress);
        self.print_rest().map(|()| range)
    }

    fn print_rest(&mut self) -> Result<(), Stop> {
        let rows = self.listing.take_through(u64::MAX);
        self.print(&rows)
    }

    fn print(&mut self, rows: &[Row]) -> Result<(), Stop> {
        let mut out = BufWriter::new(io::stdout().lock());
        let line = |row: &Row| if self.json { row.to_json() } else { row.to_text() };
        match rows.iter().try_for_each(|row| writeln!(out, "{}", line(row))).and_then(|()| out.flush()) {
            Ok(()) => self.printed += rows.len() as u64,
            Err(error) if error.kind() == ErrorKind::BrokenPipe => return Err(Stop::ClosedPipe),
            Err(error) => return Err(Failure::cannot(format!("cannot write the changes: {error}")).into()),
        }
        Ok(())
    }

    /// Says what the list lacks.
    fn finish(self, covered: &[Range]) -> Result<(), Failure> {
        let is_empty = self.printed == 0 && self.damage.is_empty();
        if is_empty && covered.is_empty() {
            return Err(Failure::cannot(
                "this backup has no changes; `keypact backup --follow` records them",
            ));
        }
        if is_empty && !covered.iter().any(|range| self.listing.filter().overlaps(*range)) {
            let ranges: String = covered.iter().map(|range| format!("\n  {range}")).collect();
            return Err(Failure::cannot(format!(
                "the backup has no record of this period. It covers:{ranges}"
            )));
        }
        for gap in self.listing.filter().gaps(covered) {
            note(format!("warning: changes may be missing from {gap}"));
        }
        self.listing.keyspace_warnings().for_each(|warning| note(format!("warning: {warning}")));
        if let Some(last) = covered.last() {
            note(format!(
                "listed {}; the backup ends at {}",
                counted(self.printed, "change"),
                time::show(last.to_ms)
            ));
        }
        if self.damage.is_empty() { Ok(()) } else { Err(Failure::wrong(self.damage.join("\n"))) }
    }
}
