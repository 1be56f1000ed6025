//! Keeps files with secrets from other local users.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::path::Path;

use rustix::process::{getegid, geteuid};

const OTHERS: u32 = 0o007;
const GROUP: u32 = 0o070;

/// Fails if the path exists.
pub(crate) fn create_directory(path: &Path) -> io::Result<()> {
    fs::DirBuilder::new().mode(0o700).create(path)
}

/// Makes one of this user's files private. Another owner, or a group other than this process's, counts as deliberate sharing:
/// that owner's file is not changed, and that group keeps its access.
pub(crate) fn restrict(path: &Path) {
    let Some(found) = fs::metadata(path).ok().filter(fs::Metadata::is_file) else { return };
    let unwanted = if found.gid() == getegid().as_raw() { GROUP | OTHERS } else { OTHERS };
    if found.mode() & unwanted == 0 {
        return;
    }
    let private = Permissions::from_mode(found.mode() & !unwanted);
    if found.uid() == geteuid().as_raw() && fs::set_permissions(path, private).is_ok() {
        tracing::warn!(file = ?path, "other users could access this file, which holds a secret; it is private now");
    } else if found.mode() & OTHERS != 0 {
        tracing::warn!(file = ?path, "every local user can access this file, which holds a secret; run chmod o= on it");
    }
}
