//! The figures behind `INFO`, the metrics, the console and the status. To add one, add a row to `table.rs` or `sections.rs`.

pub(crate) mod census;
pub mod feeds;
pub(crate) mod info;
mod key_counts;
mod listings;
pub mod memory;
pub(crate) mod readings;
pub mod report;
mod row;
mod sections;
mod series;
pub mod status;
mod table;

use crate::commands::save::Saves;
use crate::cores::Cores;
use crate::health::space::Space;
use crate::health::{HealthMonitor, Vitals};
use crate::host::Host;
use crate::host::driver_figures::DriverFigures;
use crate::sentinel::Sentinel;
use crate::setup::Setup;

/// The components that figures are read from.
pub struct Sources<'a> {
    pub(crate) host: &'a Host,
    pub(crate) setup: &'a Setup,
    pub(crate) sentinel: &'a Sentinel,
    pub(crate) health: &'a HealthMonitor,
    pub(crate) saves: &'a Saves,
    pub(crate) cores: &'a Cores,
    pub(crate) census: &'a census::Census,
    pub(crate) space: Space,
    pub(crate) vitals: Vitals,
    pub(crate) driver: DriverFigures,
}

/// The number of databases for clients. The next one holds the cluster's own keys, such as the messages of topics.
const DATABASES: u8 = 16;
