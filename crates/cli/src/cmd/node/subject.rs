//! What `can-stop` and `drain` act on: one node, or all nodes of a host.

use std::fmt;
use std::num::ParseIntError;
use std::str::FromStr;

use keypact_node::internal::health::HostLayout;
use keypact_node::internal::sorted::SortedMap;

use super::Target;
use crate::cmd::keyspace::render::items;
use crate::failure::Failure;

/// A node or a host, as the command line names it. A number is always a node's id.
#[derive(Clone)]
pub(super) enum Name {
    Node(u64),
    Host(String),
}

impl FromStr for Name {
    type Err = ParseIntError;

    fn from_str(text: &str) -> Result<Name, ParseIntError> {
        match text.parse() {
            Err(_) if !text.bytes().all(|byte| byte.is_ascii_digit()) => Ok(Name::Host(text.to_owned())),
            id => id.map(Name::Node),
        }
    }
}

pub(super) enum Subject {
    Node(u64),
    Host(HostLayout),
}

impl Subject {
    /// With `is_whole_host`, a node stands for its host. The inner error says that the cluster has no such host.
    pub(super) fn find(
        target: &Target,
        name: Name,
        is_whole_host: bool,
    ) -> Result<Result<Subject, String>, Failure> {
        match name {
            Name::Node(node) if !is_whole_host => Ok(Ok(Subject::Node(node))),
            name => Ok(choose(hosts(target)?, &name).map(Subject::Host)),
        }
    }

    pub(super) fn nodes(&self) -> &[u64] {
        match self {
            Subject::Node(node) => std::slice::from_ref(node),
            Subject::Host(host) => &host.nodes,
        }
    }

    /// The first core of a service stands for all of them, since they leave the cluster with it.
    pub(super) fn with_further_cores(&self, target: &Target) -> Vec<u64> {
        // If no node answers, the change itself fails and says so.
        let (Subject::Node(node), Ok(snapshot)) = (self, target.snapshot()) else {
            return self.nodes().to_vec();
        };
        let layout = snapshot.layout();
        let is_first = layout.cores.iter().any(|row| row.node == *node && row.core.is_first());
        if is_first { layout.with_siblings(&[*node]) } else { vec![*node] }
    }
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Subject::Node(node) => write!(f, "node {node}"),
            Subject::Host(host) => f.write_str(&host.describe()),
        }
    }
}

fn hosts(target: &Target) -> Result<Vec<HostLayout>, Failure> {
    let reported = target.snapshot()?.layout().hosts.clone();
    if !reported.is_empty() {
        return Ok(reported);
    }
    // During a rolling upgrade from an earlier release, only the catalog's leader tells the hosts.
    let rows = target.keyspace(&["NODES"])?;
    let mut places = SortedMap::<[&str; 3], Vec<u64>>::new();
    for row in items(&rows) {
        let place = ["region", "zone", "host"].map(|field| row[field].as_str().unwrap_or_default());
        places.entry(place).or_default().extend(row["node"].as_u64());
    }
    Ok(places.into_iter().map(|([.., name], nodes)| HostLayout { name: name.to_owned(), nodes }).collect())
}

fn choose(mut hosts: Vec<HostLayout>, name: &Name) -> Result<HostLayout, String> {
    hosts.retain(|host| match name {
        Name::Node(node) => host.nodes.contains(node),
        Name::Host(name) => host.name == *name,
    });
    match (hosts.len(), name) {
        (1, _) => Ok(hosts.remove(0)),
        (_, Name::Node(node)) => {
            Err(format!("node {node} is a gateway or not a member; see `keypact keyspace nodes`"))
        }
        (0, Name::Host(name)) => Err(format!("no node is on host {name:?}; see `keypact keyspace nodes`")),
        (_, Name::Host(name)) => Err(format!(
            "several zones have a host {name:?}; give the id of one of its nodes, and --whole-host"
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_is_found_by_its_name_or_by_one_of_its_nodes() {
        let hosts = [("db1", vec![1, 4]), ("10.0.0.2", vec![2]), ("twin", vec![3]), ("twin", vec![5])]
            .map(|(name, nodes)| HostLayout { name: name.to_owned(), nodes });
        let nodes = |text: &str| choose(hosts.to_vec(), &text.parse().unwrap()).map(|host| host.nodes);
        assert_eq!(nodes("db1"), Ok(vec![1, 4]));
        assert_eq!(nodes("4"), Ok(vec![1, 4]));
        assert_eq!(nodes("10.0.0.2"), Ok(vec![2]));
        assert_eq!(nodes("5"), Ok(vec![5]));
        assert!(nodes("twin").unwrap_err().starts_with("several zones"));
        assert!(nodes("db9").unwrap_err().starts_with("no node"));
        assert!(nodes("9").is_err());
        assert!("".parse::<Name>().is_err() && "99999999999999999999".parse::<Name>().is_err());
    }
}
