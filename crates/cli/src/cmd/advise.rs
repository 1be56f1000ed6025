//! `keypact advise`: picks a keyspace policy from requirements, or from the traffic of a running cluster.

use clap::{ArgGroup, Args, ValueEnum};
use indicatif::ProgressBar;
use keypact_lab::advice::{self, Advice, Excluded, Refusal, Requirements};
use keypact_lab::internal::{Geography, Proposal, RegionalAdvice, Subject};
use keypact_lab::report::Table;
use keypact_node::Survive;

use super::keyspace::render::items;
use super::lab::say_table;
use super::node::Target;
use crate::failure::Failure;
use crate::input::duration;
use crate::output::{note, say, say_json};

mod cores;
mod regions;

const AFTER: &str = "\
Examples:
  keypact advise --name pages --use cache
  keypact advise --name ledger --transactions --survive 2
  keypact advise --name feed --reads session --nodes 5 --rtt-ms 40 --read-share 0.95 --json
  keypact advise --name orders --clients us=70,eu=20,ap=10 --survive region --rtt-ms 80
  keypact advise --keyspace default --port 7001
  keypact advise --prefix cart --port 7001 --writable-when-partitioned

The first line is the command that applies the advice; send it with any Redis client. Policies whose contracts meet the requirements are simulated and ranked. Nothing is created or changed. With --keyspace or --prefix, \
the commands, the cluster's size and its round trips come from the running cluster; otherwise none is needed.
With regions, policies are ranked by the latency that their round trips add.

Exit codes: 0 a policy was found; 1 the requirements conflict; 2 invalid arguments, no answer from the cluster, or no traffic.";

/// The most nodes that `--survive` implies: a partition has no more replicas.
const IMPLIED_NODES_MAX: u64 = 7;

#[derive(Clone, Copy)]
enum Failures {
    Nodes(u64),
    Domain(Survive),
}

fn parse_failures(text: &str) -> Result<Failures, &'static str> {
    let parsed = text.parse().ok().map(Failures::Nodes).or(Survive::from_name(text).map(Failures::Domain));
    parsed.ok_or("expected a number of nodes, `zone` or `region`")
}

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

#[derive(Clone, Copy, ValueEnum)]
enum Use {
    Cache,
    Queue,
    Session,
    Lock,
    Counter,
    Ledger,
    Leaderboard,
    Other,
}

/// Recommend a keyspace policy for your requirements, or for the traffic of a running cluster
#[derive(Args)]
#[command(after_help = AFTER, allow_negative_numbers = true)]
#[command(group(ArgGroup::new("existing").args(["keyspace", "prefix"]).conflicts_with_all(["name", "nodes", "read_share"])))]
#[command(mut_arg("port", |port| port.requires("existing")), mut_arg("host", |host| host.requires("existing")))]
#[command(mut_arg("context", |context| context.requires("existing")))]
#[command(mut_arg("node_config", |config| config.requires("existing")))]
pub(crate) struct Advise {
    /// Advise on this keyspace of a running cluster, by its traffic
    #[arg(long, value_name = "NAME")]
    keyspace: Option<String>,
    /// Advise on the keys `NAME:*` of a running cluster, by their traffic
    #[arg(long, value_name = "NAME")]
    prefix: Option<String>,
    /// The new keyspace's name, which is the prefix of its keys
    #[arg(long, default_value_t = Requirements::default().name)]
    name: String,
    /// What the keyspace is for; rules out the policies that harm it. `cache` implies --evict, and if given here, --reads session --loss some [default: what the name suggests]
    #[arg(long = "use", value_name = "USE")]
    usage: Option<Use>,
    /// What a read must see: all acknowledged writes, the session's own, or any earlier state [default: the strongest possible]
    #[arg(long)]
    reads: Option<Reads>,
    /// Whether losing a node may lose acknowledged writes [default: none, if possible]
    #[arg(long)]
    loss: Option<Loss>,
    /// Writes must continue without this many nodes, a zone or a region [default: 1 of three nodes or more; a region of three or more]
    #[arg(long, value_name = "N|zone|region", value_parser = parse_failures)]
    survive: Option<Failures>,
    /// Both sides of a network partition must accept writes
    #[arg(long)]
    writable_when_partitioned: bool,
    /// Keys must be listed in order (KEYRANGE)
    #[arg(long)]
    range_queries: bool,
    /// Transactions must span partitions or keyspaces
    #[arg(long)]
    transactions: bool,
    /// Keys must be evicted when memory runs out
    #[arg(long)]
    evict: bool,
    /// The application runs scripts or functions (EVAL, FCALL)
    #[arg(long)]
    scripts: bool,
    /// Cluster size, 1 to 128; at most 7 nodes are simulated [default: 3, or what --survive needs]
    #[arg(long, value_name = "N")]
    nodes: Option<u64>,
    /// Round-trip time between nodes or regions, 0 to 500 [default: 0.5, or the measured one]
    #[arg(long, value_name = "MS", value_parser = duration::fractional_milliseconds)]
    rtt_ms: Option<f64>,
    /// Share of requests that are reads, 0 to 1
    #[arg(long, value_name = "P", default_value_t = Requirements::default().read_share)]
    read_share: f64,
    /// Also print the ranking with its figures, and why the other policies are ruled out
    #[arg(long)]
    verbose: bool,
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    places: regions::RegionArgs,
}

