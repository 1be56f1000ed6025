//! Reads a backup without a cluster, to find damage before it matters.

use std::time::Instant;

use keypact_backup::internal::Keys;
use keypact_backup::{Error, Reader};
use keypact_migrate::backup::copies::{self, History};
use keypact_migrate::backup::entries::{self, Entry};
use keypact_migrate::backup::layout::{has_feed, names_without_feed};
use keypact_migrate::backup::progress::Progress;
use keypact_migrate::backup::ranges::{self, Candidate, Range};
use keypact_migrate::backup::restore::{check_format, verify};
use keypact_migrate::backup::summary::Summary;
use keypact_migrate::backup::survey::describe_copy;
use keypact_node::internal::sorted::SortedMap;
use serde_json::{Value, json};

use crate::failure::Failure;
use crate::output::{note, say};

/// Returns the time at which the changes first show each keyspace with a feed.
fn verify_changes(backup: &Reader, files: u64) -> Result<SortedMap<String, u64>, Failure> {
    let mut noticed = SortedMap::new();
    let mut progress = (files > 0).then(|| Progress::files("verifying changes", files));
    for file in backup.changes(files) {
        let (position, bytes) = file?;
        entries::visit(&bytes, |time_ms, entry| {
            if let Entry::Keyspaces(keyspaces) = entry {
                for keyspace in keyspaces.into_iter().filter(has_feed) {
                    noticed.entry(keyspace.name).or_insert(time_ms);
                }
            }
            Ok(())
        })?;
        progress.iter_mut().for_each(|progress| progress.set(position.files));
    }
    Ok(noticed)
}

/// For an encrypted backup without its key.
fn verify_checksums(backup: &Reader, files: u64) -> Result<(), Error> {
    let (mut progress, mut done) = (Progress::bytes("verifying", backup.manifest().stored_bytes()), 0);
    for file in backup.stored_files() {
        done += file?.len() as u64;
        progress.set(done);
    }
    backup.stored_changes(files).try_for_each(|file| file.map(drop))
}

fn ranges_json(ranges: &[Range]) -> Value {
    ranges.iter().map(|range| json!({ "from_ms": range.from_ms, "to_ms": range.to_ms })).collect()
}

/// What the full backups have shown so far. They are checked oldest first.
#[derive(Default)]
struct Findings {
    /// The moments that each keyspace can be restored to, not yet merged.
    moments: SortedMap<String, Vec<Range>>,
    /// The periodic copies of the last full backup.
    history: Option<History>,
    /// Says how old a restore of the last full backup's keyspaces without a feed would be.
    copy_warnings: Vec<String>,
    has_skipped_contents: bool,
}

impl Findings {
    /// `next_ms` is the start of the next full backup, which restores the moments from then on.
    fn check(
        &mut self,
        backup: &mut Reader,
        range: Range,
        files: u64,
        next_ms: Option<u64>,
        keys: &Keys,
    ) -> Result<(), Failure> {
        check_format(backup)?;
        let is_readable = !(backup.manifest().is_encrypted() && keys.is_empty());
        let mut noticed = SortedMap::new();
        if is_readable {
            backup.unlock(keys)?;
            verify(backup, &mut |_| Ok(()))?;
            noticed = verify_changes(backup, files)?;
        } else {
            verify_checksums(backup, files)?;
            self.has_skipped_contents = true;
        }
        let history = History::read(backup)?;
        if !history.damage.is_empty() {
            return Err(Failure::wrong(history.damage.join("\n")));
        }
        copies::verify_all(backup, &history, is_readable.then_some(keys))?;
        let manifest = backup.manifest();
        for keyspace in manifest.keyspaces.iter().filter(|each| has_feed(each)) {
            noticed.insert(keyspace.name.clone(), range.from_ms);
        }
        for (name, time_ms) in noticed.into_iter().filter(|(_, time_ms)| *time_ms <= range.to_ms) {
            self.moments
                .entry(name)
                .or_default()
                .push(Range { from_ms: time_ms.max(range.from_ms), ..range });
        }
        let to_ms = next_ms.map_or(range.to_ms, |next_ms| range.to_ms.min(next_ms.saturating_sub(1)));
        let lender = self.history.take().filter(|previous| previous.lends_until_ms(manifest).is_some());
        let mut served = history.ranges(Range { to_ms, ..range });
        served
            .extend(lender.iter().flat_map(|lender| lender.lent_ranges(manifest, Range { to_ms, ..range })));
        self.copy_warnings.clear();
        for name in names_without_feed(&manifest.keyspaces) {
            if files > 0 {
                self.copy_warnings.push(describe_copy(&name, copies::latest_ms(&history, lender.as_ref())));
            }
            self.moments.entry(name).or_default().extend(&served);
        }
        self.history = Some(history);
        Ok(())
    }
}

/// `keypact restore --check`. The summary is that of the newest full backup.
pub(super) fn run(backups: Vec<Result<Reader, Error>>, keys: &Keys, json: bool) -> Result<(), Failure> {
    let began = Instant::now();
    let candidates =
        backups.into_iter().map(|backup| Candidate::new(backup?)).collect::<Result<Vec<_>, _>>()?;
    let ranges = ranges::merge(candidates.iter().map(|candidate| candidate.range).collect());
    // They come first, because reading everything can take long.
    ranges.iter().filter(|_| !json).for_each(|range| say(format!("restorable: {range}")));
    let mut findings = Findings::default();
    let mut described = Vec::new();
    let mut summary = None;
    let mut candidates = candidates.into_iter().peekable();
    while let Some(Candidate { mut backup, range, files, .. }) = candidates.next() {
        let files = files?;
        let next_ms = candidates.peek().map(|next| next.range.from_ms);
        findings.check(&mut backup, range, files, next_ms, keys)?;
        described.push(
            json!({ "location": backup.name(), "from_ms": range.from_ms, "to_ms": range.to_ms, "change_files": files }),
        );
        summary = Some(Summary::new(backup.manifest()));
    }
    let mut keyspace_ranges = json!({});
    for (name, moments) in findings.moments {
        let moments = ranges::merge(moments);
        moments.iter().filter(|_| !json).for_each(|range| say(format!("  keyspace {name}: {range}")));
        keyspace_ranges[name] = ranges_json(&moments);
    }
    let mut warnings = Vec::new();
    if findings.has_skipped_contents {
        warnings
            .push(String::from("the backup is encrypted; without its key, only the checksums were verified"));
    }
    warnings.extend(findings.copy_warnings);
    warnings.iter().for_each(|warning| note(format!("warning: {warning}")));
    let extra = json!({ "ranges": ranges_json(&ranges), "keyspace_ranges": keyspace_ranges, "full_backups": described });
    Summary { warnings, extra, ..summary.expect("a source has a backup") }.print(
        "verified",
        began.elapsed(),
        json,
    )
}
