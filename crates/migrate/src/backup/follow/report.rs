//! How far a followed backup is: on standard error or as JSON, and as a named reader of the cluster.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::time::Duration;

use indicatif::ProgressBar;
use serde_json::json;
use sha2::{Digest, Sha256};

use super::copies::Copies;
use super::tail::Status;
use crate::backup::time;
use crate::failure::Failure;
use crate::feeds::{Error, Source, copy_reader_name};
use crate::host::Instant;
use crate::output::{counted, note, progress_bar, say, say_json};

const INTERVAL: Duration = Duration::from_secs(1);
/// For a log, which gets a line each time.
const LINE_INTERVAL: Duration = Duration::from_secs(60);
/// An unchanged cursor is saved this often, so that the cluster can tell an idle backup from one that has stopped.
const SAVE_INTERVAL: Duration = Duration::from_secs(10);

pub(super) struct Report {
    json: bool,
    /// Of the named reader. `None` once the cluster has refused it.
    reader: Option<String>,
    saved_cursor: String,
    save_due: Instant,
    /// Whether the reader of a copy may be stored, which an earlier process may have left too, and when it is saved next.
    may_have_copy_reader: bool,
    copy_due: Instant,
    line: ProgressBar,
    due: Instant,
    line_due: Instant,
}

/// The same for each run with this target.
pub(super) fn reader_name(target: &OsStr) -> String {
    let is_url = target.to_string_lossy().contains("://");
    let path =
        (!is_url).then(|| std::fs::canonicalize(target).ok()).flatten().unwrap_or_else(|| target.into());
    let path = path.components().as_path();
    let last = path.file_name().unwrap_or_default().to_string_lossy();
    let label: String =
        last.chars().filter(|c| c.is_ascii_alphanumeric() || "-_.".contains(*c)).take(64).collect();
    let digest = Sha256::digest(path.as_os_str().as_bytes());
    format!("backup-{label}-{:02x}{:02x}{:02x}", digest[0], digest[1], digest[2])
}

/// The time before which the backup has the acknowledged writes of every keyspace, and its age.
fn overall(status: &Status, copies: &Copies) -> (u64, u64) {
    let complete_ms =
        copies.complete_ms().map_or(status.complete_ms, |copied_ms| copied_ms.min(status.complete_ms));
    (complete_ms, status.lag_ms() + (status.complete_ms - complete_ms))
}

impl Report {
    pub(super) fn new(target: &OsStr, json: bool) -> Report {
        let (reader, now) = (Some(reader_name(target)), Instant::now());
        let line = ProgressBar::hidden();
        Report {
            json,
            reader,
            saved_cursor: String::new(),
            save_due: now,
            may_have_copy_reader: true,
            copy_due: now,
            line,
            due: now,
            line_due: now,
        }
    }

    /// Makes room for other output on a terminal.
    pub(super) fn clear(&mut self) {
        std::mem::replace(&mut self.line, ProgressBar::hidden()).finish_and_clear();
    }

    /// Does nothing more often than once a second. `is_copying` says that a full backup is showing its own progress.
    pub(super) fn progress(
        &mut self,
        status: &Status,
        copies: &Copies,
        source: &mut Source,
        is_copying: bool,
    ) -> Result<(), Failure> {
        let now = Instant::now();
        if now < self.due {
            return Ok(());
        }
        self.due = now + INTERVAL;
        if self.json {
            self.say_json("progress", status, copies)?;
        } else if !is_copying {
            if self.line.is_hidden() {
                self.line = progress_bar(ProgressBar::new_spinner);
            }
            let (count, lag_s) =
                (counted(status.transactions, "transaction"), status.lag_ms() as f64 / 1_000.0);
            let mut text = format!("following: {count} added, {lag_s:.1} s behind");
            if !copies.names.is_empty() {
                let age_s = overall(status, copies).1 as f64 / 1_000.0;
                text += &format!("; the copy of {} is {age_s:.0} s old", copies.names.join(", "));
            }
            if !self.line.is_hidden() {
                self.line.set_message(text);
            } else if now >= self.line_due {
                note(text);
                self.line_due = now + LINE_INTERVAL;
            }
        }
        if self.save(status, source) && !is_copying {
            self.forget_copy(source);
        }
        Ok(())
    }

    pub(super) fn stopped(
        &mut self,
        status: &Status,
        copies: &Copies,
        source: &mut Source,
    ) -> Result<(), Failure> {
        self.clear();
        self.save(status, source);
        if self.json {
            return self.say_json("stopped", status, copies);
        }
        say(format!(
            "the backup is complete up to {}",
            time::show(overall(status, copies).0.saturating_sub(1))
        ));
        Ok(())
    }

    fn say_json(&self, event: &str, status: &Status, copies: &Copies) -> Result<(), Failure> {
        let (complete_ms, lag_ms) = overall(status, copies);
        say_json(&json!({
            "event": event, "complete_ms": complete_ms, "lag_ms": lag_ms,
            "feed_complete_ms": status.complete_ms, "feed_lag_ms": status.lag_ms(), "copied_keyspaces": copies.names,
            "transactions": status.transactions, "reader": self.reader,
        }))
    }

    /// Makes the cluster keep the changes after the cursor of a full backup in progress, if that has one yet.
    pub(super) fn retain_changes(&mut self, cursor: &str, source: &mut Source) {
        let is_due = !cursor.is_empty() && Instant::now() >= self.copy_due;
        let Some(name) = self.reader.as_ref().filter(|_| is_due) else { return };
        (self.may_have_copy_reader, self.copy_due) = (true, Instant::now() + INTERVAL);
        _ = source.save("*", &copy_reader_name(name), cursor);
    }

    /// Deletes the reader that [`Report::retain_changes`] has stored.
    pub(super) fn forget_copy(&mut self, source: &mut Source) {
        let Some(name) = self.reader.as_ref().filter(|_| self.may_have_copy_reader) else { return };
        self.may_have_copy_reader =
            matches!(source.forget("*", &copy_reader_name(name)), Err(Error::Unavailable(_)));
        self.copy_due = Instant::now();
    }

    /// Without the reader the backup is just as complete, but it can fall only as far behind as the feeds' memory reaches.
    /// Returns whether the cursor is stored.
    fn save(&mut self, status: &Status, source: &mut Source) -> bool {
        let is_due = status.cursor != self.saved_cursor || Instant::now() >= self.save_due;
        let Some(name) = self.reader.as_ref().filter(|_| is_due) else { return !is_due };
        match source.save("*", name, &status.cursor) {
            Ok(()) => {
                (self.saved_cursor, self.save_due) = (status.cursor.clone(), Instant::now() + SAVE_INTERVAL);
                return true;
            }
            Err(error @ Error::Refused(_)) if error.has_code("NOPERM") => {
                note(format!(
                    "warning: the cluster neither shows this backup's lag nor keeps unread changes on disk: {error}"
                ));
                self.reader = None;
            }
            Err(_) => {}
        }
        false
    }
}
