//! `keypact init`: the directories of a new cluster's nodes.

use std::path::PathBuf;

use clap::Args;
use keypact_node::internal::CORE_PORT_STRIDE;
use keypact_node::{CLUSTER_NODES_MAX, Member, Reads};

use crate::address;
use crate::cluster::{self, Founding, Plan};
use crate::cmd::keyspace::PolicyArgs;
use crate::config;
use crate::default_keyspace;
use crate::failure::Failure;
use crate::output::{counted, say};
use crate::ports::{self, HTTP_OFFSET, PEER_OFFSET};
use crate::random;
use crate::regions::{self, Spread};
use crate::variables::{self, Protection};

const AFTER: &str = "\
Examples:
  keypact init --nodes db1:7001,db2:7001,db3:7001 --out cluster
  keypact init --nodes 127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:7003 --out cluster --name shop
  keypact init --nodes db1:7001,db2:7001,db3:7001 --regions us,eu,ap --out cluster
  keypact init --nodes db1:7001,db2:7001,db3:7001 --cores 4 --partitions 12 --out cluster

Writes DIR/node-N for each node, with its configuration (keypact.toml) and data directory. Move each to its host, and run \
`keypact serve --config node-N/keypact.toml` there. Deploy each directory once, and keep it private: it holds the cluster's secret.
The password is KEYPACT_PASSWORD. Without that, one is generated unless all addresses are loopback.
To create a cluster without moving directories, see --bootstrap and --join in `keypact serve --help`.";

/// Create the node directories of a new cluster, for several hosts
#[derive(Args)]
#[command(after_help = AFTER)]
pub(crate) struct Init {
    /// Where clients will reach each node; peers use the port 100 above, the admin HTTP 200 above
    #[arg(long, value_name = "HOST:PORT,..", num_args = 1.., required = true)]
    nodes: Vec<String>,
    /// The nodes' regions, in the order of --nodes; one name stands for all
    #[arg(long, value_name = "NAME,..", value_delimiter = ',', value_parser = regions::parse_name)]
    regions: Vec<String>,
    /// Directory to write; it must be empty or missing
    #[arg(long, value_name = "DIR")]
    out: PathBuf,
    /// The cluster's name
    #[arg(long, default_value = "keypact", value_parser = parse_name)]
    name: String,
    #[command(flatten)]
    founding: Founding,
    #[command(flatten, next_help_heading = default_keyspace::HEADING)]
    policy: PolicyArgs,
}

/// A level of reads from the command line.
pub(crate) fn parse_reads(text: &str) -> Result<Reads, String> {
    Reads::from_name(text).ok_or_else(|| String::from("lease, read-index or stale"))
}

/// The name is written into configuration files and log lines, where a line break would start a new entry.
fn parse_name(text: &str) -> Result<String, String> {
    match text.trim() {
        name if name.contains(char::is_control) => Err("a name cannot contain control characters".to_owned()),
        name => Ok(name.to_owned()),
    }
}

impl Init {
    pub(crate) fn run(mut self) -> Result<(), Failure> {
        let members = members(&self.nodes)?;
        if self.regions.len() > 1 && self.regions.len() != members.len() {
            return Err(Failure::cannot(format!(
                "--regions needs one name, or one for each of the {}",
                counted(members.len(), "node")
            )));
        }
        let given = config::password_from_environment()?;
        if given.is_none() {
            variables::allow_without(Protection::Password)?;
        }
        self.founding.check_variables()?;
        let is_generated = given.is_none() && !members.iter().all(is_loopback);
        let generated = is_generated.then(random::password).transpose();
        let password =
            given.or(generated.map_err(|error| Failure::cannot(format!("no random bytes: {error}")))?);
        let (reads, policy) = default_keyspace::from_flags(&self.policy, members.len())?;
        let has_primaries = members.len() > 1 && policy.as_ref().is_some_and(|policy| policy.partitions > 1);
        self.default_own_ports(&members, has_primaries);
        let plan = Plan {
            name: &self.name,
            members: &members,
            regions: Spread { names: &self.regions, rtt_ms: 0 },
            reads,
            policy,
            password: password.as_deref(),
        };
        let places = cluster::form_with(&self.out, &plan, &self.founding)?;
        say(format!(
            "Cluster {} of {}, in {}:",
            self.name,
            counted(members.len(), "node"),
            self.out.display()
        ));
        for place in &places {
            say(format!("  {}  node {} at {}", place.folder.display(), place.member.id, place.member.resp));
        }
        if members.len() == 2 {
            say(format!("\nNote: {}.", ports::TWO_NODES));
        }
        let resp = &members[0].resp;
        let (host, port) = resp.rsplit_once(':').expect("members have host and port");
        let tls = if self.founding.tls {
            format!(" --tls --cacert {}", self.out.join("tls/ca.crt").display())
        } else {
            String::new()
        };
        say("\nNext:");
        say("  1. Move each directory to its host. Never deploy one twice.");
        say("  2. There: keypact serve --config node-N/keypact.toml");
        say(format!(
            "  3. Then: redis-cli -u redis://{resp}{tls}, or keypact status --host {host} --port {port}{tls}"
        ));
        say(format!(
            "  4. To add a node: keypact serve --dir DIR --join {resp} --join-token TOKEN, with the token from `keypact node token` and any password in KEYPACT_PASSWORD"
        ));
        if password.is_some() {
            let source = if is_generated { "was generated" } else { "comes from the environment" };
            say(format!("\nClients need the password in keypact.toml, which {source}."));
        }
        if !members.iter().all(is_loopback) {
            say(format!(
                "Between the hosts, open the client ports and those {PEER_OFFSET} (peers) and {HTTP_OFFSET} (admin HTTP) above."
            ));
        }
        self.say_further_ports(has_primaries);
        Ok(())
    }

