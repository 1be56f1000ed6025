//! The flags of a policy, and the options of `KEYSPACE` that they stand for.

use clap::Args;

use crate::input::duration::{self, MILLISECOND};
use crate::input::size;

// These three rewrite a value in the form that nodes of every release read.

fn parse_size(text: &str) -> Result<String, String> {
    size::parse(text).map(size::for_node)
}

fn parse_feed(text: &str) -> Result<String, String> {
    if text.eq_ignore_ascii_case("off") { Ok(text.to_owned()) } else { parse_size(text) }
}

fn parse_staleness(text: &str) -> Result<String, String> {
    if text.eq_ignore_ascii_case("none") {
        Ok(text.to_owned())
    } else {
        duration::count(text, MILLISECOND).map(|ms| ms.to_string())
    }
}

// The flags that choose a keyspace's policy. The policy's own parser checks their values.
#[derive(Args, Default)]
pub(crate) struct PolicyArgs {
    /// raft, chain, leader-follower or gossip [default: raft]
    #[arg(long, value_name = "NAME")]
    replication: Option<String>,
    /// hash, range or ring [default: hash]
    #[arg(long, value_name = "NAME")]
    partitioning: Option<String>,
    /// Number of partitions [default: 1]
    #[arg(long, value_name = "N")]
    partitions: Option<String>,
    /// Where reads are answered, the default first. Raft: lease, read-index, stale. Chain: tail, any, stale. Leader-follower: leader, stale
    #[arg(long, value_name = "LEVEL")]
    pub(crate) reads: Option<String>,
    /// always; for leader-follower and gossip also everysec or none [default: always]
    #[arg(long, value_name = "WHEN")]
    durability: Option<String>,
    /// Range: order keys by `bytes`, or by the `integer` after their last colon [default: bytes]
    #[arg(long)]
    order: Option<String>,
    /// Range: begin a partition here; may be repeated
    #[arg(long, value_name = "POINT", allow_negative_numbers = true)]
    split: Vec<String>,
    #[command(flatten)]
    alterable: Alterable,
}

#[derive(Args, Default)]
struct Alterable {
    /// Replicas per partition: 1 to 7, or auto (up to three)
    #[arg(long, value_name = "N")]
    replicas: Option<String>,
    /// Leader-follower and gossip: other replicas that hold a write before it is acknowledged
    #[arg(long, value_name = "N")]
    acks: Option<String>,
    /// Keyspaces without transactions: `partition` lets MSET and MULTI span partitions, atomic in each [default: global]
    #[arg(long, value_name = "SCOPE")]
    atomicity: Option<String>,
    /// Memory limit of the keyspace, such as 512mb; 0 for none
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    maxmemory: Option<String>,
    /// At the memory limit: noeviction, allkeys-lru, allkeys-lfu, volatile-ttl, another of Redis's policies, or auto for the nodes' maxmemory_policy
    #[arg(long, value_name = "POLICY")]
    eviction: Option<String>,
    /// Keep the latest SIZE of changes in each partition, such as 64mb, for `keypact feed`, continuous backups and standbys; or off
    #[arg(long, value_name = "SIZE", value_parser = parse_feed)]
    feed: Option<String>,
    /// Range: split a partition above this size; 0 for never
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    split_size: Option<String>,
    /// Range: split a partition above this many requests a second; 0 for never
    #[arg(long, value_name = "N")]
    split_load: Option<String>,
}

// Apart from `PolicyArgs`, because a cluster that is being founded does not know its nodes' regions yet.
#[derive(Args)]
#[command(next_help_heading = "Regions (`none` removes an option)")]
pub(super) struct RegionArgs {
    /// The region of the leaders and chain heads
    #[arg(long, value_name = "REGION")]
    home: Option<String>,
    /// Store no copy outside these regions
    #[arg(long, value_name = "REGION,..")]
    regions: Option<String>,
    /// `zone` keeps the voters in the home region; `region` spreads them, so that any one region can be lost
    #[arg(long, value_name = "WHAT")]
    survive: Option<String>,
    /// Regions that get a replica without a vote, for --reads stale and READONLY
    #[arg(long, value_name = "REGION,..")]
    readers: Option<String>,
    /// A stale read is at most this old, or goes to the leader
    #[arg(long, alias = "maxstaleness", value_name = "MS", value_parser = parse_staleness)]
    max_staleness: Option<String>,
}

