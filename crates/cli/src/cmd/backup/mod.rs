//! `keypact backup`, `keypact changes`, `keypact restore` and `keypact recover`.

mod changes;
mod check;
mod recover;
mod restore;
mod secrets;

use std::ffi::OsString;
use std::time::{Duration, Instant};

use keypact_backup::internal::Encoding;
use keypact_backup::{Location, Manifest, S3Options, Writer};
use keypact_migrate::backup::session::{Error, Session};
use keypact_migrate::backup::summary::Summary;
use keypact_migrate::backup::{ATTEMPTS, follow, full, readers};
use keypact_node::backup::FORMAT;

pub(crate) use self::changes::Changes;
pub(crate) use self::recover::Recover;
pub(crate) use self::restore::Restore;
use self::secrets::EncryptFlags;
use super::feed_offer::FeedFlags;
use crate::connect::Connect;
use crate::failure::Failure;
use crate::input::{duration, size};
use crate::output::note;
use crate::{owner, signals};

const AFTER: &str = "\
Examples:
  keypact backup /backups/monday
  keypact backup s3://bucket/keypact/monday --port 7601 --rate 0
  keypact backup /backups/live --follow --enable-feed --keep 7d --recipients-file keys.txt

The cluster keeps serving. A backup holds all keys, policies, ONCE tokens, scripts, functions, topics, users and the definitions of indexes, and no transaction in part. An existing backup is never overwritten.
With --follow, the command keeps adding the changes, so that `keypact restore --at` can restore any moment. Ctrl-C catches up and ends it, and the same command resumes.
Keyspaces without a feed, such as gossip, are copied periodically and after Ctrl-C; exit code 1 means that this last copy failed. With --json, complete_ms and lag_ms cover all keyspaces, feed_complete_ms and feed_lag_ms those with a feed, and copied_keyspaces names the others.
S3 credentials come from AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.";

const GREETING_TIMEOUT: Duration = Duration::from_secs(10);
const READERS_INTERVAL: Duration = Duration::from_secs(1);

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
    offer: FeedFlags,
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

fn open_session(connect: &Connect) -> Result<Session, Failure> {
    Session::new(connect.open(GREETING_TIMEOUT)?)
}

impl Backup {
    pub(crate) fn run(self) -> Result<(), Failure> {
        match self.target.to_string_lossy().split_once("://") {
            None => owner::require_directory(self.target.as_ref())?,
            Some(("file", path)) => owner::require_directory(path.as_ref())?,
            Some(_) => {}
        }
        if self.follow {
            return self.follow();
        }
        let encoding = Encoding::new(!self.no_compress, &self.encrypt.protection()?)?;
        let (began, mut session, mut attempt) = (Instant::now(), open_session(&self.connect)?, 1);
        let location = Location::open(&self.target, &self.s3.options(), true)?;
        let manifest = loop {
            match self.copy(&mut session, &location, &encoding) {
                Err(error) if error.is_displaced() || (error.is_transient() && attempt < ATTEMPTS) => {
                    note(format!("{error}; starting over"));
                    attempt += u32::from(!error.is_displaced());
                }
                result => break result?,
            }
            session = open_session(&self.connect)?;
        };
        if manifest.feed().is_some()
            && let Err(error) = readers::record(&mut session, &location)
        {
            note(format!("warning: the backup is complete, but does not list the named readers: {error}"));
        }
        Summary::new(&manifest).print("backed up", began.elapsed(), self.json)
    }

    fn follow(&self) -> Result<(), Failure> {
        let options = follow::Options {
            protection: self.encrypt.protection()?,
            source: self.connect.server()?,
            target: self.target.clone(),
            compresses: !self.no_compress,
            rate: self.rate,
            offer: self.offer.offer(),
            full_every: self.full_every,
            keep: self.keep,
            readers_every: READERS_INTERVAL,
            json: self.json,
        };
        let open_target = || Location::open(&self.target, &self.s3.options(), true);
        follow::run(&options, open_target, |request| {
            signals::watch(move |name| {
                if !request.make() {
                    // Every file is written atomically.
                    std::process::exit(Failure::interrupted().code.into());
                }
                note(format!("{name}: catching up; a second signal stops at once"));
            })
        })
    }

    fn copy(
        &self,
        session: &mut Session,
        location: &Location,
        encoding: &Encoding,
    ) -> Result<Manifest, Error> {
        let mut writer = Writer::encoded(location, FORMAT, encoding)?;
        let (keyspaces, _) = full::begin(session, &mut writer)?;
        let keys = full::copy(session, &mut writer, &keyspaces, self.rate)?;
        Ok(writer.finish(keyspaces, keys)?)
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_shown_moment_is_read_back() {
        let shown = keypact_migrate::backup::time::show(1_905_256_979_120);
        assert_eq!(crate::input::moment::parse(&shown), Ok(1_905_256_979_120));
    }
}
