//! Measures the lag, keeps a named reader at the target's cursor, and prints the status.
//!
//! It has its own threads and connection, so that the status goes on while the export waits for either side.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use keypact_node::internal::sorted::SortedSet;
use serde::Serialize;

use super::Options;
use super::keyspaces::Keyspaces;
use crate::feeds::{Error, Source, copy_reader_name};
use crate::host::channel::{Receiver, RecvTimeoutError, Sender, channel};
use crate::host::{Instant, thread};
use crate::import::progress::Phase;
use crate::link::{field, items, text};
use crate::output::{counted, note, say, say_json};
use crate::unsupported::Unsupported;

const INTERVAL: Duration = Duration::from_secs(1);
/// An older measurement of the lag is not shown.
const LAG_LIFETIME: Duration = Duration::from_secs(3);
/// How long the exit waits for the reader to be saved or deleted.
const END_PATIENCE: Duration = Duration::from_secs(5);
const MAX_NAME_BYTES: usize = 100;
const SWITCH: &str = "To switch, stop the writes to the source and press Ctrl-C";
const SWITCH_OF_SERVICE: &str =
    "To switch, stop the writes to the source, stop this service, and run `keypact export --promote`";
const ADVICE: &str =
    "Until then, only the source expires keys, and TTL at the target is 1,585 years too high";

#[derive(Clone, Default, Serialize)]
struct Status {
    phase: Phase,
    /// The age of the oldest write that the target may lack. Unknown while copying, or without the source.
    lag_ms: Option<u64>,
    /// The same for the keyspaces with a feed.
    feed_lag_ms: Option<u64>,
    lag_bytes: Option<u64>,
    /// Those without a feed.
    copied_keyspaces: Vec<String>,
    /// Applied from the feed.
    changes: u64,
    /// Applied by the latest copy.
    copied_changes: u64,
    full_copies: u64,
    /// Whether the target has all keys, apart from its lag and the types that may be left out.
    complete: bool,
    /// What the target lacks because it cannot hold it.
    skipped: SortedSet<Unsupported>,
}

impl Status {
    fn line(&self) -> String {
        let lacked: Vec<&str> = self.skipped.iter().map(|cause| cause.plural()).collect();
        if lacked.is_empty() {
            self.progress()
        } else {
            format!("{}; the target lacks {}", self.progress(), lacked.join(" and "))
        }
    }

    fn progress(&self) -> String {
        let changes = counted(self.changes, "change");
        match (self.phase, self.feed_lag_ms.zip(self.lag_bytes)) {
            (Phase::Connecting, _) => "connecting".to_owned(),
            (Phase::Copying, _) => {
                format!("copying all keys: {} applied", counted(self.copied_changes, "change"))
            }
            (Phase::Following, None) => format!("following: {changes} applied"),
            (Phase::Following, Some((lag_ms, bytes))) => {
                let (seconds, bytes) = (lag_ms as f64 / 1e3, counted(bytes, "byte"));
                format!("following: {seconds:.1} s behind ({bytes}), {changes} applied")
            }
            (Phase::Finishing, _) => "storing a checksum and restoring expiry times".to_owned(),
            (Phase::Done, _) => {
                format!("caught up after {changes}; the target no longer follows the source")
            }
            (Phase::Paused, _) => {
                format!("caught up after {changes}, and paused; the target is still a standby")
            }
        }
    }
}

/// The keyspaces that are read, and the target's cursor.
#[derive(Clone)]
struct Position {
    selection: String,
    cursor: String,
}

#[derive(Default)]
struct Board {
    status: Status,
    position: Option<Position>,
    /// Whether the target lacks nothing that it should have at its position.
    is_whole: bool,
    /// The keyspaces for which the reader of a copy may be stored.
    copy_selections: SortedSet<String>,
    /// Those that the target has.
    keyspaces: Keyspaces,
    /// When the lag was last asked for.
    measured_at: Option<Instant>,
    /// When the target last ceased to be at its position.
    withdrawn_at: Option<Instant>,
    /// The start of the last copy of the keyspaces without a feed.
    copied_at: Option<Instant>,
    json: bool,
    /// The last line without the age of that copy, and that age in minutes.
    last_line: (String, u64),
    /// How to switch to the target, until that has been said.
    switch: Option<&'static str>,
}

impl Board {
    /// Returns whether it did.
    fn show_unless_done(&mut self) -> bool {
        (!matches!(self.status.phase, Phase::Done | Phase::Paused)).then(|| self.show()).is_some()
    }

