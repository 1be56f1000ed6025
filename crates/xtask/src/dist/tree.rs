//! A directory of files to be packaged, whose modes do not depend on the umask or the checkout.

use std::fs::{self, File, Permissions};
use std::io::{self, Read};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use sha2::{Digest, Sha256};

use crate::process::Failure;

pub(super) const DATA: u32 = 0o644;
pub(super) const EXECUTABLE: u32 = 0o755;

/// Its methods take paths relative to its root, and create the missing directories.
pub(super) struct Tree(PathBuf);

impl Tree {
    pub(super) fn create(root: PathBuf) -> Result<Tree, Failure> {
        fs::create_dir_all(&root).map_err(at(&root))?;
        set_mode(&root, EXECUTABLE)?;
        Ok(Tree(root))
    }

    pub(super) fn root(&self) -> &Path {
        &self.0
    }

    pub(super) fn path(&self, name: impl AsRef<Path>) -> PathBuf {
        self.0.join(name)
    }

    pub(super) fn directory(&self, name: &str, mode: u32) -> Result<(), Failure> {
        self.add(name, mode, |path| fs::create_dir(path))
    }

    pub(super) fn write(&self, name: &str, mode: u32, contents: impl AsRef<[u8]>) -> Result<(), Failure> {
        self.add(name, mode, |path| fs::write(path, contents))
    }

    /// Follows symbolic links.
    pub(super) fn copy(&self, name: impl AsRef<Path>, mode: u32, source: &Path) -> Result<(), Failure> {
        let mut file = File::open(source).map_err(at(source))?;
        self.add(name, mode, |path| io::copy(&mut file, &mut File::create(path)?).map(drop))
    }

    /// Copies all files below `source` as data.
    pub(super) fn copy_directory(&self, name: &str, source: &Path) -> Result<(), Failure> {
        files(source)?
            .iter()
            .try_for_each(|file| self.copy(Path::new(name).join(file), DATA, &source.join(file)))
    }

    pub(super) fn link(&self, name: &str, target: &str) -> Result<(), Failure> {
        let path = self.with_parents(Path::new(name))?;
        symlink(target, &path).map_err(at(&path))
    }

    fn add(
        &self,
        name: impl AsRef<Path>,
        mode: u32,
        create: impl FnOnce(&Path) -> io::Result<()>,
    ) -> Result<(), Failure> {
        let path = self.with_parents(name.as_ref())?;
        create(&path).map_err(at(&path))?;
        set_mode(&path, mode)
    }

    fn with_parents(&self, name: &Path) -> Result<PathBuf, Failure> {
        assert!(name.is_relative(), "{} would be outside the tree", name.display());
        let mut path = self.0.clone();
        for part in name.components() {
            if !path.exists() {
                fs::create_dir(&path).map_err(at(&path))?;
                set_mode(&path, EXECUTABLE)?;
            }
            path.push(part);
        }
        Ok(path)
    }
}

/// The paths of all files below `root`, relative to it and sorted.
pub(super) fn files(root: &Path) -> Result<Vec<PathBuf>, Failure> {
    let mut found = Vec::new();
    for entry in fs::read_dir(root).map_err(at(root))? {
        let name = PathBuf::from(entry.map_err(at(root))?.file_name());
        let path = root.join(&name);
        if path.is_dir() {
            found.extend(files(&path)?.iter().map(|inner| name.join(inner)));
        } else {
            found.push(name);
        }
    }
    found.sort();
    Ok(found)
}

fn set_mode(path: &Path, mode: u32) -> Result<(), Failure> {
    fs::set_permissions(path, Permissions::from_mode(mode)).map_err(at(path))
}

/// Adds the path to an error of the file system.
pub(super) fn at(path: &Path) -> impl Fn(io::Error) -> Failure {
    move |source| Failure::File { path: path.to_path_buf(), source }
}

/// The SHA-256 hash and the length of a file.
pub(super) struct Checksum {
    hash: [u8; 32],
    pub(super) size_bytes: u64,
}

impl Checksum {
    pub(super) fn hex(&self) -> String {
        self.hash.map(|byte| format!("{byte:02x}")).concat()
    }

    pub(super) fn base64(&self) -> String {
        URL_SAFE_NO_PAD.encode(self.hash)
    }
}

pub(super) fn sha256(path: &Path) -> Result<Checksum, Failure> {
    let mut file = File::open(path).map_err(at(path))?;
    let (mut hasher, mut size_bytes, mut buffer) = (Sha256::new(), 0, vec![0; 1 << 16]);
    loop {
        let read = file.read(&mut buffer).map_err(at(path))?;
        if read == 0 {
            return Ok(Checksum { hash: hasher.finalize().into(), size_bytes });
        }
        hasher.update(&buffer[..read]);
        size_bytes += read as u64;
    }
}
