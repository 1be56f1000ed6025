//! Keeps a command from leaving its own files in another user's directory.
//!
//! Keypact's files are private to the user who creates them, so those of root would lock a service out of its data, backups or keys.
//! A command therefore refuses before it writes. It never changes an owner (decision 0149).

use std::cmp::Ordering;
use std::fs;
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::fs::{StatFs, statfs};
use rustix::process::geteuid;

use crate::failure::Failure;

const ROOT: u32 = 0;
/// The ids that systems give to people's accounts. Services have lower or higher ones.
const PEOPLE: Range<u32> = if cfg!(target_os = "macos") { 501..60_000 } else { 1_000..60_000 };
const GROUP_AND_OTHERS: u32 = 0o077;
const WRITABLE_BY_OTHERS: u32 = 0o002;
const STICKY: u32 = 0o1000;
/// Linux's numbers for NFS, CIFS, SMB2, FUSE and 9p.
const MAPPING_FILE_SYSTEMS: [i128; 5] = [0x6969, 0xFF53_4D42, 0xFE53_4D42, 0x6573_5546, 0x0102_1997];

/// Fails if the directory is another user's, or if it does not exist yet and would be created in that of another service.
///
/// Root may create one in a person's home or project, where nothing else relies on it.
pub(crate) fn require_directory(path: &Path) -> Result<(), Failure> {
    match Conflict::at(path) {
        Some(conflict) if !conflict.is_new_entry || !PEOPLE.contains(&conflict.user) => {
            Err(conflict.refusal())
        }
        _ => Ok(()),
    }
}

/// The same for a directory of settings. Its user relies on it even before it exists.
pub(crate) fn require_settings_directory(path: &Path) -> Result<(), Failure> {
    Conflict::at(path).map_or(Ok(()), |conflict| Err(conflict.refusal()))
}

/// The same for a single file that is written in place, and so keeps its owner if it exists.
pub(crate) fn require_file(path: &Path) -> Result<(), Failure> {
    if path.exists() { Ok(()) } else { require_directory(path) }
}

/// Another user's directory that a write would change.
struct Conflict {
    directory: PathBuf,
    user: u32,
    /// The write creates its path somewhere below the directory.
    is_new_entry: bool,
}

impl Conflict {
    /// Whatever else is wrong with the path, the write itself reports.
    fn at(path: &Path) -> Option<Conflict> {
        let path = std::path::absolute(path).ok()?;
        let (existing, found) = path.ancestors().find_map(|it| Some((it, fs::metadata(it).ok()?)))?;
        let is_new_entry = existing != path;
        let files = if is_new_entry { Vec::new() } else { private_file_owners(existing) };
        let directory = Directory { owner: found.uid(), mode: found.mode(), private_file_owners: files };
        let user = directory.other_user(geteuid().as_raw()).filter(|_| found.is_dir())?;
        if assigns_files_to(existing, user) {
            return None;
        }
        Some(Conflict { directory: existing.to_owned(), user, is_new_entry })
    }

    fn refusal(self) -> Failure {
        let Conflict { directory, user, .. } = self;
        Failure::cannot(format!(
            "{} belongs to user {user}, who could not use the files of this command, so nothing was written. \
             Run it as that user, for example with sudo -u '#{user}', or name another directory",
            directory.display()
        ))
    }
}

/// A continuous backup has all its files in subdirectories, so those count too. Symbolic links are not followed.
fn private_file_owners(directory: &Path) -> Vec<u32> {
    let owner = |entry: fs::DirEntry| {
        let found = entry.metadata().ok()?;
        let is_backup = found.is_dir() && entry.file_name().as_encoded_bytes().starts_with(b"full-");
        let is_private = found.is_file() && found.mode() & GROUP_AND_OTHERS == 0;
        (is_backup || is_private).then(|| found.uid())
    };
    fs::read_dir(directory).into_iter().flatten().flatten().filter_map(owner).collect()
}

/// Whether the file system gives this process's files to `user` anyway, as NFS does with `root_squash`.
fn assigns_files_to(directory: &Path, user: u32) -> bool {
    let may_map = |found: StatFs| MAPPING_FILE_SYSTEMS.contains(&i128::from(found.f_type));
    if !statfs(directory).is_ok_and(may_map) {
        return false;
    }
    let probe = directory.join(format!(".keypact-owner-{}", std::process::id()));
    let Ok(file) = fs::File::create_new(&probe) else { return false };
    let is_assigned = file.metadata().is_ok_and(|found| found.uid() == user);
    drop(file);
    fs::remove_file(&probe).ok();
    is_assigned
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
