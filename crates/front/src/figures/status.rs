//! This node's view of the cluster, for `KEYPACT STATUS` and `/status`.

use std::sync::Arc;

use keypact_data::Command;
use keypact_node::internal::health::{Health, Layout, Observation};
use keypact_node::internal::{ChangeStatus, CoreRow};
use keypact_node::{DEFAULT, GroupStatus, Node, NodeStatus, ReplicaReport, Role, Status};
use keypact_resp::{ErrorReply, Value};
use serde::Serialize;

use super::Sources;
use crate::disk::Level;
use crate::regions::{self, NodeLocation, RoundTrip};
use crate::sentinel::Sentinel;
use crate::text::{Reply, keyword, public_cluster_id};
use crate::users::Account;

/// The JSON of `KEYPACT STATUS` and `/status`.
#[derive(Serialize)]
pub struct AssessedStatus<'a> {
    #[serde(flatten)]
    pub full: &'a FullStatus,
    pub health: &'a Health,
}

/// The JSON of `KEYPACT STATUS OBSERVED`, from which the command line assesses health itself. The two additions are not a stable interface.
#[derive(Serialize)]
struct ObservedStatus {
    #[serde(flatten)]
    full: FullStatus,
    observation: Observation,
    layout: Layout,
}

#[derive(Clone, Debug, Serialize)]
pub struct FullStatus {
    #[serde(flatten)]
    pub(super) status: Status,
    /// Tells clusters of the same name apart.
    cluster_id: String,
    pub(super) cluster_version: u32,
    /// Why `/ready` fails, if it does.
    pub not_ready: Option<String>,
    /// Whether this node's disk is below its reserve.
    disk_full: bool,
    /// Whether a restore is running or was interrupted.
    restoring: bool,
    pub(super) replicas: Vec<ReplicaReport>,
    pub(super) changes: Vec<ChangeStatus>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) gateways: Vec<NodeStatus>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    cores: Vec<CoreRow>,
    locations: Vec<NodeLocation>,
    region_round_trips: Vec<RoundTrip>,
}

impl FullStatus {
    pub(super) fn of(sources: &Sources<'_>) -> FullStatus {
        let node = &sources.host.node;
        FullStatus {
            status: status_with_announced_leader(node, sources.sentinel),
            cluster_id: public_cluster_id(sources.setup.options.cluster_id),
            cluster_version: node.cluster_version(),
            not_ready: sources.health.readiness(node, &sources.vitals).err(),
            disk_full: sources.space.level == Level::Full,
            restoring: node.is_restoring(),
            replicas: node.replica_reports(sources.host.platform.context()),
            changes: node.changes(sources.host.platform.context()),
            gateways: node.members().gateways(),
            cores: node.members().cores(),
            locations: regions::locations(node),
            region_round_trips: regions::round_trips(node),
        }
    }

    pub(super) fn groups(&self) -> impl Iterator<Item = Group<'_>> {
        self.status.groups.iter().zip(&self.replicas).map(|(status, replica)| {
            let name = &status.name;
            let label =
                if replica.group > DEFAULT.0 { format!("{name}/{}", replica.group) } else { name.clone() };
            Group { label, status, replica }
        })
    }
}

pub(super) struct Group<'a> {
    /// A unique name. Partitions share their keyspace's name, so all but the two original groups get their id.
    pub(super) label: String,
    pub(super) status: &'a GroupStatus,
    pub(super) replica: &'a ReplicaReport,
}

/// Without a replica of `default`, the node itself has only the router's guess of who leads it.
fn status_with_announced_leader(node: &Node, sentinel: &Sentinel) -> Status {
    let mut status = node.status();
    if node.replicas().default_leader().is_none()
        && node.catalog().topology().default_gossip_holders().is_none()
    {
        let leader = sentinel.default_leader(node).map(|(_, leader)| leader.0);
        for row in status.nodes.iter_mut().filter(|row| row.id != node.id().0) {
            row.role = if Some(row.id) == leader { Role::Leader } else { Role::Follower };
        }
    }
    status
}

/// Answers `KEYPACT STATUS` for the connection's account. With `REDACTED`, the reply omits users' data for any user.
pub(crate) fn status(sources: &Sources<'_>, command: &Command, account: Arc<Account>) -> Reply {
    let node = &sources.host.node;
    let form = keyword(command, 2);
    let viewer = if form == "redacted" { Account::nobody() } else { account };
    let full = FullStatus::of(sources);
    let json = if form == "observed" {
        let observation = sources.health.observation_for(node, &sources.vitals, &*viewer);
        serde_json::to_vec(&ObservedStatus { full, observation, layout: Layout::of(node) })
    } else {
        let health = sources.health.assess(node, &sources.vitals, &*viewer);
        serde_json::to_vec(&AssessedStatus { full: &full, health: &health })
    };
    json.map(Value::bulk).map_err(|error| ErrorReply::err(format!("cannot encode the status: {error}")))
}
