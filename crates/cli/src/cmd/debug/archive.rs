//! The bundle's file: a gzipped tar archive of one directory, with an index.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use flate2::Compression;
use flate2::write::GzEncoder;
use jiff::Timestamp;
use serde::Serialize;

use super::collect::Part;
use crate::output::counted;
use crate::probe::Answer;

/// What no bundle has, with the reason.
const EXCLUDED: [&str; 5] = [
    "Keys and values: the arguments of slow commands, hot keys, traffic profiles, range boundaries and lost writes.",
    "Secrets: passwords, tokens, TLS files, users and their rules, and configuration files.",
    "Clients: their names and addresses.",
    "The nodes' log files, which only their hosts have, and which may quote keys.",
    "Any text that is not known to be free of these. It reads \"(omitted)\".",
];

/// The contents of `index.json`.
#[derive(Serialize)]
pub(super) struct Index<'a> {
    format: u32,
    created: String,
    /// Of the command line. Each node's is in its `info.txt`.
    keypact_version: &'static str,
    cluster: &'a str,
    /// The node whose list of members was used.
    asked_node: u64,
    nodes: Vec<u64>,
    files: Vec<Present<'a>>,
    missing: Vec<Missing<'a>>,
    excluded: [&'static str; 5],
}

#[derive(Serialize)]
struct Present<'a> {
    path: String,
    bytes: usize,
    description: &'a str,
}

#[derive(Serialize)]
struct Missing<'a> {
    path: String,
    reason: &'a str,
}

impl<'a> Index<'a> {
    pub(super) fn new(first: &'a Answer, now: Timestamp, parts: &'a [Part]) -> Index<'a> {
        let (mut files, mut missing) = (Vec::new(), Vec::new());
        for part in parts {
            let (path, description) = (part.path(), part.description);
            match &part.contents {
                Ok(text) => files.push(Present { path, bytes: text.len(), description }),
                Err(reason) => missing.push(Missing { path, reason }),
            }
        }
        Index {
            format: 1,
            created: format!("{now:.0}"),
            keypact_version: env!("CARGO_PKG_VERSION"),
            cluster: &first.cluster,
            asked_node: first.node,
            nodes: first.nodes.iter().map(|member| member.id).collect(),
            files,
            missing,
            excluded: EXCLUDED,
        }
    }

    /// A line for each reason why files are missing.
    pub(super) fn warnings(&self) -> Vec<String> {
        let mut reasons: Vec<(&Missing<'_>, usize)> = Vec::new();
        for missing in &self.missing {
            match reasons.iter_mut().find(|(first, _)| first.reason == missing.reason) {
                Some((_, others)) => *others += 1,
                None => reasons.push((missing, 0)),
            }
        }
        let line = |(Missing { path, reason }, others): (&Missing<'_>, usize)| match others {
            0 => format!("warning: left out {path}: {reason}"),
            _ => format!("warning: left out {path} and {}: {reason}", counted(others, "other file")),
        };
        reasons.into_iter().map(line).collect()
    }

    pub(super) fn summary(&self) -> String {
        let files = counted(self.files.len(), "file");
        match self.missing.len() {
            0 => format!("{files} of {}", counted(self.nodes.len(), "node")),
            missing => format!("{files}; index.json lists {}", counted(missing, "missing file")),
        }
    }
}

/// Creates the file, which only its owner can read, and returns its size. After an error there is no new file.
pub(super) fn write(
    path: &Path,
    directory: &str,
    now: Timestamp,
    index: &Index<'_>,
    parts: &[Part],
) -> io::Result<u64> {
    let index = serde_json::to_string_pretty(index)? + "\n";
    let present = parts.iter().filter_map(|part| Some((part.path(), part.contents.as_ref().ok()?)));
    let file = File::options().write(true).create_new(true).mode(0o600).open(path)?;
    let fill = || {
        let mut archive = tar::Builder::new(GzEncoder::new(&file, Compression::default()));
        for (name, text) in [("index.json".to_owned(), &index)].into_iter().chain(present) {
            let mut header = tar::Header::new_ustar();
            header.set_size(text.len() as u64);
            header.set_mode(0o644);
            header.set_mtime(now.as_second().unsigned_abs());
            archive.append_data(&mut header, format!("{directory}/{name}"), text.as_bytes())?;
        }
        archive.into_inner()?.finish()?.sync_all()?;
        Ok(file.metadata()?.len())
    };
    fill().inspect_err(|_| _ = fs::remove_file(path))
}
