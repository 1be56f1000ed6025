//! A replica's part in its keyspace's change feed: the leader logs the option `FEED`, and reports when the feed grows. Every
//! replica passes on the segments that leave the feed's memory, since a named consumer may need them.
//!
//! Invariant: a leader that knows of the option logs it before any further write, so no write that follows `KEYSPACE ALTER` is missed.

use std::collections::VecDeque;

use keypact_catalog::{GroupDescriptor, KeyspaceId};
use keypact_data::Command;
use keypact_data::internal::feed::{self, Log, Segment, Setting};
use keypact_protocol::GroupId;
use keypact_shared::env::Env;
use keypact_shared::env::notices::{Module, Notice, TrimmedSegments};

use crate::replica::Core;

#[derive(Default)]
pub struct ChangeFeed {
    wanted: Setting,
    /// The term and the version of the last setting that was proposed.
    proposed: Option<(u64, u64)>,
    /// The end of the log that a consumer has seen, if one waits for more.
    watched_end: Option<u64>,
    keyspace: Option<KeyspaceId>,
    /// Whether no failover can lose an entry that the replica has applied.
    is_history_final: bool,
}

impl ChangeFeed {
    pub(crate) fn follow(&mut self, descriptor: &GroupDescriptor) {
        self.wanted = Setting { version: descriptor.version, limit_bytes: descriptor.policy.feed_bytes() };
        self.keyspace = Some(descriptor.keyspace);
        self.is_history_final = descriptor.policy.is_synchronous();
    }

    fn pass_on(&self, log: GroupId, segments: VecDeque<Segment>, env: &mut Env<'_>) {
        if let Some(keyspace) = self.keyspace.filter(|_| !segments.is_empty()) {
            env.shared.trimmed_segments.push(TrimmedSegments { keyspace, log, segments });
            env.notify(Module::Feed, Notice::FeedTrimmed);
        }
    }

    /// Whether the partition has yet to apply the setting that the catalog has.
    #[inline]
    pub fn lacks_setting(&self, core: &Core) -> bool {
        let Some(partition) = core.partition() else { return false };
        let wanted = self.wanted;
        let applied = partition.feed().setting();
        (wanted.limit_bytes > 0 || applied.limit_bytes > 0) && applied.version < wanted.version
    }

    /// Whether this leader must propose the setting before any write.
    #[inline]
    pub(crate) fn owes_setting(&self, core: &Core) -> bool {
        self.lacks_setting(core)
            && core.leads()
            && self.proposed != Some((core.view.term, self.wanted.version))
    }

    /// The entry that logs the setting.
    pub(crate) fn setting_entry(&self) -> Command {
        feed::configure(self.wanted)
    }

    /// Notes that the protocol has accepted that entry in this term.
    pub(crate) fn on_setting_proposed(&mut self, term: u64) {
        self.proposed = Some((term, self.wanted.version));
    }

    /// That entry may not have reached the log after all, so the setting is owed again.
    pub(crate) fn forget_proposal(&mut self) {
        self.proposed = None;
    }

    /// Asks for one [`Notice::FeedGrown`] when the feed no longer ends where it does now.
    pub fn watch(&mut self, core: &Core) {
        let end = core.partition().and_then(|partition| partition.feed().log()).map(Log::end_position);
        self.watched_end = self.watched_end.or(end);
    }

    #[inline]
    pub(crate) fn report_growth(&mut self, core: &Core, env: &mut Env<'_>) {
        if let Some((seen, partition)) = self.watched_end.zip(core.partition())
            && partition.feed().log().map(Log::end_position) != Some(seen)
        {
            self.watched_end = None;
            env.notify(Module::Feed, Notice::FeedGrown { group: core.group });
        }
    }

    /// Passes on the segments that the feed has trimmed.
    #[inline]
    pub fn pass_on_trimmed(&self, core: &mut Core, env: &mut Env<'_>) {
        if let Some(partition) = core.partition.here_mut().filter(|it| it.feed().has_trimmed_segments()) {
            self.pass_on(core.group, partition.feed_mut().take_trimmed_segments(), env);
        }
    }

    /// Passes on the rest of the feed of a replica that stops. The group's successor has a copy only until its own feed is full.
    ///
    /// No leader could tell afterwards whether that is the group's final history, so an asynchronous replica passes on nothing.
    pub(crate) fn pass_on_all(&self, core: &mut Core, env: &mut Env<'_>) {
        self.pass_on_trimmed(core, env);
        let partition = core.partition().filter(|_| self.is_history_final);
        self.pass_on(
            core.group,
            partition.map(|partition| partition.feed().segments()).unwrap_or_default(),
            env,
        );
    }
}
