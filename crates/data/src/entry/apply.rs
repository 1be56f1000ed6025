//! Applies an entry of the log, together with the expiry and the freeing that each entry pays for.

use keypact_protocol::Bug;
use keypact_resp::Value;
use smallvec::SmallVec;

use crate::Command;
use crate::command::context::Write;
use crate::commands::internal::{EFFECTS, STAGE, STAGED_EFFECTS};
use crate::entry::once;
use crate::store::{PREFETCH, Store};

/// Expired keys that one applied command removes on its way.
pub(crate) const EXPIRED_PER_APPLY: usize = 16;
/// Expired keys that one tick removes.
pub(crate) const EXPIRED_PER_SKIP: usize = 256;
/// Entries of a flushed keyspace that one applied command frees.
const FREED_PER_APPLY: usize = 64;

impl Store {
    pub(crate) fn apply(&mut self, index: u64, stamp_ms: u64, seed: u64, command: &Command) -> Value {
        if command.spec().min_cluster_version() > 1 || command.sequence.is_some() {
            self.changed_index.get_or_insert(self.applied_index);
        }
        // Script effects must find the state that they were evaluated against, so their expiry pass comes afterwards.
        let is_effects = matches!(command.id(), EFFECTS | STAGED_EFFECTS);
        let stamp_ms = if command.id() == STAGE { self.applied_stamp_ms } else { stamp_ms };
        let stamp_ms = self.advance(index, stamp_ms, seed);
        if !is_effects && command.id() != STAGE {
            self.staged.take_if(|_| !Bug::StagedPartsUnchecked.is_planted());
            self.remove_expired(stamp_ms, EXPIRED_PER_APPLY);
        }
        self.begin_command_record(command);
        self.local.changed_keys.attribute(Some(index));
        let mut write = Write::new(self, index, stamp_ms, seed);
        let reply = match &command.sequence {
            Some(sequence) => crate::entry::sequence::apply(&mut write, seed, command, sequence),
            None => write.execute(command),
        };
        self.local.changed_keys.attribute(None);
        if is_effects {
            self.staged = None;
            self.end_record();
            self.remove_expired(stamp_ms, EXPIRED_PER_SKIP);
        }
        self.finish_entry();
        reply
    }

    /// Loads what these encoded commands will look up first into the processor's cache.
    #[inline]
    pub(crate) fn prefetch_entries<'a>(&self, entries: impl Iterator<Item = &'a [u8]>) {
        let mut tokens: SmallVec<[&[u8]; PREFETCH]> = SmallVec::new();
        let keys = entries.filter_map(|entry| {
            Command::first_key(entry).or_else(|| {
                let (token, key) = once::peek(entry)?;
                tokens.push(token);
                Some(key)
            })
        });
        Store::prefetch(keys.map(|key| (self, key)));
        if !tokens.is_empty() {
            self.tokens.prefetch(&tokens);
        }
    }

    pub(crate) fn skip(&mut self, index: u64, stamp_ms: u64) {
        let stamp_ms = self.advance(index, stamp_ms, 0);
        self.staged.take_if(|_| !Bug::StagedPartsUnchecked.is_planted());
        self.remove_expired(stamp_ms, EXPIRED_PER_SKIP);
        self.finish_entry();
    }

    /// Returns the entry's time in this partition.
    #[inline(always)]
    fn advance(&mut self, index: u64, mut stamp_ms: u64, seed: u64) -> u64 {
        assert!(index > self.applied_index, "an entry is applied once: {index} after {}", self.applied_index);
        assert!(
            stamp_ms >= self.applied_stamp_ms,
            "stamps never fall: {stamp_ms} after {}",
            self.applied_stamp_ms
        );
        self.begin_recording([index, stamp_ms, seed]);
        if let Some(provisional) = &mut self.provisional {
            stamp_ms = provisional.advance(stamp_ms, self.applied_stamp_ms);
        }
        self.applied_index = index;
        self.applied_stamp_ms = stamp_ms;
        self.changed = false;
        self.tokens.expire(stamp_ms);
        stamp_ms
    }

    #[inline(always)]
    fn finish_entry(&mut self) {
        self.end_recording();
        self.expire_outcomes(self.applied_index);
        if let (true, Some(index)) = (self.changed, &mut self.changed_index) {
            *index = self.applied_index;
        }
        if !self.garbage.is_empty() {
            self.garbage.free(FREED_PER_APPLY);
        }
        // Tokens are freed by the segment, which holds hundreds.
        if self.tokens.has_expired() && self.applied_index.is_multiple_of(FREED_PER_APPLY as u64) {
            self.tokens.free(2 * FREED_PER_APPLY);
        }
    }

    pub(crate) fn reclaim(&mut self, entries: usize) -> bool {
        self.tokens.free(entries);
        self.garbage.free(entries) || self.tokens.has_expired()
    }
}
