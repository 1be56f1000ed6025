//! Adds a gateway to a seed. All workloads connect to it as to any node, and the simulator's faults strike it too.
//!
//! | property | must hold |
//! |---|---|
//! | `gateway-holds-nothing` | finally a gateway has no replica, reader or vote |
//!
//! Unlike a real one, it restarts on its directory, and is never absent for long enough to be removed.

use keypact_node::NodeOptions;
use keypact_simulator::{Random, Swarm, Violation};

use super::features::Feature;
use super::settings::side_generator;
use super::stage::Stage;
use crate::clients::{WholeNode, require};
use crate::cluster::ClusterProcess;

const GATEWAY_PPM: u32 = 150_000;

/// Adds a gateway as the last node, without changing the generator. [`Stage::nodes`] counts only the others.
pub(super) fn draw(swarm: &mut Swarm, stage: &mut Stage, random: &Random) {
    // The simulator limits some faults to a minority of all nodes, which must also be one of the voters.
    let is_possible = swarm.nodes % 2 == 1
        && !stage.loses_disks
        && stage.geography.is_none()
        && !stage.has(Feature::Upgrade);
    if is_possible && side_generator(random, 3).chance(GATEWAY_PPM) {
        stage.features.push(Feature::Gateways);
        swarm.nodes += 1;
    }
}

/// Makes the last member a gateway, which the others do not know at first.
pub(super) fn configure(options: &mut NodeOptions) {
    let config = &mut options.config;
    options.gateway = config.id.0 == config.members.len() as u64;
    config.founder = !options.gateway;
    if config.founder {
        config.members.pop();
    }
}

pub(in crate::cluster) fn check_settled(process: &ClusterProcess) -> Result<(), Violation> {
    let node = process.node();
    let id = process.node().id();
    if !node.options().gateway {
        return Ok(());
    }
    let placed = node
        .catalog()
        .topology()
        .group_layouts()
        .find(|layout| layout.members.contains(&id) || layout.readers.contains(&id));
    let group = placed.map(|layout| layout.group);
    let role = node.seat(keypact_node::CATALOG);
    require(group.is_none() && role.is_none(), "gateway-holds-nothing", || {
        format!("the gateway {id} has a copy of {group:?}, and the role {role:?} in the catalog")
    })
}
