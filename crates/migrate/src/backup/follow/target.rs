//! The full backups in the target of a followed backup: resuming the last, taking another, and deleting old ones.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use keypact_backup::internal::{CopyWriter, Encoding, Protection, Series};
use keypact_backup::{Keyspace, Manifest, Reader, Writer};
use keypact_node::backup::FORMAT;
use keypact_node::internal::NodeBug;
use keypact_resp::ErrorReply;

use super::copies::Copies;
use super::recorder::{Recorder, Times};
use super::succession;
use super::tail::{StoredCursor, Tail};
use crate::backup::copies::History;
use crate::backup::layout::has_feed;
use crate::backup::ranges::{cluster_of, start_ms};
use crate::backup::session::{Error, Session};
use crate::backup::{full, time};
use crate::failure::Failure;
use crate::feeds::{Source, StandingOffer};
use crate::finish::FinishRequest;
use crate::host::Instant;
use crate::output::note;

pub(super) const NO_FEED: &str = "no keyspace has a feed, so there is nothing to follow; pass --enable-feed";
const MISSED: &str = "was just created without a feed";

pub(super) struct Target {
    pub(super) series: Series,
    /// The ID of the cluster that is followed; empty if unknown.
    pub(super) cluster: String,
    pub(super) encoding: Encoding,
    pub(super) rate: u64,
    pub(super) copy_every: Duration,
    pub(super) request: FinishRequest,
}

/// A finished full backup to which the feed is being added.
pub(super) struct Followed {
    /// Its number in the series.
    pub(super) number: u64,
    pub(super) manifest: Manifest,
    pub(super) tail: Tail,
    pub(super) copies: Copies,
    /// When this process began to take or resume it.
    pub(super) began: Instant,
    is_resumed: bool,
}

impl Followed {
    /// How old the full backup is at least. That of a resumed one follows from the time that its feed has reached.
    pub(super) fn age(&self) -> Duration {
        let reached_ms =
            self.tail.status().filter(|_| self.is_resumed).map_or(0, |status| status.complete_ms);
        Duration::from_millis(reached_ms.saturating_sub(start_ms(&self.manifest))).max(self.began.elapsed())
    }

    /// Whether the full backup itself has every write that was acknowledged before `moment`.
    pub(super) fn was_taken_after(&self, moment: Instant) -> bool {
        !self.is_resumed && moment < self.began
    }
}

/// Decides a race: a full backup gets its manifest only if its thread makes the claim before the command makes it to exit.
#[derive(Clone, Default)]
pub(super) struct Claim(Arc<AtomicBool>);

impl Claim {
    /// Returns whether this is the first call.
    pub(super) fn make(&self) -> bool {
        !self.0.swap(true, Ordering::Relaxed)
    }
}

/// Whether a full backup has failed only because a keyspace must first be offered a feed.
pub(super) fn is_missed_keyspace(error: &Error) -> bool {
    matches!(error, Error::Refused(reply) if reply.message.ends_with(MISSED))
}

pub(super) fn is_other(one: &str, other: &str) -> bool {
    !one.is_empty() && !other.is_empty() && one != other
}

impl Target {
    /// The same files, for the successor of their cluster.
    pub(super) fn for_cluster(&self, cluster: &str) -> Result<Target, Failure> {
        Ok(Target {
            series: Series::new(self.series.location(0, false)?),
            cluster: cluster.to_owned(),
            encoding: self.encoding.clone(),
            rate: self.rate,
            copy_every: self.copy_every,
            request: self.request.clone(),
        })
    }

    /// The newest finished full backup, with its number. If that is of another cluster, `source` must be its successor, which starts
    /// without one. `reader` is the backup's named reader.
    pub(super) fn latest(&self, source: &mut Source, reader: &str) -> Result<Option<(u64, Reader)>, Failure> {
        for number in self.series.numbers()?.into_iter().rev() {
            let Some(backup) = self.series.open(number)? else { continue };
            let earlier = cluster_of(backup.manifest());
            if !is_other(earlier, &self.cluster) {
                return Ok(Some((number, backup)));
            }
            let info = source.patiently(|source| source.call(&[b"BACKUP", b"INFO"]))?;
            if succession::is_proven(&info, earlier, reader) {
                succession::announce(earlier, &self.cluster);
                return Ok(None);
            }
            return Err(Failure::cannot(format!(
                "{} is a backup of cluster {}, and this is cluster {}; choose another target. \
                 This cluster has not inherited the reader {reader} from that one, so it cannot continue the backup",
                backup.name(),
                earlier.escape_debug(),
                self.cluster
            )));
        }
        Ok(None)
    }

