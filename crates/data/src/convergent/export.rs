//! Reads the visible values of a store as commands, for a backup. Dots are left out: they name the replicas of one cluster.

use std::borrow::Cow;
use std::sync::Arc;

use bytes::BytesMut;
use keypact_ordering::clock::{HybridStamp, ReplicaId};

use super::edit::Edit;
use super::item::{Item, Section};
use super::{Origin, Store};
use crate::Command;
use crate::store::backup::{Page, put_command};

/// The fields or members of one command take at most this much, unless there is only one.
pub(super) const COMMAND_BYTES: usize = 16 << 10;
/// What visiting an item costs of a page's budget, besides its bytes.
pub(super) const VISIT_BYTES: usize = 128;

/// Encodes a store as it was when the export was created.
#[derive(Debug)]
pub struct Export {
    snapshot: Store,
    now_ms: u64,
    /// The next item in key order.
    rank: usize,
    /// An item of the key being encoded, and the end of that key's visible items.
    current: Option<(Arc<Item>, usize)>,
    unsent: BytesMut,
    keys: u64,
}

impl Export {
    /// Takes a snapshot in constant time. What has expired at `now_ms` is left out.
    #[must_use]
    pub fn new(store: &Store, now_ms: u64) -> Export {
        Export { snapshot: store.clone(), now_ms, rank: 0, current: None, unsent: BytesMut::new(), keys: 0 }
    }

    /// The next page of the keys that `owns` accepts.
    pub fn page(&mut self, max_bytes: usize, owns: &dyn Fn(&[u8]) -> bool) -> Page {
        let mut visited = 0;
        while self.unsent.len() + visited * VISIT_BYTES < max_bytes
            && let Some(entry) = self.snapshot.items.by_key().get(self.rank)
        {
            let item = entry.item.clone();
            visited += 1;
            match self.current.take() {
                Some((first, end)) => visited += self.continue_key(first, end),
                None if owns(item.key()) => self.begin_key(item.key()),
                None => self.skip_key(item.key()),
            }
        }
        Page::cut(&mut self.unsent, max_bytes, self.keys, self.rank == self.snapshot.items.by_key().len())
    }

    /// The snapshot, for [`Store::discard`].
    #[must_use]
    pub fn into_snapshot(self) -> Store {
        self.snapshot
    }

    fn skip_key(&mut self, key: &[u8]) {
        self.rank = self.snapshot.items.section_ranks(key, Section::HashResets).end;
    }

    fn begin_key(&mut self, key: &[u8]) {
        if let Some(deadline) = self.snapshot.items.passed_deadline(key, self.now_ms) {
            let origin = Origin::new(ReplicaId(0), HybridStamp::default(), self.now_ms, 0);
            Edit::new(&mut self.snapshot, origin).expire(key, &deadline);
        }
        let Some(first) = self.snapshot.items.values(key).next().cloned() else { return self.skip_key(key) };
        let ranks = self.snapshot.items.section_ranks(key, first.section);
        (self.rank, self.current) = (ranks.start, Some((first, ranks.end)));
        self.keys += 1;
    }

    /// Encodes one command, and the deadline after the last. Returns the number of items visited.
    fn continue_key(&mut self, first: Arc<Item>, end: usize) -> usize {
        let (items, key, start) = (&self.snapshot.items, first.key(), self.rank);
        let commands = first.section.commands();
        let (mut parts, mut bytes, mut previous) =
            (vec![Cow::from(commands.add.as_bytes()), key.into()], 0, None);
        for item in items.by_key().range(start..end).map(|entry| &entry.item) {
            if previous.replace(item.field()) != Some(item.field()) {
                let value = items.value(item.cell()).unwrap_or_default();
                bytes += key.len() + item.field().len() + value.len() + 8;
                if bytes > COMMAND_BYTES && self.rank > start {
                    break;
                }
                parts.extend(commands.element(item.field().into(), value));
            }
            self.rank += 1;
        }
        put(&parts.iter().map(|part| &**part).collect::<Vec<_>>(), &mut self.unsent);
        let visited = self.rank - start;
        if self.rank < end {
            self.current = Some((first, end));
            return visited;
        }
        if let Some(at_ms) = items.expiry_time_ms(key, self.now_ms) {
            put(&[b"PEXPIREAT", key, at_ms.to_string().as_bytes()], &mut self.unsent);
        }
        self.skip_key(key);
        visited
    }
}

pub(super) fn put(parts: &[&[u8]], out: &mut BytesMut) {
    put_command(&Command::from_parts(parts).expect("the command has at least one element"), out);
}
