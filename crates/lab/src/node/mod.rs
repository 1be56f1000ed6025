//! Runs a whole node in the simulator.
//!
//! [`driver`] and [`disk`] take the place of the server in every whole-node simulation. The other modules make up the single-keyspace
//! scenarios `node` and `beyond`.

pub(crate) mod clients;
pub(crate) mod disk;
pub(crate) mod driver;
mod operator;
pub(crate) mod process;
pub(crate) mod watch;
