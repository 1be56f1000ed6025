//! Copies all keys, and the keyspaces without a feed again and again.
//!
//! A target that holds an earlier copy is never emptied, since the source may fail at any moment. Its keys are overwritten in place,
//! and those that the source no longer has are deleted afterwards. Only then is a cursor stored.

use std::time::Duration;

use keypact_client::feed::{Change, ScanPage};
use keypact_node::internal::NodeBug;

use super::Run;
use crate::export::keyspaces::Keyspaces;
use crate::export::periodic::{Copied, PeriodicCopy};
use crate::export::skipped::Skipped;
use crate::export::state::Stage;
use crate::export::{NO_FEED, Stop};
use crate::feeds::copier::Cancellation;
use crate::feeds::{Keyspace, Source};
use crate::finish::FinishRequest;
use crate::host::Instant;
use crate::host::channel::RecvTimeoutError;
use crate::import::deadlines::Postponed;
use crate::import::layout::Layout;
use crate::link::{is_permanent, permanent};
use crate::output::note;
use crate::seen::Seen;

const SCAN_COUNT: &[u8] = b"5000";
/// While old keys are deleted, the feed is read this often, so that its cursor does not age.
const READ_INTERVAL: Duration = Duration::from_millis(50);

/// Splits a page before the changes of its last key, which the next page may continue.
fn split_at_last_key(changes: &[Change]) -> (&[Change], &[Change]) {
    let is_other = |change: &Change| {
        changes.last().is_some_and(|last| (&last.keyspace, &last.key) != (&change.keyspace, &change.key))
    };
    changes.split_at(changes.iter().rposition(is_other).map_or(0, |index| index + 1))
}

