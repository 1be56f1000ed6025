//! The existing keys that advice is asked for, and their present policy.

use keypact_node::internal::traffic::{Holder, Situation};
use keypact_node::{Durability, Eviction, Policy, ReadPolicy};
use serde::Deserialize;
use serde_json::Value as Json;

use super::Refusal;
use super::candidate::{Candidate, REPLICAS_MAX};
use super::requirements::name_problem;

/// At most this many keyspaces are named in an error.
const LISTED_MAX: usize = 12;

/// A row of `KEYSPACE LIST`.
#[derive(Clone, Debug, Deserialize)]
pub(super) struct Listed {
    name: String,
    state: String,
    prefix: Option<String>,
    replication: String,
    partitioning: String,
    partitions: u32,
    replicas: u64,
    acks: Option<u64>,
    reads: String,
    durability: String,
    atomicity: String,
    maxmemory: u64,
    eviction: String,
    splitsize: Option<u64>,
    splitload: Option<u64>,
    /// Bytes; 0 without a change feed.
    #[serde(default)]
    pub(super) feed: u64,
    #[serde(flatten)]
    others: serde_json::Map<String, Json>,
}

impl Listed {
    /// The value of an option that concerns regions, as a command gives it; empty if it is not set.
    pub(super) fn option(&self, name: &str) -> String {
        match self.others.get(&name.to_ascii_lowercase()) {
            Some(Json::Array(names)) => names.iter().filter_map(Json::as_str).collect::<Vec<_>>().join(","),
            Some(Json::String(text)) => text.clone(),
            Some(Json::Number(number)) => number.to_string(),
            _ => String::new(),
        }
    }

    pub(super) fn candidate(&self, nodes: u64) -> Result<Candidate, Refusal> {
        let replicas = self.replicas.clamp(1, nodes.min(REPLICAS_MAX));
        let Listed { replication, partitioning, durability, atomicity, .. } = self;
        let acks = self.acks.map_or_else(String::new, |acks| format!(" ACKS {}", acks.min(replicas - 1)));
        let options = format!(
            "REPLICATION {replication}{acks} PARTITIONING {partitioning} DURABILITY {durability} ATOMICITY {atomicity}"
        );
        let unknown =
            |error| Refusal::Invalid(format!("keyspace {} has an unknown policy: {error}", self.name));
        let mut policy: Policy = options.parse().map_err(unknown)?;
        if let Some(reads) = ReadPolicy::from_name(&self.reads)
            && policy.replication.read_policies().contains(&reads)
        {
            policy.reads = reads;
        }
        policy.partitions = self.partitions.max(1);
        policy.max_memory = self.maxmemory;
        policy.split_bytes = self.splitsize.unwrap_or(policy.split_bytes);
        policy.split_load = self.splitload.unwrap_or(policy.split_load);
        policy.eviction = Eviction::from_name(&self.eviction).unwrap_or(policy.eviction);
        let mut name = format!("{replication}{acks}");
        if policy.reads != policy.replication.read_policies()[0] {
            name += &format!(" READS {}", policy.reads.name());
        }
        if policy.durability != Durability::Always {
            name += &format!(" DURABILITY {durability}");
        }
        Ok(Candidate { name, options, read_only: false, policy, replicas, is_present: true })
    }
}

/// Existing keys: a keyspace, or a prefix of `default`.
#[derive(Clone, Debug)]
pub struct Subject {
    pub(super) name: String,
    /// The keyspace that holds the keys.
    pub(super) home: Listed,
    /// Whether the keys are only one prefix of `home`.
    pub(super) is_prefix: bool,
    /// Whether there are other keyspaces. A transaction can reach those of any database.
    has_neighbours: bool,
}

impl Subject {
    fn find(list: &Json, name: &str, is_prefix: bool) -> Result<Subject, Refusal> {
        let list = Vec::<Listed>::deserialize(list)
            .map_err(|error| Refusal::Invalid(format!("cannot read the reply of KEYSPACE LIST: {error}")))?;
        let named = |name: &str| list.iter().find(|keyspace| keyspace.name == name);
        let (home, is_prefix) = match named(name) {
            Some(keyspace) if !is_prefix || keyspace.prefix.is_some() => (keyspace, false),
            Some(_) => {
                let text = format!(
                    "a keyspace named {name} exists, so none can adopt {name}:*; try --keyspace {name}"
                );
                return Err(Refusal::Invalid(text));
            }
            None if is_prefix && let Some(default) = named("default") => (default, true),
            None => {
                let names: Vec<&str> = list.iter().take(LISTED_MAX).map(|keyspace| &*keyspace.name).collect();
                return Err(Refusal::Invalid(format!(
                    "no such keyspace {name:?}; there are {}{}. For keys in default, use --prefix",
                    names.join(", "),
                    if list.len() > names.len() { " and more" } else { "" }
                )));
            }
        };
        if home.state != "active" {
            let Listed { name, state, .. } = home;
            return Err(Refusal::Invalid(format!("keyspace {name} is {state}; ask again when it is active")));
        }
        let has_neighbours = list.len() > 1;
        Ok(Subject { name: name.to_owned(), home: home.clone(), is_prefix, has_neighbours })
    }

    /// The keyspace of this name in the reply of `KEYSPACE LIST`.
    ///
    /// # Errors
    /// There is none, or it is not active.
    pub fn keyspace(list: &Json, name: &str) -> Result<Subject, Refusal> {
        Subject::find(list, name, false)
    }

    /// The keys with a prefix, given as `cart`, `cart:` or `cart:*`. If a keyspace owns them, it is the subject.
    ///
    /// # Errors
    /// No keyspace can own this prefix.
    pub fn prefix(list: &Json, prefix: &str) -> Result<Subject, Refusal> {
        let name = prefix.strip_suffix(":*").or(prefix.strip_suffix(':')).unwrap_or(prefix);
        match name_problem(name) {
            Some(problem) => Err(Refusal::Invalid(format!(
                "--prefix {problem}; it is the text before a key's first colon, and becomes a keyspace's name"
            ))),
            None => Subject::find(list, name, true),
        }
    }

    /// The argument of `KEYSPACE PROFILE`.
    #[must_use]
    pub fn profile_name(&self) -> String {
        format!("{}{}", self.name, if self.is_prefix { ":" } else { "" })
    }

    /// `policy` is that of their keyspace.
    pub(super) fn situation<'a>(&self, policy: &'a Policy) -> Situation<'a> {
        let holder = match self.home.prefix {
            _ if self.is_prefix => Holder::PrefixOfDefault,
            Some(_) => Holder::Prefix,
            None if self.name == "default" => Holder::Default,
            None => Holder::Database,
        };
        Situation { policy, holder, has_neighbours: self.has_neighbours }
    }

    pub(super) fn title(&self) -> String {
        if self.is_prefix { format!("prefix {}:", self.name) } else { format!("keyspace {}", self.name) }
    }
}