    /// Prints JSON always, and text if it has changed.
    fn show(&mut self) {
        let is_current = self.measured_at.is_some_and(|time| time.elapsed() < LAG_LIFETIME);
        if !is_current || self.status.phase != Phase::Following {
            (self.status.feed_lag_ms, self.status.lag_bytes) = (None, None);
        }
        self.status.complete = self.position.is_some() && self.is_whole;
        let copy_age_ms = match self.status.copied_keyspaces.is_empty() {
            true => Some(0),
            false => self.copied_at.map(|time| (time.elapsed().as_millis() as u64).max(1)),
        };
        self.status.lag_ms =
            self.status.feed_lag_ms.zip(copy_age_ms).map(|(feed_ms, copy_ms)| feed_ms.max(copy_ms));
        let (line, names) = (self.status.line(), self.status.copied_keyspaces.join(", "));
        let shown = (line.clone(), copy_age_ms.map_or(u64::MAX, |age_ms| age_ms / 60_000));
        match (self.json, self.status.phase, copy_age_ms) {
            (true, ..) => say_json(&self.status).expect("a status has only numbers and names"),
            _ if shown == self.last_line => {}
            (_, Phase::Done | Phase::Paused, _) => say(&line),
            (_, Phase::Following, None) => note(format!("{line}; copying {names} again")),
            (_, Phase::Following, Some(age_ms @ 1..)) => {
                note(format!("{line}; the copy of {names} is {} s old", age_ms / 1_000))
            }
            _ => note(&line),
        }
        self.last_line = shown;
        if let Some(switch) = self.switch.take_if(|_| self.status.phase == Phase::Following) {
            note(format!("{switch}. {ADVICE}"));
        }
    }
}

fn lock(board: &Mutex<Board>) -> MutexGuard<'_, Board> {
    board.lock().unwrap_or_else(PoisonError::into_inner)
}

/// What becomes of the named reader at the exit. That of a copy is deleted in any case.
pub(super) enum ReaderEnd {
    Keep,
    Save,
    /// Its lag would only grow.
    Forget,
}

pub(super) struct Monitor {
    board: Arc<Mutex<Board>>,
    copy_reader: String,
    end: Sender<ReaderEnd>,
    /// Closes when the reader's thread ends.
    ended: Receiver<()>,
}

impl Monitor {
    pub(super) fn start(source: Source, options: &Options) -> Monitor {
        let status = Status { phase: Phase::Connecting, ..Status::default() };
        let switch = Some(if options.is_service { SWITCH_OF_SERVICE } else { SWITCH });
        let board = Arc::new(Mutex::new(Board { status, json: options.json, switch, ..Board::default() }));
        let ((end, ends), (running, ended)) = (channel(), channel());
        let reader = Reader {
            source,
            database: options.target.database,
            name: reader_name(options),
            saved: None,
            may_have_others: false,
            has_warned: false,
        };
        let (measured, shown) = (Arc::clone(&board), Arc::downgrade(&board));
        thread::spawn(move || {
            reader.run(&measured, &ends);
            drop(running);
        });
        thread::spawn(move || {
            thread::sleep(INTERVAL);
            while shown.upgrade().is_some_and(|board| lock(&board).show_unless_done()) {
                thread::sleep(INTERVAL);
            }
        });
        Monitor { board, copy_reader: copy_reader_name(&reader_name(options)), end, ended }
    }

    /// Prints a new phase at once.
    pub(super) fn enter(&self, phase: Phase) {
        let mut board = lock(&self.board);
        if std::mem::replace(&mut board.status.phase, phase) != phase {
            board.show();
        }
    }

    /// The target is no longer known to be at its cursor, so the lag is unknown.
    pub(super) fn withdraw_position(&self) {
        let mut board = lock(&self.board);
        (board.position, board.measured_at, board.withdrawn_at) = (None, None, Some(Instant::now()));
    }

    pub(super) fn begin_copy(&self) {
        self.withdraw_position();
        let mut board = lock(&self.board);
        board.status.full_copies += 1;
        (board.status.phase, board.status.copied_changes) = (Phase::Copying, 0);
        board.show();
    }

    /// Makes the cluster keep the changes from now on, until the target has a cursor again.
    pub(super) fn retain_changes(&self, source: &mut Source, selection: &str) -> Result<(), Error> {
        lock(&self.board).copy_selections.insert(selection.to_owned());
        match source.save(selection, &self.copy_reader, "$") {
            // The copy then has only as much time as the feed's memory gives it.
            Err(Error::Refused(_)) => Ok(()),
            result => result,
        }
    }

    pub(super) fn record_skipped(&self, skipped: SortedSet<Unsupported>, is_whole: bool) {
        let mut board = lock(&self.board);
        board.status.skipped = skipped;
        board.is_whole = is_whole;
    }

    pub(super) fn record_copied(&self, changes: usize) {
        lock(&self.board).status.copied_changes += changes as u64;
    }

    /// `copied_at` is the start of the last copy of those without a feed.
    pub(super) fn record_keyspaces(&self, keyspaces: &Keyspaces, copied_at: Option<Instant>) {
        let mut board = lock(&self.board);
        board.status.copied_keyspaces = keyspaces.names(false).into_iter().map(str::to_owned).collect();
        (board.keyspaces, board.copied_at) = (keyspaces.clone(), copied_at);
    }

    /// The target has all changes up to `cursor`.
    pub(super) fn record_applied(&self, changes: usize, selection: &str, cursor: &str) {
        let mut board = lock(&self.board);
        board.status.changes += changes as u64;
        board.position = Some(Position { selection: selection.to_owned(), cursor: cursor.to_owned() });
    }

