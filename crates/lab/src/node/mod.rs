//! Runs a whole node in the simulator.
//!
//! [`driver`], [`disk`] and [`workers`] take the place of the server in every whole-node simulation, and [`states`] compares replicas.
//! [`front`] adds the real front end. The other modules make up the single-keyspace scenarios `node` and `beyond`.

pub(crate) mod clients;
pub(crate) mod disk;
pub(crate) mod driver;
pub(crate) mod front;
mod operator;
pub(crate) mod process;
pub(crate) mod states;
pub(crate) mod watch;
pub(crate) mod workers;
