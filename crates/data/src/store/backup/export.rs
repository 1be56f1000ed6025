//! Reads a partition's keys and tokens as of one log index, in bounded steps, while writes continue.

use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};

use crate::disk::damage::Damage;
use crate::entry::once;
use crate::store::contents::Contents;
use crate::store::garbage::Garbage;
use crate::store::snapshot::records::{Record, Records};
use crate::store::spill::copy_ahead::{CopyAhead, Labels};
use crate::store::walks::{Walker, Walks};

/// A piece of a partition's record stream, cut anywhere.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Page {
    /// May be empty before the last page.
    pub bytes: Bytes,
    /// The keys encoded so far, including those of earlier pages.
    pub keys: u64,
    /// Whether the stream ends here.
    pub is_last: bool,
}

impl Page {
    pub(crate) fn cut(unsent: &mut BytesMut, max_bytes: usize, keys: u64, is_encoded: bool) -> Page {
        let bytes = unsent.split_to(unsent.len().min(max_bytes)).freeze();
        Page { bytes, keys, is_last: is_encoded && unsent.is_empty() }
    }
}

/// Local to one replica.
pub(crate) struct Export {
    id: u64,
    pub(crate) records: Records,
    token_segments: VecDeque<Bytes>,
    clock_offset_ms: u64,
    unsent: BytesMut,
    keys: u64,
    /// It is set if the last page has stopped before a huge value, and says whether that belongs to the export.
    long_step: Option<bool>,
    pub(crate) ahead: CopyAhead,
    /// The rest of a record from `ahead` that did not fit the last page.
    continued: Bytes,
}

impl Export {
    /// Returns the size of the records that it has passed.
    fn step(&mut self, live: &Contents, garbage: &mut Garbage, owns: &dyn Fn(&[u8]) -> bool) -> usize {
        let (Export { records, clock_offset_ms, unsent, keys, .. }, mut work) = (self, 0);
        records.step(live, garbage, &mut |record, _| {
            work += record.encoded_len();
            if owns(record.key) {
                *keys += u64::from(!record.is_continuation());
                encode(record, *clock_offset_ms, unsent);
            }
        });
        work
    }

    fn is_ahead(&self) -> bool {
        !self.ahead.is_empty() || !self.continued.is_empty()
    }

    /// Takes the records that were copied ahead. Returns the size of those that it has passed, which is about `max_bytes` at most.
    fn take_copied(&mut self, max_bytes: usize, owns: &dyn Fn(&[u8]) -> bool) -> usize {
        let mut work = 0;
        while work < max_bytes {
            if self.continued.is_empty() {
                let Some(piece) = self.ahead.pop() else { break };
                if !owns(&piece.key) {
                    work += piece.bytes.len();
                    continue;
                }
                self.keys += piece.count;
                self.continued = piece.bytes;
            }
            let part = self.continued.split_to(self.continued.len().min(max_bytes - work));
            self.unsent.extend_from_slice(&part);
            work += part.len();
        }
        work
    }

    pub(crate) fn has_long_step(&self) -> bool {
        self.long_step.is_some()
            || self.ahead.is_awaited()
            || (self.ahead.step_bytes > 0 && self.records.can_step())
    }

    /// It may block.
    pub(crate) fn take_long_step(&mut self, live: &Contents, garbage: &mut Garbage) {
        self.copy_huge_value(live, garbage);
        self.ahead.load();
        let mut labels = Labels::default();
        let mut out = BytesMut::new();
        while out.len() < self.ahead.step_bytes && self.records.can_step() {
            self.records.step(live, garbage, &mut |record, _| {
                let start = out.len();
                encode(record, self.clock_offset_ms, &mut out);
                labels.push(record.key, usize::from(!record.is_continuation()), out.len() - start);
            });
        }
        self.ahead.push(labels, out.into());
    }

    fn copy_huge_value(&mut self, live: &Contents, garbage: &mut Garbage) {
        // The walk goes first if its stubs have been sent for since.
        if let Some(is_owned) = self.long_step.take().filter(|_| self.records.next_huge_key().is_some()) {
            self.step(live, garbage, &|_| is_owned);
        }
    }
}

fn encode(record: Record<'_>, clock_offset_ms: u64, out: &mut BytesMut) {
    in_unix_time(record, clock_offset_ms)
        .with_shifted_fields(-clock_offset_ms.cast_signed(), |record| record.encode(out));
}

fn in_unix_time(record: Record<'_>, clock_offset_ms: u64) -> Record<'_> {
    if record.is_continuation() || record.number == 0 {
        return record;
    }
    Record { number: record.number.saturating_sub(clock_offset_ms).max(1), ..record }
}

impl Walks {
    pub(crate) fn has_export(&self, id: u64) -> bool {
        self.exports.iter().any(|export| export.id == id)
    }

    /// The damaged value without which the export cannot end.
    pub fn export_damage(&self, id: u64) -> Option<&Damage> {
        self.exports.iter().find(|export| export.id == id)?.records.walk.cold.damage()
    }

    /// Whether the export's next page would be empty because it waits for values from disk.
    pub fn export_awaits_disk(&self, id: u64) -> bool {
        let waits = |export: &Export| {
            export.id == id && export.unsent.is_empty() && !export.is_ahead() && export.records.awaits_disk()
        };
        self.exports.iter().any(waits) && self.export_damage(id).is_none()
    }
}

impl Walker<'_> {
    pub(crate) fn begin_export(&mut self, id: u64) {
        self.end_export(id);
        self.store.walks.exports.push(Export {
            id,
            records: Records::default(),
            token_segments: self.store.tokens.shared_segments().collect(),
            clock_offset_ms: self.store.clock_offset_ms,
            unsent: BytesMut::new(),
            keys: 0,
            long_step: None,
            ahead: CopyAhead::default(),
            continued: Bytes::new(),
        });
    }

    pub(crate) fn export_page(
        &mut self,
        id: u64,
        max_bytes: usize,
        owns: &dyn Fn(&[u8]) -> bool,
    ) -> Option<Page> {
        let store = &mut *self.store;
        assert!(!store.is_evaluating(), "an export must not see evaluated writes");
        let export = store.walks.exports.iter_mut().find(|export| export.id == id)?;
        export.copy_huge_value(&store.contents, &mut store.garbage);
        let mut work = export.unsent.len();
        work += export.take_copied(max_bytes.saturating_sub(work), owns);
        if export.is_ahead() {
            return Some(Page::cut(&mut export.unsent, max_bytes, export.keys, false));
        }
        while work < max_bytes && export.records.can_step() {
            export.long_step = export.records.next_huge_key().map(owns);
            if export.long_step.is_some() {
                break;
            }
            work += export.step(&store.contents, &mut store.garbage, owns);
        }
        let Export { records, token_segments, clock_offset_ms, unsent, keys, .. } = export;
        while work < max_bytes
            && records.is_finished()
            && let Some(segment) = token_segments.pop_front()
        {
            work += segment.len();
            for entry in once::segment_entries(&segment, *clock_offset_ms) {
                if entry.keys().all(owns) {
                    super::put_command(&entry, unsent);
                }
            }
        }
        let page = Page::cut(unsent, max_bytes, *keys, records.is_finished() && token_segments.is_empty());
        if page.is_last {
            self.end_export(id);
        }
        Some(page)
    }

    pub(crate) fn end_export(&mut self, id: u64) {
        for mut export in self.store.walks.exports.extract_if(.., |export| export.id == id) {
            export.records.walk.release(&mut self.store.garbage);
        }
    }
}
