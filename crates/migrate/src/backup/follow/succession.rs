//! Lets a followed backup continue with the *successor* of its cluster: one that was recovered or restored from it (`docs/decisions/0164`).
//!
//! ```text
//! ReaderList ─▶ the target ─ keypact restore ─┐
//! the old catalog ────────── keypact recover ─┴─▶ the new cluster inherits the backup's reader ─▶ is_proven
//! ```
//! Any other cluster at the same address is refused. An empty one would otherwise become the latest moment, which a restore takes.

use std::time::Duration;

use keypact_backup::Error;
use keypact_backup::internal::NamedReader;
use keypact_node::internal::NodeBug;
use keypact_resp::Value;

use super::tail::Contact;
use super::target::{Target, is_other};
use crate::backup::readers;
use crate::feeds::Source;
use crate::host::Instant;
use crate::output::note;
use crate::server::Server;

const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// Whether the cluster with this reply to `BACKUP INFO` has inherited the backup's reader from `earlier`, the cluster of the newest
/// finished full backup. An older one proves nothing, since a test restore from back then has that too.
pub(super) fn is_proven(info: &Value, earlier: &str, reader: &str) -> bool {
    if NodeBug::BackupFollowsStranger.is_planted() {
        return true;
    }
    // Only an inherited reader names a cluster here.
    let listed = readers::listed_in(info, "");
    !earlier.is_empty() && listed.iter().any(|each| each.name == reader && each.cluster == earlier)
}

pub(super) fn announce(earlier: &str, successor: &str) {
    note(format!(
        "cluster {successor} was recovered or restored from cluster {}; taking a new full backup. \
         The earlier moments stay restorable with --at, and --keep does not delete them",
        earlier.escape_debug()
    ));
}

/// Looks for a successor while the followed cluster is replaced or stays unavailable.
pub(super) struct Watch {
    due: Instant,
    has_warned: bool,
}

impl Watch {
    pub(super) fn new() -> Watch {
        Watch { due: Instant::now(), has_warned: false }
    }

    /// Asks only the addresses that the user has `given`, as a new process would. Those that nodes advertise may lead elsewhere.
    pub(super) fn find(
        &mut self,
        given: &Server,
        target: &Target,
        reader: &str,
        contact: Contact,
    ) -> Option<Source> {
        if Instant::now() < self.due {
            return None;
        }
        let mut is_replaced = contact == Contact::Replaced;
        for address in &given.addresses {
            let mut source = Source::new(&given.at(address));
            let Ok(info) = source.call(&[b"BACKUP", b"INFO"]) else { continue };
            if !is_other(source.cluster_id(), &target.cluster) {
                continue;
            }
            if is_proven(&info, &target.cluster, reader) {
                return Some(source);
            }
            is_replaced = true;
        }
        self.due = Instant::now() + PROBE_INTERVAL;
        if is_replaced && !self.has_warned {
            self.has_warned = true;
            note(format!(
                "warning: nothing is being stored, because another cluster has replaced cluster {}. The backup resumes once {} \
                 belongs to a cluster that was recovered or restored from it. Otherwise, run this command with the new cluster's \
                 address, or choose another target",
                target.cluster,
                given.addresses.join(" or ")
            ));
        }
        None
    }
}

/// Keeps the list of the cluster's named readers in the newest full backup.
pub(super) struct ReaderList {
    interval: Duration,
    due: Instant,
    /// The number of the full backup whose list was last written, and that list.
    written: Option<(u64, Vec<NamedReader>)>,
}

impl ReaderList {
    /// With an `interval` of zero it does nothing.
    pub(super) fn new(interval: Duration) -> ReaderList {
        ReaderList { interval, due: Instant::now(), written: None }
    }

    /// `own` is the backup's reader, which counts even before its first save.
    pub(super) fn update(
        &mut self,
        target: &Target,
        number: u64,
        own: &str,
        source: &mut Source,
    ) -> Result<(), Error> {
        let written = self.written.as_ref().filter(|(written_to, _)| *written_to == number);
        let is_due = written.is_none() || Instant::now() >= self.due;
        if self.interval.is_zero() || !is_due {
            return Ok(());
        }
        let info = source.call(&[b"BACKUP", b"INFO"]);
        self.due = Instant::now() + self.interval;
        let mut listed = match (info, &self.written) {
            (Ok(info), _) => readers::listed_in(&info, &target.cluster),
            (Err(_), Some((_, known))) => known.clone(),
            // An earlier process may have stored a list.
            (Err(_), None) => readers::latest(target.series.open(number)?.iter()),
        };
        listed.retain(|reader| reader.name != own);
        listed.push(NamedReader {
            name: own.to_owned(),
            keyspaces: "*".to_owned(),
            cluster: target.cluster.clone(),
        });
        if written.is_none_or(|(_, known)| *known != listed) {
            NamedReader::write_all(&listed, &target.series.location(number, false)?)?;
            self.written = Some((number, listed));
        }
        Ok(())
    }
}