impl RegionArgs {
    pub(super) fn words(&self) -> Vec<String> {
        [
            option("HOME", self.home.as_ref()),
            option("REGIONS", self.regions.as_ref()),
            option("SURVIVE", self.survive.as_ref()),
            option("READERS", self.readers.as_ref()),
            option("MAXSTALENESS", self.max_staleness.as_ref()),
        ]
        .concat()
    }
}

pub(super) fn option(name: &str, value: Option<impl ToString>) -> Vec<String> {
    value.map_or_else(Vec::new, |value| vec![name.to_owned(), value.to_string()])
}

impl Alterable {
    fn words(&self) -> Vec<String> {
        [
            option("REPLICAS", self.replicas.as_ref()),
            option("ACKS", self.acks.as_ref()),
            option("ATOMICITY", self.atomicity.as_ref()),
            option("MAXMEMORY", self.maxmemory.as_ref()),
            option("EVICTION", self.eviction.as_ref()),
            option("FEED", self.feed.as_ref()),
            option("SPLITSIZE", self.split_size.as_ref()),
            option("SPLITLOAD", self.split_load.as_ref()),
        ]
        .concat()
    }
}

impl PolicyArgs {
    /// The given flags as options of `KEYSPACE CREATE`.
    pub(crate) fn words(&self) -> Vec<String> {
        [
            option("REPLICATION", self.replication.as_ref()),
            option("PARTITIONING", self.partitioning.as_ref()),
            option("PARTITIONS", self.partitions.as_ref()),
            option("READS", self.reads.as_ref()),
            option("DURABILITY", self.durability.as_ref()),
            option("ORDER", self.order.as_ref()),
            self.alterable.words(),
            // Each point follows its own keyword, so that it may look like one.
            self.split.iter().flat_map(|point| option("SPLIT", Some(point))).collect(),
        ]
        .concat()
    }
}

// The flags of `alter`. One that is not given keeps its value, if the new policy allows that.
#[derive(Args)]
pub(super) struct AlterArgs {
    /// raft, chain, leader-follower or gossip; copies the keys
    #[arg(long, value_name = "NAME")]
    replication: Option<String>,
    /// hash, range or ring; copies the keys
    #[arg(long, value_name = "NAME")]
    partitioning: Option<String>,
    /// Number of partitions; copies the keys
    #[arg(long, value_name = "N")]
    partitions: Option<String>,
    /// always; for leader-follower and gossip also everysec or none; copies the keys
    #[arg(long, value_name = "WHEN")]
    durability: Option<String>,
    /// Range: order keys by `bytes` or by `integer`; copies the keys
    #[arg(long)]
    order: Option<String>,
    /// Range: replace the boundaries by this one; may be repeated; copies the keys
    #[arg(long, value_name = "POINT", allow_negative_numbers = true)]
    split: Vec<String>,
    /// Where reads are answered; see `keypact keyspace create --help`
    #[arg(long, value_name = "LEVEL")]
    reads: Option<String>,
    #[command(flatten)]
    alterable: Alterable,
}

impl AlterArgs {
    pub(super) fn may_copy(&self) -> bool {
        let structure =
            [&self.replication, &self.partitioning, &self.partitions, &self.durability, &self.order];
        structure.into_iter().any(Option::is_some) || !self.split.is_empty()
    }

    pub(super) fn into_words(self) -> Vec<String> {
        let AlterArgs { replication, partitioning, partitions, durability, order, split, reads, alterable } =
            self;
        PolicyArgs { replication, partitioning, partitions, reads, durability, order, split, alterable }
            .words()
    }
}
