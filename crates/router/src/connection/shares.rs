//! Decides whether a connection's listing covers all keys, or only this node's share of them.

use keypact_catalog::Share;
use keypact_data::Command;
use keypact_shared::env::Shared;

use super::Connection;
use super::queue::Request;
use crate::fan_out::share::{begins_listing, is_listing};

impl Connection {
    pub(crate) fn mark_own_port(&mut self) {
        self.queue.is_at_own_port = true;
    }

    pub(crate) fn reads_latest(&self) -> bool {
        self.queue.reads_latest
    }

    /// Keypact's own tools, including released ones, begin with `SESSION SET LATEST`, and must see all keys at any address.
    fn may_list_share(&self, shared: &Shared) -> bool {
        self.queue.is_at_own_port
            && !self.queue.reads_latest
            && !shared.options.local_scans
            && shared.may_have_shares()
    }

    /// `None` stands for all keys.
    pub(super) fn share_for(&self, command: &Command, shared: &Shared) -> Option<Share> {
        if self.may_list_share(shared) && is_listing(command) {
            shared.catalog.tables().share_of(shared.options.config.id)
        } else {
            None
        }
    }

    /// Whether the catalog must be confirmed first. The client's map may come from a node which knows of the first shares, or knows
    /// that this node has inherited one.
    pub(super) fn doubts_share(&self, Request { header, command }: &Request, shared: &Shared) -> bool {
        self.may_list_share(shared)
            && begins_listing(command)
            && shared.leases.catalog_confirmed_ns() < Some(header.arrived_ns)
    }
}
