//! Lets a tree be larger than memory. Neighbouring leaves are *sealed* into an immutable *run*, which can move to a spill file, while the
//! branches above them stay in memory with their counts and first keys.
//!
//! ```text
//!                          branch
//!          ┌──────────┬──────┴─────┬───────────┐
//!        branch      run          run        branch
//!        ┌─┴─┐     on disk    on disk and    ┌─┴─┐
//!      leaf leaf              in the cache  leaf leaf
//! ```
//! A run takes the place of a branch of leaves. All clones of a tree share it, so it leaves memory for all of them at once, and jobs write
//! and move it without the tree. A read [pins](pins) only the leaves or values that it returns. A write first *unseals* the run, which puts
//! its leaves back into the tree.
//!
//! A lookup that meets a run on disk does what its thread's [mode](access) says. By default it reads the run, and blocks.
//!
//! Invariant: where a run is affects only the time that it takes to read.

pub(crate) mod access;
mod encoding;
mod files;
mod keys;
pub(crate) mod links;
mod lookups;
mod pins;
mod sealing;
#[cfg(test)]
mod tests;

use std::sync::{Arc, Weak};

use keypact_protocol::Bug;

use self::access::Mode;
use self::files::Extent;
pub(crate) use self::files::RunFiles;
use self::keys::KeyList;
pub(crate) use self::keys::Position;
pub(super) use self::pins::Pins;
pub(crate) use self::sealing::{Part, Usage};
use super::{Node, Subtree, prefix};
use crate::disk::cache::Ticket;
use crate::disk::damage;
use crate::disk::lock::{Lock, lock};

/// A run keeps at most this much of its first key.
const FIRST_KEY_BYTES_MAX: usize = 128;
/// About the memory that a run takes while it is on disk, besides its keys.
const RUN_BYTES: u64 = 288;

/// Some neighbouring leaves of a tree.
pub(crate) struct Run {
    id: u64,
    files: Arc<RunFiles>,
    usage: Usage,
    /// The start of the first key. It is empty if the tree is not sorted.
    first_key: Box<[u8]>,
    /// The [`prefix`] of the last key, as bytes.
    last_prefix: [u8; 16],
    /// All keys of a log's run, if they take little memory. Without them, lookups of keys read the run.
    keys: Option<KeyList>,
    /// The memory that its pages take.
    memory_bytes: u64,
    state: Lock<RunLocation>,
    /// It is held during a read, so that concurrent misses share one.
    reading: Lock<()>,
}

struct RunLocation {
    place: Place,
    /// The branch of its leaves, for as long as the cache or anything else keeps that.
    pages: Weak<Node>,
    ticket: Ticket,
}

enum Place {
    /// It waits to be written.
    Memory(Arc<Node>),
    Disk(Extent),
}

/// Keeps a run readable without the disk.
pub(crate) struct HeldRun {
    _pages: Arc<Node>,
}

impl Run {
    /// Seals a branch of leaves, and queues it for the next write to `files`.
    fn new(branch: Subtree, usage: Usage, files: &Arc<RunFiles>) -> Arc<Run> {
        let leaves = branch.node.children();
        let first_key = if usage == Usage::Sequence { &[] } else { leaves[0].leaf().item(0).0 };
        let last_leaf = &leaves[leaves.len() - 1];
        let last_key = match Bug::RunEndsEarly.is_planted() {
            true => last_leaf.leaf().item(0).0,
            false => last_leaf.leaf().item(last_leaf.len - 1).0,
        };
        let run = Arc::new(Run {
            id: files.area().next_id(),
            files: Arc::clone(files),
            usage,
            first_key: first_key[..first_key.len().min(FIRST_KEY_BYTES_MAX)].into(),
            last_prefix: prefix(last_key).to_ne_bytes(),
            keys: if usage == Usage::Log { KeyList::of(&branch) } else { None },
            memory_bytes: branch.memory_bytes() as u64,
            state: Lock::new(RunLocation {
                pages: Arc::downgrade(&branch.node),
                place: Place::Memory(branch.node),
                ticket: Ticket::default(),
            }),
            reading: Lock::default(),
        });
        files.add(&run);
        run
    }

