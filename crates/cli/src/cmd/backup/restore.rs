//! `keypact restore`.

use std::ffi::OsString;
use std::time::Instant;

use keypact_backup::{Location, Reader};
use keypact_migrate::backup::contents::{Contents, Tally};
use keypact_migrate::backup::full::cluster_time_ms;
use keypact_migrate::backup::keyspaces::Regions;
use keypact_migrate::backup::load::Load;
use keypact_migrate::backup::ranges;
use keypact_migrate::backup::session::Error;
use keypact_migrate::backup::summary::Summary;
use keypact_migrate::backup::survey::Survey;
use keypact_migrate::backup::time;
use keypact_migrate::backup::users::UserFilter;
use serde_json::json;

use super::secrets::DecryptFlags;
use super::{S3Flags, check, open_session};
use crate::connect::Connect;
use crate::failure::Failure;
use crate::input::{moment, size};
use crate::output::{agreeing, counted, note, say, say_json};

const AFTER: &str = "\
Examples:
  keypact restore /backups/monday --port 7601
  keypact restore s3://bucket/keypact/monday --check
  keypact restore /backups/live --at '2030-05-17 14:02:59' --identity key.txt
  keypact restore /backups/live --at 2030-05-17T12:02:59Z --keyspace cart --replace
  keypact restore --abort

The cluster may have any number of nodes, and must hold no keys. Every checksum is verified before anything changes. Until the restore finishes, clients get -LOADING. If it is interrupted, run it again.
With --keyspace, all this holds for that keyspace alone, and the others keep serving.
To find the time of a mistake for --at, use `keypact changes`.
Exit codes: 0 done; 1 the backup is damaged or incomplete; 2 any other failure.";

const RERUN: &str = "The restore did not finish: run it again, or end it with `keypact restore --abort`.";

/// Load a backup into a running cluster that holds no keys, or one keyspace into any cluster
#[derive(clap::Args)]
#[command(after_help = AFTER)]
pub(crate) struct Restore {
    /// A directory on this host, or s3://bucket/prefix
    #[arg(required_unless_present = "abort")]
    source: Option<OsString>,
    /// Restore this moment of a followed backup: a date and time, which is local unless it names a zone; Unix seconds or milliseconds; or '10m ago' [default: the latest]
    #[arg(long, value_name = "TIME", value_parser = moment::Moment::new, conflicts_with_all = ["check", "abort"])]
    at: Option<moment::Moment>,
    /// Restore only this keyspace's keys, while the others keep serving
    #[arg(long, value_name = "NAME", conflicts_with_all = ["check", "abort", "allow_no_password"])]
    keyspace: Option<String>,
    /// Delete the keys that the keyspace holds, instead of refusing
    #[arg(long, requires = "keyspace")]
    replace: bool,
    /// Memory for replaying changes; with less, the backup is read more often
    #[arg(long, value_name = "SIZE", default_value = "1gb", value_parser = memory)]
    memory: u64,
    /// Only verify the backup and show the times that it can restore; no cluster is needed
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
        let mut candidate = ranges::choose(backups, at_ms)?;
        check::check_format(&candidate.backup)?;
        candidate.backup.unlock(&keys)?;
        // Wrong credentials should not cost a pass over the whole backup.
        open_session(&self.connect)?.info()?;
        let survey = Survey::plan(&candidate, at_ms, self.keyspace.as_deref(), &keys)?;
        let was_protected = self.requires_password();
        let open = self.verify(&candidate.backup, survey.as_ref(), was_protected)?;
        let mut summary = Summary::new(candidate.backup.manifest());
        survey.iter().flat_map(|survey| &survey.warnings).for_each(|warning| summary.warn(warning.clone()));
        let load = Load {
            contents: Contents {
                backup: &candidate.backup,
                survey: survey.as_ref(),
                memory_bytes: self.memory,
            },
            skip_users: self.skip_users,
            replaces: self.replace,
            regions: if self.ignore_regions { Regions::Ignore } else { Regions::Keep },
            advice: RERUN,
        };
        let (warnings, tally) = load.run(&mut open_session(&self.connect)?)?;
        summary.warnings.extend(warnings);
        // A node without a configured password is also opened by a default user that relies on one.
        let is_opened = || was_protected && !self.requires_password();
        if let Some(open) = if open.is_empty() { is_opened().then_some("default") } else { Some(&*open) } {
            summary.warn(format!(
                "anyone who can reach the cluster can now log in without a password as: {open}"
            ));
        }
        let at_ms = at_ms.unwrap_or(candidate.range.to_ms);
        summary.extra =
            json!({ "at_ms": at_ms, "changes": survey.as_ref().map_or(0, |survey| survey.changes) });
        if let Some((survey, tally)) = survey.zip(tally) {
            note(format!("applied {}, up to {}", counted(survey.changes, "change"), time::show(at_ms)));
            count_keys(&mut summary, &survey, &tally);
        }
        summary.print("restored", began.elapsed(), self.json)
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

    /// Checks the full backup. Returns the names of the users that would open a protected cluster, if the flags allow that.
    fn verify(
        &self,
        backup: &Reader,
        survey: Option<&Survey>,
        is_protected: bool,
    ) -> Result<String, Failure> {
        let checks_users = is_protected && !self.skip_users && self.keyspace.is_none();
        let (rows, mut users) = (survey.and_then(|survey| survey.rows.as_ref()), UserFilter::default());
        let mut inspect = |bytes: &[u8]| {
            checks_users
                .then(|| users.pass(bytes))
                .transpose()
                .map(drop)
                .map_err(|error| Error::Refused(error).into())
        };
        check::verify(backup, &mut |file| if rows.is_none() { inspect(file) } else { Ok(()) })?;
        rows.map_or(Ok(()), |rows| inspect(rows))?;
        let open = users.open_users().join(", ");
        if !open.is_empty() && !self.allow_no_password {
            return Err(Failure::cannot(format!(
                "this cluster requires a password, and the backup has users that need none: {open}. Nothing was restored. \
                 Pass --skip-users to keep the cluster's users, or --allow-no-password"
            )));
        }
        Ok(open)
    }

    /// Whether a client without credentials is kept from restoring, and so from taking over the cluster.
    fn requires_password(&self) -> bool {
        !open_session(&self.connect.anonymous()).is_ok_and(|mut session| session.info().is_ok())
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

/// Replaces the figures of the full backup by those of what was loaded.
fn count_keys(summary: &mut Summary, survey: &Survey, tally: &Tally) {
    let manifest = &mut summary.manifest;
    manifest.keyspaces =
        survey.keyspaces.iter().filter(|each| survey.includes(&each.name)).cloned().collect();
    manifest
        .keyspaces
        .iter_mut()
        .for_each(|each| each.keys = tally.keys.get(&each.name).copied().unwrap_or(0));
    (manifest.keys, manifest.bytes) = (tally.keys.values().sum(), tally.bytes);
    if tally.foreign_keys > 0 {
        let keys = counted(tally.foreign_keys, "key");
        let [were, their] =
            [("was", "were"), ("its", "their")].map(|(one, many)| agreeing(tally.foreign_keys, one, many));
        summary.warn(format!("{keys} {were} left out, because another keyspace now owns {their} prefix"));
    }
}
