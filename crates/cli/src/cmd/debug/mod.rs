//! `keypact debug`: what someone else needs in order to diagnose a cluster.
//!
//! `collect` asks the nodes, `redact` removes secrets and users' data from every answer, and `archive` writes the rest.

mod archive;
mod collect;
mod history;
mod redact;

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use jiff::Timestamp;
use serde_json::json;

use self::archive::Index;
use super::keyspace::render::size;
use crate::connect::Connect;
use crate::failure::Failure;
use crate::input::duration::{self, SECOND};
use crate::output::{counted, note, say, say_json};

const AFTER: &str = "\
Examples:
  keypact debug bundle";

const BUNDLE_AFTER: &str = "\
Examples:
  keypact debug bundle
  keypact debug bundle incident.tar.gz --endpoints db1:7001,db2:7001

The archive holds each node's status, settings, metrics, slow commands, and recent events and samples. It names nodes, addresses, regions and keyspaces, but holds no passwords, tokens, users, keys or values.
Its index.json lists what is missing and why. A user needs the +metrics permission, and gets the parts that it may read.
Exit codes: 0 written, even if parts are missing; 2 nothing was written.";

/// Collect information for diagnosing a cluster
#[derive(Args)]
#[command(after_help = AFTER)]
pub(crate) struct Diagnose {
    #[command(subcommand)]
    action: Action,
}

#[derive(Subcommand)]
enum Action {
    /// Write the state of all nodes into one archive, without secrets or keys
    #[command(after_help = BUNDLE_AFTER)]
    Bundle(Bundle),
}

#[derive(Args)]
struct Bundle {
    /// The .tar.gz file to write; it must not exist [default: keypact-debug-TIME.tar.gz]
    file: Option<PathBuf>,
    /// How long to wait for a node to connect, and for each of its replies
    #[arg(long, value_name = "DURATION", default_value = "3s", value_parser = duration::within::<u64>(SECOND, 1..=600))]
    timeout: u64,
    /// Print JSON
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    connect: Connect,
}

impl Diagnose {
    pub(crate) fn run(self) -> Result<(), Failure> {
        match self.action {
            Action::Bundle(bundle) => bundle.run(),
        }
    }
}

impl Bundle {
    fn run(self) -> Result<(), Failure> {
        let now = Timestamp::now();
        let name = format!("keypact-debug-{}", now.strftime("%Y%m%dT%H%M%SZ"));
        let path = self.file.unwrap_or_else(|| format!("{name}.tar.gz").into());
        if path.symlink_metadata().is_ok() {
            return Err(Failure::cannot(format!("{} exists already; name another file", path.display())));
        }
        crate::owner::require_file(&path)?;
        let timeout = Duration::from_secs(self.timeout);
        let asking = self.connect.asking(timeout)?;
        let first = self.connect.first_answer(&asking).map_err(|failure| Failure::cannot(failure.text))?;
        note(format!("asking {}", counted(first.nodes.len(), "node")));
        let parts = collect::cluster(&asking, &first, timeout);
        let index = Index::new(&first, now, &parts);
        let bytes = archive::write(&path, &name, now, &index, &parts)
            .map_err(|error| Failure::cannot(format!("cannot write {}: {error}", path.display())))?;
        if self.json {
            return say_json(&json!({ "path": path.to_string_lossy(), "bytes": bytes, "index": index }));
        }
        index.warnings().into_iter().for_each(note);
        say(format!("wrote {} ({}): {}", path.display(), size(bytes), index.summary()));
        Ok(())
    }
}
