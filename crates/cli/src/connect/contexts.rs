//! The file of a user's saved contexts.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use keypact_checker::text;
use keypact_node::internal::sorted::SortedMap;
use serde::{Deserialize, Serialize};

use super::Profile;
use crate::failure::Failure;
use crate::{config, invocation, owner, private};

const FILE_VARIABLE: &str = "KEYPACT_CONTEXTS_FILE";

/// Named connections, and the one that commands use by default.
#[derive(Default, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Contexts {
    pub(crate) current: Option<String>,
    #[serde(rename = "contexts")]
    pub(crate) saved: SortedMap<String, Profile>,
    /// The directory of the file.
    #[serde(skip)]
    directory: PathBuf,
}

impl Contexts {
    /// A user without an accessible home directory, as services often are, has no contexts.
    pub(crate) fn load() -> Result<Contexts, Failure> {
        let Some(path) = location().filter(|path| path.exists()) else { return Ok(Contexts::default()) };
        let text = text::read(&path).map_err(Failure::cannot)?;
        invocation::learn_toml(&text);
        // The parser's message can quote a password.
        let contexts: Contexts = toml::from_str(&text).map_err(|error| {
            let (line, column) = config::place(&text, error.span().map_or(0, |span| span.start));
            Failure::cannot(format!(
                "{}:{line}:{column}: this is not valid in a file of contexts; correct it, or delete the file",
                path.display()
            ))
        })?;
        private::restrict(&path);
        Ok(Contexts { directory: path.parent().unwrap_or(&path).to_owned(), ..contexts })
    }

    /// Applies a change to the file as a whole or not at all. Concurrent changes take turns.
    pub(crate) fn update(change: impl FnOnce(&mut Contexts) -> Result<(), Failure>) -> Result<(), Failure> {
        let path = location().ok_or_else(|| {
            Failure::cannot(format!("there is no place to save contexts: set HOME or {FILE_VARIABLE}"))
        })?;
        if path.exists() && !path.is_file() {
            return Err(Failure::cannot(format!("{} is not a regular file", path.display())));
        }
        owner::require_settings_directory(path.parent().unwrap_or(&path))?;
        let unwritable = |error| Failure::cannot(format!("cannot write {}: {error}", path.display()));
        let directory = lock(path.parent().unwrap_or(&path)).map_err(unwritable)?;
        let mut contexts = Contexts::load()?;
        change(&mut contexts)?;
        let text = toml::to_string(&contexts).map_err(Failure::cannot)?;
        replace(&path, &text).and_then(|()| directory.sync_all()).map_err(unwritable)
    }

    pub(crate) fn find(&self, name: &str) -> Result<Profile, Failure> {
        let profile = self.saved.get(name).ok_or_else(|| {
            Failure::cannot(format!("there is no context {name:?}; see `keypact context list`"))
        })?;
        Ok(profile.clone().relative_to(&self.directory))
    }
}

fn location() -> Option<PathBuf> {
    let variable = |name| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    let directory = variable("XDG_CONFIG_HOME")
        .filter(|directory| directory.is_absolute())
        .or_else(|| Some(variable("HOME")?.join(".config")));
    let path = variable(FILE_VARIABLE).or_else(|| Some(directory?.join("keypact/contexts.toml")))?;
    // A change must replace the target of a symbolic link, and not the link.
    path.canonicalize().or_else(|_| std::path::absolute(&path)).ok()
}

/// The lock is on the directory, because each change replaces the file.
fn lock(directory: &Path) -> io::Result<File> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
    let opened = File::open(directory)?;
    opened.lock()?;
    Ok(opened)
}

fn replace(path: &Path, text: &str) -> io::Result<()> {
    let staged = path.with_added_extension("staged");
    // An interrupted change may have left one. Only a new file is certain to get the private mode.
    fs::remove_file(&staged).ok();
    let mut file = File::options().write(true).create_new(true).mode(0o600).open(&staged)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()?;
    fs::rename(&staged, path)
}
