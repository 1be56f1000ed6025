//! Which server holds which keys.

use std::io;
use std::ops::RangeInclusive;

use keypact_node::internal::sorted::CompactSort;
use keypact_partitioning::hash::Slot;

use super::link::{Link, integer, item, items, text};
use crate::server::Server;

/// A primary and its keys.
#[derive(Clone)]
pub(super) struct Shard {
    pub(super) primary: String,
    /// Ascending. Empty for a standalone server, which has all keys.
    slots: Vec<RangeInclusive<u16>>,
}

impl Shard {
    pub(super) fn first_slot(&self) -> Option<u16> {
        self.slots.first().map(|range| *range.start())
    }

    pub(super) fn has_slot(&self, slot: u16) -> bool {
        self.slots.iter().any(|range| range.contains(&slot))
    }

    pub(super) fn has_key(&self, key: &[u8]) -> bool {
        self.slots.is_empty() || self.has_slot(Slot::of(key).number())
    }
}

pub(super) struct Topology {
    /// Ordered by first slot.
    pub(super) shards: Vec<Shard>,
    /// Primaries and replicas.
    nodes: Vec<String>,
}

impl Topology {
    /// Keypact counts as a cluster if each node lists only its own keys.
    pub(super) fn discover(server: &Server) -> io::Result<Topology> {
        let mut link = Link::new(server, None);
        if link.info("cluster")?.contains("cluster_enabled:1") {
            return Topology::of_cluster(&mut link);
        }
        let shard = Shard { primary: link.address().to_owned(), slots: Vec::new() };
        Ok(Topology { shards: vec![shard], nodes: Vec::new() })
    }

    pub(super) fn of_cluster(link: &mut Link) -> io::Result<Topology> {
        let mut ranges = items(&link.require(&[b"CLUSTER", b"SLOTS"])?).to_vec();
        ranges.compact_sort_by_key(|range| integer(item(range, 0)));
        let own_host = link.address().rsplit_once(':').map_or("", |(host, _)| host);
        let address = |node| {
            let port = integer(item(node, 1)).unwrap_or_default();
            match text(item(node, 0)) {
                // The node does not know its address.
                host if host.is_empty() || host == "?" => format!("{own_host}:{port}"),
                host if host.contains(':') => format!("[{host}]:{port}"),
                host => format!("{host}:{port}"),
            }
        };
        let (mut shards, mut nodes) = (Vec::<Shard>::new(), Vec::new());
        for range in &ranges {
            let [first, last] = [0, 1].map(|at| integer(item(range, at)).unwrap_or_default() as u16);
            let primary = address(item(range, 2));
            nodes.extend(items(range).iter().skip(2).map(address));
            let slots = first..=last;
            match shards.iter_mut().find(|shard| shard.primary == primary) {
                Some(shard) => shard.slots.push(slots),
                None => shards.push(Shard { primary, slots: vec![slots] }),
            }
        }
        nodes.compact_sort();
        nodes.dedup();
        if shards.is_empty() {
            return Err(io::Error::other(format!("the cluster of {} serves no slots", link.address())));
        }
        Ok(Topology { shards, nodes })
    }

    pub(super) fn is_cluster(&self) -> bool {
        !self.nodes.is_empty()
    }

    /// Changes when a slot moves, but not at a failover.
    pub(super) fn fingerprint(&self) -> u64 {
        let slots: Vec<_> = self.shards.iter().map(|shard| &shard.slots).collect();
        keypact_data::rdb::crc64_update(0, format!("{slots:?}").as_bytes())
    }

    /// `server`, with the other nodes as further addresses.
    pub(super) fn extend(&self, server: &Server) -> Server {
        let mut server = server.clone();
        let others: Vec<_> =
            self.nodes.iter().filter(|node| !server.addresses.contains(node)).cloned().collect();
        server.addresses.extend(others);
        server
    }

    /// One for each shard.
    pub(super) fn links(&self, server: &Server) -> Vec<Link> {
        let server = self.extend(server);
        self.shards.iter().map(|shard| Link::new(&server, shard.first_slot())).collect()
    }

    /// Whether a primary is sending or receiving a slot.
    pub(super) fn is_resharding(&self, server: &Server) -> io::Result<bool> {
        for mut link in self.links(server).into_iter().filter(|_| self.is_cluster()) {
            let nodes = text(&link.require(&[b"CLUSTER", b"NODES"])?);
            if nodes.contains("->-") || nodes.contains("-<-") {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// Passes all keys of a server or cluster to `visit`, a page at a time, with their database and a link to their node.
pub(super) fn scan_all(
    server: &Server,
    only: Option<u64>,
    visit: impl FnMut(&mut Link, u64, Vec<Vec<u8>>) -> io::Result<()>,
) -> io::Result<()> {
    scan_matching(server, only, b"*", visit)
}

/// As [`scan_all`], for the keys that match a glob pattern.
pub(super) fn scan_matching(
    server: &Server,
    only: Option<u64>,
    pattern: &[u8],
    mut visit: impl FnMut(&mut Link, u64, Vec<Vec<u8>>) -> io::Result<()>,
) -> io::Result<()> {
    let options: &[&[u8]] = if pattern == b"*" { &[] } else { &[b"MATCH", pattern] };
    for mut link in Topology::discover(server)?.links(server) {
        for database in link.databases(only)? {
            link.scan(database, options, |link, keys| visit(link, database, keys))?;
        }
    }
    Ok(())
}