    pub(crate) fn id(&self) -> u64 {
        self.id
    }

    pub(crate) fn memory_bytes(&self) -> u64 {
        self.memory_bytes
    }

    /// The memory that it counts while it is on disk. A tiny run counts no more than it saves.
    fn stub_bytes(&self) -> u64 {
        let key_bytes = self.first_key.len() + self.keys.as_ref().map_or(0, |list| list.as_bytes().len());
        self.memory_bytes.min(RUN_BYTES + key_bytes as u64)
    }

    fn last_prefix(&self) -> u128 {
        u128::from_ne_bytes(self.last_prefix)
    }

    /// Whether its first key is at most `key`.
    pub(super) fn starts_at_or_before(self: &Arc<Run>, key: &[u8]) -> bool {
        let is_undecided = self.first_key.len() == FIRST_KEY_BYTES_MAX && key.starts_with(&self.first_key);
        match is_undecided.then(|| self.fetch(Vec::new)).flatten() {
            Some(pages) => pages.children()[0].leaf().item(0).0 <= key,
            None => *self.first_key <= *key,
        }
    }

    fn is_at(&self, place: damage::Place) -> bool {
        matches!(&lock(&self.state).place, Place::Disk(extent) if extent.place() == place)
    }

    fn is_in_damaged_file(&self) -> bool {
        let findings = self.files.area().findings();
        matches!(&lock(&self.state).place, Place::Disk(extent) if findings.has_file(extent.place().file))
    }

    /// Its pages, if they are in memory.
    fn resident(&self) -> Option<Arc<Node>> {
        let mut state = lock(&self.state);
        let pages = state.pages.upgrade()?;
        if state.ticket != Ticket::default() {
            state.ticket = self.files.area().cache().touch(state.ticket);
        }
        Some(pages)
    }

    /// Its pages, as the thread's mode allows. `following` lists the runs that a walk will need next. Only an estimate gets `None`.
    fn fetch(self: &Arc<Run>, following: impl FnOnce() -> Vec<Arc<Run>>) -> Option<Arc<Node>> {
        self.resident().or_else(|| match access::mode() {
            Mode::Estimating { .. } => {
                access::skip(self);
                None
            }
            Mode::Probing => access::miss(self, Vec::new()),
            Mode::Walking => access::miss(self, following()),
            Mode::Reading => Some(self.read(true)),
        })
    }

    /// Reads its pages for a walk, which must not displace those that commands use. It blocks.
    pub(crate) fn hold(&self) -> HeldRun {
        HeldRun { _pages: self.read(false) }
    }

    /// Reads its pages unless another thread just has, and caches them if they are for a command. It blocks.
    fn read(&self, is_for_command: bool) -> Arc<Node> {
        let _reading = lock(&self.reading);
        let address = {
            let state = lock(&self.state);
            match (state.pages.upgrade(), &state.place) {
                (Some(pages), _) => return pages,
                (None, Place::Memory(pages)) => return Arc::clone(pages),
                (None, Place::Disk(extent)) => extent.address(),
            }
        };
        let bytes = address.read().unwrap_or_else(|failure| failure.raise());
        let pages = Arc::new(encoding::decode(&bytes));
        let area = self.files.area();
        let mut ticket = Ticket::default();
        if is_for_command {
            area.count_misses(1);
            // Only the reads of entries are repeated by a restart.
            if !crate::account::meter::is_in_command() {
                self.files.count_blocking_read(bytes.len() as u64);
            }
            ticket = area.cache().insert(pages.clone(), self.memory_bytes);
        }
        let mut state = lock(&self.state);
        state.pages = Arc::downgrade(&pages);
        state.ticket = ticket;
        pages
    }
}

impl Drop for Run {
    fn drop(&mut self) {
        let state = lock(&self.state);
        self.files.area().cache().remove(state.ticket);
        self.files.remove(self, matches!(state.place, Place::Memory(_)));
    }
}
