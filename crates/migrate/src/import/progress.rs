//! How far each shard is behind its source, and the status made of that.

use std::collections::VecDeque;
use std::time::Duration;

use keypact_node::internal::NodeBug;
use keypact_node::internal::sorted::SortedSet;
use serde::Serialize;

use super::left_out::LeftOut;
use crate::host::Instant;
use crate::output::counted;
use crate::seen::Seen;
use crate::unsupported::Unsupported;

/// After this time, a sample no longer shows that the source has no further writes.
const SAMPLE_LIFETIME: Duration = Duration::from_secs(3);

/// An *epoch* starts with each full copy. An *offset* counts the bytes of the replication stream, or keyspace events.
#[derive(Default)]
pub(super) struct Progress {
    pub(super) is_scanning: bool,
    pub(super) is_connected: bool,
    pub(super) heard_at: Option<Instant>,
    pub(super) epoch: u64,
    pub(super) applied_epoch: u64,
    applied: u64,
    /// The offset up to which no key waits for a copy either.
    complete: u64,
    /// Since when events may be missing.
    pub(super) in_doubt_since: Option<Instant>,
    /// The source's latest known offset, and when it was asked for.
    sample: Option<(Instant, u64)>,
    /// The samples beyond `complete`.
    unapplied: VecDeque<(Instant, u64)>,
    /// The offset at which to finish.
    goal: Option<u64>,
    pub(super) pending_keys: u64,
    pub(super) writes: u64,
    pub(super) recopied_keys: u64,
    pub(super) full_copies: u64,
    pub(super) left_out: LeftOut,
    /// The keys of a type that Keypact lacks which this process has named after a write.
    pub(super) named: Seen,
}

impl Progress {
    /// For a source that has just answered.
    pub(super) fn new() -> Progress {
        Progress { heard_at: Some(Instant::now()), ..Progress::default() }
    }

    pub(super) fn begin_epoch(&mut self) -> u64 {
        (self.epoch, self.sample, self.goal) = (self.epoch + 1, None, None);
        self.unapplied.clear();
        self.in_doubt_since = None;
        self.epoch
    }

    pub(super) fn record_sample(&mut self, asked_at: Instant, offset: u64) {
        let is_applied = self.epoch == self.applied_epoch && offset <= self.complete;
        if !is_applied && self.unapplied.back().is_none_or(|(_, last)| *last < offset) {
            self.unapplied.push_back((asked_at, offset));
        }
        (self.sample, self.heard_at) = (Some((asked_at, offset)), Some(Instant::now()));
    }

    /// `pending` is the offset after which the first key began to wait for a copy, if any does.
    pub(super) fn record_applied(&mut self, epoch: u64, offset: u64, pending: Option<u64>) {
        let complete = pending.unwrap_or(offset);
        (self.applied_epoch, self.applied, self.complete) = (epoch, offset, complete);
        while epoch == self.epoch && self.unapplied.front().is_some_and(|(_, sample)| *sample <= complete) {
            self.unapplied.pop_front();
        }
    }

    /// The age of the oldest write that has been neither replayed nor left to a copy.
    pub(super) fn replay_lag(&self) -> Duration {
        let first = self.unapplied.partition_point(|(_, sample)| *sample <= self.applied);
        self.unapplied.get(first).map_or(Duration::ZERO, |(since, _)| since.elapsed())
    }

    /// At least 1 while anything is known to be missing, and once the source has not named its offset for some time.
    fn lag_ms(&self) -> u64 {
        let old_sample = self.sample.filter(|(asked_at, _)| asked_at.elapsed() >= SAMPLE_LIFETIME);
        let samples = self.unapplied.front().copied().into_iter().chain(old_sample);
        let since = samples.map(|(asked_at, _)| asked_at).chain(self.in_doubt_since).min();
        let lag_ms = since.map_or(0, |since| 1 + since.elapsed().as_millis() as u64);
        lag_ms.max((self.pending_keys > 0).into())
    }

    /// 0 during a full copy.
    pub(super) fn applied(&self) -> u64 {
        if self.epoch == self.applied_epoch { self.applied } else { 0 }
    }

    /// Whether everything that the source had at `time` is applied. Every call must pass the same time.
    pub(super) fn has_caught_up_to(&mut self, time: Instant) -> bool {
        let is_later =
            |(asked_at, _): &(Instant, u64)| *asked_at > time || NodeBug::ImportEndsEarly.is_planted();
        let offset = self.sample.filter(is_later).map(|(_, offset)| offset);
        self.goal = self.goal.or(offset);
        self.epoch == self.applied_epoch && self.goal.is_some_and(|goal| goal <= self.applied)
    }

