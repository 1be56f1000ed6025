//! Keeps a command from leaving its own files in another user's directory.
//!
//! Keypact's files are private to the user who creates them, so those of root would lock a service out of its data, backups or keys.
//! A command therefore refuses before it writes. It never changes an owner (`docs/decisions/0149`).

use std::cmp::Ordering;
use std::fs::{self, Metadata};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use rustix::process::geteuid;

use crate::failure::Failure;

const ROOT: u32 = 0;
const GROUP_AND_OTHERS: u32 = 0o077;
const WRITABLE_BY_OTHERS: u32 = 0o002;
const STICKY: u32 = 0o1000;

/// Fails if the directory is another user's. One that does not exist yet is judged by that in which it would be created.
pub(crate) fn require_directory(path: &Path) -> Result<(), Failure> {
    let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    // Whatever else is wrong with the path, the write itself reports.
    let Some((existing, found)) = path.ancestors().find_map(|it| Some((it, fs::metadata(it).ok()?))) else {
        return Ok(());
    };
    let files = if existing == path { private_file_owners(existing) } else { Vec::new() };
    let directory = Directory { owner: found.uid(), mode: found.mode(), private_file_owners: files };
    match directory.other_user(geteuid().as_raw()).filter(|_| found.is_dir()) {
        None => Ok(()),
        Some(user) => Err(Failure::cannot(format!(
            "{} belongs to user {user}, who could not use the files of this command, so nothing was written. \
             Run it as that user, for example with sudo -u '#{user}', or name another directory",
            existing.display()
        ))),
    }
}

/// The same for a single file that is written in place, and so keeps its owner if it exists.
pub(crate) fn require_file(path: &Path) -> Result<(), Failure> {
    match std::path::absolute(path).ok().as_deref().and_then(Path::parent) {
        Some(directory) if !path.exists() => require_directory(directory),
        _ => Ok(()),
    }
}

/// Symbolic links are not followed.
fn private_file_owners(directory: &Path) -> Vec<u32> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let is_private = |found: &Metadata| found.is_file() && found.mode() & GROUP_AND_OTHERS == 0;
    entries.filter_map(|entry| entry.metadata().ok()).filter(is_private).map(|found| found.uid()).collect()
}

struct Directory {
    owner: u32,
    mode: u32,
    private_file_owners: Vec<u32>,
}

impl Directory {
    /// Whose it is, unless `user` may add files. Root can use anyone's files, so it needs no protection.
    ///
    /// The private files tell more than the directory: a container's volume often belongs to another user than its service.
    fn other_user(&self, user: u32) -> Option<u32> {
        if self.mode & STICKY != 0 {
            return None;
        }
        let is_other = |owner: &u32| ![user, ROOT].contains(owner);
        let mut others = self.private_file_owners.iter().copied().filter(is_other);
        let own = self.private_file_owners.iter().filter(|owner| **owner == user).count();
        match others.clone().count().cmp(&own) {
            Ordering::Greater => others.next(),
            Ordering::Less => None,
            // Anyone else can write here only if the owner has allowed that.
            Ordering::Equal if user != ROOT || self.mode & WRITABLE_BY_OTHERS != 0 => None,
            Ordering::Equal => Some(self.owner).filter(is_other),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SERVICE: u32 = 998;
    const OPERATOR: u32 = 1_000;

    #[test]
    fn a_directory_is_that_of_the_user_whose_private_files_it_holds() {
        for (user, owner, mode, files, expected) in [
            (ROOT, SERVICE, 0o700, vec![], Some(SERVICE)),
            (ROOT, SERVICE, 0o700, vec![SERVICE, ROOT, SERVICE], Some(SERVICE)),
            (ROOT, ROOT, 0o777, vec![SERVICE], Some(SERVICE)),
            (OPERATOR, SERVICE, 0o770, vec![SERVICE], Some(SERVICE)),
            (ROOT, ROOT, 0o755, vec![], None),
            (ROOT, OPERATOR, 0o755, vec![ROOT, OPERATOR, ROOT], None),
            (ROOT, OPERATOR, 0o777, vec![], None),
            (ROOT, ROOT, 0o1777, vec![SERVICE], None),
            (SERVICE, ROOT, 0o770, vec![ROOT], None),
            (SERVICE, OPERATOR, 0o770, vec![], None),
        ] {
            let directory = Directory { owner, mode, private_file_owners: files.clone() };
            assert_eq!(directory.other_user(user), expected, "{user} in {owner}'s {mode:o} with {files:?}");
        }
    }
}
