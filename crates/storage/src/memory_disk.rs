//! A deterministic in-memory disk with injectable faults, for simulators and tests.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, Mutex, MutexGuard};

use crate::disk::{Disk, File};
use crate::layout::{PAGE_BYTES, SECTOR_BYTES};

const SECTOR: u64 = SECTOR_BYTES as u64;

/// An in-memory [`Disk`] that models crashes and I/O errors, but not latency. Clones share the same
/// directory.
///
/// In a crash, each unsynced sector and each unsynced creation, rename or removal survives or is lost
/// independently. A rename is atomic. All other handles become invalid.
#[derive(Clone, Debug, Default)]
pub struct MemoryDisk {
    state: Arc<Mutex<FileSystemState>>,
    /// The number of crashes and kills when this handle was created. The handle fails once the disk's count
    /// differs.
    generation: u64,
    tears_pages: bool,
}

/// An open file of a [`MemoryDisk`].
#[derive(Debug)]
pub struct MemoryFile {
    state: Arc<Mutex<FileSystemState>>,
    generation: u64,
    inode: usize,
}

/// The simulated file system, shared by all handles.
#[derive(Debug, Default)]
struct FileSystemState {
    generation: u64,
    names: BTreeMap<String, usize>,
    names_durable: BTreeMap<String, usize>,
    /// The directory changes since the last directory sync, in order.
    changes: Vec<Vec<(String, Option<usize>)>>,
    inodes: Vec<Inode>,
    /// The indices of unreachable inodes, for reuse.
    free: Vec<usize>,
    faults: Faults,
    counts: MemoryDiskCounts,
}

/// One file's cached contents, and how its durable contents differ.
#[derive(Debug, Default)]
struct Inode {
    bytes: Vec<u8>,
    durable_len: u64,
    /// The durable contents of each sector that has been written since the last sync.
    unsynced: BTreeMap<u64, Unsynced>,
    /// The number of valid open handles.
    handles: u32,
    free: bool,
}

/// The durable contents of a sector that has been overwritten in the cache.
#[derive(Debug)]
struct Unsynced {
    on_disk: [u8; SECTOR_BYTES],
    /// Whether the next sync persists the sector. A failed sync clears it, as Linux does, so the old contents
    /// stay on disk unless the sector is written again.
    dirty: bool,
}

/// The faults that are pending or in effect.
#[derive(Debug, Default)]
struct Faults {
    failing_syncs: u32,
    failing_writes: u32,
    capacity_bytes: Option<u64>,
    misdirect: Option<u64>,
    stop_after: Option<u64>,
}

impl Faults {
    /// Clears the faults that end with a crash or kill: all except the capacity limit.
    fn clear(&mut self) {
        *self = Self { capacity_bytes: self.capacity_bytes, ..Self::default() };
    }

    /// Counts one modification, and fails if the process has been stopped.
    fn step(&mut self) -> io::Result<()> {
        match &mut self.stop_after {
            Some(0) => Err(io::Error::other("this process was stopped")),
            Some(n) => {
                *n -= 1;
                Ok(())
            }
            None => Ok(()),
        }
    }
}

/// Operation counts of a [`MemoryDisk`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MemoryDiskCounts {
    /// Calls of `write_at` that reached the disk.
    pub writes: u64,
    /// Bytes written by successful writes.
    pub bytes_written: u64,
    /// Calls of `sync` and `sync_directory`.
    pub syncs: u64,
    /// Simulated power failures.
    pub crashes: u64,
    /// Sectors lost or garbled by crashes.
    pub sectors_lost: u64,
}

impl MemoryDisk {
    /// Creates an empty directory with unlimited capacity.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Like [`MemoryDisk::new`], but with 4 KiB pages. A crash can then garble any page that was being
    /// written, including its synced bytes.
    #[must_use]
    pub fn with_torn_pages() -> Self {
        Self { tears_pages: true, ..Self::default() }
    }