    /// Whether the source has been silent for `limit`, counted from `time` at the earliest.
    pub(super) fn is_silent_since(&self, time: Instant, limit: Duration) -> bool {
        self.heard_at.map_or(time, |heard_at| heard_at.max(time)).elapsed() > limit
    }
}

#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Phase {
    Connecting,
    Copying,
    #[default]
    Following,
    Finishing,
    Done,
    /// Only an export that runs as a service ends so.
    Paused,
}

/// All shards together.
#[derive(Clone, Default, PartialEq, Serialize)]
pub(super) struct Status {
    pub(super) phase: Phase,
    /// `psync` or `scan`.
    method: &'static str,
    shards: usize,
    /// The age of the oldest write that the target lacks. Unknown while connecting or copying.
    lag_ms: Option<u64>,
    lag_bytes: Option<u64>,
    pending_keys: u64,
    writes: u64,
    recopied_keys: u64,
    full_copies: u64,
    /// Whether Keypact has all keys, apart from the types that may be left out. That is known only at the end.
    pub(super) complete: bool,
    /// Why keys are left out.
    pub(super) skipped: SortedSet<Unsupported>,
    /// How many are. Of a type that Keypact lacks, only the first are counted.
    skipped_keys: usize,
}

impl Status {
    pub(super) fn add(&mut self, shard: &Progress) {
        let phase = match shard {
            _ if shard.epoch != shard.applied_epoch => Phase::Copying,
            Progress { is_connected: true, sample: Some(_), .. } => Phase::Following,
            _ => Phase::Connecting,
        };
        self.phase = self.phase.min(phase);
        self.method = if shard.is_scanning || self.method == "scan" { "scan" } else { "psync" };
        let lag_bytes = shard.sample.map_or(0, |(_, offset)| offset.saturating_sub(shard.applied));
        let is_known = self.phase == Phase::Following;
        self.lag_ms = is_known.then(|| self.lag_ms.unwrap_or(0).max(shard.lag_ms()));
        self.lag_bytes =
            (is_known && self.method == "psync").then(|| self.lag_bytes.unwrap_or(0) + lag_bytes);
        self.shards += 1;
        self.pending_keys += shard.pending_keys;
        self.writes += shard.writes;
        self.recopied_keys += shard.recopied_keys;
        self.full_copies += shard.full_copies;
        self.skipped.extend(shard.left_out.causes());
        self.skipped_keys += shard.left_out.len();
    }

    pub(super) fn is_replaying(&self) -> bool {
        self.phase == Phase::Following && self.method == "psync"
    }

    pub(super) fn line(&self) -> String {
        let writes = counted(self.writes, "write");
        let left_out = match self.skipped_keys {
            0 => String::new(),
            count => format!(", {} not copied", counted(count as u64, "key")),
        };
        match self.phase {
            Phase::Connecting => "connecting to the source".to_owned(),
            Phase::Copying => "copying all keys".to_owned(),
            Phase::Following => {
                let seconds = self.lag_ms.unwrap_or(0) as f64 / 1e3;
                let bytes =
                    self.lag_bytes.map(|bytes| format!(" ({})", counted(bytes, "byte"))).unwrap_or_default();
                let pending = counted(self.pending_keys, "key");
                format!(
                    "following: {seconds:.1} s behind{bytes}, {writes} applied, {pending} pending{left_out}"
                )
            }
            Phase::Finishing => "restoring expiry times".to_owned(),
            Phase::Done | Phase::Paused => {
                format!("caught up after {writes}{left_out}; Keypact no longer follows the source")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_recent_sample_gives_a_lag_of_zero() {
        let (mut progress, asked_at) = (Progress::new(), Instant::now());
        progress.record_applied(0, 7, None);
        // A time in the future cannot age during the test.
        progress.record_sample(asked_at + 1_000 * SAMPLE_LIFETIME, 7);
        assert_eq!(progress.lag_ms(), 0);
        progress.record_sample(asked_at, 7);
        while asked_at.elapsed() < SAMPLE_LIFETIME {
            crate::host::thread::sleep(SAMPLE_LIFETIME / 10);
        }
        assert!(progress.lag_ms() > 3_000);
    }
}
