//! The RDB file and the append-only file in the working directory.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use keypact_node::internal::sorted::CompactSort;
use sha2::{Digest, Sha256};

use crate::redis_config::Persistence;

/// A fingerprint covers this much of each end of a file. An RDB file ends with its checksum, and an append-only file only grows.
const SAMPLE_BYTES: u64 = 64 << 10;

pub(super) struct RedisFile {
    /// What the importer is given.
    pub(super) path: PathBuf,
    pub(super) fingerprint: String,
}

pub(super) struct RedisFiles {
    dump: Option<RedisFile>,
    append_only: Option<RedisFile>,
    is_append_only: bool,
}

impl RedisFiles {
    pub(super) fn find(persistence: &Persistence) -> io::Result<RedisFiles> {
        Ok(RedisFiles {
            dump: single(&persistence.dump_name)?,
            append_only: append_only(persistence)?,
            is_append_only: persistence.is_append_only,
        })
    }

    /// The file that Redis would load. With `appendonly yes` and only an RDB file, Redis starts empty, which nobody wants.
    pub(super) fn to_load(&self) -> Option<&RedisFile> {
        self.append_only.as_ref().filter(|_| self.is_append_only).or(self.dump.as_ref())
    }

    pub(super) fn warning(&self) -> Option<String> {
        let unused = self.append_only.as_ref().filter(|_| !self.is_append_only)?;
        Some(format!("not loading {}, because `appendonly` is no", unused.path.display()))
    }

    /// Of the files whose data a node has once it has loaded [`RedisFiles::to_load`].
    pub(super) fn fingerprints(&self) -> Vec<String> {
        let append_only = self.append_only.as_ref().filter(|_| self.is_append_only);
        self.dump.iter().chain(append_only).map(|file| file.fingerprint.clone()).collect()
    }
}

fn single(path: &Path) -> io::Result<Option<RedisFile>> {
    if !path.try_exists()? {
        return Ok(None);
    }
    Ok(Some(RedisFile { path: path.to_owned(), fingerprint: fingerprint(&[path.to_owned()])? }))
}

/// Since Redis 7 it has several parts in a directory. The importer explains what is wrong if their manifest is missing.
fn append_only(persistence: &Persistence) -> io::Result<Option<RedisFile>> {
    let Persistence { append_directory, append_name, .. } = persistence;
    let entries = match fs::read_dir(append_directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return old_append_only(append_name),
        entries => entries.map_err(about(append_directory))?.collect::<io::Result<Vec<_>>>()?,
    };
    let prefix = [append_name.as_os_str().as_encoded_bytes(), b"."].concat();
    let own = entries.iter().filter(|entry| entry.file_name().as_encoded_bytes().starts_with(&prefix));
    let mut parts: Vec<PathBuf> = own.map(fs::DirEntry::path).collect();
    if parts.is_empty() {
        return old_append_only(append_name);
    }
    parts.compact_sort();
    let manifest = append_directory.join(append_name).with_added_extension("manifest");
    Ok(Some(RedisFile { path: manifest, fingerprint: fingerprint(&parts)? }))
}

/// Before version 7, Redis has one file, which is empty until the first write. The importer would refuse that.
fn old_append_only(path: &Path) -> io::Result<Option<RedisFile>> {
    let is_empty = fs::metadata(path).is_ok_and(|file| file.len() == 0);
    if is_empty { Ok(None) } else { single(path) }
}

/// It depends only on the contents, so it survives a copy of the directory.
pub(super) fn fingerprint(paths: &[PathBuf]) -> io::Result<String> {
    let mut digest = Sha256::new();
    for path in paths {
        add_samples(path, &mut digest).map_err(about(path))?;
    }
    Ok(digest.finalize().iter().map(|byte| format!("{byte:02x}")).collect())
}

fn add_samples(path: &Path, digest: &mut Sha256) -> io::Result<()> {
    let file = File::open(path)?;
    let length = file.metadata()?.len();
    digest.update(length.to_le_bytes());
    let sample_bytes = length.min(SAMPLE_BYTES);
    let mut sample = vec![0; sample_bytes as usize];
    for offset in [0, length - sample_bytes] {
        file.read_exact_at(&mut sample, offset)?;
        digest.update(&sample);
    }
    Ok(())
}

fn about(path: &Path) -> impl Fn(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}
