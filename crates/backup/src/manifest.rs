//! `manifest.json`: what a backup contains.

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::changes::Position;
use crate::encoding::Encryption;

pub(crate) const MANIFEST: &str = "manifest.json";
/// Enough for the checksums of three terabytes.
pub(crate) const MANIFEST_BYTES_MAX: usize = 64 << 20;
/// The size of every data file but the last, before compression.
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
    /// The size of the data files. 0 in backups of earlier releases, where it equals `bytes`.
    #[serde(default)]
    pub(crate) stored_bytes: u64,
    #[serde(default)]
    pub(crate) compressed: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) encryption: Option<Encryption>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) feed: Option<FeedStart>,
}

/// Where a cluster's feed continues a full backup.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FeedStart {
    /// The cluster's ID; empty if the user may not read it.
    pub cluster: String,
    /// For all keyspaces that have a feed.
    pub cursor: String,
    /// No change in the full backup has a later Unix time.
    pub time_ms: u64,
    /// Changes with each `SWAPDB`.
    pub swaps: u64,
}

impl FeedStart {
    pub(crate) fn position(&self) -> Position {
        Position { files: 0, cursor: self.cursor.clone(), complete_ms: 0 }
    }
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

pub(crate) fn unhex(text: &str) -> Option<Vec<u8>> {
    let pairs = text.as_bytes().chunks(2);
    pairs.map(|pair| u8::from_str_radix(str::from_utf8(pair).ok()?, 16).ok()).collect()
}

/// The first line holds the checksum of all the others.
fn first_line(rest: &str) -> String {
    format!("{{\"sha256\": \"{}\",", hex(&Sha256::digest(rest)))
}

#[doc(hidden)]
impl Manifest {
    /// The size of the data files.
    #[must_use]
    pub fn stored_bytes(&self) -> u64 {
        if self.is_encoded() { self.stored_bytes } else { self.bytes }
    }

    /// Whether reading needs a key.
    #[must_use]
    pub fn is_encrypted(&self) -> bool {
        self.encryption.is_some()
    }

    /// `None` if no keyspace had a feed.
    #[must_use]
    pub fn feed(&self) -> Option<&FeedStart> {
        self.feed.as_ref()
    }
}

impl Manifest {
    pub(crate) fn is_encoded(&self) -> bool {
        self.compressed || self.is_encrypted()
    }

    /// Earlier releases do not find an encoded file, so they refuse the backup before they change anything.
    pub(crate) fn file_name(&self, index: usize) -> String {
        let zstd = if self.compressed { ".zst" } else { "" };
        let age = if self.is_encrypted() { ".age" } else { "" };
        format!("{}-{index:06}.kpb{zstd}{age}", self.run)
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
    let file = file.trim_end_matches(".age").trim_end_matches(".zst");
    let (run, index) = file.strip_suffix(".kpb")?.split_once('-')?;
    (run.len() == 16 && u64::from_str_radix(run, 16).is_ok() && index.parse::<u64>().is_ok()).then_some(run)
}
