//! Lets `serve` read each file of settings or secrets once. A restarted core or a repaired node then has the settings with which its
//! service started, whatever has happened to the files.

use std::path::Path;
use std::sync::{Mutex, MutexGuard};

use keypact_checker::text;
use keypact_server::internal::SettingsFiles;

/// It is `None` in the other commands, which may change a file and read it again.
static FILES: Mutex<Option<SettingsFiles>> = Mutex::new(None);

fn files() -> MutexGuard<'static, Option<SettingsFiles>> {
    FILES.lock().expect("nothing panics with this lock")
}

/// From now on these files have these texts, and any other keeps the text that it has when it is first read.
pub(crate) fn start_with(known: SettingsFiles) {
    *files() = Some(known);
}

/// The files that have been read.
pub(crate) fn all() -> SettingsFiles {
    files().clone().unwrap_or_default()
}

pub(crate) fn read(path: &Path) -> Result<String, String> {
    let mut files = files();
    if let Some((_, text)) = files.iter().flatten().find(|(known, _)| known == path) {
        return Ok(text.clone());
    }
    let text = text::read(path).map_err(|error| error.to_string())?;
    if let Some(files) = &mut *files {
        files.push((path.to_owned(), text.clone()));
    }
    Ok(text)
}
