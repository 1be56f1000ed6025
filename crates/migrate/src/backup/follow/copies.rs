//! Adds periodic copies of the keyspaces without a feed to one full backup. `../copies` reads them.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use keypact_backup::{Keyspace, Manifest};
use keypact_node::backup::FORMAT;
use keypact_resp::ErrorReply;

use super::comparison::LargeKeys;
use super::recorder::{Recorder, Times};
use super::tail::CLOCK_PATIENCE;
use super::target::{Target, is_other};
use crate::backup::layout::names_without_feed;
use crate::backup::session::{self, Error, Session};
use crate::backup::{full, ranges, time};
use crate::failure::Failure;
use crate::feeds::Source;
use crate::feeds::copier::{self, Cancellation, Copier};
use crate::host::{Instant, thread};

const CLOCK_POLL: Duration = Duration::from_millis(20);

/// Returns the first reading of the leaders' time that is after `start_ms`, or the latest time read once `patience` has passed.
///
/// A reading is that of the slowest clock, and it falls back when a delayed write reaches a feed.
fn await_time_after(
    start_ms: u64,
    patience: Duration,
    mut read_ms: impl FnMut() -> Result<u64, Failure>,
) -> Result<u64, Failure> {
    let began = Instant::now();
    let mut time_ms = read_ms()?;
    while time_ms <= start_ms && began.elapsed() < patience {
        thread::sleep(CLOCK_POLL);
        time_ms = time_ms.max(read_ms()?);
    }
    Ok(time_ms)
}

pub(super) struct Copies {
    /// `None` if every keyspace has a feed. Only the thread of the current copy locks it.
    recorder: Option<Arc<Mutex<Recorder>>>,
    /// The first moment that the full backup can restore.
    start_ms: u64,
    /// The keyspaces without a feed.
    pub(super) names: Vec<String>,
    /// The backup has their writes that were acknowledged before this time.
    complete_ms: u64,
    copier: Copier<u64>,
}

impl Copies {
    /// The full backup has the writes before `complete_ms`. With `began`, it counts as a copy of that time, and otherwise one is due at once.
    pub(super) fn new(
        recorder: Option<Recorder>,
        full: &Manifest,
        complete_ms: u64,
        began: Option<Instant>,
        period: Duration,
    ) -> Copies {
        let mut copier = Copier::new(period);
        began.into_iter().for_each(|began| copier.schedule.record(began, Duration::ZERO));
        Copies {
            recorder: recorder.map(|recorder| Arc::new(Mutex::new(recorder))),
            start_ms: ranges::start_ms(full),
            names: names_without_feed(&full.keyspaces),
            complete_ms,
            copier,
        }
    }

    /// `None` if every keyspace has a feed.
    pub(super) fn complete_ms(&self) -> Option<u64> {
        (!self.names.is_empty()).then_some(self.complete_ms)
    }

    /// Takes the result of a copy, and starts the next if it is due. `stopped` is when the user asked to stop.
    pub(super) fn advance(&mut self, target: &Arc<Target>, source: &mut Source, stopped: Option<Instant>) {
        if let Some(complete_ms) = self.copier.poll() {
            self.complete_ms = complete_ms;
        }
        if let Some(recorder) = &self.recorder
            && self.copier.is_due(stopped)
        {
            // The node may answer, and still be cut off from the others.
            if !self.copier.error.is_empty() {
                source.move_to_next_node();
            }
            let (target, source) = (Arc::clone(target), source.duplicate());
            let recorder = Arc::clone(recorder);
            let names = self.names.clone();
            let (start_ms, previous_ms) = (self.start_ms, self.complete_ms);
            self.copier.start(move |cancellation| {
                let is_last = target.request.is_made();
                let mut recorder = recorder.lock().map_err(|_| "an earlier copy has panicked".to_owned())?;
                Attempt { target, source, names, start_ms, previous_ms, is_last, cancellation }
                    .run(&mut recorder)
                    .map_err(|failure| failure.text)
            });
        }
    }

    /// `None` while the last copy is being tried. An error says what the backup lacks.
    pub(super) fn outcome(&self, stopped: Instant) -> Option<Result<(), Failure>> {
        if self.names.is_empty() || self.copier.schedule.covers(stopped) {
            return Some(Ok(()));
        }
        self.copier.schedule.has_given_up(stopped).then(|| {
            Err(Failure::wrong(format!(
                "the backup lacks the changes since {} to these keyspaces without a feed: {}. Their last copy failed: {}",
                time::show(self.complete_ms),
                self.names.join(", "),
                self.copier.error
            )))
        })
    }
}

