//! Hands the target over to an application, and takes it back if the application has not written to it.

use std::io;
use std::time::Duration;

use super::Stop;
use super::apply::warn_of;
use super::standby::{Standby, needs_replace};
use super::state::{ExportState, Stage};
use crate::compare::digest::{Digester, KEYS_PER_PIPELINE, hash};
use crate::host::Instant;
use crate::import::deadlines::Shift;
use crate::link::{Link, permanent};
use crate::output::{counted, note};
use crate::server::Server;
use crate::topology::scan_all;

const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// Reports how far a long pass over the target's keys has come.
struct Pass {
    name: &'static str,
    keys: u64,
    noted_at: Instant,
}

impl Pass {
    fn new(name: &'static str) -> Pass {
        Pass { name, keys: 0, noted_at: Instant::now() }
    }

    fn count(&mut self, keys: usize) {
        self.keys += keys as u64;
        if self.noted_at.elapsed() >= PROGRESS_INTERVAL {
            note(format!("{}: {} read", self.name, counted(self.keys, "key")));
            self.noted_at = Instant::now();
        }
    }
}

/// The age of a Unix time on the target's clock, if both are known.
pub(super) fn seconds_since(time_ms: Option<u64>, target: &Server) -> Option<f64> {
    let time_ms = time_ms?.cast_signed();
    let now_ms = Link::new(target, None).now_ms().ok()??;
    Some((now_ms - time_ms).max(0) as f64 / 1e3)
}

impl Standby {
    /// Stores a checksum and restores the deadlines. It can be repeated.
    pub(super) fn finish(&mut self) -> Result<(), Stop> {
        if self.state.stage == Stage::Following {
            let warn = |error: &io::Error| note(format!("warning: resuming will need --replace: {error}"));
            self.state.stage = Stage::Finished(self.checksum().inspect_err(warn).ok());
            self.commit()?;
        }
        self.hand_over()
    }

    /// Restores the deadlines, and names what the target lacks.
    fn hand_over(&mut self) -> Result<(), Stop> {
        self.shift_deadlines(Shift::Restore).map_err(|stop| match stop {
            Stop::Failed(error) => Stop::Failed(io::Error::other(format!(
                "{error}. Some keys do not expire at the target until a run with --promote succeeds"
            ))),
            stop => stop,
        })?;
        warn_of(&self.state);
        let age = seconds_since(self.state.copied_ms, &self.server)
            .map(|age| format!(", which began {age:.1} s ago"));
        for name in self.state.keyspaces.names(false) {
            note(format!(
                "warning: keyspace {name} has no feed, so the target lacks its changes since the copy{}",
                age.as_deref().unwrap_or_default()
            ));
        }
        Ok(())
    }

    /// Undoes [`Standby::finish`], if that was the last thing to change the target.
    pub(super) fn resume(&mut self) -> Result<(), Stop> {
        let Stage::Finished(expected) = self.state.stage else { return Ok(()) };
        note("checking that the target has not been written since the export finished");
        // A checksum cannot tell expiry from an application that writes only keys that expire, such as sessions.
        if expected.is_none() || expected != Some(self.checksum()?) {
            let reason = match expected {
                Some(_) => "keys have expired, or the target was written after the export had finished",
                None => "the target may have been written after the export had finished",
            };
            return Err(if self.replace {
                Stop::NeedsCopy(reason.to_owned())
            } else {
                needs_replace(reason).into()
            });
        }
        if self.state.postponed.is_any() {
            self.shift_deadlines(Shift::Postpone)?;
            if expected != Some(self.checksum()?) {
                return Err(Stop::NeedsCopy(
                    "keys have expired at the target, which the source may have kept".to_owned(),
                ));
            }
        }
        self.state.stage = Stage::Following;
        self.commit()
    }

    /// Stops any export that still runs, and restores the deadlines. It can be repeated.
    pub(super) fn promote(mut self) -> io::Result<ExportState> {
        self.rewrite_state(|_, stored| match stored {
            Some(state) => Ok(ExportState { stage: Stage::Promoted, ..state }),
            None => Err(permanent(
                "no export has followed into the target; give the same URL as with --follow, with its database",
            )),
        })?;
        self.register()?;
        match self.hand_over() {
            Ok(()) => Ok(self.state),
            Err(Stop::Failed(error)) => Err(error),
            Err(_) => Err(permanent("the target's state changed meanwhile; run this again")),
        }
    }

    fn shift_deadlines(&mut self, shift: Shift) -> Result<(), Stop> {
        if !self.state.postponed.is_any() {
            return Ok(());
        }
        let mut pass = Pass::new("expiry times");
        self.for_each_page(self.server.database, "", |standby, link, database, mut keys| {
            pass.count(keys.len());
            // No change will delete the keys of a keyspace without a feed. Those of an earlier copy may be postponed, though.
            keys.retain(|key| {
                matches!(shift, Shift::Restore) || !standby.state.keyspaces.lacks_feed(database, key)
            });
            // Fails if another process has taken over, and may be shifting the other way.
            standby.commit()?;
            Ok(standby.state.postponed.shift(shift, link, database, &keys)?)
        })
    }

    /// The sum of the hashes of all keys with their values and deadlines. It is the same whether those are postponed or not.
    fn checksum(&self) -> io::Result<u64> {
        let digester = Digester { is_following: true, has_absolute_deadlines: true };
        self.ask(|_| {
            let (mut checksum, mut pass) = (0_u64, Pass::new("checksum"));
            scan_all(&self.server, self.server.database, |link, database, keys| {
                pass.count(keys.len());
                let keys = keys.iter().map(Vec::as_slice).filter(|key| !self.is_state_key(database, key));
                for keys in keys.collect::<Vec<_>>().chunks(KEYS_PER_PIPELINE) {
                    for (key, summary) in keys.iter().zip(digester.summarize(link, database, keys)?) {
                        checksum = checksum.wrapping_add(hash((database, key, summary)));
                    }
                }
                Ok(())
            })?;
            Ok(checksum)
        })
    }
}
