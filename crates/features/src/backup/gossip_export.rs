//! The export of a gossip partition, which runs ahead of its reader once its snapshot keeps too many old values.
//!
//! The snapshot is freed only as a whole. Writes come from peers too and cannot be paced, so each step copies in proportion to them.

use std::collections::VecDeque;

use keypact_data::backup::Page;
use keypact_data::convergent::{Export, Store};
use keypact_data::internal::spill::{Block, BlockStream, BlockUse};
use keypact_protocol::GroupId;
use keypact_router::Services;

use super::PAGE_BYTES;

/// A step copies this many bytes for each byte that was replaced since the last, within these numbers of pages.
const COPYING_RATIO: usize = 8;
const STEP_PAGES: (usize, usize) = (2, 128);
/// The number of pages that one job reads from disk.
const LOAD_PAGES: usize = 16;

pub(super) struct GossipExport {
    /// It is present until the last page is encoded.
    export: Option<Export>,
    /// The store's size and its count of removed bytes when the export began.
    data_bytes: u64,
    removed_bytes: u64,
    old_value_bytes: u64,
    stream: BlockStream,
    /// The pages that were copied ahead, each without its bytes.
    ahead: VecDeque<(Page, Block)>,
    /// The pages before those, which a job has read.
    loaded: VecDeque<Page>,
    is_loading: bool,
}

impl GossipExport {
    pub(super) fn new(store: &Store, group: GroupId, cx: &Services<'_>) -> GossipExport {
        GossipExport {
            export: Some(Export::new(store, cx.group_wall_ms(group))),
            data_bytes: store.memory_bytes() as u64,
            removed_bytes: store.removed_bytes(),
            old_value_bytes: 0,
            stream: BlockStream::new(cx.options().spill_area.as_ref(), BlockUse::Copy),
            ahead: VecDeque::new(),
            loaded: VecDeque::new(),
            is_loading: false,
        }
    }

    /// `None` once the snapshot is freed.
    pub(super) fn old_value_bytes(&self) -> Option<u64> {
        self.export.as_ref().map(|_| self.old_value_bytes)
    }

    /// Measures the old values, and copies some pages if that is due. Returns whether it did.
    pub(super) fn copy_ahead(
        &mut self,
        cx: &mut Services<'_>,
        group: GroupId,
        owns: &dyn Fn(&[u8]) -> bool,
    ) -> bool {
        let Some(export) = &mut self.export else { return false };
        let store = cx.replica(group).and_then(|replica| replica.core.adapter.convergent_store());
        let replaced = store.and_then(|store| store.removed_bytes().checked_sub(self.removed_bytes));
        let bytes = replaced.unwrap_or(u64::MAX).clamp(self.old_value_bytes, self.data_bytes);
        let growth_bytes = (bytes - self.old_value_bytes) as usize;
        self.old_value_bytes = bytes;
        if !cx.may_copy_ahead(bytes) {
            return false;
        }
        for _ in 0..(growth_bytes / PAGE_BYTES * COPYING_RATIO).clamp(STEP_PAGES.0, STEP_PAGES.1) {
            let mut page = export.page(PAGE_BYTES, owns);
            let block = self.stream.add(core::mem::take(&mut page.bytes).to_vec().into());
            let is_last = page.is_last;
            self.ahead.push_back((page, block));
            if is_last {
                cx.jobs_mut().discard(self.export.take());
                break;
            }
        }
        true
    }

    /// Whether the next page must be [loaded](GossipExport::begin_load) first.
    pub(super) fn awaits_load(&self) -> bool {
        self.loaded.is_empty() && (self.is_loading || !self.ahead.is_empty())
    }

    /// The work of a job that reads the next pages, unless one is running. After a failed read, the node takes no job's result.
    pub(super) fn begin_load(&mut self) -> Option<impl FnOnce() -> VecDeque<Page> + Send + use<>> {
        if self.is_loading {
            return None;
        }
        self.is_loading = true;
        let pages: Vec<_> = self.ahead.drain(..self.ahead.len().min(LOAD_PAGES)).collect();
        let read = |(mut page, block): (Page, Block)| {
            page.bytes = block.read()?;
            Some(page)
        };
        Some(move || pages.into_iter().map_while(read).collect())
    }

    pub(super) fn on_loaded(&mut self, pages: VecDeque<Page>) {
        self.loaded = pages;
        self.is_loading = false;
    }

    pub(super) fn next_page(&mut self, owns: &dyn Fn(&[u8]) -> bool) -> Option<Page> {
        assert!(!self.awaits_load(), "pages leave in order");
        self.loaded.pop_front().or_else(|| Some(self.export.as_mut()?.page(PAGE_BYTES, owns)))
    }
}
