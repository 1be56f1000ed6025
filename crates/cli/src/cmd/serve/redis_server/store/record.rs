//! What one start leaves for the next, beside the node's data.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::files::RedisFile;

const NAME: &str = "record.json";

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Record {
    /// The name of the server that has last used the directory.
    pub(super) server: String,
    /// The fingerprints of the files of Redis that hold nothing newer than the node.
    pub(super) known_files: Vec<String>,
    /// A digest of the users that were last applied from an ACL file.
    pub(super) users: String,
}

impl Record {
    pub(super) fn read(directory: &Path) -> io::Result<Record> {
        let path = directory.join(NAME);
        let record = match fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Record::default()),
            text => text.and_then(|text| Ok(serde_json::from_slice(&text)?)),
        };
        record.map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", path.display())))
    }

    /// Replaces the file atomically and durably.
    pub(super) fn write(&self, directory: &Path) -> io::Result<()> {
        let path = directory.join(NAME);
        let temporary = path.with_extension("new");
        let mut file = File::create(&temporary)?;
        file.write_all(&serde_json::to_vec(self)?)?;
        file.sync_all()?;
        fs::rename(temporary, path)?;
        super::sync_directory(directory)
    }

    pub(super) fn knows(&self, file: &RedisFile) -> bool {
        self.known_files.contains(&file.fingerprint)
    }
}
