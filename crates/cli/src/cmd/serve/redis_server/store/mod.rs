//! Where the node's data lives, and which of Redis's files it starts from.
//!
//! ```text
//! dump.keypact/        named after `dbfilename`, or in the temporary directory if nothing is to be kept
//!   node/              the data directory
//!   record.json        see `Record`
//!   loading            exists until the node has all the data of Redis's file
//! ```
//!
//! Invariant: a file of Redis is never changed, except that a save replaces the RDB file. Only a directory that holds no
//! client's write, or one that Redis would not have kept either, is deleted.

mod files;
mod record;
mod scratch;

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use self::files::RedisFiles;
use self::record::Record;
use crate::failure::Failure;
use crate::redis_config::Persistence;
use crate::{owner, private};

const NODE: &str = "node";
const LOADING: &str = "loading";
/// How long a start waits for its predecessor, which closes its port before it has stopped.
const PREDECESSOR_PATIENCE: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

pub(super) struct Store {
    path: PathBuf,
    /// The directory itself, locked for as long as this process uses it.
    _lock: File,
    persistence: Persistence,
    /// Whether the node is created in this run.
    pub(super) is_new: bool,
    /// The file of Redis that a new node must load.
    pub(super) source: Option<PathBuf>,
    pub(super) warnings: Vec<String>,
    has_saved: AtomicBool,
    opened_at: Instant,
}

/// The directory of a server, unless another one has it.
enum Claim {
    Taken(File),
    /// With the name of that server.
    Refused(String),
}

impl Store {
    /// `server` is a short name that differs between servers that run at the same time.
    pub(super) fn open(persistence: &Persistence, server: &str) -> Result<Store, Failure> {
        let opened = match persistence.is_on() {
            true => {
                owner::require_directory(&kept_path(persistence, None))?;
                Store::open_kept(persistence, server)
            }
            false => Store::open_temporary(persistence),
        };
        let directory = std::env::current_dir().unwrap_or_default();
        opened.map_err(|error| {
            Failure::wrong(format!("cannot use the data in {}: {error}", directory.display()))
        })
    }

    fn new(path: PathBuf, lock: File, persistence: &Persistence) -> Store {
        Store {
            path,
            _lock: lock,
            persistence: persistence.clone(),
            is_new: true,
            source: None,
            warnings: Vec::new(),
            has_saved: AtomicBool::new(false),
            opened_at: Instant::now(),
        }
    }

    fn open_kept(persistence: &Persistence, server: &str) -> io::Result<Store> {
        let mut store = Store::claim_kept(persistence, server)?;
        let files = RedisFiles::find(persistence)?;
        let mut record = Record::read(&store.path)?;
        store.is_new = !holds_node(&store.path);
        if store.is_new {
            store.begin_loading()?;
            record = Record::default();
            record.known_files = files.fingerprints();
            store.source = files.to_load().map(|file| file.path.clone());
        } else if let Some(file) = files.to_load().filter(|file| !record.knows(file)) {
            let (file, path) = (file.path.display(), store.path.display());
            return Err(io::Error::other(format!(
                "{file} has appeared or changed since {path} was created, and each may hold data that the other lacks; \
                 move {path} away to load {file}, or move {file} away to keep Keypact's data"
            )));
        }
        store.warnings.extend(files.warning());
        record.server = server.to_owned();
        record.write(&store.path)?;
        Ok(store)
    }

    /// Redis lets several servers share `dir` and `dbfilename`, and fixtures rely on that. Each later one gets a directory of its own.
    fn claim_kept(persistence: &Persistence, server: &str) -> io::Result<Store> {
        let own = kept_path(persistence, Some(server));
        let first = if own.exists() { own.clone() } else { kept_path(persistence, None) };
        let holder = match claim(&first, server)? {
            Claim::Taken(lock) => return Ok(Store::new(first, lock, persistence)),
            Claim::Refused(holder) => holder,
        };
        let may_share = !persistence.is_append_only && holder != server && first != own;
        if may_share && let Claim::Taken(lock) = claim(&own, server)? {
            let warning = format!(
                "another server uses {}, so this one keeps its data in {}",
                first.display(),
                own.display()
            );
            return Ok(Store { warnings: vec![warning], ..Store::new(own, lock, persistence) });
        }
        Err(io::Error::other(format!(
            "another server uses {}; stop that, or choose another `dir` or `dbfilename`",
            first.display()
        )))
    }

    /// Like Redis, it starts from what an earlier server has saved, and leaves that unchanged.
    fn open_temporary(persistence: &Persistence) -> io::Result<Store> {
        let files = RedisFiles::find(persistence)?;
        let kept = kept_path(persistence, None);
        let record = Record::read(&kept)?;
        let is_file_newer = files.to_load().is_some_and(|file| !record.knows(file));
        let (path, lock) = scratch::create()?;
        let mut store = Store::new(path, lock, persistence);
        store.warnings.extend(files.warning());
        if holds_node(&kept) {
            match try_lock_with(&kept, File::try_lock_shared)?.filter(|_| !is_file_newer) {
                Some(_lock) => {
                    scratch::copy(&kept.join(NODE), &store.node_directory())?;
                    store.is_new = false;
                    return Ok(store);
                }
                None => store.warnings.push(format!(
                    "not loading {}, which is in use or older than the RDB file",
                    kept.display()
                )),
            }
        }
        store.source = files.to_load().map(|file| file.path.clone());
        Ok(store)
    }