    pub(super) fn end_reader(&self, end: ReaderEnd) {
        if self.end.send(end).is_ok() {
            _ = self.ended.recv_timeout(END_PATIENCE);
        }
    }
}

/// Such as `export-10.0.0.5-6379`, or `export-10.0.0.5-6379-db3`.
fn reader_name(options: &Options) -> String {
    let allowed =
        |symbol: char| if symbol.is_ascii_alphanumeric() || "_.".contains(symbol) { symbol } else { '-' };
    let address: String = options.target.addresses[0].chars().map(allowed).take(MAX_NAME_BYTES).collect();
    let database = options.target.database.map(|database| format!("-db{database}"));
    format!("export-{address}{}", database.unwrap_or_default())
}

struct Reader {
    source: Source,
    /// The only one that is followed.
    database: Option<u64>,
    name: String,
    /// The keyspaces for which the name may be stored.
    saved: Option<String>,
    /// Whether [`Reader::forget_others`] has yet to look.
    may_have_others: bool,
    has_warned: bool,
}

impl Reader {
    /// Errors are left to the export, which meets them too.
    fn run(mut self, board: &Mutex<Board>, ends: &Receiver<ReaderEnd>) {
        let mut is_first = true;
        loop {
            // The first measurement comes early, so that the status soon has a lag.
            let end = ends.recv_timeout(if is_first { INTERVAL / 10 } else { INTERVAL });
            let position = lock(board).position.clone();
            match end {
                Ok(ReaderEnd::Keep) => {}
                Ok(ReaderEnd::Forget) => self.forget(),
                Ok(ReaderEnd::Save) => {
                    if let Some(position) = position.filter(|position| self.save(position)) {
                        self.forget_others(&position.selection, board);
                    }
                }
                Err(RecvTimeoutError::Disconnected) => return,
                Err(RecvTimeoutError::Timeout) => {
                    let Some(position) = position else { continue };
                    self.measure(&position, board);
                    if self.save(&position) && lock(board).position.is_some() {
                        self.forget_copy(board);
                        self.forget_others(&position.selection, board);
                    }
                    is_first = false;
                    continue;
                }
            }
            return self.forget_copy(board);
        }
    }

    fn forget_copy(&mut self, board: &Mutex<Board>) {
        let (mut selections, name) =
            (std::mem::take(&mut lock(board).copy_selections), copy_reader_name(&self.name));
        selections
            .retain(|selection| matches!(self.source.forget(selection, &name), Err(Error::Unavailable(_))));
        lock(board).copy_selections.extend(selections);
    }

    /// The lag is unknown while the source has a keyspace that the target does not follow.
    fn measure(&mut self, position: &Position, board: &Mutex<Board>) {
        let asked_at = Instant::now();
        let current = self.source.latest_keyspaces().ok().map(|all| Keyspaces::new(all, self.database));
        let lag = self.source.lag(&position.selection, &position.cursor).ok();
        let mut board = lock(board);
        if board.withdrawn_at.is_some_and(|time| time >= asked_at) {
            return;
        }
        let is_covered = current.is_some_and(|current| {
            board.keyspaces.uncovered_change(&current, self.database.is_none()).is_none()
        });
        (board.status.feed_lag_ms, board.status.lag_bytes) =
            lag.filter(|_| is_covered).map(|lag| (lag.age_ms, lag.bytes)).unzip();
        board.measured_at = Some(asked_at);
    }

    /// Returns whether the cursor is stored.
    fn save(&mut self, Position { selection, cursor }: &Position) -> bool {
        if self.saved.as_ref() != Some(selection) {
            self.forget();
            (self.saved, self.may_have_others) = (Some(selection.clone()), true);
        }
        let result = self.source.save(selection, &self.name, cursor);
        if let Err(error @ Error::Refused(_)) = &result
            && !error.is_gap()
            && !std::mem::replace(&mut self.has_warned, true)
        {
            note(format!(
                "warning: the cluster neither shows the lag nor keeps unread changes on disk: {error}"
            ));
        }
        result.is_ok()
    }

    /// An earlier process may have left the reader of a copy, or the name stored for other keyspaces. Their lag would only grow.
    fn forget_others(&mut self, selection: &str, board: &Mutex<Board>) {
        let Some(Ok(readers)) = self.may_have_others.then(|| self.source.call(&[b"FEED", b"READERS"])) else {
            return;
        };
        self.may_have_others = false;
        for reader in items(&readers) {
            let (name, keyspaces) = (text(field(reader, "name")), text(field(reader, "keyspaces")));
            if name == copy_reader_name(&self.name) {
                // It goes with the next save, by when no copy needs it.
                lock(board).copy_selections.insert(keyspaces);
            } else if name == self.name && keyspaces != selection {
                _ = self.source.forget(&keyspaces, &name);
            }
        }
    }

    fn forget(&mut self) {
        if let Some(selection) = self.saved.take() {
            _ = self.source.forget(&selection, &self.name);
        }
    }
}