    /// Only on loopback, because between hosts a firewall or a container may pass only the ports that earlier releases used.
    fn default_own_ports(&mut self, members: &[Member], has_primaries: bool) {
        if has_primaries && members.iter().all(is_loopback) {
            self.founding.own_ports.get_or_insert(true);
        }
    }

    fn say_further_ports(&self, has_primaries: bool) {
        match (self.founding.cores, self.founding.own_ports) {
            (Some(count @ 2..), _) => {
                let last = CORE_PORT_STRIDE * u16::from(count) + HTTP_OFFSET;
                say(format!(
                    "The {count} cores of a host also use every hundredth port up to {last} above its client port."
                ));
            }
            (_, Some(true)) => {
                say(format!("Redis Cluster clients also use the port {CORE_PORT_STRIDE} above."))
            }
            (_, None) if has_primaries => say(format!(
                "For Redis Cluster clients to list each key once, open the port {CORE_PORT_STRIDE} above too, and set own_ports = true."
            )),
            _ => {}
        }
    }
}

/// Members from `host:port`, with ids from 1.
fn members(nodes: &[String]) -> Result<Vec<Member>, Failure> {
    let nodes: Vec<&str> = nodes.iter().flat_map(|list| address::split_list(list)).collect();
    if nodes.is_empty() {
        return Err(Failure::cannot("--nodes: name at least one host:port"));
    }
    if nodes.len() > CLUSTER_NODES_MAX {
        return Err(Failure::cannot(format!("--nodes: a cluster has at most {CLUSTER_NODES_MAX} nodes")));
    }
    let mut members = Vec::with_capacity(nodes.len());
    for (id, node) in (1..).zip(nodes) {
        let (host, port) =
            address::parse(node).map_err(|error| Failure::cannot(format!("--nodes: {error}")))?;
        if port == 0 {
            return Err(Failure::cannot(format!(
                "--nodes: {node:?} is not of the form host:port: the port cannot be 0"
            )));
        }
        if port > u16::MAX - HTTP_OFFSET {
            return Err(Failure::cannot(format!(
                "--nodes: {node}: the port must be at most {}, since the admin HTTP listens {HTTP_OFFSET} above it",
                u16::MAX - HTTP_OFFSET
            )));
        }
        members.push(ports::member(&host, port, id));
    }
    ports::check_distinct(&members)?;
    Ok(members)
}

fn is_loopback(member: &Member) -> bool {
    ports::is_loopback(member.resp.rsplit_once(':').map_or("", |(host, _)| host))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(nodes: &str) -> Result<Vec<Member>, Failure> {
        members(&nodes.split(',').map(ToOwned::to_owned).collect::<Vec<_>>())
    }

    #[test]
    fn members_are_numbered_in_order() {
        let members = parsed("db1:7001,[::1]:7001").unwrap();
        assert_eq!((members[0].id, members[0].peer.as_str()), (1, "db1:7101"));
        assert_eq!((members[1].id, members[1].http.as_str()), (2, "[::1]:7201"));
        assert!(!is_loopback(&members[0]) && is_loopback(&members[1]));
    }

    #[test]
    fn wrong_addresses_are_refused() {
        let rows = [
            ("db1", "\"db1\" is not of the form host:port"),
            (":7001", "is not of the form host:port"),
            ("db1:0", "is not of the form host:port"),
            ("db1:65400", "must be at most 65335"),
            ("a:7001,a:7001", "a:7001 would be used twice"),
            (&"a:1,".repeat(129), "at most 128"),
        ];
        for (nodes, said) in rows {
            let error = parsed(nodes).unwrap_err();
            assert!(error.text.contains(said), "{nodes}: {}", error.text);
        }
    }
}
