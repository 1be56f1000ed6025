//! `keypact backup`, `keypact restore` and `keypact recover`.

mod keyspaces;
mod progress;
mod recover;
mod restore;
mod session;
mod users;

use std::ffi::OsString;
use std::time::{Duration, Instant};

use indicatif::HumanBytes;
use keypact_backup::{Location, Manifest, S3Options, Writer};
use keypact_client::Value;
use keypact_node::backup::FORMAT;

use self::progress::Progress;
pub(crate) use self::recover::Recover;
pub(crate) use self::restore::Restore;
use self::session::{Error, Session};
use crate::connect::Connect;
use crate::failure::Failure;
use crate::output::{grouped, note, say, say_json};

const AFTER: &str = "\
Examples:
  keypact backup /backups/monday
  keypact backup s3://bucket/keypact/monday --port 7601 --rate 0

The cluster keeps serving. A backup holds all keys, policies, ONCE tokens, scripts, functions, topics and users, and no transaction in part. An existing backup is never overwritten.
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
    #[arg(long, value_name = "SIZE", default_value = "32mb", value_parser = size)]
    rate: u64,
    /// Print JSON
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    connect: Connect,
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

fn size(text: &str) -> Result<u64, &'static str> {
    let rate = keypact_server::parse_bytes(text).filter(|rate| !(1..1_000).contains(rate));
    rate.ok_or("expected 0, or a size of at least 1kb such as 50mb")
}

impl Backup {
    pub(crate) fn run(self) -> Result<(), Failure> {
        let (began, mut session, mut attempt) = (Instant::now(), Session::open(&self.connect)?, 1);
        let location = Location::open(&self.target, &self.s3.options(), true)?;
        let manifest = loop {
            match self.copy(&mut session, &location) {
                Err(error) if error.is_transient() && attempt < ATTEMPTS => {
                    note(format!("{error}; starting over"))
                }
                result => break result?,
            }
            (session, attempt) = (Session::open(&self.connect)?, attempt + 1);
        };
        report("backed up", &manifest, &[], began, self.json)
    }

    fn copy(&self, session: &mut Session, location: &Location) -> Result<Manifest, Error> {
        let mut writer = Writer::create(location, FORMAT)?;
        let keyspaces = session::keyspaces(&session.call(&[b"BACKUP", b"BEGIN", FORMAT.as_bytes()])?)?;
        let mut progress = Progress::keys("backing up", keyspaces.iter().map(|keyspace| keyspace.keys).sum());
        let mut keys = 0;
        loop {
            let began = Instant::now();
            let page = match session.call(&[b"BACKUP", b"READ"])? {
                Value::Array(page) => page,
                Value::Null => return Ok(writer.finish(keyspaces, keys)?),
                _ => return Err(Error::Unexpected),
            };
            let [Value::Integer(count), Value::Bulk(bytes)] = &page[..] else {
                return Err(Error::Unexpected);
            };
            writer.write(bytes)?;
            keys = count.unsigned_abs();
            progress.set(keys);
            let share_ns = (bytes.len() as u64 * 1_000_000_000).checked_div(self.rate).unwrap_or(0);
            std::thread::sleep(Duration::from_nanos(share_ns).saturating_sub(began.elapsed()));
        }
    }
}

fn report(
    verb: &str,
    manifest: &Manifest,
    warnings: &[String],
    began: Instant,
    json: bool,
) -> Result<(), Failure> {
    let (Manifest { created_ms, keys, bytes, keyspaces, .. }, seconds) =
        (manifest, began.elapsed().as_secs_f64());
    if json {
        return say_json(&serde_json::json!({
            "created_ms": created_ms, "keys": keys, "bytes": bytes, "seconds": seconds,
            "keyspaces": keyspaces, "warnings": warnings,
        }));
    }
    say(format!("{verb} {} keys ({}) in {seconds:.1} s", grouped(*keys), HumanBytes(*bytes)));
    Ok(())
}
