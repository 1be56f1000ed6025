//! The file of a user's saved contexts.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use keypact_checker::text;
use keypact_node::internal::sorted::SortedMap;
use serde::{Deserialize, Serialize};

use super::endpoints::Endpoints;
use super::{Profile, context_errors};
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
    /// Empty if there is no file.
    #[serde(skip)]
    path: PathBuf,
}

impl Contexts {
    /// A user without an accessible home directory, as services often are, has no contexts.
    pub(crate) fn load() -> Result<Contexts, Failure> {
        let Some(path) = location().filter(|path| path.exists()) else { return Ok(Contexts::default()) };
        let text = text::read(&path).map_err(Failure::cannot)?;
        invocation::learn_toml(&text);
        let contexts: Contexts =
            toml::from_str(&text).map_err(|error| context_errors::malformed(&path, &text, &error))?;
        private::restrict(&path);
        Ok(Contexts { path, ..contexts })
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
            let file =
                if self.saved.is_empty() { String::new() } else { format!(" in {}", self.path.display()) };
            Failure::cannot(format!("there is no context {name:?}{file}; see `keypact context list`"))
        })?;
        Ok(profile.clone().relative_to(self.path.parent().unwrap_or(&self.path)))
    }

    pub(super) fn current_name(&self) -> Result<Option<String>, Failure> {
        match self.current.as_deref().filter(|name| !name.is_empty()) {
            Some(name) if !self.saved.contains_key(name) => Err(Failure::cannot(format!(
                "{}: `current`: there is no context {name:?}; choose one with `keypact context use`",
                self.path.display()
            ))),
            name => Ok(name.map(str::to_owned)),
        }
    }

    /// A context to connect with, where `flags` override its settings.
    ///
    /// Its values are checked only now, so that a mistake in one context leaves the others usable, and a flag can correct it.
    pub(super) fn usable(&self, name: &str, flags: &Profile) -> Result<Profile, Failure> {
        let wrong = |key: &str, reason: &str| {
            Failure::cannot(format!("{}: context {name:?}: `{key}`: {reason}", self.path.display()))
        };
        let mut saved = self.find(name)?;
        let list = Endpoints::of(saved.endpoints.iter().map(String::as_str));
        let list = list.map_err(|reason| wrong("endpoints", &reason))?;
        saved.endpoints = list.addresses;
        saved.tls |= list.needs_tls;
        if saved.endpoints.is_empty() && saved.config.is_none() {
            let example = context_errors::example("endpoints").unwrap_or_default();
            return Err(wrong("endpoints", &format!("the context has no endpoints; {example}")));
        }
        if saved.password.is_some() && saved.password_file.is_some() {
            return Err(wrong("password_file", "`password` is set too; remove one"));
        }

        let mut effective = flags.clone().or(saved.clone());
        if effective.cert.is_some() != effective.key.is_some() && flags.cert.is_none() && flags.key.is_none()
        {
            return Err(wrong("cert", "a client certificate needs both `cert` and `key`"));
        }
        for (key, path) in saved.paths() {
            let is_used = effective.paths().any(|(used_key, used)| used_key == key && used == path);
            if is_used && let Err(error) = fs::metadata(&*path) {
                // A password is easily written in place of its file.
                let shown = if key == "password_file" { Path::new("the file") } else { path.as_path() };
                return Err(wrong(
                    key,
                    &format!("cannot read {}: {error}; correct the path", shown.display()),
                ));
            }
        }
        Ok(saved)
    }
}

fn location() -> Option<PathBuf> {
    let variable = |name| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    let directory = variable("XDG_CONFIG_HOME")
        .filter(|directory| directory.is_absolute())
        .or_else(|| Some(variable("HOME")?.join(".config")));
    let named = variable(FILE_VARIABLE).map(|path| config::resolve(Path::new(""), &path));
    let path = named.or_else(|| Some(directory?.join("keypact/contexts.toml")))?;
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
