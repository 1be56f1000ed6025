//! `keypact advise`: picks a keyspace policy from requirements.

use clap::{Args, ValueEnum};
use keypact_lab::advice::{self, Refusal, Requirements};

use super::lab::say_table;
use crate::failure::Failure;
use crate::output::{note, say, say_json};

const AFTER: &str = "\
Examples:
  keypact advise --name ledger --transactions
  keypact advise --name cart --writable-when-partitioned
  keypact advise --name feed --reads session --nodes 5 --rtt-ms 40 --read-share 0.95 --json

Policies whose contracts meet the requirements are simulated and ranked. No cluster is needed, and nothing is created.

Exit codes: 0 a policy was found; 1 the requirements conflict; 2 invalid arguments.";

#[derive(Clone, Copy, ValueEnum)]
enum Reads {
    Linearizable,
    Session,
    Eventual,
}

#[derive(Clone, Copy, ValueEnum)]
enum Loss {
    None,
    Some,
}

/// Recommend a keyspace policy for your requirements
#[derive(Args)]
#[command(after_help = AFTER, allow_negative_numbers = true)]
pub(crate) struct Advise {
    /// The keyspace's name, which is the prefix of its keys
    #[arg(long, default_value_t = Requirements::default().name)]
    name: String,
    /// What a read must see: all acknowledged writes, the session's own, or any earlier state [default: the strongest possible]
    #[arg(long)]
    reads: Option<Reads>,
    /// Whether losing a node may lose acknowledged writes [default: none, if possible]
    #[arg(long)]
    loss: Option<Loss>,
    /// Both sides of a network partition must accept writes
    #[arg(long)]
    writable_when_partitioned: bool,
    /// Keys must be listed in order (KEYRANGE)
    #[arg(long)]
    range_queries: bool,
    /// Transactions must span partitions or keyspaces
    #[arg(long)]
    transactions: bool,
    /// Cluster size, 1 to 128; at most 7 nodes are simulated
    #[arg(long, value_name = "N", default_value_t = Requirements::default().nodes)]
    nodes: u64,
    /// Round-trip time between nodes, 0 to 500
    #[arg(long, value_name = "MS", default_value_t = Requirements::default().rtt_ms)]
    rtt_ms: f64,
    /// Share of requests that are reads, 0 to 1
    #[arg(long, value_name = "P", default_value_t = Requirements::default().read_share)]
    read_share: f64,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

impl Advise {
    fn requirements(&self) -> Requirements {
        let mut wanted = Requirements::default();
        wanted.name.clone_from(&self.name);
        wanted.reads = self.reads.map(|reads| match reads {
            Reads::Linearizable => advice::Reads::Linearizable,
            Reads::Session => advice::Reads::Session,
            Reads::Eventual => advice::Reads::Eventual,
        });
        wanted.loss = self.loss.map(|loss| match loss {
            Loss::None => advice::Loss::None,
            Loss::Some => advice::Loss::Some,
        });
        wanted.writable_when_partitioned = self.writable_when_partitioned;
        (wanted.range_queries, wanted.transactions) = (self.range_queries, self.transactions);
        (wanted.nodes, wanted.rtt_ms, wanted.read_share) = (self.nodes, self.rtt_ms, self.read_share);
        wanted
    }

    pub(crate) fn run(self) -> Result<(), Failure> {
        let advice = match advice::advise(self.requirements(), &|step| note(step)) {
            Ok(advice) => advice,
            Err(refusal) => {
                let Refusal::Conflict { conflict, relax } = &refusal else {
                    return Err(Failure::cannot(refusal));
                };
                if self.json {
                    say_json(&serde_json::json!({ "conflict": conflict, "relax": relax }))?;
                }
                return Err(Failure::wrong(refusal));
            }
        };
        if self.json {
            return say_json(&advice);
        }
        say_table(&advice.table());
        say("\nRuled out:");
        for excluded in &advice.excluded {
            say(format!("  {}: {}", excluded.policy, excluded.reason));
        }
        say(format!("\nRecommended:\n  {}", advice.command));
        advice.notes.iter().for_each(say);
        Ok(())
    }
}