    fn state(&self) -> MutexGuard<'_, FileSystemState> {
        lock(&self.state)
    }

    fn alive(&self) -> io::Result<MutexGuard<'_, FileSystemState>> {
        alive(&self.state, self.generation)
    }

    /// Simulates a power failure. `random(n)` must return a number below `n`, and decides which unsynced data
    /// survives: for each file and for the directory, everything, nothing, or a random subset. This handle
    /// stays valid; all other handles and open files fail from now on.
    pub fn crash(&mut self, mut random: impl FnMut(u64) -> u64) {
        let mut state = lock(&self.state);
        state.generation += 1;
        state.counts.crashes += 1;
        self.generation = state.generation;
        state.faults.clear();
        state.inodes.iter_mut().for_each(|inode| inode.handles = 0);
        state.crash_names(&mut random);
        state.crash_contents(self.tears_pages, &mut random);
    }

    /// Simulates a power failure that loses all unsynced writes and directory changes. See
    /// [`MemoryDisk::crash`].
    pub fn lose_unsynced(&mut self) {
        self.crash(|_| Survival::NOTHING);
    }

    /// Simulates a process crash without a power failure: all writes stay visible, synced or not. This handle
    /// stays valid; all other handles and open files fail from now on.
    pub fn kill(&mut self) {
        let mut state = lock(&self.state);
        state.generation += 1;
        self.generation = state.generation;
        state.faults.clear();
        state.inodes.iter_mut().for_each(|inode| inode.handles = 0);
        state.free_unreachable();
    }

    /// Makes the next `count` file or directory syncs fail. The sectors of a failed file sync stay
    /// unpersisted even if a later sync succeeds.
    pub fn fail_syncs(&mut self, count: u32) {
        self.state().faults.failing_syncs = count;
    }

    /// Makes the next `count` writes fail after writing the first half of their sectors.
    pub fn fail_writes(&mut self, count: u32) {
        self.state().faults.failing_writes = count;
    }

    /// Limits the total size of all files; `None` removes the limit. Writes that exceed it fail with
    /// `StorageFull`.
    pub fn limit(&mut self, capacity_bytes: Option<u64>) {
        self.state().faults.capacity_bytes = capacity_bytes;
    }

    /// Redirects the next write to `offset` in its file.
    pub fn misdirect_next_write(&mut self, offset: u64) {
        self.state().faults.misdirect = Some(offset);
    }

    /// Allows `changes` more writes, syncs or directory changes, and fails all later ones until the next
    /// [`MemoryDisk::crash`] or [`MemoryDisk::kill`]. This stops a process in the middle of an operation.
    pub fn stop_after(&mut self, changes: u64) {
        self.state().faults.stop_after = Some(changes);
    }

    /// Simulates bit rot by XORing one byte with `flip`, in both the cached and the durable copy. Returns
    /// whether that byte exists.
    ///
    /// # Panics
    /// If `flip` is 0.
    pub fn rot(&mut self, name: &str, offset: u64, flip: u8) -> bool {
        assert_ne!(flip, 0, "at least one bit is flipped");
        let mut state = self.state();
        let Some(inode) = state.names.get(name).copied() else { return false };
        let inode = &mut state.inodes[inode];
        let Some(byte) = usize::try_from(offset).ok().and_then(|at| inode.bytes.get_mut(at)) else {
            return false;
        };
        *byte ^= flip;
        if let Some(sector) = inode.unsynced.get_mut(&(offset / SECTOR)) {
            sector.on_disk[usize::try_from(offset % SECTOR).expect("within a sector")] ^= flip;
        }
        true
    }

    /// A file's current contents, including unsynced writes; `None` if it does not exist.
    #[must_use]
    pub fn content(&self, name: &str) -> Option<Vec<u8>> {
        let state = self.state();
        state.names.get(name).map(|inode| state.inodes[*inode].bytes.clone())
    }

    /// Creates or replaces a file, durably and immediately. Tests use it to inject corruption.
    pub fn set_content(&mut self, name: &str, bytes: &[u8]) {
        let mut state = self.state();
        let inode = state.new_inode();
        state.inodes[inode] =
            Inode { bytes: bytes.to_vec(), durable_len: bytes.len() as u64, ..Inode::default() };
        state.names.insert(name.to_owned(), inode);
        state.names_durable.insert(name.to_owned(), inode);
    }

    /// An independent copy of the disk, including its unsynced state and capacity limit, but no other pending
    /// faults.
    #[must_use]
    pub fn fork(&self) -> Self {
        let state = self.state();
        let copy = FileSystemState {
            generation: state.generation,
            names: state.names.clone(),
            names_durable: state.names_durable.clone(),
            changes: state.changes.clone(),
            inodes: state.inodes.iter().map(Inode::copy).collect(),
            free: state.free.clone(),
            faults: Faults { capacity_bytes: state.faults.capacity_bytes, ..Faults::default() },
            counts: state.counts,
        };
        Self { state: Arc::new(Mutex::new(copy)), ..*self }
    }

    /// The operation counts so far.
    #[must_use]
    pub fn counts(&self) -> MemoryDiskCounts {
        self.state().counts
    }
}

