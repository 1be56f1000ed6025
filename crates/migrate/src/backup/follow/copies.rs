//! Adds periodic copies of the keyspaces without a feed to one full backup. `../copies.rs` reads them.

use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use keypact_backup::internal::{FeedStart, Series};
use keypact_backup::{Keyspace, Manifest, Writer};
use keypact_data::backup::put_database;
use keypact_node::backup::FORMAT;
use keypact_resp::ErrorReply;

use super::tail::CLOCK_PATIENCE;
use super::target::{Target, is_other};
use crate::backup::layout::{Layout, names_without_feed};
use crate::backup::records::{Record, Records};
use crate::backup::session::{self, Error, Session};
use crate::backup::{copies, full, ranges, time};
use crate::failure::Failure;
use crate::feeds::Source;
use crate::feeds::copier::{Cancellation, Copier};
use crate::host::{Instant, thread};
use crate::output::note;

/// How many of the newest copies are all kept.
const KEPT_NEWEST: u64 = 4;
const CLOCK_POLL: Duration = Duration::from_millis(20);

/// Whether a copy stays once the one with the number `newest` is finished. The older the copies, the further apart are those that stay.
fn is_kept(number: u64, newest: u64) -> bool {
    newest - number < KEPT_NEWEST << number.trailing_zeros().min(32)
}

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
    /// Of the full backup.
    number: u64,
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
        number: u64,
        full: &Manifest,
        complete_ms: u64,
        began: Option<Instant>,
        period: Duration,
    ) -> Copies {
        let mut copier = Copier::new(period);
        began.into_iter().for_each(|began| copier.schedule.record(began, Duration::ZERO));
        Copies {
            number,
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
        if !self.names.is_empty() && self.copier.is_due(stopped) {
            // The node may answer, and still be cut off from the others.
            if !self.copier.error.is_empty() {
                source.move_to_next_node();
            }
            let (target, source) = (Arc::clone(target), source.duplicate());
            let (number, names) = (self.number, self.names.clone());
            let (start_ms, previous_ms) = (self.start_ms, self.complete_ms);
            self.copier.start(move |cancellation| {
                let is_last = target.request.is_made();
                Attempt { target, source, names, start_ms, previous_ms, is_last, cancellation }
                    .run(number)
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
    fn run(mut self, full_number: u64) -> Result<u64, Failure> {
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
        let series = self.target.series.copies(full_number)?;
        let number = series.numbers()?.last().map_or(1, |last| last + 1);
        let location = series.location(number, true)?;
        let mut writer = Writer::encoded(&location, &copies::format(), &self.target.encoding)?;
        writer.set_created_ms(complete_ms);
        writer.set_feed(FeedStart {
            cluster: self.target.cluster.clone(),
            cursor: String::new(),
            time_ms,
            swaps: 0,
        });
        if let Err(error) = self.store(&mut session, writer, keyspaces) {
            series.delete(number).ok();
            return Err(error.into());
        }
        if let Err(error) = thin_out(&series, number)
            && number == KEPT_NEWEST + 1
        {
            note(format!("warning: old copies are left: {error}"));
        }
        Ok(complete_ms)
    }

    /// The time that the feeds have reached, which `restore --at` refers to.
    fn leaders_time_ms(&mut self) -> Result<u64, Failure> {
        Ok(self.source.lag("*", "$")?.complete_ms)
    }

    fn store(
        &self,
        session: &mut Session,
        mut writer: Writer<'_>,
        keyspaces: Vec<Keyspace>,
    ) -> Result<(), Error> {
        let (layout, mut records) = (Layout::new(&keyspaces), Records::default());
        let is_copied = |name: &str| self.names.iter().any(|other| other == name);
        let (mut buffer, mut database) = (BytesMut::new(), None);
        full::read(session, self.target.rate, |_, page| {
            if self.cancellation.is_requested() {
                return Err(Error::Refused(ErrorReply::err("the copy was cancelled")));
            }
            records.read(page, &mut |record| {
                if let Record::Data(data) = record
                    && layout.owner(data.database, data.key).is_some_and(is_copied)
                {
                    if database.replace(data.database) != Some(data.database) {
                        put_database(data.database, &mut buffer);
                    }
                    buffer.extend_from_slice(data.bytes);
                }
                Ok(())
            })?;
            Ok(writer.write(&buffer.split())?)
        })?;
        let keys = keyspaces.iter().filter(|each| is_copied(&each.name)).map(|each| each.keys).sum();
        Ok(writer.finish(keyspaces, keys).map(drop)?)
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

fn thin_out(series: &Series, newest: u64) -> Result<(), keypact_backup::Error> {
    let is_spare = |number: &u64| (1..newest).contains(number) && !is_kept(*number, newest);
    series.numbers()?.into_iter().filter(is_spare).try_for_each(|number| series.delete(number))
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

    #[test]
    fn the_copies_that_stay_are_few_and_cover_every_age() {
        let kept = |newest| (1..=newest).filter(|number| is_kept(*number, newest)).collect::<Vec<u64>>();
        assert_eq!(kept(10), [4, 6, 7, 8, 9, 10]);
        let after_a_day = kept(8_640);
        assert!(after_a_day.len() < 32, "{after_a_day:?}");
        assert!(
            after_a_day.windows(2).all(|pair| pair[1] - pair[0] <= (8_640 - pair[1]).max(1)),
            "{after_a_day:?}"
        );
    }
}
