//! `keypact restore`.

use std::ffi::OsString;
use std::time::Instant;

use keypact_backup::Location;
use keypact_migrate::backup::full::cluster_time_ms;
use keypact_migrate::backup::keyspaces::Regions;
use keypact_migrate::backup::ranges;
use keypact_migrate::backup::restore::{self, Login};
use keypact_migrate::backup::summary::Summary;
use serde_json::json;

use super::secrets::DecryptFlags;
use super::{S3Flags, check, open_session};
use crate::connect::{Connect, is_denial};
use crate::failure::Failure;
use crate::input::{moment, size};
use crate::output::{note, say, say_json};

const AFTER: &str = "\
Examples:
  keypact restore /backups/monday --port 7601
  keypact restore s3://bucket/keypact/monday --check
  keypact restore /backups/live --at '2030-05-17 14:02:59' --identity key.txt
  keypact restore /backups/live --at 2030-05-17T12:02:59Z --keyspace cart --replace
  keypact restore --abort

The cluster may have any number of nodes, and must hold no keys. Every checksum is verified before anything changes. Until the restore finishes, clients get -LOADING. If it is interrupted, run it again.
With --keyspace, all this holds for that keyspace alone, and the others keep serving.
Without --keyspace or --skip-users, the backup's users replace those of the same name, including `default`.
To find the time of a mistake for --at, use `keypact changes`.
Exit codes: 0 done; 1 the backup is damaged or incomplete; 2 any other failure.";

const LOCKED_OUT: &str = "the backup has replaced the user that ran this restore, and that login has lost its access: \
log in as one of the backup's users, or see `keypact operator-password --help`";

/// Load a backup into a running cluster that holds no keys, or one keyspace into any cluster
#[derive(clap::Args)]
#[command(after_help = AFTER)]
pub(crate) struct Restore {
    /// A directory on this host, or s3://bucket/prefix
    #[arg(required_unless_present = "abort")]
    source: Option<OsString>,
    /// Restore this moment of a continuous backup: a date and time, which is local unless it names a zone; Unix seconds or milliseconds; or '10m ago' [default: the latest]
    #[arg(long, value_name = "TIME", value_parser = moment::Moment::new, conflicts_with_all = ["check", "abort"])]
    at: Option<moment::Moment>,
    /// Restore only this keyspace's keys, while the others keep serving
    #[arg(long, value_name = "NAME", conflicts_with_all = ["check", "abort", "allow_no_password"])]
    keyspace: Option<String>,
    /// Delete the keys that the keyspace holds, instead of refusing
    #[arg(long, requires = "keyspace")]
    replace: bool,
    /// If a keyspace without a feed has no copy for the moment of --at, use its last copy before, instead of refusing
    #[arg(long, requires = "at")]
    allow_stale: bool,
    /// Memory for replaying changes; with less, the backup is read more often
    #[arg(long, value_name = "SIZE", default_value = "1gb", value_parser = memory)]
    memory: u64,
    /// Only verify the backup and show the times that it can restore, also for each keyspace; no cluster is needed
    #[arg(long)]
    check: bool,
    /// Delete the keys of an interrupted restore and resume service
    #[arg(long, conflicts_with = "check")]
    abort: bool,
    /// Restore users that need no password into a cluster that requires one
    #[arg(long, conflicts_with_all = ["check", "abort"])]
    allow_no_password: bool,
    /// Keep the cluster's users and passwords, and restore none from the backup
    #[arg(long, conflicts_with_all = ["check", "abort", "allow_no_password"])]
    skip_users: bool,
    /// Drop HOME, REGIONS, SURVIVE and READERS, for a cluster that lacks the backup's regions
    #[arg(long, conflicts_with_all = ["check", "abort"])]
    ignore_regions: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    connect: Connect,
    #[command(flatten)]
    decrypt: DecryptFlags,
    #[command(flatten)]
    s3: S3Flags,
}

fn memory(text: &str) -> Result<u64, String> {
    Some(size::parse(text)?)
        .filter(|bytes| *bytes >= 1_000_000)
        .ok_or_else(|| "expected a size of at least 1mb".into())
}

impl Restore {
    pub(crate) fn run(self) -> Result<(), Failure> {
        let began = Instant::now();
        let Some(source) = self.source.as_ref().filter(|_| !self.abort) else { return self.abort() };
        let keys = self.decrypt.keys()?;
        let backups = ranges::open(Location::open(source, &self.s3.options(), false)?)?;
        if self.check {
            return check::run(backups, &keys, self.json);
        }
        let at_ms = self.at.as_ref().map(|moment| self.resolve(moment)).transpose()?;
        let command = restore::Restore {
            at_ms,
            keyspace: self.keyspace.as_deref(),
            replaces: self.replace,
            allows_stale: self.allow_stale,
            memory_bytes: self.memory,
            allow_no_password: self.allow_no_password,
            skip_users: self.skip_users,
            regions: if self.ignore_regions { Regions::Ignore } else { Regions::Keep },
            connect: &|login| match login {
                Login::Operator => open_session(&self.connect),
                Login::Anonymous => open_session(&self.connect.anonymous()),
            },
        };
        let mut summary = command.run(backups, &keys)?;
        self.report_users(&mut summary);
        summary.print("restored", began.elapsed(), self.json)
    }

    /// Names the restored users, and warns if they have locked out the user of this command.
    fn report_users(&self, summary: &mut Summary) {
        let users = summary.extra["users"].as_array().into_iter().flatten();
        let names: Vec<&str> = users.filter_map(serde_json::Value::as_str).collect();
        if names.is_empty() {
            return;
        }
        note(format!("these users now have the backup's passwords and rules: {}", names.join(", ")));
        // Only a login can tell, because a password may also come from a node's settings.
        let is_locked_out = match open_session(&self.connect) {
            Ok(mut session) => session.info().is_err_and(|error| error.has_code("NOPERM")),
            // `ERR AUTH` means that `default` now needs no password, which has a warning of its own.
            Err(failure) => is_denial(&failure) && !failure.text.contains("ERR AUTH "),
        };
        if is_locked_out {
            summary.warn(LOCKED_OUT.to_owned());
        }
    }

    /// A relative moment counts from the cluster's time, since the clock of this host may be wrong.
    fn resolve(&self, moment: &moment::Moment) -> Result<u64, Failure> {
        if let Some(unix_ms) = moment.absolute_ms() {
            return Ok(unix_ms);
        }
        let mut session = open_session(&self.connect)?;
        // This explains wrong credentials.
        session.info()?;
        let unknown = || {
            Failure::cannot(
                "the cluster does not tell its time to a user without +info; give --at a date and time",
            )
        };
        moment.seen_from(cluster_time_ms(&mut session)?.ok_or_else(unknown)?).map_err(Failure::cannot)
    }

    fn abort(&self) -> Result<(), Failure> {
        open_session(&self.connect)?.call(&[b"BACKUP", b"ABORT"])?;
        if self.json {
            return say_json(&json!({ "aborted": true }));
        }
        say("aborted the restore; the cluster serves again");
        Ok(())
    }
}
