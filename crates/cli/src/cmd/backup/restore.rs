//! `keypact restore`.

use std::ffi::OsString;
use std::time::{Duration, Instant};

use keypact_backup::{Location, Reader};
use keypact_node::backup::FORMAT;
use keypact_resp::{ErrorReply, Value};

use super::keyspaces::{Plan, Regions, Words};
use super::progress::Progress;
use super::session::{Error, Info, Session};
use super::users::UserFilter;
use super::{ATTEMPTS, S3Flags, report};
use crate::connect::Connect;
use crate::failure::Failure;
use crate::output::{note, say, say_json};

const AFTER: &str = "\
Examples:
  keypact restore /backups/monday --port 7601
  keypact restore s3://bucket/keypact/monday --check
  keypact restore --abort

The cluster may have any number of nodes, and must hold no keys. Every checksum is verified before anything changes. Until the restore finishes, clients get -LOADING. If it is interrupted, run it again.
Exit codes: 0 done; 1 the backup is damaged or incomplete; 2 any other failure.";

const LOAD_BYTES: usize = 1 << 20;
const FAILOVER_PAUSE: Duration = Duration::from_secs(1);
const SETTLE_TIMEOUT: Duration = Duration::from_secs(30);

/// Load a backup into a running cluster that holds no keys
#[derive(clap::Args)]
#[command(after_help = AFTER)]
pub(crate) struct Restore {
    /// A directory on this host, or s3://bucket/prefix
    #[arg(required_unless_present = "abort")]
    source: Option<OsString>,
    /// Only verify the backup's checksums; no cluster is needed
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
    s3: S3Flags,
}

impl Restore {
    pub(crate) fn run(self) -> Result<(), Failure> {
        let began = Instant::now();
        let Some(source) = self.source.as_ref().filter(|_| !self.abort) else { return self.abort() };
        let backup = Reader::open(Location::open(source, &self.s3.options(), false)?)?;
        if self.check {
            verify(&backup, None)?;
            return report("verified", backup.manifest(), &[], began, self.json);
        }
        // Wrong credentials should not cost a pass over the whole backup.
        Session::open(&self.connect)?.info()?;
        let (was_protected, mut users) = (self.requires_password(), UserFilter::default());
        verify(&backup, (was_protected && !self.skip_users).then_some(&mut users))?;
        let open = users.open_users().join(", ");
        if !open.is_empty() && !self.allow_no_password {
            return Err(Failure::cannot(format!(
                "this cluster requires a password, and the backup has users that need none: {open}. Nothing was restored. \
                 Pass --skip-users to keep the cluster's users, or --allow-no-password"
            )));
        }
        let regions = if self.ignore_regions { Regions::Ignore } else { Regions::Keep };
        let mut warnings =
            restore(&mut Session::open(&self.connect)?, &backup, self.skip_users, regions, RERUN)?;
        // A node without a configured password is also opened by a default user that relies on one.
        let is_opened = || was_protected && !self.requires_password();
        if let Some(open) = if open.is_empty() { is_opened().then_some("default") } else { Some(&*open) } {
            let warning =
                format!("anyone who can reach the cluster can now log in without a password as: {open}");
            note(format!("warning: {warning}"));
            warnings.push(warning);
        }
        report("restored", backup.manifest(), &warnings, began, self.json)
    }

    /// Whether a client without credentials is kept from restoring, and so from taking over the cluster.
    fn requires_password(&self) -> bool {
        !Session::open(&self.connect.anonymous()).is_ok_and(|mut session| session.info().is_ok())
    }

    fn abort(&self) -> Result<(), Failure> {
        Session::open(&self.connect)?.call(&[b"BACKUP", b"ABORT"])?;
        if self.json {
            return say_json(&serde_json::json!({ "aborted": true }));
        }
        say("aborted the restore; the cluster serves again");
        Ok(())
    }
}

const RERUN: &str = "The restore did not finish: run it again, or end it with `keypact restore --abort`.";

/// Checks every checksum, and passes the stream through `users`.
fn verify(backup: &Reader, mut users: Option<&mut UserFilter>) -> Result<(), Failure> {
    let format = &backup.manifest().format;
    if format != FORMAT {
        return Err(Failure::cannot(format!(
            "the backup has format {format:?}; this release reads {FORMAT}"
        )));
    }
    let (mut progress, mut done) = (Progress::bytes("verifying", backup.manifest().bytes), 0);
    for file in backup.files() {
        let file = file?;
        users.as_mut().map(|users| users.pass(&file)).transpose().map_err(Error::Refused)?;
        done += file.len() as u64;
        progress.set(done);
    }
    Ok(())
}