impl Run<'_> {
    /// Makes the target's keys equal to those of the source, and stores the cursor that continues them.
    pub(super) fn copy(&mut self) -> Result<(), Stop> {
        let keyspaces = self.prepare_copy()?;
        self.monitor.begin_copy();
        self.prepare_target(keyspaces)?;
        // First, so that the feed's cursor does not age meanwhile.
        self.copy_keyspaces_without_feed()?;
        let mut cursor = self.scan()?;
        if self.standby.seen.is_some() && !NodeBug::StandbyKeepsOldKeys.is_planted() {
            cursor = self.delete_unseen(cursor)?;
        }
        (self.standby.state.cursor, self.standby.seen, self.needs_copy) = (Some(cursor), None, false);
        self.standby.commit()
    }

    /// Returns the keyspaces once both sides are ready for them. It changes nothing at the target.
    fn prepare_copy(&mut self) -> Result<Keyspaces, Stop> {
        let only = self.standby.server.database;
        let is_wanted = |row: &Keyspace| only.is_none_or(|only| only == row.database);
        let mut offer = self.offer.clone();
        let keyspaces = loop {
            self.ask(|source| offer.make(source, is_wanted))?;
            let listed = self.ask(Source::keyspaces)?;
            if !listed.iter().any(|row| is_wanted(row) && !row.has_feed() && offer.has_missed(&row.name)) {
                break Keyspaces::new(listed, only);
            }
        };
        self.offer = offer;
        if keyspaces.names(true).is_empty() {
            return Err(permanent(NO_FEED).into());
        }
        self.standby.layout = self.standby.ask(|target| Layout::read(target, only.unwrap_or(0)))?;
        for (name, entry) in keyspaces.iter().filter(|(_, entry)| entry.has_feed) {
            self.standby.require_transactions(entry.database, &keyspaces.prefix(name, entry.database))?;
        }
        // An outdated target is worth more than an inconsistent one, so it is kept until the source can be read.
        let selection = keyspaces.selection(only);
        self.ask(|source| source.call(&[b"FEED", b"READ", selection.as_bytes(), b"$", b"ALLKEYS"]))?;
        for (database, _) in keyspaces.patterns_without_feed() {
            self.ask(|source| {
                source.call(&[b"SELECT", database.to_string().as_bytes()])?;
                source.call(&[b"DBSIZE"])
            })?;
        }
        Ok(keyspaces)
    }

    /// Removes the stored cursor, and any keys that did not come from this source.
    fn prepare_target(&mut self, keyspaces: Keyspaces) -> Result<(), Stop> {
        let standby = &mut self.standby;
        (standby.state.stage, standby.state.cursor, standby.batch.is_divisible) =
            (Stage::Following, None, true);
        standby.commit()?;
        if standby.state.keyspaces.is_empty() {
            for database in standby.ask(|target| target.databases(standby.server.database))? {
                standby.clear(database)?;
                standby.commit()?;
            }
            standby.state.postponed = Postponed::default();
        } else {
            standby.seen = Some(Seen::default());
        }
        let state = &mut standby.state;
        (state.keyspaces, state.last_change_ms, state.copied_ms) = (keyspaces, None, None);
        state.missing_operations.clear();
        state.skipped = Skipped::default();
        standby.commit()
    }

    /// Returns the feed's cursor. It commits only between keys, so a collection is whole unless it exceeds one transaction.
    fn scan(&mut self) -> Result<String, Stop> {
        let (selection, mut scan_cursor) = (self.selection(), "0".to_owned());
        let monitor = self.monitor;
        self.ask(|source| monitor.retain_changes(source, &selection))?;
        loop {
            let (selection, cursor) = (selection.as_bytes(), scan_cursor.as_bytes());
            let scan: [&[u8]; 7] = [b"FEED", b"SCAN", selection, cursor, b"ALLKEYS", b"COUNT", SCAN_COUNT];
            let page: ScanPage = self.ask(|source| source.fetch(&scan))?;
            let (whole, last) = split_at_last_key(&page.changes);
            self.add(whole)?;
            if !whole.is_empty() && self.standby.has_large_batch() {
                self.standby.commit()?;
            }
            self.add(last)?;
            self.monitor.record_copied(page.changes.len());
            match page.feed_cursor {
                Some(cursor) => return Ok(cursor),
                None => scan_cursor = page.scan_cursor,
            }
        }
    }

    /// Deletes the keys that are left from the earlier copy, and follows the feed meanwhile. Returns the later cursor.
    fn delete_unseen(&mut self, mut cursor: String) -> Result<String, Stop> {
        self.standby.commit()?;
        let (pages, selection) = (self.standby.list_keys(), self.selection());
        let mut read_at = Instant::now();
        loop {
            match pages.recv_timeout(READ_INTERVAL) {
                Ok(page) => match page? {
                    Some((database, keys)) => self.standby.delete_unseen(database, keys)?,
                    None => return Ok(cursor),
                },
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => {
                    return Err(permanent("the thread that lists the target's keys has panicked").into());
                }
            }
            if self.standby.has_large_batch() {
                self.standby.commit()?;
            }
            if read_at.elapsed() >= READ_INTERVAL {
                cursor = self.apply_batch(&selection, &cursor, false)?.cursor;
                read_at = Instant::now();
            }
        }
    }

    /// Returns a function that copies the keyspaces without a feed. It makes the last copy if the `request` to finish has been made by then.
    fn periodic_copy(
        &self,
        request: FinishRequest,
    ) -> impl FnOnce(Cancellation) -> std::io::Result<Copied> + Send + use<> {
        let (source, target) = (self.source.server().clone(), self.standby.server.clone());
        let (keyspaces, owner) = (self.standby.state.keyspaces.clone(), self.standby.state.owner);
        move |cancellation| {
            PeriodicCopy::new(source, target, keyspaces, owner, cancellation).run(request.is_made())
        }
    }

    fn record_copy(&mut self, copied: Copied) {
        self.standby.state.copied_ms = copied.began_ms;
        self.standby.state.skipped.without_feed = copied.skipped;
        self.report_skipped();
    }

    fn copy_keyspaces_without_feed(&mut self) -> Result<(), Stop> {
        let (names, began) = (self.standby.state.keyspaces.names(false).join(", "), Instant::now());
        if names.is_empty() {
            return Ok(());
        }
        note(format!("copying the keyspaces without a feed: {names}"));
        match self.periodic_copy(FinishRequest::default())(Cancellation::default()) {
            Ok(copied) => self.record_copy(copied),
            Err(error) if is_permanent(&error) => return Err(error.into()),
            Err(error) => return Err(Stop::NeedsCopy(error.to_string())),
        }
        // It was not made as a last copy, so it must not count as one.
        if !self.request.is_made() {
            self.copier.schedule.record(began, began.elapsed());
        }
        Ok(())
    }

    /// Takes the result of a periodic copy, and starts the next if it is due. Returns whether finishing needs no further one.
    pub(super) fn advance_periodic_copies(&mut self) -> Result<bool, Stop> {
        let (names, requested) = (self.standby.state.keyspaces.names(false).join(", "), self.request.time());
        if names.is_empty() {
            return Ok(true);
        }
        if let Some(copied) = self.copier.poll() {
            self.record_copy(copied);
            self.standby.commit()?;
            self.monitor.record_keyspaces(&self.standby.state.keyspaces, self.copier.schedule.covered());
        }
        if requested.is_some_and(|time| self.copier.schedule.has_given_up(time)) {
            return Err(Stop::Incomplete(format!("the last copy of {names} failed ({})", self.copier.error)));
        }
        if self.copier.is_due(requested) {
            let copy = self.periodic_copy(self.request.clone());
            self.copier.start(move |cancellation| copy(cancellation).map_err(|error| error.to_string()));
        }
        Ok(requested.is_some_and(|time| self.copier.schedule.covers(time)))
    }
}
