//! `keypact up`: a whole cluster on this machine, watched.

use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, channel};

use clap::Args;
use keypact_node::internal::sorted::CompactSort;
use keypact_node::{CLUSTER_NODES_MAX, Reads};
use serde::Serialize;

use crate::cluster::{self, Found, Founding, Place, Plan};
use crate::cmd::keyspace::PolicyArgs;
use crate::config;
use crate::default_keyspace;
use crate::failure::Failure;
use crate::fleet::{Event, Fleet};
use crate::input::duration::{self, MILLISECOND};
use crate::output::{counted, note, say, say_json};
use crate::ports::{self, NODES_MAX};
use crate::probe::{Answer, is_stranger};
use crate::regions::{self, LOCAL_RTT_MS, Site, Spread, node_table};
use crate::{signals, variables, version};
use watch::Watch;

mod readiness;
mod watch;

const AFTER: &str = "\
Examples:
  keypact up                                  three nodes; clients on 7001, 7002, 7003
  keypact up --nodes 5 --dir five --port 7601
  keypact up --no-restart                     a node that you kill stays down
  keypact up --tls                            with generated certificates
  keypact up --regions us,eu,ap --rtt-ms 120  one node in each, with delayed links between them
  keypact up --cores 2 --partitions 6         each node becomes two, behind the same port
  keypact up --replication chain --partitions 4

The first start creates the cluster; later starts keep its data, ports, nodes, regions and policies.
Peer ports are 100 above the client ports, admin HTTP ports 200 above. Ctrl-C stops all nodes cleanly.
A node whose data directory is lost gets an empty one, and catches up before it votes again. `keypact node` adds and removes nodes.
If KEYPACT_PASSWORD is set, clients must authenticate with it.";

/// Said when those that are left do not serve.
const TOO_FEW: &str = "
The remaining nodes may not form a quorum. Put back the missing directories as their nodes left them, never an older copy, which lacks acknowledged votes and writes. If they are lost, see `keypact recover --help`.";

const PORT: u16 = 7001;
const NODES: u16 = 3;

/// Start a cluster on this machine and supervise its nodes
#[derive(Args)]
#[command(after_help = AFTER)]
pub(crate) struct Up {
    /// How many nodes a new cluster gets [default: 3, or one for each name in --regions]
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=i64::from(NODES_MAX)))]
    nodes: Option<u16>,
    /// The regions of a new cluster. Its nodes take the names in turn; a name may repeat
    #[arg(long, value_name = "NAME,..", value_delimiter = ',', value_parser = regions::parse_name)]
    regions: Vec<String>,
    /// The simulated round trip between those regions [default: 80]
    #[arg(long, value_name = "MS", requires = "regions", value_parser = duration::within::<u16>(MILLISECOND, 0..=400))]
    rtt_ms: Option<u16>,
    /// The cluster's directory
    #[arg(long, default_value = "./keypact-data", value_name = "DIR")]
    dir: PathBuf,
    /// Client port of node 1 in a new cluster; the others follow [default: 7001]
    #[arg(long)]
    port: Option<u16>,
    /// Do not restart nodes that exit
    #[arg(long)]
    no_restart: bool,
    /// Print the nodes as one line of JSON instead of the table
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    founding: Founding,
    #[command(flatten, next_help_heading = default_keyspace::HEADING)]
    policy: PolicyArgs,
}

