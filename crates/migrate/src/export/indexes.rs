//! Keeps a standby's indexes equal to those of its source.
//!
//! Listing them needs the catalog's quorum, which following the feeds does not. So they are listed only after `FEED INFO` has shown a
//! change, and a failure is retried later.

use std::time::Duration;

use super::Stop;
use super::standby::Standby;
use crate::feeds::{Error, IndexRevision, Source};
use crate::host::Instant;
use crate::indexes::{Definitions, Mirror, exist};

/// The pause after a failure, and between listings at a source that shows no revision.
const PAUSE: Duration = Duration::from_secs(10);

pub(super) struct Indexes {
    mirror: Mirror,
    /// What the source had shown before the last listing.
    listed: IndexRevision,
    /// The time of the next listing that no new revision causes.
    due_at: Option<Instant>,
}

impl Indexes {
    pub(super) fn new(database: Option<u64>) -> Indexes {
        Indexes { mirror: Mirror::new(database), listed: IndexRevision::default(), due_at: None }
    }

    pub(super) fn mark_stale(&mut self) {
        self.due_at = Some(Instant::now());
    }

    /// Finds out whether a source has indexes, even if its release shows no revision.
    pub(super) fn probe(&mut self, source: &mut Source) -> Result<(), Error> {
        match source.call(&[b"INFO", b"search"]) {
            Ok(info) if exist(info.as_bytes().unwrap_or_default()) => self.mark_stale(),
            Ok(_) | Err(Error::Refused(_)) => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Lists the source's definitions if they may have changed. Only the last listing can fail.
    pub(super) fn read(&mut self, source: &mut Source, is_last: bool) -> Result<Option<Definitions>, Error> {
        let revision = source.index_revision();
        let is_due = self.due_at.is_some_and(|at| is_last || at <= Instant::now());
        let is_unsure = is_last && (revision.number.is_some() || revision.is_hidden);
        if revision == self.listed && !is_due && !is_unsure {
            return Ok(None);
        }
        self.listed = revision;
        let wanted = source.with_link(|link| self.mirror.read(link, None));
        let has_indexes = matches!(&wanted, Ok(Some(wanted)) if !wanted.is_empty());
        let must_poll = wanted.is_err() || (revision.number.is_none() && (has_indexes || revision.is_hidden));
        self.due_at = must_poll.then(|| Instant::now() + PAUSE);
        if is_last { wanted } else { Ok(wanted.unwrap_or(None)) }
    }

    /// The standby's batch must be empty.
    pub(super) fn write(&mut self, wanted: &Definitions, standby: &mut Standby) -> Result<(), Stop> {
        let mut copied = standby.state.indexes.clone();
        let plan = standby.ask(|target| self.mirror.plan(wanted, target, &mut copied))?;
        if plan.is_empty() && copied == standby.state.indexes {
            return Ok(());
        }
        standby.state.indexes.clone_from(&copied);
        standby.commit()?;
        standby.ask(|target| self.mirror.apply(&plan, target, &mut copied))?;
        standby.state.indexes = copied;
        standby.commit()
    }
}
