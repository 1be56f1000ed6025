//! `keypact keyspace`: the `KEYSPACE` commands, with tables and JSON.

use std::io::{self, IsTerminal};

use clap::{Args, Subcommand};
use serde_json::{Value as Json, json};

use self::change::{Change, Wait};
pub(crate) use self::options::PolicyArgs;
use self::options::{AlterArgs, option};
use self::table_flags::RegionArgs;
use super::node::Target;
use crate::failure::Failure;
use crate::output::{counted, note, say, say_json};

pub(crate) mod change;
mod dry_run;
mod options;
mod profile;
mod refuse;
pub(crate) mod render;
mod table_flags;

const AFTER: &str = "\
Examples:
  keypact keyspace create cart --replication gossip
  keypact keyspace create jobs --database 1
  keypact keyspace alter cart --replication raft --partitions 8
  keypact keyspace list
  keypact keyspace contract cart

Exit codes: 0 done; 1 refused, nothing has changed; 2 the cluster could not be reached, or the outcome is not known.";

const CREATE_AFTER: &str = "\
Examples:
  keypact keyspace create cart --replication gossip
  keypact keyspace create cache --replication leader-follower --acks 0 --durability none
  keypact keyspace create pages --maxmemory 1gb --eviction allkeys-lru
  keypact keyspace create account --partitions 4 --feed 64mb
  keypact keyspace create order --partitioning range --order integer --split 1000 --split 2000
  keypact keyspace create session --adopt --partitions 4
  keypact keyspace create product --home us --readers eu,ap --reads stale --max-staleness 2000

The keyspace owns the keys that begin with `NAME:`, or with --database all keys of that database.";

const ALTER_AFTER: &str = "\
Examples:
  keypact keyspace alter cache --acks 1 --maxmemory 2gb
  keypact keyspace alter default --feed 64mb
  keypact keyspace alter default --partitions 8 --dry-run
  keypact keyspace alter cart --replication chain
  keypact keyspace alter cart --cancel

Clients are served while keys are copied. The cluster carries out the change: it continues if this command is interrupted or a node restarts.
Exit codes: 0 done; 1 refused or cancelled, nothing has changed; 2 the cluster could not be reached; 130 interrupted.";

const DROP_AFTER: &str = "\
Examples:
  keypact keyspace drop cache
  keypact keyspace drop cart --keep --dry-run

At a terminal, it asks before it deletes keys, unless --yes or --json is given.
--keep copies the keys, and all keys of `default`, into new partitions of `default`. Clients are served meanwhile.";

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
    Create(Box<Create>),
    /// Change any part of a keyspace's policy while it serves
    #[command(after_help = ALTER_AFTER)]
    Alter(Box<Alter>),
    /// Delete a keyspace and all its keys, or return the keys to `default`
    #[command(after_help = DROP_AFTER)]
    Drop(Remove),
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
    /// Show how clients use a keyspace or a key prefix: commands, sizes, hot keys
    #[command(after_help = profile::AFTER)]
    Profile(profile::Profile),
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
        #[command(flatten)]
        wait: Wait,
    },
    /// Merge two adjacent range partitions
    #[command(after_help = "Example:\n  keypact keyspace merge order 5000")]
    Merge {
        #[command(flatten)]
        keyspace: Named,
        /// Where the second one begins [default: the smallest adjacent pair]
        #[arg(allow_negative_numbers = true)]
        point: Option<String>,
        #[command(flatten)]
        wait: Wait,
    },
    /// Get a partition past a write or an expiry that has stopped it, and wait until it serves
    #[command(after_help = "Example:\n  keypact keyspace refuse orders 7-1042")]
    Refuse {
        #[command(flatten)]
        keyspace: Named,
        /// The entry, as `keypact status` names it
        entry: String,
        /// Do not wait for replicas that are down or behind. One that has applied the entry must then be replaced
        #[arg(long)]
        force: bool,
    },
    /// List the nodes with their regions, zones, hosts, replicas and leaders
    #[command(after_help = "Example:\n  keypact keyspace nodes")]
    Nodes(Target),
}

#[derive(Args)]
struct Create {
    #[command(flatten)]
    keyspace: Named,
    /// Own this database (1 to 15) instead of a key prefix
    #[arg(long, value_name = "N")]
    database: Option<u8>,
    /// Succeed if a keyspace of this name exists, whatever its policy
    #[arg(long)]
    if_not_exists: bool,
    /// Take over the keys that `default` has under the prefix
    #[arg(long, conflicts_with = "database")]
    adopt: bool,
    /// With --adopt: show what would be copied, the memory needed and how the contract changes
    #[arg(long, requires = "adopt")]
    dry_run: bool,
    #[command(flatten)]
    wait: Wait,
    #[command(flatten)]
    policy: PolicyArgs,
    #[command(flatten)]
    placement: RegionArgs,
}

#[derive(Args)]
struct Alter {
    #[command(flatten)]
    keyspace: Named,
    #[command(flatten)]
    policy: AlterArgs,
    /// Show what would be copied, the memory needed and how the contract changes
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    wait: Wait,
    /// Abandon the running change; the keyspace stays as it was
    #[arg(long, conflicts_with_all = ["dry_run", "no_wait"])]
    cancel: bool,
    #[command(flatten)]
    placement: RegionArgs,
}

#[derive(Args)]
struct Remove {
    #[command(flatten)]
    keyspace: Named,
    /// Succeed if there is no such keyspace
    #[arg(long)]
    if_exists: bool,
    /// Do not ask for confirmation
    #[arg(long, short)]
    yes: bool,
    /// Return the keys to `default` instead of deleting them
    #[arg(long)]
    keep: bool,
    /// With --keep: show what would be copied, the memory needed and how the contract changes
    #[arg(long, requires = "keep")]
    dry_run: bool,
    #[command(flatten)]
    wait: Wait,
}