fn lock(state: &Mutex<FileSystemState>) -> MutexGuard<'_, FileSystemState> {
    state.lock().expect("the disk's mutex is not poisoned")
}

/// Locks the state, or fails if the handle predates a crash or kill.
fn alive(state: &Mutex<FileSystemState>, generation: u64) -> io::Result<MutexGuard<'_, FileSystemState>> {
    let state = lock(state);
    if state.generation == generation { Ok(state) } else { Err(io::Error::other("this process has stopped")) }
}

impl FileSystemState {
    fn new_inode(&mut self) -> usize {
        if let Some(inode) = self.free.pop() {
            self.inodes[inode] = Inode::default();
            return inode;
        }
        self.inodes.push(Inode::default());
        self.inodes.len() - 1
    }

    fn inode_of(&self, name: &str) -> io::Result<usize> {
        self.names.get(name).copied().ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    /// Applies an atomic directory change, which is not durable until the next directory sync.
    fn change(&mut self, change: Vec<(String, Option<usize>)>) {
        apply(&mut self.names, &change);
        self.changes.push(change);
    }

    /// Counts a sync, and returns whether an injected fault makes it fail.
    fn sync_fails(&mut self) -> bool {
        self.counts.syncs += 1;
        let fails = self.faults.failing_syncs > 0;
        self.faults.failing_syncs -= u32::from(fails);
        fails
    }

    /// Applies a power failure to the directory, keeping a random selection of its unsynced changes.
    fn crash_names(&mut self, random: &mut impl FnMut(u64) -> u64) {
        let survival = Survival::draw(random);
        let mut names = core::mem::take(&mut self.names_durable);
        for change in core::mem::take(&mut self.changes) {
            if survival.survives(random) {
                apply(&mut names, &change);
            }
        }
        self.names_durable = names.clone();
        self.names = names;
        self.free_unreachable();
    }

    fn crash_contents(&mut self, tears_pages: bool, random: &mut impl FnMut(u64) -> u64) {
        let mut lost = 0;
        for inode in &mut self.inodes {
            lost += inode.crash(tears_pages, random);
        }
        self.counts.sectors_lost += lost;
    }

    /// Frees the inodes that have no open handle and no name, now or after a crash.
    fn free_unreachable(&mut self) {
        let changed = self.changes.iter().flatten().filter_map(|(_, inode)| *inode);
        let named = self.names.values().chain(self.names_durable.values()).copied();
        let reachable: BTreeSet<usize> = named.chain(changed).collect();
        for (index, inode) in self.inodes.iter_mut().enumerate() {
            if !inode.free && inode.handles == 0 && !reachable.contains(&index) {
                *inode = Inode { free: true, ..Inode::default() };
                self.free.push(index);
            }
        }
    }

    fn used_bytes(&self) -> u64 {
        let named = self.names.values().map(|inode| self.inodes[*inode].bytes.len() as u64);
        named.sum()
    }
}

fn apply(names: &mut BTreeMap<String, usize>, change: &[(String, Option<usize>)]) {
    for (name, inode) in change {
        match inode {
            Some(inode) => names.insert(name.clone(), *inode),
            None => names.remove(name),
        };
    }
}

/// How much unsynced data survives a crash.
#[derive(Clone, Copy)]
enum Survival {
    All,
    Nothing,
    Each,
}

impl Survival {
    /// The random value for which [`Survival::draw`] returns `Nothing`.
    const NOTHING: u64 = 1;

