//! Turns the flags of a policy into the options of `KEYSPACE`: `--partitions 4` becomes `PARTITIONS 4`.
//!
//! The flags declared here have one help text for `create` and another for `alter`. All others come from the node's table of options,
//! through `table_flags`.

use clap::Args;

use super::table_flags::Alterable;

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

pub(super) fn option(name: &str, value: Option<impl ToString>) -> Vec<String> {
    value.map_or_else(Vec::new, |value| vec![name.to_owned(), value.to_string()])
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
        structure.into_iter().any(Option::is_some)
            || !self.split.is_empty()
            || self.alterable.has("STORAGE", "memory")
    }

    pub(super) fn into_words(self) -> Vec<String> {
        let AlterArgs { replication, partitioning, partitions, durability, order, split, reads, alterable } =
            self;
        PolicyArgs { replication, partitioning, partitions, reads, durability, order, split, alterable }
            .words()
    }
}

#[cfg(test)]
mod tests {
    use clap::{Command, FromArgMatches};

    use super::*;

    fn may_copy(flags: &str) -> bool {
        let command = AlterArgs::augment_args(Command::new("alter").no_binary_name(true));
        let matches = command.try_get_matches_from(flags.split(' ')).expect("the flags exist");
        AlterArgs::from_arg_matches(&matches).expect("the values are valid").may_copy()
    }

    #[test]
    fn a_change_of_storage_copies_only_on_the_way_to_memory() {
        for flags in ["--storage memory", "--reads stale --storage MEMORY", "--storage disk --partitions 2"] {
            assert!(may_copy(flags), "{flags}");
        }
        for flags in ["--storage disk", "--reads stale"] {
            assert!(!may_copy(flags), "{flags}");
        }
    }
}