impl Up {
    pub(crate) fn run(mut self) -> Result<(), Failure> {
        // No firewall is in the way on loopback, and a node opens its own port only once `default` has several partitions.
        self.founding.own_ports.get_or_insert(true);
        let (sender, events) = channel();
        let signals = sender.clone();
        signals::watch(move |name| {
            // Nobody listens once the command has ended by itself.
            let _ = signals.send(Event::Signal(name));
        })?;
        let Found { mut places, missing } = self.prepare()?;
        let absent: Vec<u64> = missing.iter().map(|place| place.member.id).collect();
        places.extend(missing);
        places.compact_sort_by_key(|place| place.member.id);
        version::note_if_unoptimized("up");
        variables::warn_of_per_node_settings();
        if let Some(config) = places.iter().find_map(|place| config::load(&place.config()).ok()) {
            variables::check_node(&config)?;
        }
        let mut fleet = Fleet::new(places, sender)?;
        if self.founding.tls && fleet.asking.tls.is_none() {
            return Err(Failure::cannot(format!(
                "the cluster in {} was created without TLS: set tls_cert, tls_key and tls_ca in each node's keypact.toml, or choose another --dir",
                self.dir.display()
            )));
        }
        fleet.act_as_operator();
        let nodes = fleet.places().len();
        for index in 0..nodes {
            if absent.contains(&fleet.place(index).member.id) {
                self.say_absent(fleet.place(index));
            } else {
                fleet.start(index)?;
            }
        }
        let answers = match fleet.wait_until_serving(&events) {
            Ok(answers) => answers,
            Err(mut failure) => {
                fleet.stop(&events);
                if !absent.is_empty() && failure.code != Failure::interrupted().code {
                    failure.text.push_str(TOO_FEW);
                }
                return Err(failure);
            }
        };
        let result = self.supervise(&mut fleet, &events, answers);
        fleet.stop(&events);
        result?;
        note(match self.dir.exists() {
            true => format!(
                "All nodes stopped; the data is in {}. Start again with the same command.",
                self.place()
            ),
            false => format!("All nodes stopped; {} is gone, and the data with it.", self.place()),
        });
        Ok(())
    }

    /// Looks after a cluster that has begun to serve with these `answers`, and announces it once it is healthy.
    fn supervise(
        &self,
        fleet: &mut Fleet,
        events: &Receiver<Event>,
        answers: Vec<Answer>,
    ) -> Result<(), Failure> {
        let mut watch = Watch::new(fleet, events, &self.dir, self.no_restart);
        let answers = readiness::wait(&mut watch, answers)?;
        self.announce(watch.fleet(), &answers)?;
        for place in watch.fleet().places() {
            let id = place.member.id;
            if is_stranger(id, answers.iter()) {
                note(format!(
                    "node {id} does not belong to the cluster yet: keypact node add --id {id} admits it; otherwise delete {}",
                    place.folder.display()
                ));
            }
        }
        watch.run()
    }

    /// The folder as it is also known elsewhere: who starts `up` in another one by mistake sees why the data is not there.
    fn place(&self) -> String {
        std::path::absolute(&self.dir).unwrap_or_else(|_| self.dir.clone()).display().to_string()
    }

    /// A founder's folder is missing.
    fn say_absent(&self, place: &Place) {
        let then = match self.no_restart {
            true => "with --no-restart it stays down",
            false => "it gets an empty directory once the other nodes are ready",
        };
        note(format!("node {}: {} is missing; {then}", place.member.id, place.folder.display()));
    }