impl Advise {
    fn requirements(&self) -> Requirements {
        let mut wanted = Requirements::default();
        wanted.name.clone_from(&self.name);
        wanted.reads =
            self.reads.or(self.places.max_staleness.map(|_| Reads::Eventual)).map(|reads| match reads {
                Reads::Linearizable => advice::Reads::Linearizable,
                Reads::Session => advice::Reads::Session,
                Reads::Eventual => advice::Reads::Eventual,
            });
        wanted.loss = self.loss.map(|loss| match loss {
            Loss::None => advice::Loss::None,
            Loss::Some => advice::Loss::Some,
        });
        wanted.usage = self.usage.map(|usage| match usage {
            Use::Cache => advice::Use::Cache,
            Use::Queue => advice::Use::Queue,
            Use::Session => advice::Use::Session,
            Use::Lock => advice::Use::Lock,
            Use::Counter => advice::Use::Counter,
            Use::Ledger => advice::Use::Ledger,
            Use::Leaderboard => advice::Use::Leaderboard,
            Use::Other => advice::Use::Other,
        });
        wanted.writable_when_partitioned = self.writable_when_partitioned;
        (wanted.range_queries, wanted.transactions) = (self.range_queries, self.transactions);
        (wanted.evict, wanted.scripts) = (self.evict, self.scripts);
        if let Some(Failures::Nodes(nodes)) = self.survive {
            wanted.survive = Some(nodes);
        }
        let implied =
            (wanted.survive.unwrap_or(0).saturating_mul(2) | 1).clamp(wanted.nodes, IMPLIED_NODES_MAX);
        wanted.nodes = self.nodes.unwrap_or(implied);
        (wanted.rtt_ms, wanted.read_share) = (self.rtt_ms.unwrap_or(wanted.rtt_ms), self.read_share);
        wanted
    }

    /// If the question is about regions, the part of it that `--survive` and `--rtt-ms` give.
    fn geography(&self) -> Result<Option<Geography>, Failure> {
        let mut geography = Geography::default();
        geography.default_rtt_ms = self.rtt_ms;
        match self.survive {
            Some(Failures::Domain(domain)) => geography.survive = Some(domain),
            _ if !self.places.is_given() => return Ok(None),
            Some(Failures::Nodes(_)) => {
                return Err(Failure::cannot("with regions, --survive takes `zone` or `region`"));
            }
            None => {}
        }
        Ok(Some(geography))
    }

    fn say_regional(&self, advice: Result<RegionalAdvice, Refusal>) -> Result<(), Failure> {
        let advice = advice.map_err(|refusal| self.refuse(refusal))?;
        if self.target.json {
            return say_json(&advice);
        }
        let verdict = advice.command.as_deref().unwrap_or("Keep the present policy and placement.");
        say_verdict(verdict, &advice.reason, &advice.notes);
        self.say_ranking(&advice.table(), &advice.excluded);
        Ok(())
    }

