//! One copy of the keyspaces without a feed: it overwrites their keys, and then deletes those that the source no longer has.
//!
//! The target may keep such keys outside transactions, so these writes do not go with the state. The copy watches that instead, and
//! ends once the target is promoted or taken over. Deadlines stay as they are, since no change will delete the keys.

use std::io::{self, BufReader};
use std::time::Duration;

use keypact_data::rdb::decode::Record;
use keypact_node::internal::sorted::SortedSet;

use super::keyspaces::Keyspaces;
use super::snapshot::Snapshot;
use super::state::{ExportState, STATE_KEY, Stage};
use crate::clock::time_in;
use crate::copy::Transfer;
use crate::feeds::copier::Cancellation;
use crate::host::Instant;
use crate::link::{Link, Pipeline, is_permanent, permanent};
use crate::output::note;
use crate::seen::Seen;
use crate::server::Server;
use crate::target::is_fatal;
use crate::topology::{Topology, scan_matching};
use crate::unsupported::Unsupported;
use crate::writer::Writer;
use crate::{rdb, scan};

const STATE_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// A copy that has every key which the target can hold.
pub(super) struct Copied {
    /// The source's Unix time at its beginning.
    pub(super) began_ms: Option<u64>,
    pub(super) skipped: SortedSet<Unsupported>,
}

pub(super) struct PeriodicCopy {
    source: Server,
    target: Server,
    keyspaces: Keyspaces,
    /// See [`ExportState::owner`].
    owner: (u64, u64),
    cancellation: Cancellation,
    /// For reading the state.
    link: Link,
    checked_at: Option<Instant>,
    seen: Seen,
}

impl PeriodicCopy {
    pub(super) fn new(
        source: Server,
        target: Server,
        keyspaces: Keyspaces,
        owner: (u64, u64),
        cancellation: Cancellation,
    ) -> PeriodicCopy {
        let link = Link::new(&target, None);
        PeriodicCopy {
            source,
            target,
            keyspaces,
            owner,
            cancellation,
            link,
            checked_at: None,
            seen: Seen::default(),
        }
    }

    /// An error is permanent if a repetition would meet it again. The last copy has the writes of all gossip replicas.
    pub(super) fn run(mut self, is_last: bool) -> io::Result<Copied> {
        // This time is only shown, and the source's user need not be allowed to run `TIME`.
        let info = Link::new(&self.source, None).info("server").unwrap_or_default();
        let began_ms = time_in(&info).map(i64::unsigned_abs);
        let (snapshot, refusal) =
            match is_last.then(|| Snapshot::begin(&self.source, &self.keyspaces)).transpose() {
                Ok(snapshot) => (snapshot.flatten(), None),
                // One replica's keys are better than none, although the copy then does not count.
                Err(error) => (None, Some(("source", error))),
            };
        let copied = Transfer::open(self.target.clone(), true)
            .map_err(|error| ("target", error))
            .and_then(|transfer| transfer.run(|writer| self.overwrite(snapshot, is_last, writer)))
            .and_then(|report| self.delete_unseen().map(|()| report).map_err(|error| ("target", error)))
            .and_then(|report| refusal.map_or(Ok(report), Err));
        match copied {
            Ok(report) if report.failed == report.skipped.values().sum::<u64>() => {
                Ok(Copied { began_ms, skipped: report.skipped.into_keys().collect() })
            }
            Ok(report) => Err(permanent(format!("{} not copied; see above", report.failed))),
            Err((side, error)) => {
                let reason = format!("{side}: {error}");
                let persists =
                    is_permanent(&error) || is_fatal(&error.to_string()) || reason.contains("NOPERM");
                Err(if persists { permanent(reason) } else { io::Error::other(reason) })
            }
        }
    }

    fn home(&self) -> u64 {
        self.target.database.unwrap_or(0)
    }

    fn is_wanted(&self, database: u64, key: &[u8]) -> bool {
        self.keyspaces.lacks_feed(database, key) && (database, key) != (self.home(), STATE_KEY.as_bytes())
    }

    /// Fails unless this process still follows into the target.
    fn check_state(&mut self) -> io::Result<()> {
        if self.cancellation.is_requested() {
            return Err(io::Error::other("the copy was cancelled"));
        }
        if self.checked_at.is_none_or(|time| time.elapsed() >= STATE_CHECK_INTERVAL) {
            self.link.select(self.home())?;
            let state = ExportState::parse(&self.link.require(&[b"GET", STATE_KEY.as_bytes()])?)?;
            if !state.is_some_and(|state| state.owner == self.owner && state.stage == Stage::Following) {
                return Err(io::Error::other("the target's state has changed"));
            }
            self.checked_at = Some(Instant::now());
        }
        Ok(())
    }

    fn overwrite(
        &mut self,
        snapshot: Option<Snapshot>,
        is_last: bool,
        writer: &mut Writer,
    ) -> io::Result<()> {
        writer.overwrite_in_place();
        let Some(snapshot) = snapshot else { return self.scan(is_last, writer) };
        let read = rdb::read_records(&mut BufReader::new(snapshot), |file, record| match record {
            Record::Key(key) if self.is_wanted(key.database, &key.name) => {
                self.check_state()?;
                self.seen.insert(key.database, &key.name);
                rdb::copy_key(file, &key, key.database, writer)
            }
            Record::Key(key) => self.check_state().and_then(|()| file.skip_value(&key)),
            _ => Ok(()),
        });
        read.map(drop)
    }

    fn scan(&mut self, is_last: bool, writer: &mut Writer) -> io::Result<()> {
        for link in Topology::discover(&self.source)?.links(&self.source) {
            let mut peer = link.dial()?;
            if let Err(warning) = peer.rule_out_stale_reads()?
                && is_last
            {
                note(warning);
            }
            for (database, pattern) in self.keyspaces.patterns_without_feed() {
                writer.enter(database)?;
                scan::copy_database(&mut peer, (database, pattern.as_bytes()), writer, |keys| {
                    keys.retain(|key| self.is_wanted(database, key) && self.seen.insert(database, key));
                    self.check_state()
                })?;
            }
        }
        Ok(())
    }

    fn delete_unseen(&mut self) -> io::Result<()> {
        let target = self.target.clone();
        for (database, pattern) in self.keyspaces.patterns_without_feed() {
            scan_matching(&target, Some(database), pattern.as_bytes(), |link, _, keys| {
                let mut deletions = Pipeline::default();
                let is_stale =
                    |key: &&Vec<u8>| self.is_wanted(database, key) && !self.seen.contains(database, key);
                keys.iter().filter(is_stale).for_each(|key| deletions.push(&[b"UNLINK", key]));
                self.check_state()?;
                link.require_all(database, &deletions).map(drop)
            })?;
        }
        Ok(())
    }
}