#[derive(Args)]
struct Named {
    /// The keyspace
    name: String,
    #[command(flatten)]
    target: Target,
}

impl Keyspace {
    pub(crate) fn run(self) -> Result<(), Failure> {
        match self.action {
            Action::Create(create) => create.run(),
            Action::Alter(alter) => alter.run(),
            Action::Drop(remove) => remove.run(),
            Action::Failover { keyspace, partition, to, force } => {
                let mut words = [option("PARTITION", partition), option("TO", to)].concat();
                words.extend(force.then(|| "FORCE".to_owned()));
                keyspace.change("FAILOVER", &words, "failed over")
            }
            Action::Split { keyspace, point, wait } => {
                keyspace.copying("SPLIT", vec![point], "split", "split").run(&wait)
            }
            Action::Merge { keyspace, point, wait } => {
                keyspace.copying("MERGE", point.into_iter().collect(), "merge", "merged").run(&wait)
            }
            Action::Refuse { keyspace, entry, force } => refuse::run(&keyspace, entry, force),
            Action::Profile(profile) => profile.run(),
            Action::List(target) => show(&target, &["LIST"], render::keyspaces),
            Action::Nodes(target) => show(&target, &["NODES"], render::nodes),
            Action::Info(Named { name, target }) => show(&target, &["INFO", &name], render::info),
            Action::Contract(Named { name, target }) => show(&target, &["CONTRACT", &name], render::fields),
            Action::Losses(Named { name, target }) => show(&target, &["LOSSES", &name], render::losses),
        }
    }
}

impl Create {
    fn run(self) -> Result<(), Failure> {
        let (keyspace, policy) = (&self.keyspace, [self.placement.words(), self.policy.words()].concat());
        let result = if self.adopt {
            let change =
                keyspace.copying("CREATE", [vec!["ADOPT".to_owned()], policy].concat(), "adopt", "created");
            if self.dry_run { change.dry_run() } else { change.run(&self.wait) }
        } else {
            keyspace.change("CREATE", &[option("DATABASE", self.database), policy].concat(), "created")
        };
        match result {
            Err(failure) if self.if_not_exists && failure.text.ends_with("already exists") => {
                keyspace.report("exists")
            }
            result => result,
        }
    }
}

impl Alter {
    fn run(self) -> Result<(), Failure> {
        let (keyspace, may_copy) = (&self.keyspace, self.policy.may_copy());
        let words = [self.placement.words(), self.policy.into_words()].concat();
        match (self.cancel, words.is_empty()) {
            (true, true) => keyspace.change("ALTER", &["CANCEL".to_owned()], "unchanged"),
            (true, false) => Err(Failure::cannot("--cancel takes no options of a policy")),
            (false, true) => {
                Err(Failure::cannot("name something to change; see `keypact keyspace alter --help`"))
            }
            _ if self.dry_run => keyspace.copying("ALTER", words, "alter", "altered").dry_run(),
            _ if may_copy => keyspace.copying("ALTER", words, "alter", "altered").run(&self.wait),
            _ => {
                keyspace.target.idempotently(|| keyspace.send("ALTER", &words))?;
                keyspace.report("altered")
            }
        }
    }
}

impl Remove {
    fn run(self) -> Result<(), Failure> {
        let keyspace = &self.keyspace;
        let result = if self.keep {
            let change = keyspace.copying("DROP", vec!["KEEP".to_owned()], "keep", "dropped");
            if self.dry_run { change.dry_run() } else { change.run(&self.wait) }
        } else {
            self.confirm().and_then(|()| keyspace.change("DROP", &[], "dropped"))
        };
        match result {
            Err(failure) if self.if_exists && is_absent(&failure) => keyspace.report("absent"),
            result => result,
        }
    }

    /// Asks only where a person can see the question and answer it.
    fn confirm(&self) -> Result<(), Failure> {
        let Named { name, target } = &self.keyspace;
        if self.yes || target.json || !io::stdin().is_terminal() || !io::stderr().is_terminal() {
            return Ok(());
        }
        let count = match self.keyspace.send("INFO", &[]) {
            Ok(info) => info["keys"].as_u64(),
            Err(failure) if is_absent(&failure) => return Err(failure),
            // A keyspace that cannot be inspected can still be dropped.
            Err(failure) => {
                note(format!("warning: cannot count the keys: {}", failure.text));
                None
            }
        };
        let keys = count.map_or_else(|| "keys".to_owned(), |count| counted(count, "key"));
        note(format!("Delete keyspace {name:?} and its {keys} at {}? [y/N]", target.describe()?));
        let mut answer = String::new();
        io::stdin().read_line(&mut answer).map_err(Failure::cannot)?;
        if ["yes", "y"].iter().any(|word| answer.trim().eq_ignore_ascii_case(word)) {
            return Ok(());
        }
        Err(Failure::wrong("not confirmed, so nothing was changed; in a script, pass --yes"))
    }
}

fn is_absent(failure: &Failure) -> bool {
    failure.text.starts_with("refused: no such keyspace")
}

impl Named {
    fn send(&self, subcommand: &str, options: &[String]) -> Result<Json, Failure> {
        let words: Vec<&str> =
            [subcommand, &self.name].into_iter().chain(options.iter().map(String::as_str)).collect();
        self.target.keyspace(&words)
    }

    fn change(&self, subcommand: &str, options: &[String], result: &str) -> Result<(), Failure> {
        self.send(subcommand, options)?;
        self.report(result)
    }

    fn copying(
        &self,
        subcommand: &'static str,
        options: Vec<String>,
        kind: &'static str,
        result: &'static str,
    ) -> Change<'_> {
        Change { keyspace: self, subcommand, options, kind, result }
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