    fn spread(&self) -> Spread<'_> {
        Spread { names: &self.regions, rtt_ms: self.rtt_ms.unwrap_or(LOCAL_RTT_MS) }
    }

    /// The number of nodes in a new cluster.
    fn size(&self) -> Result<u16, Failure> {
        self.spread().check(self.nodes.unwrap_or(NODES_MAX).into())?;
        Ok(self.nodes.unwrap_or(if self.regions.is_empty() { NODES } else { self.regions.len() as u16 }))
    }

    /// Whether an existing node's configuration contradicts `--regions` or `--rtt-ms`.
    fn has_other_region(&self, place: &Place) -> bool {
        let Ok(config) = config::load(&place.config()) else { return false };
        let asked =
            self.spread().site(place.member.id.saturating_sub(1) as usize % self.regions.len().max(1));
        asked.region.is_some_and(|region| region != config.options.location.region())
            || self.rtt_ms.is_some_and(|ms| u64::from(ms) != config.options.simulated_rtt_ms)
    }

    /// The nodes' folders, made if nothing is there; and nothing is made if a port is taken.
    fn prepare(&self) -> Result<Found, Failure> {
        if cluster::is_empty(&self.dir)? {
            let members = ports::members("127.0.0.1", self.port.unwrap_or(PORT), self.size()?)?;
            let advice = "Stop the process that uses it, or choose other ports with --port.";
            ports::check_free(&members, advice)?;
            ports::check_free(&self.founding.nodes_of(&members)?, advice)?;
            let (reads, policy) = default_keyspace::from_flags(&self.policy, members.len())?;
            self.founding.check_variables()?;
            self.founding.check_catalog(None)?;
            let plan = Plan {
                name: "keypact",
                members: &members,
                regions: self.spread(),
                reads,
                policy,
                password: None,
            };
            note(format!("creating a new cluster in {}", self.place()));
            if members.len() == 2 {
                note(ports::TWO_NODES);
            }
            return Ok(Found {
                places: cluster::form_with(&self.dir, &plan, &self.founding)?,
                missing: Vec::new(),
            });
        }
        let found = cluster::open(&self.dir)?;
        let mut places: Vec<&Place> = found.places.iter().chain(&found.missing).collect();
        places.compact_sort_by_key(|place| place.member.id);
        self.fits(&places)?;
        self.founding.check_catalog(found.places.first())?;
        // Of a missing folder too: its node may run yet, on files that have lost their names.
        let members: Vec<_> = places.iter().map(|place| place.member.clone()).collect();
        ports::check_free(&members, "Stop the process that uses it: an existing cluster keeps its ports.")?;
        Ok(found)
    }

    /// What was asked for must be what the folder holds.
    fn fits(&self, places: &[&Place]) -> Result<(), Failure> {
        let shown = self.dir.display();
        let resp = &places[0].member.resp;
        let is_at = |port: &u16| places.iter().any(|place| place.member.resp.ends_with(&format!(":{port}")));
        if let Some(port) = self.port.filter(|port| !is_at(port)) {
            return Err(Failure::cannot(format!(
                "{shown} holds a cluster whose node {} is at {resp}, and none at port {port}; an existing cluster keeps its ports: omit --port, or choose another --dir",
                places[0].member.id
            )));
        }
        // The command that formed the cluster also starts it again, whatever has become of it since.
        if let Some(nodes) = self.nodes.filter(|nodes| usize::from(*nodes) != places.len()) {
            note(format!(
                "{shown} holds a cluster of {}, not of {nodes}; use `keypact node` to add or remove nodes",
                counted(places.len(), "node")
            ));
        }
        if places.iter().any(|place| self.has_other_region(place)) {
            note(format!(
                "the cluster in {shown} keeps its regions: see `region` and `simulated_rtt_ms` in each node's keypact.toml"
            ));
        }
        if self.founding.cores.is_some_and(|cores| usize::from(cores) != places[0].own_addresses().len()) {
            note(format!("the cluster in {shown} keeps its cores: see `cores` in each node's keypact.toml"));
        }
        let (reads, policy) = default_keyspace::from_flags(&self.policy, CLUSTER_NODES_MAX)?;
        if policy.is_some() {
            note(format!("the cluster in {shown} keeps its policy: see `keypact keyspace info default`"));
        } else if self.policy.reads.is_some() && places.iter().any(|place| !answers_by(place, reads)) {
            note(format!(
                "--reads {} is for a new cluster; for the one in {shown} it is `reads` in each node's {}",
                reads.name(),
                places[0].config().file_name().unwrap_or_default().display()
            ));
        }
        Ok(())
    }

    fn announce(&self, fleet: &Fleet, answers: &[Answer]) -> Result<(), Failure> {
        let nodes: Vec<Started<'_>> = fleet
            .places()
            .enumerate()
            .map(|(index, place)| {
                Started::new(
                    fleet.pid(index),
                    place,
                    answers.iter().find(|answer| answer.node == place.member.id),
                )
            })
            .collect();
        let tls = fleet.places().find_map(|place| config::load(&place.config()).ok()?.options.tls);
        let scheme = if tls.is_some() { "https" } else { "http" };
        let console =
            format!("{scheme}://{}/", nodes.iter().find(|node| node.pid.is_some()).unwrap_or(&nodes[0]).http);
        if self.json {
            return say_json(
                &serde_json::json!({ "cluster": answers[0].cluster, "dir": self.dir, "nodes": nodes, "console": console }),
            );
        }
        let rows: Vec<Vec<String>> = nodes.iter().map(|node| node.row(scheme)).collect();
        say(node_table(
            &["node", "process", "RESP", "peer", "HTTP", "role"],
            &["node", "process"],
            rows,
            nodes.iter().map(|node| &node.site),
        ));
        say(format!("\nConsole: {console}"));
        self.say_what_next(
            &nodes,
            &tls.map_or_else(String::new, |files| format!(" --tls --cacert {}", files.ca.display())),
        );
        Ok(())
    }

    fn say_what_next(&self, nodes: &[Started<'_>], tls_flags: &str) {
        let port =
            |node: &Started<'_>| node.resp.rsplit(':').next().unwrap_or_default().to_owned() + tls_flags;
        let (first, last) = (port(&nodes[0]), port(&nodes[nodes.len() - 1]));
        let binary = std::env::args().next().unwrap_or_else(|| "keypact".to_owned());
        say("\nTry:");
        say(format!("  redis-cli -p {first} set greeting hello"));
        say(format!("  redis-cli -p {last} get greeting          any node answers any key"));
        if let Some(leader) = nodes.iter().find(|node| node.role == "leader")
            && let Some(pid) = leader.pid
        {
            say(format!("  kill -9 {pid}                            the leader; another node takes over"));
        }
        if let Some(region) = &nodes[0].site.region {
            say(format!("  {binary} keyspace create orders --home {region} --port {first}"));
        }
        say(format!("  {binary} status --port {first}"));
        say(format!("Data and logs are in {}. Ctrl-C stops all nodes.", self.place()));
    }
}

