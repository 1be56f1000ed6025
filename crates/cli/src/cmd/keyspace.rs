//! `keypact keyspace`: the `KEYSPACE` commands, with tables and JSON.

use clap::{Args, Subcommand};
use serde_json::{Value as Json, json};

use super::node::Target;
use crate::failure::Failure;
use crate::output::{say, say_json};

pub(crate) mod render;

const AFTER: &str = "\
Examples:
  keypact keyspace create cart --replication gossip
  keypact keyspace create jobs --database 1
  keypact keyspace list
  keypact keyspace contract cart

Exit codes: 0 done; 1 refused, nothing has changed; 2 the cluster could not be reached, or the outcome is not known.";

const CREATE_AFTER: &str = "\
Examples:
  keypact keyspace create cart --replication gossip
  keypact keyspace create cache --replication leader-follower --acks 0 --durability none
  keypact keyspace create pages --maxmemory 1gb --eviction allkeys-lru
  keypact keyspace create order --partitioning range --order integer --split 1000 --split 2000

The keyspace owns the keys that begin with `NAME:`, or with --database all keys of that database.";

/// Create, change and inspect keyspaces
#[derive(Args)]
#[command(after_help = AFTER)]
pub(crate) struct Keyspace {
    #[command(subcommand)]
    action: Action,
}

#[derive(Subcommand)]
enum Action {
    /// Create a keyspace and wait until every node serves it
    #[command(after_help = CREATE_AFTER)]
    Create {
        #[command(flatten)]
        keyspace: Named,
        /// Own this database (1 to 15) instead of a key prefix
        #[arg(long, value_name = "N")]
        database: Option<u8>,
        /// Succeed if a keyspace of this name exists, whatever its policy
        #[arg(long)]
        if_not_exists: bool,
        #[command(flatten)]
        policy: Box<PolicyArgs>,
    },
    /// Change a keyspace's replicas, acknowledgements, reads or limits
    #[command(after_help = "Example:\n  keypact keyspace alter cache --acks 1 --maxmemory 2gb")]
    Alter {
        #[command(flatten)]
        keyspace: Named,
        /// Where reads are answered; see `keypact keyspace create --help`
        #[arg(long, value_name = "LEVEL")]
        reads: Option<String>,
        #[command(flatten)]
        limits: Box<Alterable>,
    },
    /// Delete a keyspace and all its keys
    #[command(after_help = "Example:\n  keypact keyspace drop cache")]
    Drop {
        #[command(flatten)]
        keyspace: Named,
        /// Succeed if there is no such keyspace
        #[arg(long)]
        if_exists: bool,
    },
    /// List the keyspaces and their policies
    #[command(after_help = "Example:\n  keypact keyspace list --json")]
    List(Target),
    /// Show a keyspace's partitions, roles, lag, keys and bytes
    #[command(after_help = "Example:\n  keypact keyspace info default")]
    Info(Named),
    /// State what a keyspace guarantees and what it can lose
    #[command(after_help = "Example:\n  keypact keyspace contract cache")]
    Contract(Named),
    /// List the writes that failovers of a leader-follower keyspace lost
    #[command(after_help = "Example:\n  keypact keyspace losses cache")]
    Losses(Named),
    /// Change a keyspace's leaders or chain heads
    #[command(after_help = "Example:\n  keypact keyspace failover cache --to 2")]
    Failover {
        #[command(flatten)]
        keyspace: Named,
        /// Only this partition, counted from 0 [default: all]
        #[arg(long, value_name = "N")]
        partition: Option<u32>,
        /// The new leader [default: another running replica]
        #[arg(long, value_name = "NODE")]
        to: Option<u64>,
        /// Leader-follower: promote even if acknowledged writes may be lost
        #[arg(long)]
        force: bool,
    },
    /// Split a range partition at a key
    #[command(after_help = "Example:\n  keypact keyspace split order 5000")]
    Split {
        #[command(flatten)]
        keyspace: Named,
        /// The first key of the new partition, or an integer with ORDER integer
        #[arg(allow_negative_numbers = true)]
        point: String,
    },
    /// List the nodes with their zones, hosts, replicas and leaders
    #[command(after_help = "Example:\n  keypact keyspace nodes")]
    Nodes(Target),
}

