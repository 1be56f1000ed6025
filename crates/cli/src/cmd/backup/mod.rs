//! `keypact backup`, `keypact changes`, `keypact restore` and `keypact recover`.

mod changes;
mod check;
mod contents;
mod copies;
mod entries;
mod follow;
mod full;
mod keyspaces;
mod layout;
mod load;
mod progress;
mod ranges;
mod records;
mod recover;
mod restore;
mod secrets;
mod session;
mod survey;
mod time;
mod users;

use std::ffi::OsString;
use std::time::{Duration, Instant};

use indicatif::HumanBytes;
use keypact_backup::internal::Encoding;
use keypact_backup::{Location, Manifest, S3Options, Writer};
use keypact_node::backup::FORMAT;
use serde_json::{Value, json};

pub(crate) use self::changes::Changes;
pub(crate) use self::recover::Recover;
pub(crate) use self::restore::Restore;
use self::secrets::EncryptFlags;
use self::session::{Error, Session};
use crate::connect::Connect;
use crate::failure::Failure;
use crate::feeds::FeedOffer;
use crate::input::{duration, size};
use crate::output::{counted, note, say, say_json};

const AFTER: &str = "\
Examples:
  keypact backup /backups/monday
  keypact backup s3://bucket/keypact/monday --port 7601 --rate 0
  keypact backup /backups/live --follow --enable-feed --keep 7d --recipients-file keys.txt

The cluster keeps serving. A backup holds all keys, policies, ONCE tokens, scripts, functions, topics and users, and no transaction in part. An existing backup is never overwritten.
With --follow, the command keeps adding the changes, so that `keypact restore --at` can restore any moment. Ctrl-C catches up and ends it, and the same command resumes.
Keyspaces without a feed, such as gossip, are copied periodically and after Ctrl-C; exit code 1 means that this last copy failed. With --json, complete_ms and lag_ms cover all keyspaces, feed_complete_ms and feed_lag_ms those with a feed, and copied_keyspaces names the others.
S3 credentials come from AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.";

/// How often a backup or restore is tried when nodes fail under it.
const ATTEMPTS: u32 = 3;

/// Copy a running cluster's data to a directory or S3
#[derive(clap::Args)]
#[command(after_help = AFTER)]
pub(crate) struct Backup {
    /// A directory on this host, or s3://bucket/prefix
    target: OsString,
    /// Bytes to read per second, which limits the effect on clients; 0 for no limit
    #[arg(long, value_name = "SIZE", default_value = "32mb", value_parser = rate)]
    rate: u64,
    /// Keep adding the change feed until interrupted, or resume doing so
    #[arg(long)]
    follow: bool,
    #[command(flatten)]
    offer: FeedOffer,
    /// With --follow, take a new full backup this often, which shortens a restore; 0 for never
    #[arg(long, value_name = "DURATION", default_value = "24h", value_parser = duration::parse, requires = "follow")]
    full_every: Duration,
    /// With --follow, delete the full backups and changes that only older moments need, such as 7d [default: keep all]
    #[arg(long, value_name = "DURATION", value_parser = duration::parse, requires = "follow")]
    keep: Option<Duration>,
    /// Do not compress the files
    #[arg(long)]
    no_compress: bool,
    /// Print JSON; with --follow, one line a second
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    connect: Connect,
    #[command(flatten)]
    encrypt: EncryptFlags,
    #[command(flatten)]
    s3: S3Flags,
}

#[derive(clap::Args)]
struct S3Flags {
    /// URL of an S3-compatible server [default: AWS_ENDPOINT_URL, or Amazon S3]
    #[arg(long, value_name = "URL", help_heading = "S3")]
    s3_endpoint: Option<String>,
    /// Region of the bucket [default: AWS_REGION, or us-east-1]
    #[arg(long, value_name = "REGION", help_heading = "S3")]
    s3_region: Option<String>,
    /// Without access keys, use the role of the pod, container or instance
    #[arg(long, help_heading = "S3")]
    s3_role_credentials: bool,
}

impl S3Flags {
    fn options(&self) -> S3Options {
        let mut options = S3Options::default();
        options.endpoint.clone_from(&self.s3_endpoint);
        options.region.clone_from(&self.s3_region);
        options.role_credentials = self.s3_role_credentials;
        options
    }
}

fn rate(text: &str) -> Result<u64, String> {
    let rate = Some(size::parse_rate(text)?).filter(|rate| !(1..1_000).contains(rate));
    rate.ok_or_else(|| "expected 0, or a size of at least 1kb such as 50mb".into())
}

impl Backup {
    pub(crate) fn run(self) -> Result<(), Failure> {
        if self.follow {
            return follow::run(&self);
        }
        let encoding = Encoding::new(!self.no_compress, &self.encrypt.protection()?)?;
        let (began, mut session, mut attempt) = (Instant::now(), Session::open(&self.connect)?, 1);
        let location = Location::open(&self.target, &self.s3.options(), true)?;
        let manifest = loop {
            match self.copy(&mut session, &location, &encoding) {
                Err(error) if error.is_displaced() || (error.is_transient() && attempt < ATTEMPTS) => {
                    note(format!("{error}; starting over"));
                    attempt += u32::from(!error.is_displaced());
                }
                result => break result?,
            }
            session = Session::open(&self.connect)?;
        };
        Summary::new(&manifest).print("backed up", began, self.json)
    }

    fn copy(
        &self,
        session: &mut Session,
        location: &Location,
        encoding: &Encoding,
    ) -> Result<Manifest, Error> {
        let mut writer = Writer::encoded(location, FORMAT, encoding)?;
        let (keyspaces, _) = full::begin(session, &mut writer)?;
        full::copy(session, writer, keyspaces, self.rate)
    }
}

/// The result of a backup, a check or a restore.
struct Summary {
    manifest: Manifest,
    /// Printed already.
    warnings: Vec<String>,
    /// An object with more fields for `--json`.
    extra: Value,
}

impl Summary {
    fn new(manifest: &Manifest) -> Summary {
        Summary { manifest: manifest.clone(), warnings: Vec::new(), extra: Value::Null }
    }

    fn warn(&mut self, warning: String) {
        note(format!("warning: {warning}"));
        self.warnings.push(warning);
    }

    fn print(self, verb: &str, began: Instant, json: bool) -> Result<(), Failure> {
        let (Manifest { created_ms, keys, bytes, keyspaces, .. }, seconds) =
            (&self.manifest, began.elapsed().as_secs_f64());
        if !json {
            say(format!("{verb} {} ({}) in {seconds:.1} s", counted(*keys, "key"), HumanBytes(*bytes)));
            return Ok(());
        }
        let mut fields = json!({
            "created_ms": created_ms, "keys": keys, "bytes": bytes, "seconds": seconds,
            "keyspaces": keyspaces, "warnings": self.warnings,
            "stored_bytes": self.manifest.stored_bytes(), "encrypted": self.manifest.is_encrypted(),
        });
        for (name, value) in self.extra.as_object().into_iter().flatten() {
            fields[name] = value.clone();
        }
        say_json(&fields)
    }
}
