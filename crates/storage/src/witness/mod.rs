//! Fencing: each node remembers how far its peers' logs were synced, and rejects a peer that returns with a
//! shorter log.
//!
//! An older copy of a directory is consistent in itself, so only another node can tell that it has lost votes
//! and acknowledged entries. Both ends of a connection apply the same rule to each other's greeting before
//! any protocol message passes.

mod history;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use keypact_protocol::{Incarnation, Lsn, NodeId};

use crate::disk::Disk;
use crate::error::StorageError;
use crate::layout::{decode_words, encode_words};
use crate::small::{read_atomic, write_atomic};
use history::{Greeting, History, Mark};

/// The maximum size of a [`Witness::greeting`], in bytes.
pub const GREETING_BYTES_MAX: usize = 2048;
pub(crate) const FILE: &str = "witness";
const SAVE_INTERVAL: Duration = Duration::from_millis(500);

/// The reason why [`Witness::admit`] rejected a connection.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Fence {
    /// The peer has lost records that it announced. Nothing was changed.
    #[error("its data directory lacks records that it had synced: it must rejoin with a new directory")]
    Peer,
    /// This node has lost records that it announced, and must stop. Its directory can no longer be opened.
    #[error(transparent)]
    Own(StorageError),
    /// The bytes are not a greeting. Nothing was changed.
    #[error("its greeting cannot be decoded")]
    Malformed,
}

/// A handle for recording how far a connected peer's log is synced, returned by [`Witness::admit`].
#[derive(Clone, Debug, Default)]
pub struct PeerPosition(Arc<AtomicU64>);

impl PeerPosition {
    /// Records that the peer's log is synced up to `lsn`.
    pub fn announce(&self, lsn: Lsn) {
        self.0.fetch_max(lsn.0, Ordering::Relaxed);
    }
}

/// The last known boot and synced position of a peer.
#[derive(Debug)]
struct Peer {
    /// The peer's position at its first greeting in its current boot.
    greeted: Mark,
    position: PeerPosition,
}

impl Peer {
    fn new(greeted: Mark) -> Peer {
        Peer { greeted, position: PeerPosition(Arc::new(AtomicU64::new(greeted.lsn))) }
    }

    fn mark(&self) -> Mark {
        Mark { lsn: self.position.0.load(Ordering::Relaxed), ..self.greeted }
    }
}

/// The contents of the `witness` file, except this node's synced position.
#[derive(Debug, Default)]
struct WitnessState {
    /// The node that proved this directory outdated.
    fenced_by: Option<NodeId>,
    history: History,
    peers: BTreeMap<NodeId, Peer>,
}

impl WitnessState {
    fn mark_of(&self, peer: NodeId) -> Mark {
        self.peers.get(&peer).map(Peer::mark).unwrap_or_default()
    }

    fn encode(&self, synced: Lsn) -> Vec<u8> {
        let head = [synced.0, self.fenced_by.map_or(0, |node| node.0)];
        let peers = self.peers.iter().flat_map(|(id, peer)| [id.0].into_iter().chain(peer.mark().words()));
        encode_words(head.into_iter().chain(self.history.words()).chain(peers))
    }

    fn decode(bytes: &[u8]) -> Option<(WitnessState, u64)> {
        let words = decode_words(bytes)?;
        let (&[synced, fenced_by], words) = words.split_first_chunk()?;
        let (history, words) = History::take(words)?;
        let (peers, []) = words.as_chunks::<5>() else { return None };
        let peers = peers.iter().map(|&[id, mark @ ..]| (NodeId(id), Peer::new(Mark::from_words(mark))));
        let fenced_by = (fenced_by != 0).then_some(NodeId(fenced_by));
        Some((WitnessState { fenced_by, history, peers: peers.collect() }, synced))
    }
}

#[derive(Debug)]
struct Shared {
    synced: AtomicU64,
    state: Mutex<WitnessState>,
    /// The last saved contents. This lock is held during a save, so that `state` never waits for the disk.
    saved: Mutex<Vec<u8>>,
}

