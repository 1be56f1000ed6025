//! `manifest.json`: what a backup contains.

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

pub(crate) const MANIFEST: &str = "manifest.json";
/// Enough for the checksums of three terabytes.
pub(crate) const MANIFEST_BYTES_MAX: usize = 64 << 20;
/// The size of every data file but the last.
pub(crate) const FILE_BYTES: usize = if cfg!(test) { 16 } else { 4 << 20 };

/// Describes a complete backup.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Manifest {
    /// Names the encoding of the stream.
    pub format: String,
    /// When the backup began, in Unix milliseconds.
    pub created_ms: u64,
    /// The keys in the stream.
    pub keys: u64,
    /// The length of the stream.
    pub bytes: u64,
    /// The keyspaces, including empty ones.
    pub keyspaces: Vec<Keyspace>,
    /// Part of the data files' names, so that two runs never write the same file.
    pub(crate) run: String,
    /// The SHA-256 of each data file.
    pub(crate) files: Vec<String>,
}

/// A keyspace in a backup.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Keyspace {
    /// Its name.
    pub name: String,
    /// 0 if it owns a prefix.
    pub database: u8,
    /// The options of `KEYSPACE CREATE`.
    pub policy: String,
    /// Its keys, including expired ones that were not yet removed.
    pub keys: u64,
}

impl Keyspace {
    /// A keyspace with these fields.
    #[must_use]
    pub fn new(name: String, database: u8, policy: String, keys: u64) -> Keyspace {
        Keyspace { name, database, policy, keys }
    }
}

pub(crate) fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// The first line holds the checksum of all the others.
fn first_line(rest: &str) -> String {
    format!("{{\"sha256\": \"{}\",", hex(&Sha256::digest(rest)))
}

impl Manifest {
    pub(crate) fn file_name(&self, index: usize) -> String {
        format!("{}-{index:06}.kpb", self.run)
    }

    pub(crate) fn encode(&self) -> String {
        let json = serde_json::to_string_pretty(self).expect("all keys are strings") + "\n";
        let rest = json.strip_prefix("{\n").expect("a struct is an object");
        format!("{}\n{rest}", first_line(rest))
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Manifest, &'static str> {
        let lines = str::from_utf8(bytes).ok().and_then(|text| text.split_once('\n'));
        if lines.is_none_or(|(first, rest)| first != first_line(rest)) {
            return Err("has a wrong checksum");
        }
        serde_json::from_slice(bytes).map_err(|_| "has a format that this release does not know")
    }
}

/// The run that wrote a data file; `None` for any other name.
pub(crate) fn run_of(file: &str) -> Option<&str> {
    let (run, index) = file.strip_suffix(".kpb")?.split_once('-')?;
    (run.len() == 16 && u64::from_str_radix(run, 16).is_ok() && index.parse::<u64>().is_ok()).then_some(run)
}