    pub(crate) fn run(self) -> Result<(), Failure> {
        if self.keyspace.is_some() || self.prefix.is_some() {
            return self.run_on_cluster();
        }
        if let Some(geography) = self.geography()? {
            let geography = self.places.describe(geography, self.nodes)?;
            return self.say_regional(RegionalAdvice::new(self.requirements(), &geography));
        }
        let advice = with_progress(|progress| advice::advise(self.requirements(), progress));
        let advice = advice.map_err(|refusal| self.refuse(refusal))?;
        if self.target.json {
            return say_json(&advice);
        }
        self.say_advice(&advice, &advice.command);
        Ok(())
    }

    fn run_on_cluster(&self) -> Result<(), Failure> {
        let ask = |words: &[&str]| {
            let failed =
                |failure: Failure| Failure::cannot(format!("KEYSPACE {}: {}", words[0], failure.text));
            self.target.keyspace(words).map_err(failed)
        };
        let list = ask(&["LIST"])?;
        let subject = match &self.prefix {
            Some(prefix) => Subject::prefix(&list, prefix),
            None => Subject::keyspace(&list, self.keyspace.as_deref().unwrap_or_default()),
        };
        let subject = subject.map_err(|refusal| self.refuse(refusal))?;
        let profile = ask(&["PROFILE", &subject.profile_name()])?;
        let mut wanted = self.requirements();
        // Drained nodes, edge nodes and further cores take no voters. Only the catalog's leader lists them, and advice needs no quorum.
        let nodes = ask(&["NODES"]).unwrap_or_default();
        if let Some(geography) = self.geography()? {
            let geography = self.places.observe(geography, &self.target.status()?, &profile, &nodes)?;
            return self.say_regional(RegionalAdvice::for_existing(&subject, &profile, wanted, geography));
        }
        let uncounted = items(&nodes).iter().filter(|node| {
            node["drained"] == true || node["edge"] == true || node["core"].as_u64() > Some(1)
        });
        wanted.nodes = items(&profile["nodes"]).len().saturating_sub(uncounted.count()).max(1) as u64;
        let proposal = with_progress(|progress| {
            Proposal::new(subject, &profile, wanted, self.rtt_ms.is_some(), progress)
        });
        let mut proposal = proposal.map_err(|refusal| self.refuse(refusal))?;
        if let Some(name) = &self.keyspace {
            let info = ask(&["INFO", name])?;
            proposal.consider_storage(&info, &profile);
            proposal.advice.notes.splice(..0, cores::note(&info, &nodes));
        }
        if self.target.json {
            return say_json(&proposal.to_json());
        }
        self.say_advice(&proposal.advice, &proposal.verdict());
        Ok(())
    }

    fn say_advice(&self, advice: &Advice, verdict: &str) {
        say_verdict(verdict, &advice.reason, &advice.notes);
        self.say_ranking(&advice.table(), &advice.excluded);
    }

    fn say_ranking(&self, ranking: &Table, ruled_out: &[Excluded]) {
        say("");
        if !self.verbose {
            say("Add --verbose for the ranking, and for the policies that are ruled out.");
            return;
        }
        say_table(ranking);
        say("\nRuled out:");
        for excluded in ruled_out {
            say(format!("  {}: {}", excluded.policy, excluded.reason));
        }
    }

    fn refuse(&self, refusal: Refusal) -> Failure {
        let Refusal::Conflict { conflict, relax } = &refusal else { return Failure::cannot(refusal) };
        let printed =
            self.target.json.then(|| say_json(&serde_json::json!({ "conflict": conflict, "relax": relax })));
        printed.and_then(Result::err).unwrap_or_else(|| Failure::wrong(refusal))
    }
}

/// On a terminal the progress is erased, so that the advice comes first.
fn with_progress<T>(work: impl FnOnce(&(dyn Fn(&str) + Sync)) -> T) -> T {
    let spinner = ProgressBar::new_spinner();
    let result =
        work(&|step| if spinner.is_hidden() { note(step) } else { spinner.set_message(step.to_owned()) });
    spinner.finish_and_clear();
    result
}

/// A command stands alone on the first line, so that it can be copied or piped to a client.
fn say_verdict(verdict: &str, reason: &str, notes: &[String]) {
    say(format!("{verdict}\n{reason}\n"));
    notes.iter().for_each(|text| say(format!("- {text}")));
}