    /// Discards what an interrupted start has left.
    fn begin_loading(&self) -> io::Result<()> {
        File::create(self.path.join(LOADING))?;
        sync_directory(&self.path)?;
        match fs::remove_dir_all(self.node_directory()) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result,
        }
    }

    /// Must be durable before the first client writes.
    pub(super) fn finish_loading(&self) -> io::Result<()> {
        if self.is_new && self.persistence.is_on() {
            fs::remove_file(self.path.join(LOADING))?;
            sync_directory(&self.path)?;
            sync_directory(Path::new("."))?;
        }
        Ok(())
    }

    pub(super) fn node_directory(&self) -> PathBuf {
        self.path.join(NODE)
    }

    /// Whether the users with this digest were the last that were applied.
    pub(super) fn has_users(&self, digest: &str) -> io::Result<bool> {
        Ok(Record::read(&self.path)?.users == digest)
    }

    pub(super) fn record_users(&self, digest: String) -> io::Result<()> {
        Record { users: digest, ..Record::read(&self.path)? }.write(&self.path)
    }

    /// Makes a complete file the RDB file. It is recorded first, so that no start takes it for another server's.
    pub(super) fn adopt_dump(&self, written: &Path) -> io::Result<()> {
        self.has_saved.store(true, Ordering::Relaxed);
        let mut record = Record::read(&self.path)?;
        let present = RedisFiles::find(&self.persistence)?.fingerprints();
        record.known_files.retain(|fingerprint| present.contains(fingerprint));
        record.known_files.push(files::fingerprint(&[written.to_owned()])?);
        record.write(&self.path)?;
        fs::rename(written, &self.persistence.dump_name)?;
        sync_directory(Path::new("."))
    }

    /// Deletes the directory unless it must be kept. `declines_save` tells whether `SHUTDOWN NOSAVE` has stopped the node.
    pub(super) fn close(&self, declines_save: bool) {
        let would_be_on_disk = self.has_saved.load(Ordering::Relaxed)
            || self.opened_at.elapsed().as_secs() >= self.persistence.first_write_seconds();
        let is_unwanted = self.is_new && declines_save && !would_be_on_disk;
        let is_kept = self.persistence.is_on() && holds_node(&self.path) && !is_unwanted;
        if !is_kept && let Err(error) = self.remove() {
            tracing::warn!(%error, path = ?self.path, "cannot remove the data");
        }
    }

    /// The mark goes last, so that no start finds a part of the node.
    fn remove(&self) -> io::Result<()> {
        if self.persistence.is_on() {
            self.begin_loading()?;
        }
        fs::remove_dir_all(&self.path)
    }
}

/// `dump.rdb` gives `dump.keypact`, or `dump-SERVER.keypact`.
fn kept_path(persistence: &Persistence, server: Option<&str>) -> PathBuf {
    let name = &persistence.dump_name;
    let stem = name.file_stem().filter(|_| name.extension().is_some_and(|extension| extension == "rdb"));
    let mut path = stem.unwrap_or(name.as_os_str()).to_owned();
    path.push(server.map(|server| format!("-{server}")).unwrap_or_default());
    path.push(".keypact");
    path.into()
}

fn holds_node(path: &Path) -> bool {
    path.join(NODE).exists() && !path.join(LOADING).exists()
}

/// Creates and locks the directory. It waits for an earlier process of the same server.
fn claim(path: &Path, server: &str) -> io::Result<Claim> {
    let began = Instant::now();
    loop {
        match private::create_directory(path) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => {
                return Err(io::Error::new(error.kind(), format!("{}: {error}", path.display())));
            }
            _ => {}
        }
        if let Some(lock) = try_lock(path)? {
            return Ok(Claim::Taken(lock));
        }
        // It is empty while the holder has yet to write its name.
        let holder = Record::read(path)?.server;
        if (holder != server && !holder.is_empty()) || began.elapsed() > PREDECESSOR_PATIENCE {
            return Ok(Claim::Refused(holder));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// `None` if another process has the directory, or has just removed it.
fn try_lock(path: &Path) -> io::Result<Option<File>> {
    try_lock_with(path, File::try_lock)
}

fn try_lock_with(path: &Path, lock: fn(&File) -> Result<(), fs::TryLockError>) -> io::Result<Option<File>> {
    let directory = match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        opened => opened?,
    };
    match lock(&directory) {
        Ok(()) => {
            let locked = directory.metadata()?.ino();
            let is_in_place = fs::metadata(path).is_ok_and(|found| found.ino() == locked);
            Ok(is_in_place.then_some(directory))
        }
        Err(fs::TryLockError::WouldBlock) => Ok(None),
        Err(fs::TryLockError::Error(error)) => Err(error),
    }
}

fn sync_directory(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}
