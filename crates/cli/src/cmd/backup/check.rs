//! Reads a backup without a cluster, to find damage before it matters.

use std::time::Instant;

use keypact_backup::internal::Keys;
use keypact_backup::{Error, Reader};
use keypact_migrate::backup::copies::PeriodicCopy;
use keypact_migrate::backup::entries;
use keypact_migrate::backup::layout::names_without_feed;
use keypact_migrate::backup::progress::Progress;
use keypact_migrate::backup::ranges::{self, Candidate, Range};
use keypact_migrate::backup::restore::{check_format, verify};
use keypact_migrate::backup::summary::Summary;
use keypact_migrate::backup::survey::describe_copy;
use serde_json::json;

use crate::failure::Failure;
use crate::output::{note, say};

fn verify_changes(backup: &Reader, files: u64) -> Result<(), Failure> {
    let mut progress = (files > 0).then(|| Progress::files("verifying changes", files));
    for file in backup.changes(files) {
        let (position, bytes) = file?;
        entries::visit(&bytes, |_, _| Ok(()))?;
        progress.iter_mut().for_each(|progress| progress.set(position.files));
    }
    Ok(())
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

/// Verifies the newest periodic copy, and says how old a restore of the keyspaces without a feed would be.
fn verify_copy(backup: &Reader, keys: &Keys, from_ms: u64) -> Result<Vec<String>, Failure> {
    let names = names_without_feed(&backup.manifest().keyspaces);
    if names.is_empty() {
        return Ok(Vec::new());
    }
    let (copy, damage) = PeriodicCopy::choose(backup, None, Some(keys).filter(|keys| !keys.is_empty()))?;
    if !damage.is_empty() {
        return Err(Failure::wrong(damage.join("\n")));
    }
    let time_ms = copy.map_or(from_ms, |copy| copy.time_ms);
    Ok(names.iter().map(|name| describe_copy(name, time_ms)).collect())
}

/// `keypact restore --check`. The summary is that of the newest full backup.
pub(super) fn run(backups: Vec<Result<Reader, Error>>, keys: &Keys, json: bool) -> Result<(), Failure> {
    let began = Instant::now();
    let candidates =
        backups.into_iter().map(|backup| Candidate::new(backup?)).collect::<Result<Vec<_>, _>>()?;
    let ranges = ranges::merge(candidates.iter().map(|candidate| candidate.range).collect());
    // They come first, because reading everything can take long.
    ranges.iter().filter(|_| !json).for_each(|range| say(format!("restorable: {range}")));
    let (mut described, mut summary, mut warnings) = (Vec::new(), None, Vec::new());
    let mut copied = Vec::new();
    for Candidate { mut backup, range: Range { from_ms, to_ms }, files } in candidates {
        let files = files?;
        check_format(&backup)?;
        if backup.manifest().is_encrypted() && keys.is_empty() {
            verify_checksums(&backup, files)?;
            warnings = vec![String::from(
                "the backup is encrypted; without its key, only the checksums were verified",
            )];
        } else {
            backup.unlock(keys)?;
            verify(&backup, &mut |_| Ok(()))?;
            verify_changes(&backup, files)?;
        }
        copied = if files > 0 { verify_copy(&backup, keys, from_ms)? } else { Vec::new() };
        described.push(
            json!({ "location": backup.name(), "from_ms": from_ms, "to_ms": to_ms, "change_files": files }),
        );
        summary = Some(Summary::new(backup.manifest()));
    }
    warnings.extend(copied);
    warnings.iter().for_each(|warning| note(format!("warning: {warning}")));
    let ranges: Vec<_> =
        ranges.iter().map(|range| json!({ "from_ms": range.from_ms, "to_ms": range.to_ms })).collect();
    let extra = json!({ "ranges": ranges, "full_backups": described });
    Summary { warnings, extra, ..summary.expect("a source has a backup") }.print(
        "verified",
        began.elapsed(),
        json,
    )
}
