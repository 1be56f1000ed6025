//! `keypact restore`: chooses a full backup, verifies it, and only then loads it.

use keypact_backup::Reader;
use keypact_backup::internal::Keys;
use keypact_node::backup::FORMAT;
use serde_json::json;

use super::contents::{Contents, Tally};
use super::indexes::SavedIndexes;
use super::keyspaces::Regions;
use super::layout::Layout;
use super::load::Load;
use super::progress::Progress;
use super::session::{Error, Session};
use super::summary::Summary;
use super::survey::Survey;
use super::users::{UserFilter, Users};
use super::{ranges, readers, time};
use crate::failure::Failure;
use crate::output::{agreeing, counted, note};

const RERUN: &str = "The restore did not finish: run it again, or end it with `keypact restore --abort`.";

/// The credentials of a connection.
#[derive(Clone, Copy)]
pub enum Login {
    /// Those that the command was given.
    Operator,
    Anonymous,
}

/// The command's flags, and its way to the cluster.
pub struct Restore<'a> {
    /// The Unix time to restore, or `None` for the latest.
    pub at_ms: Option<u64>,
    pub keyspace: Option<&'a str>,
    /// Whether that keyspace may hold keys.
    pub replaces: bool,
    /// Whether a moment without a periodic copy may get the last one before it.
    pub allows_stale: bool,
    pub memory_bytes: u64,
    pub allow_no_password: bool,
    pub skip_users: bool,
    pub regions: Regions,
    pub connect: &'a dyn Fn(Login) -> Result<Session, Failure>,
}

impl Restore<'_> {
    /// `backups` is the result of [`ranges::open`].
    pub fn run(
        &self,
        backups: Vec<Result<Reader, keypact_backup::Error>>,
        keys: &Keys,
    ) -> Result<Summary, Failure> {
        // Whichever moment is restored, those who are missing are the followers that the cluster had last.
        let last_readers = match self.keyspace {
            Some(_) => Vec::new(),
            None => readers::latest(backups.iter().flatten().filter(|each| each.manifest().feed().is_some())),
        };
        let mut candidate = ranges::choose(backups, self.at_ms)?;
        check_format(&candidate.backup)?;
        candidate.backup.unlock(keys)?;
        // Wrong credentials should not cost a pass over the whole backup.
        (self.connect)(Login::Operator)?.info()?;
        let survey = Survey::plan(&candidate, self.at_ms, self.keyspace, self.allows_stale, keys)?;
        let was_protected = self.requires_password();
        let mut indexes = SavedIndexes::default();
        let users = self.verify(&candidate.backup, survey.as_ref(), &mut indexes)?;
        let open = if was_protected { self.check_open_users(&users)? } else { String::new() };
        let mut summary = Summary::new(candidate.backup.manifest());
        survey.iter().flat_map(|survey| &survey.warnings).for_each(|warning| summary.warn(warning.clone()));
        let mut session = (self.connect)(Login::Operator)?;
        let load = Load {
            contents: Contents {
                backup: &candidate.backup,
                survey: survey.as_ref(),
                memory_bytes: self.memory_bytes,
            },
            readers: readers::inherited_by(&mut session, last_readers)?,
            skip_users: self.skip_users,
            replaces: self.replaces,
            regions: self.regions,
            advice: RERUN,
        };
        let (warnings, tally) = load.run(&mut session)?;
        summary.warnings.extend(warnings);
        if let Some(keyspace) = self.keyspace {
            for warning in indexes.restore(keyspace, &Layout::new(load.contents.keyspaces()), &mut session) {
                summary.warn(warning);
            }
        }
        drop(session);
        // A node without a configured password is also opened by a default user that relies on one.
        let is_opened = || was_protected && !self.requires_password();
        if let Some(open) = if open.is_empty() { is_opened().then_some("default") } else { Some(&*open) } {
            summary.warn(format!(
                "anyone who can reach the cluster can now log in without a password as: {open}"
            ));
        }
        let at_ms = self.at_ms.unwrap_or(candidate.range.to_ms);
        summary.extra =
            json!({ "at_ms": at_ms, "changes": survey.as_ref().map_or(0, |survey| survey.changes) });
        summary.extra["users"] = json!(users.all);
        if let Some((survey, tally)) = survey.zip(tally) {
            note(format!("applied {}, up to {}", counted(survey.changes, "change"), time::show(at_ms)));
            count_keys(&mut summary, &survey, &tally);
        }
        Ok(summary)
    }

    /// Checks the full backup. Returns the users that will be restored.
    fn verify(
        &self,
        backup: &Reader,
        survey: Option<&Survey>,
        indexes: &mut SavedIndexes,
    ) -> Result<Users, Failure> {
        let restores_users = !self.skip_users && self.keyspace.is_none();
        let rows = survey.and_then(|survey| survey.rows.as_ref());
        let mut users = UserFilter::default();
        let mut inspect = |bytes: &[u8]| -> Result<(), Failure> {
            if self.keyspace.is_some() {
                indexes.read(bytes)?;
            }
            restores_users
                .then(|| users.pass(bytes))
                .transpose()
                .map(drop)
                .map_err(|error| Error::Refused(error).into())
        };
        verify(backup, &mut |file| if rows.is_none() { inspect(file) } else { Ok(()) })?;
        rows.map_or(Ok(()), |rows| inspect(rows))?;
        Ok(users.into_users())
    }

    /// Returns the names of the users that would open a protected cluster, if the flags allow that.
    fn check_open_users(&self, users: &Users) -> Result<String, Failure> {
        let open = users.open.join(", ");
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
        !(self.connect)(Login::Anonymous).is_ok_and(|mut session| session.info().is_ok())
    }
}

pub fn check_format(backup: &Reader) -> Result<(), Failure> {
    match &backup.manifest().format {
        format if format == FORMAT => Ok(()),
        format => {
            Err(Failure::cannot(format!("the backup has format {format:?}; this release reads {FORMAT}")))
        }
    }
}

/// Checks and decodes the files of the full backup, and passes each to `each`.
pub fn verify(backup: &Reader, each: &mut dyn FnMut(&[u8]) -> Result<(), Failure>) -> Result<(), Failure> {
    let (mut progress, mut done) = (Progress::bytes("verifying", backup.manifest().bytes), 0);
    for file in backup.files() {
        let file = file?;
        each(&file)?;
        done += file.len() as u64;
        progress.set(done);
    }
    Ok(())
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