struct Attempt {
    target: Arc<Target>,
    source: Source,
    names: Vec<String>,
    /// See [`Copies::start_ms`].
    start_ms: u64,
    /// The time up to which the copy before it is complete.
    previous_ms: u64,
    /// It began after the request to stop.
    is_last: bool,
    cancellation: Cancellation,
}

impl Attempt {
    /// Returns a time before which the copy has all acknowledged writes.
    fn run(mut self, recorder: &mut Recorder) -> Result<u64, Failure> {
        let began = Instant::now();
        match self.copy(recorder, LargeKeys::Skip, began)? {
            Some(complete_ms) => Ok(complete_ms),
            None => Ok(self.copy(recorder, LargeKeys::Store, began)?.expect("no key was skipped")),
        }
    }

    /// `None` if a key that it has skipped has changed.
    fn copy(
        &mut self,
        recorder: &mut Recorder,
        large_keys: LargeKeys,
        began: Instant,
    ) -> Result<Option<u64>, Failure> {
        // A stopped backup must be able to restore the moment that it reports as complete.
        let patience = if self.is_last { CLOCK_PATIENCE } else { Duration::ZERO };
        let complete_ms =
            await_time_after(self.start_ms, patience, || self.leaders_time_ms())?.max(self.previous_ms);
        let mut session = Session::open_any(self.source.server())?;
        if is_other(&full::cluster_id(&mut session)?, &self.target.cluster) {
            return Err(Failure::cannot("another cluster now answers at this address"));
        }
        let keyspaces = begin(&mut session)?;
        if names_without_feed(&keyspaces) != self.names {
            return Err(Failure::cannot("the keyspaces have changed since the full backup"));
        }
        if self.is_last {
            full::warn_of_skipped_nodes(&mut session, &keyspaces)?;
        }
        // A restore of the moment up to which the stopped backup is reported as complete must use its last copy.
        let time_ms = if self.is_last {
            complete_ms.saturating_sub(1)
        } else {
            self.leaders_time_ms()?.max(complete_ms)
        };
        let compared = recorder.compare(&keyspaces, large_keys, |take_page| {
            let keys = full::read(&mut session, self.target.rate, |_, page| {
                if self.cancellation.is_requested() {
                    return Err(Error::Refused(ErrorReply::err("the copy was cancelled")));
                }
                take_page(page)
            });
            keys.map(drop)
        })?;
        let Some(compared) = compared else { return Ok(None) };
        let copy_every = self.target.copy_every;
        let times =
            || Times { time_ms, complete_ms, interval: copier::interval(copy_every, began.elapsed()) };
        recorder.finish(compared, times(), self.is_last)?;
        recorder.reschedule(times());
        Ok(Some(complete_ms))
    }

    /// The time that the feeds have reached, which `restore --at` refers to.
    fn leaders_time_ms(&mut self) -> Result<u64, Failure> {
        Ok(self.source.lag("*", "$")?.complete_ms)
    }
}

/// Starts the snapshots. A release without `NOFEED` sends those of all keyspaces.
fn begin(session: &mut Session) -> Result<Vec<Keyspace>, Error> {
    let command: [&[u8]; 4] = [b"BACKUP", b"BEGIN", FORMAT.as_bytes(), b"NOFEED"];
    let reply = match session.call(&command) {
        Err(Error::Refused(reply)) if reply.message.starts_with("wrong number of arguments") => {
            session.call(&command[..3])
        }
        reply => reply,
    };
    session::keyspaces(&reply?)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The first reading and the start are those of seed 7100001264 of scenario `swarm`.
    #[test]
    fn the_last_copy_waits_until_its_time_can_be_restored() {
        let time_ms = |patience| {
            let mut readings = [2_318, 2_328, 2_700, 2_800].into_iter();
            await_time_after(2_328, patience, || Ok(readings.next().unwrap())).ok()
        };
        assert_eq!(time_ms(Duration::MAX), Some(2_700));
        assert_eq!(time_ms(Duration::ZERO), Some(2_318), "it claims no time that was not read");
    }
}
