//! A replica's part in its keyspace's change feed: the leader logs the option `FEED`, and reports when the feed grows. Every
//! replica passes on the segments that leave the feed's memory, since a named reader may need them.
//!
//! Invariant: a leader that knows of the option logs it before any further write, so no write that follows `KEYSPACE ALTER` is missed.

use std::collections::VecDeque;

use keypact_data::Partition;
use keypact_data::internal::feed::{self, Log, Segment, Setting};
use keypact_protocol::GroupId;

use super::Replica;
use crate::catalog::{GroupDescriptor, KeyspaceId};
use crate::env::{Env, TrimmedSegments};
use crate::notices::{Module, Notice};

#[derive(Default)]
pub(super) struct ChangeFeed {
    wanted: Setting,
    /// The term and the version of the last setting that was proposed.
    proposed: Option<(u64, u64)>,
    /// The end of the log that a reader has seen, if one waits for more.
    watched_end: Option<u64>,
    keyspace: Option<KeyspaceId>,
    /// No failover can lose an entry that it has applied.
    is_history_final: bool,
}

impl ChangeFeed {
    pub(super) fn follow(&mut self, descriptor: &GroupDescriptor) {
        self.wanted = Setting { version: descriptor.version, limit_bytes: descriptor.policy.feed_bytes() };
        (self.keyspace, self.is_history_final) =
            (Some(descriptor.keyspace), descriptor.policy.is_synchronous());
    }

    fn pass_on(&self, log: GroupId, segments: VecDeque<Segment>, env: &mut Env<'_>) {
        if let Some(keyspace) = self.keyspace.filter(|_| !segments.is_empty()) {
            env.shared.trimmed_segments.push(TrimmedSegments { keyspace, log, segments });
            env.notify(Module::Feed, Notice::FeedTrimmed);
        }
    }
}

impl Replica {
    /// Whether the partition has yet to apply the setting that the catalog has.
    #[inline]
    pub(crate) fn lacks_feed_setting(&self) -> bool {
        let (wanted, Some(partition)) = (self.change_feed.wanted, self.partition()) else { return false };
        let applied = partition.feed_setting();
        (wanted.limit_bytes > 0 || applied.limit_bytes > 0) && applied.version < wanted.version
    }

    /// Whether this leader must propose the setting before any write.
    #[inline]
    pub(super) fn owes_feed_setting(&self) -> bool {
        self.lacks_feed_setting()
            && self.leads()
            && self.change_feed.proposed != Some((self.view.term, self.change_feed.wanted.version))
    }

    /// Proposes the setting if it is owed. Returns whether it did.
    #[inline]
    pub(super) fn log_feed_setting(&mut self, env: &mut Env<'_>) -> bool {
        let (term, wanted) = (self.view.term, self.change_feed.wanted);
        let is_logged = self.owes_feed_setting()
            && self.propose_maintenance(Some(&feed::configure(wanted)), env).is_some();
        if is_logged {
            self.change_feed.proposed = Some((term, wanted.version));
        }
        is_logged
    }

    /// Asks for one [`Notice::Applied`] when the feed no longer ends where it does now.
    pub(crate) fn watch_feed(&mut self) {
        let end = self.partition().and_then(|partition| partition.feed_log()).map(Log::end_position);
        self.change_feed.watched_end = self.change_feed.watched_end.or(end);
    }

    #[inline]
    pub(super) fn report_feed_growth(&mut self, env: &mut Env<'_>) {
        if let Some((seen, partition)) = self.change_feed.watched_end.zip(self.partition())
            && partition.feed_log().map(Log::end_position) != Some(seen)
        {
            self.change_feed.watched_end = None;
            env.notify(Module::Feed, Notice::Applied { group: self.group });
        }
    }

    /// Passes on the segments that its feed has trimmed.
    #[inline]
    pub(crate) fn pass_on_trimmed_segments(&mut self, env: &mut Env<'_>) {
        if let Some(partition) = self.partition.here_mut().filter(|it| it.has_trimmed_segments()) {
            self.change_feed.pass_on(self.group, partition.take_trimmed_segments(), env);
        }
    }

    /// Passes on the rest of the feed of a replica that stops. The group's successor has a copy only until its own feed is full.
    ///
    /// No leader could tell afterwards whether that is the group's final history, so an asynchronous replica passes on nothing.
    pub(super) fn pass_on_whole_feed(&mut self, env: &mut Env<'_>) {
        self.pass_on_trimmed_segments(env);
        let partition = self.partition().filter(|_| self.change_feed.is_history_final);
        self.change_feed.pass_on(
            self.group,
            partition.map(Partition::feed_segments).unwrap_or_default(),
            env,
        );
    }

    /// The size of the records that it retains.
    pub(crate) fn feed_bytes(&self) -> u64 {
        self.partition.feed_bytes().unwrap_or(0)
    }

    /// What a checkpoint has to write.
    pub(crate) fn checkpoint_bytes(&self) -> u64 {
        self.memory_bytes() + self.feed_bytes()
    }
}