/// Detects data directories that were rolled back or duplicated. It stores this node's boots and its peers'
/// synced log positions, which nodes compare when they connect. Clones share the same state.
#[derive(Clone, Debug)]
pub struct Witness<D: Disk> {
    disk: D,
    shared: Arc<Shared>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl<D: Disk> Witness<D> {
    /// Loads the directory's `witness` file, or starts with an empty state if there is none.
    ///
    /// # Errors
    /// [`StorageError::Damaged`] if the file is damaged or the directory was fenced.
    pub fn open(disk: D) -> Result<Self, StorageError> {
        let (state, synced) = match read_atomic(&disk, FILE, u32::MAX as usize)? {
            Some(bytes) => WitnessState::decode(&bytes)
                .ok_or_else(|| StorageError::damaged(disk.describe(FILE), 0, "it cannot be decoded"))?,
            None => Default::default(),
        };
        if let Some(peer) = state.fenced_by {
            return Err(fenced(&disk, peer));
        }
        let shared =
            Shared { synced: AtomicU64::new(synced), state: Mutex::new(state), saved: Mutex::default() };
        Ok(Witness { disk, shared: Arc::new(shared) })
    }

    /// How far this node's log is known to be synced. After [`Witness::open`], the value for
    /// [`crate::WalOptions::durable_at_least`].
    #[must_use]
    pub fn synced(&self) -> Lsn {
        Lsn(self.shared.synced.load(Ordering::Relaxed))
    }

    /// Records a sync of this node's log. Call it before sending anything that relies on the sync.
    pub fn set_synced(&self, lsn: Lsn) {
        self.shared.synced.store(lsn.0, Ordering::Relaxed);
    }

    /// Durably records a start of the node. Call it before the first greeting, with a random `boot_id` and
    /// the last LSN that recovery found.
    pub fn begin_boot(
        &self,
        incarnation: Incarnation,
        boot_id: u64,
        recovered: Lsn,
    ) -> Result<(), StorageError> {
        self.set_synced(recovered);
        let mut state = lock(&self.shared.state);
        state.history.incarnation = incarnation.0;
        state.history.push(boot_id, recovered.0);
        drop(state);
        self.save()
    }

    /// The handshake to send to `peer` on a new connection, which it passes to its [`Witness::admit`].
    #[must_use]
    pub fn greeting(&self, peer: NodeId) -> Vec<u8> {
        let state = lock(&self.shared.state);
        Greeting { synced: self.synced().0, receiver: state.mark_of(peer), history: state.history.clone() }
            .encode()
    }

    /// Checks an authenticated peer's greeting for lost records on either side. Returns the handle for
    /// recording the positions that the peer announces on this connection.
    ///
    /// # Errors
    /// [`Fence`] if either node has lost records. Only [`Fence::Own`] waits for the disk.
    pub fn admit(&self, peer: NodeId, greeting: &[u8]) -> Result<PeerPosition, Fence> {
        let Greeting { synced, receiver, history } = Greeting::decode(greeting).ok_or(Fence::Malformed)?;
        let boot = history.boots.last().ok_or(Fence::Malformed)?;
        let mut state = lock(&self.shared.state);
        if !state.history.contains(receiver, self.synced().0) {
            state.fenced_by.get_or_insert(peer);
        }
        if let Some(witness) = state.fenced_by {
            drop(state);
            // If the save fails, the node still stops, and is fenced again when it next connects to that
            // peer.
            let _ = self.save();
            return Err(Fence::Own(fenced(&self.disk, witness)));
        }
        let known = state.mark_of(peer);
        // Within one boot, an announcement on another connection can overtake the greeting. The peer checks
        // that case itself.
        if !history.contains(known, u64::MAX) {
            return Err(Fence::Peer);
        }
        if history.incarnation < known.incarnation {
            return Ok(PeerPosition::default());
        }
        let mark = Mark {
            incarnation: history.incarnation,
            boot_number: boot.number,
            boot_id: boot.id,
            lsn: synced,
        };
        let entry = state.peers.entry(peer).or_insert_with(|| Peer::new(mark));
        if mark != (Mark { lsn: synced, ..known }) {
            *entry = Peer::new(mark);
        }
        entry.position.announce(Lsn(synced));
        Ok(entry.position.clone())
    }

    /// Makes the next [`Witness::save`] write the file even if the state has not changed. It does nothing during a save, so as not to
    /// wait for the disk.
    #[doc(hidden)]
    pub fn request_rewrite(&self) {
        if let Ok(mut saved) = self.shared.saved.try_lock() {
            saved.clear();
        }
    }

    /// Saves the state durably if it has changed. After an error the previous file remains, and is still a
    /// valid lower bound.
    pub fn save(&self) -> Result<(), StorageError> {
        let mut saved = lock(&self.shared.saved);
        let bytes = lock(&self.shared.state).encode(self.synced());
        if bytes != *saved {
            write_atomic(&self.disk, FILE, &bytes)?;
            *saved = bytes;
        }
        Ok(())
    }
}

impl<D: Disk + Send + 'static> Witness<D> {
    /// Starts a thread that calls [`Witness::save`] twice a second, and once more when the returned [`Saver`]
    /// is dropped.
    pub fn spawn_saver(&self) -> io::Result<Saver> {
        let (stop, stopped) = mpsc::channel();
        let witness = self.clone();
        let thread = thread::Builder::new().name("witness".to_owned()).spawn(move || {
            loop {
                let waited = stopped.recv_timeout(SAVE_INTERVAL);
                // The next round tries again with a new file. A failing disk stops the node through its log.
                let _ = witness.save();
                if waited != Err(RecvTimeoutError::Timeout) {
                    return;
                }
            }
        })?;
        Ok(Saver { stop, thread: Some(thread) })
    }
}

/// The error for a directory that node `witness` has shown to be outdated.
fn fenced(disk: &impl Disk, witness: NodeId) -> StorageError {
    let what = format!(
        "it is fenced, because node {} saw this node sync records that the directory lacks (it is an older copy, or was deployed twice)",
        witness.0
    );
    StorageError::damaged(disk.describe(""), 0, what)
}

/// Owns the thread of [`Witness::spawn_saver`]. Dropping it saves once more and waits for the thread to exit.
#[derive(Debug)]
pub struct Saver {
    stop: mpsc::Sender<()>,
    thread: Option<JoinHandle<()>>,
}

impl Drop for Saver {
    fn drop(&mut self) {
        let _ = self.stop.send(());
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}