#[derive(Args)]
struct Named {
    /// The keyspace
    name: String,
    #[command(flatten)]
    target: Target,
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
    #[arg(long, value_name = "SIZE")]
    maxmemory: Option<String>,
    /// At the memory limit: noeviction, allkeys-lru, allkeys-lfu, volatile-ttl, another of Redis's policies, or auto for the nodes' maxmemory_policy
    #[arg(long, value_name = "POLICY")]
    eviction: Option<String>,
    /// Range: split a partition above this size; 0 for never
    #[arg(long, value_name = "SIZE")]
    split_size: Option<String>,
    /// Range: split a partition above this many requests a second; 0 for never
    #[arg(long, value_name = "N")]
    split_load: Option<String>,
}

fn option(name: &str, value: Option<impl ToString>) -> Vec<String> {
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

impl Keyspace {
    pub(crate) fn run(self) -> Result<(), Failure> {
        match self.action {
            Action::Create { keyspace, database, if_not_exists, policy } => {
                match keyspace.change(
                    "CREATE",
                    &[option("DATABASE", database), policy.words()].concat(),
                    "created",
                ) {
                    Err(failure) if if_not_exists && failure.text.ends_with("already exists") => {
                        keyspace.report("exists")
                    }
                    result => result,
                }
            }
            Action::Alter { keyspace, reads, limits } => {
                let words = [option("READS", reads), limits.words()].concat();
                if words.is_empty() {
                    return Err(Failure::cannot(
                        "name something to change; see `keypact keyspace alter --help`",
                    ));
                }
                keyspace.change("ALTER", &words, "altered")
            }
            Action::Drop { keyspace, if_exists } => match keyspace.change("DROP", &[], "dropped") {
                Err(failure) if if_exists && failure.text.starts_with("refused: no such keyspace") => {
                    keyspace.report("absent")
                }
                result => result,
            },
            Action::Failover { keyspace, partition, to, force } => {
                let mut words = [option("PARTITION", partition), option("TO", to)].concat();
                words.extend(force.then(|| "FORCE".to_owned()));
                keyspace.change("FAILOVER", &words, "failed over")
            }
            Action::Split { keyspace, point } => keyspace.change("SPLIT", &[point], "split"),
            Action::List(target) => show(&target, &["LIST"], render::keyspaces),
            Action::Nodes(target) => show(&target, &["NODES"], render::nodes),
            Action::Info(Named { name, target }) => show(&target, &["INFO", &name], render::info),
            Action::Contract(Named { name, target }) => show(&target, &["CONTRACT", &name], render::fields),
            Action::Losses(Named { name, target }) => show(&target, &["LOSSES", &name], render::losses),
        }
    }
}

impl Named {
    fn change(&self, subcommand: &str, options: &[String], result: &str) -> Result<(), Failure> {
        let words: Vec<&str> =
            [subcommand, &self.name].into_iter().chain(options.iter().map(String::as_str)).collect();
        self.target.keyspace(&words)?;
        self.report(result)
    }

    fn report(&self, result: &str) -> Result<(), Failure> {
        if self.target.json {
            return say_json(&json!({ "keyspace": self.name, "result": result }));
        }
        say(format!("keyspace {} {result}", self.name));
        Ok(())
    }
}

fn show(target: &Target, words: &[&str], render: fn(&Json) -> String) -> Result<(), Failure> {
    let reply = target.keyspace(words)?;
    if target.json {
        return say_json(&reply);
    }
    say(render(&reply));
    Ok(())
}
