//! Keeps a data directory's files from other users: they hold the cluster's secret and all data.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use crate::replace::{MARKER, is_node_file};

pub(crate) const FILE_MODE: u32 = 0o600;
pub(crate) const DIRECTORY_MODE: u32 = 0o700;
const GROUP_AND_OTHERS: u32 = 0o077;
const STICKY: u32 = 0o1000;

/// Takes all permissions from group and others. Returns whether they have none now.
fn restrict(path: &Path) -> bool {
    let mode = || fs::metadata(path).map_or(0, |found| found.permissions().mode());
    // Some file systems accept the call and keep their modes.
    mode() & GROUP_AND_OTHERS == 0
        || (fs::set_permissions(path, Permissions::from_mode(mode() & !GROUP_AND_OTHERS)).is_ok()
            && mode() & GROUP_AND_OTHERS == 0)
}

/// Restricts the node's files in `directory`, which earlier releases created under the umask. The directory itself is
/// restricted only if it holds nothing else. Returns the files that other users can still reach.
pub(crate) fn restrict_data_directory(directory: &Path) -> Vec<PathBuf> {
    let (mut exposed, mut is_shared) = (Vec::new(), false);
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        let name = entry.file_name();
        let name = name.to_string_lossy();
        if is_node_file(&name)
            || ["lock", "recovery", MARKER].contains(&&*name)
            || name.starts_with("before-recovery-")
        {
            exposed.extend(Some(entry.path()).filter(|path| !restrict(path)));
        } else {
            is_shared |= name != "lost+found";
        }
    }
    is_shared |= fs::metadata(directory).is_ok_and(|found| found.permissions().mode() & STICKY != 0);
    if !is_shared && restrict(directory) {
        exposed.clear();
    }
    exposed
}