    /// `None`, after saying why, if a new full backup is needed.
    pub(super) fn resume(
        &self,
        number: u64,
        backup: Reader,
        protection: &Protection,
        source: Source,
    ) -> Result<Option<Followed>, Failure> {
        let (manifest, name) = (backup.manifest().clone(), backup.name().to_owned());
        let encoding = Encoding::continuing(&manifest, protection)?;
        let reason = match (manifest.feed(), encoding, backup.position()) {
            (Some(feed), Some(encoding), Ok(Some(position))) => {
                note(format!("resuming {name} from {}", time::show(position.complete_ms.max(feed.time_ms))));
                let has_copies = !manifest.keyspaces.iter().all(has_feed);
                let writer =
                    has_copies.then(|| CopyWriter::continuing(&backup, encoding.clone())).transpose()?;
                let appender = backup.into_appender(encoding, position);
                let tail =
                    Tail::start(source, appender, manifest.keyspaces.clone(), feed, StoredCursor::default());
                let copies = Copies::new(
                    writer.map(Recorder::resuming),
                    &manifest,
                    feed.time_ms.min(manifest.created_ms),
                    None,
                    self.copy_every,
                );
                return Ok(Some(Followed {
                    number,
                    manifest,
                    tail,
                    copies,
                    began: Instant::now(),
                    is_resumed: true,
                }));
            }
            (_, _, Err(error @ keypact_backup::Error::Damaged { .. })) => error.to_string(),
            (_, _, Err(error)) => return Err(error.into()),
            (_, None, _) => format!("{name} is not encrypted to the same keys"),
            _ => format!("{name} was taken without a feed"),
        };
        note(format!("{reason}; taking a new full backup"));
        Ok(None)
    }

    /// The feed is added from the start, since it may not retain the changes of a whole full backup.
    /// It fails before copying if `offer` has missed a keyspace without a feed.
    pub(super) fn take_full(
        &self,
        number: u64,
        source: Source,
        offer: Option<StandingOffer>,
        claim: &Claim,
        stored: StoredCursor,
    ) -> Result<Followed, Error> {
        let taken = self.try_full(number, source, offer, claim, stored);
        // After any other failure of the files, they may be complete or another writer's.
        if taken.as_ref().is_err_and(|error| !matches!(error, Error::Files(_))) {
            self.series.delete(number).ok();
        }
        taken
    }

    fn try_full(
        &self,
        number: u64,
        source: Source,
        offer: Option<StandingOffer>,
        claim: &Claim,
        stored: StoredCursor,
    ) -> Result<Followed, Error> {
        let (began, location) = (Instant::now(), self.series.location(number, true)?);
        let mut writer = Writer::encoded(&location, FORMAT, &self.encoding)?;
        let mut session = Session::open_any(source.server())?;
        let (keyspaces, start) = full::begin(&mut session, &mut writer)?;
        let Some((start, appender)) = start.zip(writer.appender()?) else {
            let starting = ErrorReply::new("TRYAGAIN", "a feed has not started yet");
            return Err(Error::Refused(if keyspaces.iter().any(has_feed) {
                starting
            } else {
                ErrorReply::err(NO_FEED)
            }));
        };
        if is_other(&start.cluster, &self.cluster) {
            let reason = "another cluster now answers at this address; if it was recovered or restored, run this command again";
            return Err(Error::Refused(ErrorReply::err(reason)));
        }
        let is_missed = |name| offer.as_ref().is_some_and(|offer| offer.has_missed(name));
        if let Some(new) = keyspaces.iter().find(|each| !has_feed(each) && is_missed(&each.name)) {
            let reason = format!("keyspace {} {MISSED}", new.name);
            return Err(Error::Refused(ErrorReply::new("TRYAGAIN", reason)));
        }
        // A gossip partition's snapshot can be as old as the request for it.
        let complete_ms = start.time_ms.saturating_sub(began.elapsed().as_millis() as u64);
        let tail = Tail::start(source, appender, keyspaces.clone(), &start, stored);
        let times = Times { time_ms: start.time_ms, complete_ms, interval: self.copy_every };
        let copied = self.copy(&mut session, &mut writer, &keyspaces, times);
        let finished = copied.and_then(|(keys, recorder)| match claim.make() {
            true => Ok((writer.finish(keyspaces, keys)?, recorder)),
            false => Err(Error::Refused(ErrorReply::err("the command is ending"))),
        });
        match finished {
            Ok((manifest, recorder)) => {
                // That time precedes the first moment that can be restored, so this cannot serve as the last copy.
                let copied = (!self.request.is_made()).then_some(began);
                let copies = Copies::new(recorder, &manifest, complete_ms, copied, self.copy_every);
                Ok(Followed { number, manifest, tail, copies, began, is_resumed: false })
            }
            Err(error) => {
                tail.abandon();
                Err(error)
            }
        }
    }