    fn draw(random: &mut impl FnMut(u64) -> u64) -> Self {
        match random(4) {
            0 => Survival::All,
            Survival::NOTHING => Survival::Nothing,
            _ => Survival::Each,
        }
    }

    fn survives(self, random: &mut impl FnMut(u64) -> u64) -> bool {
        match self {
            Survival::All => true,
            Survival::Nothing => false,
            Survival::Each => random(2) == 1,
        }
    }
}

impl Inode {
    fn copy(&self) -> Self {
        let unsynced = self.unsynced.iter();
        Self {
            bytes: self.bytes.clone(),
            durable_len: self.durable_len,
            unsynced: unsynced.map(|(k, v)| (*k, Unsynced { on_disk: v.on_disk, dirty: v.dirty })).collect(),
            handles: self.handles,
            free: self.free,
        }
    }

    /// Saves a sector's durable contents before its first unsynced write, and marks it dirty.
    fn remember(&mut self, sector: u64) {
        let start = usize::try_from(sector * SECTOR).expect("fits memory");
        let entry = self.unsynced.entry(sector).or_insert_with(|| {
            let mut on_disk = [0; SECTOR_BYTES];
            let end = (start + SECTOR_BYTES).min(self.bytes.len());
            if start < end {
                on_disk[..end - start].copy_from_slice(&self.bytes[start..end]);
            }
            Unsynced { on_disk, dirty: true }
        });
        entry.dirty = true;
    }

    fn write(&mut self, offset: u64, bytes: &[u8]) {
        if bytes.is_empty() {
            return;
        }
        let end = offset + bytes.len() as u64;
        for sector in offset / SECTOR..end.div_ceil(SECTOR) {
            self.remember(sector);
        }
        let (start, stop) = (usize::try_from(offset).expect("fits"), usize::try_from(end).expect("fits"));
        if self.bytes.len() < stop {
            self.bytes.resize(stop, 0);
        }
        self.bytes[start..stop].copy_from_slice(bytes);
    }

    fn sync(&mut self) {
        self.durable_len = self.bytes.len() as u64;
        self.unsynced.retain(|_, sector| !sector.dirty);
    }

    /// Marks all unsynced sectors as clean without persisting them.
    fn fail_sync(&mut self) {
        self.unsynced.values_mut().for_each(|sector| sector.dirty = false);
    }

    /// Applies a power failure to this file, and returns the number of sectors lost.
    fn crash(&mut self, tears_pages: bool, random: &mut impl FnMut(u64) -> u64) -> u64 {
        if self.unsynced.is_empty() {
            self.bytes.truncate(usize::try_from(self.durable_len).expect("fits"));
            return 0;
        }
        let survival = Survival::draw(random);
        let (mut lost, mut len) = (0, self.durable_len);
        let pages: BTreeSet<u64> =
            self.unsynced.keys().map(|sector| sector * SECTOR / PAGE_BYTES as u64).collect();
        let full_len = self.bytes.len();
        for (sector, unsynced) in core::mem::take(&mut self.unsynced) {
            let start = usize::try_from(sector * SECTOR).expect("fits");
            let end = (start + SECTOR_BYTES).min(full_len);
            if survival.survives(random) {
                len = len.max(end as u64);
            } else {
                self.bytes[start..end].copy_from_slice(&unsynced.on_disk[..end - start]);
                lost += 1;
            }
        }
        self.bytes.truncate(usize::try_from(len).expect("fits"));
        self.durable_len = self.bytes.len() as u64;
        if tears_pages && matches!(survival, Survival::Each) {
            for page in pages.into_iter().filter(|_| random(3) == 0) {
                if let Some(page) =
                    self.bytes.chunks_mut(PAGE_BYTES).nth(usize::try_from(page).expect("fits"))
                {
                    page.fill(0xA5);
                    lost += page.len().div_ceil(SECTOR_BYTES) as u64;
                }
            }
        }
        lost
    }
}

impl Disk for MemoryDisk {
    type File = MemoryFile;