/// Whether a node's configuration has it answer reads so. What can't be read is told when the node starts.
fn answers_by(place: &Place, reads: Reads) -> bool {
    config::load(&place.config()).map_or(true, |config| config.settings.node.reads == reads)
}

/// The answer of whoever knows the most recent catalog.
fn newest_catalog(answers: &[Answer]) -> Option<&Answer> {
    answers.iter().max_by_key(|answer| answer.group("catalog").map_or(0, |group| group.applied))
}

/// A node that serves.
#[derive(Serialize)]
struct Started<'a> {
    id: u64,
    pid: Option<u32>,
    resp: &'a str,
    peer: &'a str,
    http: &'a str,
    role: &'a str,
    dir: &'a Path,
    log: PathBuf,
    #[serde(flatten)]
    site: Site,
}

impl<'a> Started<'a> {
    fn new(pid: Option<u32>, place: &'a Place, answer: Option<&'a Answer>) -> Started<'a> {
        let role = answer.and_then(Answer::role).unwrap_or("unknown");
        let member = &place.member;
        let (resp, peer, http) = (member.resp.as_str(), member.peer.as_str(), member.http.as_str());
        Started {
            id: member.id,
            pid,
            resp,
            peer,
            http,
            role,
            dir: &place.folder,
            log: place.log(),
            site: place.site(),
        }
    }

    fn row(&self, scheme: &str) -> Vec<String> {
        let pid = self.pid.map_or_else(|| "-".to_owned(), |pid| pid.to_string());
        let (resp, peer, http) =
            (self.resp.to_owned(), self.peer.to_owned(), format!("{scheme}://{}", self.http));
        vec![self.id.to_string(), pid, resp, peer, http, self.role.to_owned()]
    }
}
