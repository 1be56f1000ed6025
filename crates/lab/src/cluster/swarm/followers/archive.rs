//! The files of a full backup, in memory.

use std::sync::Arc;

use keypact_backup::internal::Series;
use keypact_backup::{Keyspace, Location, Reader, Writer};
use keypact_migrate::backup::session::Session;
use keypact_migrate::backup::{full, recover};
use keypact_migrate::failure::Failure;
use keypact_migrate::server::Server;
use keypact_node::backup::{FORMAT, Salvaged};
use keypact_simulator::Violation;

use super::contents::{Contents, require_no_difference};
use super::process::run_silently;
use crate::cluster::swarm::snapshot::Snapshot;

/// Clones share the files.
#[derive(Clone)]
pub(in crate::cluster::swarm) struct Archive(Arc<Series>);

impl Archive {
    fn new() -> Archive {
        Archive(Arc::new(Series::new(Location::in_memory(|| ()).expect("memory can hold files"))))
    }

    /// Makes one attempt of `keypact backup`.
    pub(in crate::cluster::swarm) fn of_cluster(cluster: &Server) -> Result<Archive, Failure> {
        let archive = Archive::new();
        let location = archive.location();
        let mut session = Session::open_any(cluster)?;
        let mut writer = Writer::create(&location, FORMAT)?;
        let (keyspaces, _) = full::begin(&mut session, &mut writer)?;
        let keys = full::copy(&mut session, &mut writer, &keyspaces, 0)?;
        writer.finish(keyspaces, keys)?;
        Ok(archive)
    }

    /// Saves the data as `keypact recover` does.
    pub(in crate::cluster::swarm) fn of_survivors(salvaged: Salvaged) -> Result<Archive, Failure> {
        let archive = Archive::new();
        run_silently(|| recover::save(salvaged, "", archive.location()))?;
        Ok(archive)
    }

    pub(in crate::cluster::swarm) fn location(&self) -> Location {
        self.0.location(0, true).expect("memory can hold files")
    }

    pub(in crate::cluster::swarm) fn reader(&self) -> Reader {
        Reader::open(self.location()).expect("the backup is finished")
    }

    /// They are sorted by name.
    pub(in crate::cluster::swarm) fn keyspaces(&self) -> Vec<Keyspace> {
        let mut keyspaces = self.reader().manifest().keyspaces.clone();
        keyspaces.sort_by(|a, b| a.name.cmp(&b.name));
        keyspaces
    }

    pub(in crate::cluster::swarm) fn snapshot(&self) -> Result<Snapshot, Violation> {
        let mut snapshot = Snapshot::default();
        for file in self.reader().files() {
            let bytes = file.map_err(|error| Violation::new("backup-is-valid", error.to_string()))?;
            snapshot.add(&bytes)?;
        }
        snapshot.finish()?;
        Ok(snapshot)
    }

    /// Requires the same keys, values and deadlines as in `source`.
    pub(in crate::cluster::swarm) fn compare(&self, source: &Archive) -> Result<(), Violation> {
        let copy = Contents::of(self.snapshot()?.databases());
        let source = Contents::of(source.snapshot()?.databases());
        require_no_difference(copy.exact_difference(&source), "restore-is-exact")
    }
}