    fn create(&self, name: &str) -> io::Result<MemoryFile> {
        let mut state = self.alive()?;
        if state.names.contains_key(name) {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        state.faults.step()?;
        let inode = state.new_inode();
        state.change(vec![(name.to_owned(), Some(inode))]);
        state.inodes[inode].handles += 1;
        Ok(MemoryFile { state: self.state.clone(), generation: self.generation, inode })
    }

    fn open(&self, name: &str) -> io::Result<MemoryFile> {
        let mut state = self.alive()?;
        let inode = state.inode_of(name)?;
        state.inodes[inode].handles += 1;
        Ok(MemoryFile { state: self.state.clone(), generation: self.generation, inode })
    }

    fn list(&self) -> io::Result<Vec<String>> {
        Ok(self.alive()?.names.keys().cloned().collect())
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut state = self.alive()?;
        let inode = state.inode_of(from)?;
        state.faults.step()?;
        state.change(vec![(from.to_owned(), None), (to.to_owned(), Some(inode))]);
        Ok(())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let mut state = self.alive()?;
        state.inode_of(name)?;
        state.faults.step()?;
        state.change(vec![(name.to_owned(), None)]);
        Ok(())
    }

    fn sync_directory(&self) -> io::Result<()> {
        let mut state = self.alive()?;
        state.faults.step()?;
        if state.sync_fails() {
            return Err(io::Error::other("the disk failed to sync"));
        }
        state.changes.clear();
        state.names_durable = state.names.clone();
        state.free_unreachable();
        Ok(())
    }

    fn describe(&self, name: &str) -> String {
        name.to_owned()
    }

    /// Simulated logs are short, and should grow several times too.
    fn initial_log_bytes(&self) -> u64 {
        16 << 10
    }

    fn page_bytes(&self) -> usize {
        if self.tears_pages { PAGE_BYTES } else { SECTOR_BYTES }
    }
}

impl Drop for MemoryFile {
    fn drop(&mut self) {
        let mut state = lock(&self.state);
        if state.generation == self.generation {
            let handles = &mut state.inodes[self.inode].handles;
            assert!(*handles > 0, "a file is closed once");
            *handles -= 1;
        }
    }
}

impl File for MemoryFile {
    fn read_at(&self, offset: u64, into: &mut [u8]) -> io::Result<usize> {
        let state = alive(&self.state, self.generation)?;
        let bytes = &state.inodes[self.inode].bytes;
        let start = usize::try_from(offset).unwrap_or(usize::MAX).min(bytes.len());
        let count = into.len().min(bytes.len() - start);
        into[..count].copy_from_slice(&bytes[start..start + count]);
        Ok(count)
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let mut state = alive(&self.state, self.generation)?;
        state.faults.step()?;
        let offset = state.faults.misdirect.take().unwrap_or(offset);
        let growth =
            (offset + bytes.len() as u64).saturating_sub(state.inodes[self.inode].bytes.len() as u64);
        if growth > 0 && state.faults.capacity_bytes.is_some_and(|max| state.used_bytes() + growth > max) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        state.counts.writes += 1;
        if state.faults.failing_writes > 0 {
            state.faults.failing_writes -= 1;
            let half = bytes.len() / 2 / SECTOR_BYTES * SECTOR_BYTES;
            state.inodes[self.inode].write(offset, &bytes[..half]);
            return Err(io::Error::other("the disk failed to write"));
        }
        state.counts.bytes_written += bytes.len() as u64;
        state.inodes[self.inode].write(offset, bytes);
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        let mut state = alive(&self.state, self.generation)?;
        state.faults.step()?;
        if state.sync_fails() {
            state.inodes[self.inode].fail_sync();
            return Err(io::Error::other("the disk failed to sync"));
        }
        state.inodes[self.inode].sync();
        Ok(())
    }

    fn len(&self) -> io::Result<u64> {
        Ok(alive(&self.state, self.generation)?.inodes[self.inode].bytes.len() as u64)
    }
}
