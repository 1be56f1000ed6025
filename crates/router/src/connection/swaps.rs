//! The router's part of `SWAPDB`: while a swap is pending, it holds new commands for its databases and lets the others finish.

use keypact_catalog::{Catalog, Swap};
use keypact_data::internal::Owner;
use keypact_data::{Command, Family, Place};

use super::{Barrier, Connection, Plan};
use crate::connection::queue::{Recipient, Request};

#[inline]
pub(super) fn is_swap(command: &Command) -> bool {
    command.spec().is_keyspace_wide() && command.spec().name == "swapdb"
}

/// Whether a command with this plan must wait for the swap. Transactions and `FLUSHALL` can reach any database.
#[cold]
pub(super) fn must_wait(Request { header, command }: &Request, plan: Plan, swap: Swap) -> bool {
    let is_swapped = swap.databases.contains(&header.database);
    match plan {
        _ if matches!(header.recipient, Recipient::Module(_)) || is_swap(command) => false,
        Plan::Transaction | Plan::ManyKeys => true,
        Plan::Barrier if command.spec().family() == Family::Search => is_swapped,
        Plan::Barrier if command.spec().place() != Place::Partition => {
            command.spec().owner() == Some(Owner::Transactions)
        }
        Plan::Barrier => is_swapped || header.is_write,
        Plan::Group(_) | Plan::Survey(_) | Plan::NoDatabase | Plan::Unconfirmed => is_swapped,
        Plan::Hold | Plan::Refuse(_) => false,
    }
}

impl Connection {
    /// Whether it has commands in flight of the kinds that [`must_wait`] holds.
    pub(crate) fn delays(&self, swap: Swap, catalog: &Catalog) -> bool {
        let is_swapped = |group| {
            swap.databases.iter().any(|it| catalog.routes().groups(*it).binary_search(&group).is_ok())
        };
        match self.barrier.as_deref() {
            Some((_, Barrier::Transaction { .. })) => true,
            Some((header, Barrier::FanOut(_) | Barrier::FanOutInJob)) => {
                header.is_write || swap.databases.contains(&header.database)
            }
            _ => self.streams.iter().any(|stream| stream.len() > 0 && is_swapped(stream.group())),
        }
    }
}
