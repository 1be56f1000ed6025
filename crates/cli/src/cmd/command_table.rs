//! `keypact command-table`: the served commands, for tests that must cover all of them. Hidden, and not a stable format.

use clap::Args;
use keypact_data::internal::{CostClass, cost_class};
use keypact_data::{CommandId, Family, Support, convergent, table};
use serde_json::json;

use crate::failure::Failure;

/// Print the command table as JSON
#[derive(Args)]
#[command(hide = true, after_help = "Example:\n  keypact command-table")]
pub(crate) struct CommandTable {}

impl CommandTable {
    pub(crate) fn run(self) -> Result<(), Failure> {
        let is_served = |support| !matches!(support, Support::Unsupported(_));
        let rows: Vec<_> = (0..table::MAX_IDS as u16)
            .filter_map(|id| table::by_id(CommandId(id)))
            .filter(|row| row.family() != Family::Internal && is_served(row.support()))
            .map(|row| {
                json!({
                    "name": row.name,
                    "complexity": row.complexity,
                    "in_partition": cost_class(row) != CostClass::Node,
                    "depends_on_data": cost_class(row) == CostClass::Data,
                    "write": row.is_write(),
                    "gossip": is_served(convergent::support(row)),
                })
            })
            .collect();
        crate::output::say_json(&rows)
    }
}