/// Returns the warnings, which are already printed. `advice` follows an error that leaves the restore unfinished.
pub(super) fn restore(
    session: &mut Session,
    backup: &Reader,
    skip_users: bool,
    regions: Regions,
    advice: &str,
) -> Result<Vec<String>, Failure> {
    let mut attempt = 0;
    loop {
        attempt += 1;
        let info = settled_info(session)?;
        let plan = Plan::new(&backup.manifest().keyspaces, &info, regions)?;
        match load(session, backup, &plan, skip_users, LOAD_BYTES.min(info.value_limit)) {
            Ok(()) => return Ok(plan.warnings),
            Err(error) if error.is_failover() && attempt < ATTEMPTS => {
                note(format!("{error}; starting over"))
            }
            Err(Error::Refused(reply)) if reply.code == "NOTEMPTY" => {
                return Err(Failure::cannot(format!(
                    "the cluster is not empty: {}; nothing was restored",
                    reply.message
                )));
            }
            Err(Error::Refused(reply)) if plan.names_regions && reply.code == "ERR" => {
                let hint = "If this cluster cannot place the keyspaces in the backup's regions, pass --ignore-regions.";
                return Err(Failure::cannot(format!("{}\n{advice} {hint}", reply.message)));
            }
            Err(error) => return Err(Failure { text: format!("{error}\n{advice}"), ..error.into() }),
        }
        std::thread::sleep(FAILOVER_PAUSE);
    }
}

fn settled_info(session: &mut Session) -> Result<Info, Failure> {
    let (mut info, began) = (session.info()?, Instant::now());
    // An interrupted run may have left a creation or a drop in progress.
    while info.is_changing {
        if began.elapsed() > SETTLE_TIMEOUT {
            return Err(Failure::cannot(
                "a keyspace is still being created, dropped, split or altered; try again later",
            ));
        }
        std::thread::sleep(Duration::from_millis(50));
        info = session.info()?;
    }
    Ok(info)
}

fn load(
    session: &mut Session,
    backup: &Reader,
    plan: &Plan,
    skip_users: bool,
    load_bytes: usize,
) -> Result<(), Error> {
    session.call(&[b"BACKUP", b"RESTORE", FORMAT.as_bytes()])?;
    plan.warnings.iter().for_each(|warning| note(format!("warning: {warning}")));
    change_keyspaces(session, &plan.before_loading)?;
    if plan.awaits_moves {
        await_moves(session)?;
    }
    let (mut progress, mut done) = (Progress::bytes("restoring", backup.manifest().bytes), 0);
    let mut filter = UserFilter::default();
    for file in backup.files() {
        let file = file?;
        done += file.len() as u64;
        let records = if skip_users { filter.pass(&file).map_err(Error::Refused)? } else { file };
        for bytes in records.chunks(load_bytes) {
            session.call(&[b"BACKUP", b"LOAD", bytes])?;
        }
        progress.set(done);
    }
    change_keyspaces(session, &plan.after_loading)?;
    session.call(&[b"BACKUP", b"FINISH"]).map(drop)
}

fn await_moves(session: &mut Session) -> Result<(), Error> {
    let began = Instant::now();
    while session.call(&[b"KEYSPACE", b"MOVES"])? != Value::Array(Vec::new()) {
        if began.elapsed() > SETTLE_TIMEOUT {
            let reason = "keyspace 'default' has not moved into its REGIONS yet; see KEYSPACE MOVES";
            return Err(Error::Refused(ErrorReply::new("ERR", reason)));
        }
        std::thread::sleep(Duration::from_millis(50));
    }
    Ok(())
}

fn change_keyspaces(session: &mut Session, commands: &[Words]) -> Result<(), Error> {
    for command in commands {
        // Fails if another restore has taken over, whose keyspaces this must not drop.
        session.call(&[b"BACKUP", b"LOAD", b""])?;
        if command[0] == b"CREATE" {
            note(format!("creating keyspace {}", command[1].escape_ascii()));
        }
        let container = (command[0] != b"SWAPDB").then_some(&b"KEYSPACE"[..]);
        let words: Vec<&[u8]> = container.into_iter().chain(command.iter().map(Vec::as_slice)).collect();
        let mut attempt = 1;
        while let Err(error) = session.call(&words) {
            if command[0] != b"ALTER" || !error.is_failover() || attempt == ATTEMPTS {
                return Err(error);
            }
            attempt += 1;
        }
    }
    Ok(())
}
