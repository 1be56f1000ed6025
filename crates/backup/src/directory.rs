//! A backup's directory. Files are written here, since `object_store` would leave their modes to the umask.

use std::fs::{self, File};
use std::hash::{BuildHasher, RandomState};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::Path;

use object_store::local::LocalFileSystem;

use crate::location::Opened;

pub(crate) fn open(path: &Path, create: bool) -> Opened {
    if create && !path.exists() {
        let made = fs::DirBuilder::new().recursive(true).mode(0o700).create(path);
        made.and_then(|()| File::open(path.join(".."))?.sync_all()).map_err(|error| error.to_string())?;
    }
    if !path.metadata().map_err(|error| error.to_string())?.is_dir() {
        return Err(String::from("it is not a directory"));
    }
    let store = LocalFileSystem::new_with_prefix(path).map_err(|error| error.to_string())?;
    Ok((Box::new(store.with_fsync(true)), object_store::path::Path::default()))
}

/// Deletes what `write` leaves when its process is killed.
pub(crate) fn remove_staged_files(directory: &Path) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        if name.contains(".kpf#") || name.contains(".kpb#") {
            fs::remove_file(path)?;
        }
    }
    Ok(())
}

/// Writes a file atomically and durably, for its owner alone. Without `replace`, fails if the file exists.
pub(crate) fn write(directory: &Path, name: &str, bytes: &[u8], replace: bool) -> io::Result<()> {
    // `LocalFileSystem` does not list names that end in `#` and a number.
    let staged = directory.join(format!("{name}#{}", RandomState::new().hash_one(name)));
    let mut file = File::options().write(true).create_new(true).mode(0o600).open(&staged)?;
    let named = file.write_all(bytes).and_then(|()| file.sync_all()).and_then(|()| {
        let path = directory.join(name);
        if replace { fs::rename(&staged, path) } else { fs::hard_link(&staged, path) }
    });
    // It is gone already after a rename.
    fs::remove_file(&staged).ok();
    named.and_then(|()| File::open(directory)?.sync_all())
}
