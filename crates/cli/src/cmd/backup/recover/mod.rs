//! `keypact recover`: backs up the survivors' directories offline, restores that into a new cluster beside them, and then
//! puts the new directories in place of the old.

mod rebuild;
mod report;
mod survivors;

use std::io::IsTerminal;
use std::path::PathBuf;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use keypact_client::{Connection, Timeouts, Value};
use keypact_migrate::backup::recover::check_is_advisable;
use keypact_node::Member;
use keypact_node::backup::{Salvage, Salvaged};
use keypact_server::Identity;

use self::report::Report;
use self::survivors::Survivor;
use crate::failure::Failure;
use crate::output::{note, say, say_json};

const AFTER: &str = "\
Examples:
  keypact recover --dir keypact-data --dry-run
  keypact recover --config /etc/keypact/keypact.toml
  keypact recover --dir cluster --survivors 1,4 --yes

Use it only when a majority of the nodes is permanently lost. Stop the survivors first, and run it once, on one host: the survivors there become a new cluster with a new ID, which the old members cannot join.
The old files are kept. If it is interrupted, run it again.";

/// Form a new cluster from the survivors of a lost majority
#[derive(clap::Args)]
#[command(after_help = AFTER)]
pub(crate) struct Recover {
    /// A survivor's configuration file or directory, or a cluster's directory; repeatable
    #[arg(long, visible_alias = "config", value_name = "PATH", default_value = "./keypact-data")]
    dir: Vec<PathBuf>,
    /// Which nodes of a cluster's directory survive [default: all that have data]
    #[arg(long, value_name = "IDS", value_delimiter = ',')]
    survivors: Vec<u64>,
    /// A copy of the data directory of a survivor on another host; it supplies data only; repeatable
    #[arg(long, value_name = "DIR")]
    from: Vec<PathBuf>,
    /// Only list what may be lost
    #[arg(long)]
    dry_run: bool,
    /// Confirm that all other members are stopped permanently
    #[arg(long, short)]
    yes: bool,
    /// Continue although the survivors are a majority, a missing member's port is open, or a restore is unfinished
    #[arg(long)]
    force: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

fn cluster_id(identity: &Identity) -> String {
    format!("{:032x}", u128::from_be_bytes(identity.cluster_id))
}

impl Recover {
    pub(crate) fn run(self) -> Result<(), Failure> {
        let (survivors, excluded) = survivors::find(&self.dir, &self.survivors)?;
        if let Some(id) = survivors::pending(&survivors)? {
            if self.dry_run {
                return Err(Failure::cannot(
                    "an interrupted recovery is pending; run it again without --dry-run",
                ));
            }
            note("finishing an interrupted recovery");
            survivors::install(&survivors, &excluded, &id)?;
            return self.announce(&survivors, Report { cluster_id: Some(id), ..Report::default() });
        }
        let mut copies: Vec<Survivor> =
            self.from.iter().map(|path| survivors[0].open_copy(path)).collect::<Result<_, _>>()?;
        let cores = survivors.iter().chain(&copies).flat_map(Survivor::open_further_cores);
        copies.extend(cores.collect::<Result<Vec<_>, _>>()?);
        let identities = survivors::identities(survivors.iter().chain(&copies))?;
        let warning = check_catalog(&survivors[0], &identities[0])?;
        let salvaged = read(survivors.iter().chain(&copies))?;
        let members = &identities[..survivors.len()];
        let mut report = Report::new(&salvaged, members)?;
        report.warnings.extend(warning);
        if self.json && self.dry_run {
            return say_json(&report);
        }
        (if self.json { note } else { say })(report.text());
        if self.dry_run {
            return Ok(());
        }
        if !self.force {
            check_is_advisable(&salvaged, identities[0].uses_etcd())?;
            salvaged
                .members
                .iter()
                .filter(|member| report.missing.contains(&member.id))
                .try_for_each(check_stopped)?;
        }
        self.confirm()?;
        let id = rebuild::stage(&survivors, members, salvaged)?;
        survivors::install(&survivors, &excluded, &id)?;
        report.cluster_id = Some(id);
        self.announce(&survivors, report)
    }

    fn confirm(&self) -> Result<(), Failure> {
        if self.yes {
            return Ok(());
        }
        note("If missing members run again, they may form a second cluster and accept writes.");
        note("Type 'yes' to confirm that they are stopped permanently:");
        let mut answer = String::new();
        std::io::stdin().read_line(&mut answer).map_err(Failure::cannot)?;
        if ["yes", "y"].iter().any(|word| answer.trim().eq_ignore_ascii_case(word)) {
            return Ok(());
        }
        let hint = if std::io::stdin().is_terminal() { "" } else { "; in a script, pass --yes" };
        Err(Failure::cannot(format!("not confirmed, so nothing was changed{hint}")))
    }

    fn announce(&self, survivors: &[Survivor], report: Report) -> Result<(), Failure> {
        if self.json {
            return say_json(&report);
        }
        let id = report.cluster_id.unwrap_or_default();
        say(format!("\nRecovered with the new cluster ID {id}. The old files are kept in:"));
        survivors.iter().for_each(|survivor| say(format!("  {}", survivor.directory.archive(&id).display())));
        say("Start the survivors as before, then add nodes with empty data directories.");
        Ok(())
    }
}

fn read<'a>(nodes: impl Iterator<Item = &'a Survivor>) -> Result<Salvaged, Failure> {
    let mut salvage = Salvage::default();
    for node in nodes {
        note(format!("reading {}", node.data.display()));
        let config = node.config()?;
        let read = keypact_server::read_stopped(&config.settings, &config.options, node.directory.disk());
        salvage.add(read.map_err(Failure::cannot)?);
    }
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    salvage.finish(now.as_millis() as u64).map_err(Failure::cannot)
}

/// Returns a warning if the new cluster will keep its catalog elsewhere.
fn check_catalog(survivor: &Survivor, identity: &Identity) -> Result<Option<String>, Failure> {
    let Some(etcd) = survivor.config()?.options.etcd else {
        let warning = "The catalog moves from etcd into the nodes, so start them without --catalog. To keep etcd, set KEYPACT_CATALOG for this command.";
        return Ok(identity.uses_etcd().then(|| warning.to_owned()));
    };
    keypact_server::check_etcd(&etcd).map_err(|error| {
        Failure::cannot(format!("{error}; to recover without etcd, remove the `catalog` settings"))
    })?;
    Ok((!identity.uses_etcd()).then(|| String::from("The catalog moves to etcd, because `catalog` is set.")))
}

fn check_stopped(member: &Member) -> Result<(), Failure> {
    let timeouts = Timeouts { answer: Duration::from_secs(2), ..Timeouts::default() };
    let Ok(mut connection) = Connection::open(&member.resp, timeouts) else { return Ok(()) };
    match connection.call(&[b"PING"]) {
        // A replacement with an empty directory is not a member.
        Ok(Value::Error(reply)) if reply.message.contains("waiting to join") => Ok(()),
        _ => Err(Failure::cannot(format!(
            "node {} seems to be running at {}, so nothing was changed. Stop it; if another program has that port, pass --force.",
            member.id, member.resp
        ))),
    }
}