    /// Writes the snapshots. Returns the number of keys, and what records the later copies if a keyspace has no feed.
    fn copy(
        &self,
        session: &mut Session,
        writer: &mut Writer<'_>,
        keyspaces: &[Keyspace],
        times: Times,
    ) -> Result<(u64, Option<Recorder>), Error> {
        if keyspaces.iter().all(has_feed) {
            return Ok((full::copy(session, writer, keyspaces, self.rate)?, None));
        }
        let mut keys = 0;
        let recorder = Recorder::with_full(writer.copy_writer()?, keyspaces, times, |take_page| {
            keys = full::copy_observed(session, writer, keyspaces, self.rate, take_page)?;
            Ok(())
        })?;
        Ok((keys, Some(recorder)))
    }

    /// Such a backup may be the only place that has the writes which the incident has lost, so only the operator deletes it.
    fn is_of_earlier_cluster(&self, backup: &Reader) -> bool {
        is_other(cluster_of(backup.manifest()), &self.cluster)
            && !NodeBug::BackupPrunesEarlierCluster.is_planted()
    }

    /// Deletes unfinished full backups, and those that no moment from the cluster's time `oldest_ms` on needs. None may be in progress.
    pub(super) fn prune(&self, oldest_ms: u64) -> Result<(), keypact_backup::Error> {
        let mut has_newer = false;
        // The full backup that restores the oldest moment, once it is found.
        let mut oldest_kept: Option<Manifest> = None;
        let mut may_lend = true;
        for number in self.series.numbers()?.into_iter().rev().filter(|number| *number > 0) {
            match (self.series.open(number), &oldest_kept) {
                (Ok(Some(backup)), _) if self.is_of_earlier_cluster(&backup) => has_newer = true,
                (Ok(Some(backup)), Some(next)) if start_ms(backup.manifest()) <= oldest_ms => {
                    if std::mem::take(&mut may_lend) && lends_copies(&backup, next, oldest_ms)? {
                        continue;
                    }
                    note(format!("deleting {}, which is older than --keep", backup.name()));
                    self.series.delete(number)?;
                }
                // After a clock was set back, an earlier full backup can have later moments.
                (Ok(Some(backup)), _) => {
                    has_newer = true;
                    oldest_kept =
                        (start_ms(backup.manifest()) <= oldest_ms).then(|| backup.manifest().clone());
                }
                // An older one may only have lost its manifest.
                (Ok(None), None) if has_newer => {}
                (Ok(None), _) => self.series.delete(number)?,
                (Err(keypact_backup::Error::Damaged { .. }), _) => has_newer = true,
                (Err(error), _) => return Err(error),
            }
        }
        Ok(())
    }
}

/// Whether a moment of `next` from `oldest_ms` on may need a periodic copy of the full backup before it.
fn lends_copies(backup: &Reader, next: &Manifest, oldest_ms: u64) -> Result<bool, keypact_backup::Error> {
    Ok(History::read(backup)?.lends_until_ms(next).is_some_and(|until_ms| oldest_ms <= until_ms))
}
