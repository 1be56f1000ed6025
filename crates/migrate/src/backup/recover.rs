//! The steps of `keypact recover` from the survivors' data to a loaded cluster. The caller has the directories, and runs the new nodes.

use keypact_backup::internal::NamedReader;
use keypact_backup::{Keyspace, Location, Reader, Writer};
use keypact_node::backup::{FORMAT, Salvaged};
use keypact_node::{Partitioning, Policy, Replication};

use super::contents::Contents;
use super::keyspaces::{DEFAULT, Regions, fit};
use super::load::Load;
use super::progress::Progress;
use super::readers;
use super::session::Session;
use crate::failure::Failure;
use crate::feeds::is_copy_reader;

/// Refuses survivors that have a better remedy. `--force` skips this.
pub fn check_is_advisable(salvaged: &Salvaged, uses_etcd: bool) -> Result<(), Failure> {
    if salvaged.has_unfinished_restore {
        return Err(Failure::cannot(
            "a restore was unfinished, so nothing was changed. Restore the backup into a new cluster, or pass --force to keep the partial data.",
        ));
    }
    let has_majorities =
        salvaged.partitions.iter().all(|partition| 2 * partition.survivors.len() > partition.replicas);
    // Whether etcd is lost cannot be seen here.
    if has_majorities && salvaged.has_catalog_majority && !uses_etcd {
        return Err(Failure::cannot(
            "these nodes still hold every majority, so nothing was changed. Start them, and use `keypact node remove` for lost ones. \
             To recover anyway, name fewer --survivors or pass --force.",
        ));
    }
    Ok(())
}

pub fn keyspaces(salvaged: &Salvaged) -> Vec<Keyspace> {
    let found = salvaged.keyspaces.iter();
    found
        .map(|found| Keyspace::new(found.name.clone(), found.database, found.policy.to_string(), found.keys))
        .collect()
}

fn named_readers(salvaged: &Salvaged, cluster: &str) -> Vec<NamedReader> {
    let lasting = salvaged.readers().into_iter().filter(|reader| !is_copy_reader(&reader.name));
    lasting
        .map(|reader| NamedReader {
            cluster: reader.earlier_cluster().unwrap_or(cluster).to_owned(),
            name: reader.name,
            keyspaces: reader.keyspaces,
        })
        .collect()
}

/// Going through the disk frees the old data's memory before the new nodes need it. `cluster` is the id of the old cluster.
pub fn save(mut salvaged: Salvaged, cluster: &str, location: Location) -> Result<Reader, Failure> {
    let mut writer = Writer::create(&location, FORMAT)?;
    let keyspaces = keyspaces(&salvaged);
    let mut keys = 0;
    let mut progress = Progress::keys("saving", keyspaces.iter().map(|keyspace| keyspace.keys).sum());
    loop {
        if let Some(failure) = salvaged.failure() {
            return Err(Failure::cannot(format!(
                "{failure}; the survivors' data is unchanged. If several survivors have that data, name another of them first."
            )));
        }
        let Some((count, bytes)) = salvaged.read() else { break };
        writer.write(&bytes)?;
        keys = count;
        progress.set(keys);
    }
    writer.finish(keyspaces, keys)?;
    NamedReader::write_all(&named_readers(&salvaged, cluster), &location)?;
    Ok(Reader::open(location)?)
}

/// `None` if a cluster founded without a policy has the right kind of `default`.
pub fn founding_policy(backup: &Reader, nodes: usize) -> Result<Option<Policy>, Failure> {
    let default = backup.manifest().keyspaces.iter().find(|keyspace| keyspace.name == DEFAULT);
    let policy = default.map(|default| fit(default, nodes, Regions::Ignore, &mut Vec::new())).transpose()?;
    let plain = (Replication::Raft, Partitioning::Hash, 1);
    Ok(policy.filter(|policy| {
        (policy.replication, policy.partitioning, policy.partitions) != plain || policy.replicas.is_some()
    }))
}

/// Restores the saved data into the new cluster.
pub fn load(backup: &Reader, session: &mut Session) -> Result<(), Failure> {
    let load = Load {
        contents: Contents::whole(backup),
        readers: readers::inherited_by(session, readers::latest([backup].into_iter()))?,
        skip_users: false,
        replaces: false,
        regions: Regions::Ignore,
        advice: "The survivors' data is unchanged; run the same command again.",
    };
    load.run(session).map(drop)
}
