//! Reading and changing the catalog, and the lease on it.

use bytes::Bytes;
use keypact_catalog::{Catalog, Indexes, LastUses};
use keypact_shared::env::leases::Leases;
use keypact_shared::env::notices::{Call, Module, Notice};

use super::Services;

impl Services<'_> {
    #[inline]
    pub fn catalog(&self) -> &Catalog {
        &self.env.shared.catalog
    }

    /// The catalog, with its decoded table of search indexes.
    pub fn indexes(&mut self) -> (&Catalog, &Indexes) {
        let shared = &mut *self.env.shared;
        (&shared.catalog, shared.indexes.follow(&shared.catalog))
    }

    /// The indexes as of the last [`Notice::CatalogChanged`], or later.
    pub fn known_indexes(&self) -> &Indexes {
        &self.env.shared.indexes
    }

    pub fn last_index_uses(&mut self) -> &mut LastUses {
        &mut self.env.shared.indexes.last_uses
    }

    pub fn catalog_mut(&mut self) -> &mut Catalog {
        &mut self.env.shared.catalog
    }

    /// The revision that this node has stored and created its replicas for.
    pub fn persisted_revision(&self) -> u64 {
        self.plane.lifecycle.persisted_revision()
    }

    /// Has the controller take an entry to the catalog's leader.
    pub fn change_catalog(&mut self, tag: u64, bytes: Bytes) {
        self.env.notify(Module::Controller, Notice::CatalogRequest { module: self.module, tag, bytes });
    }

    /// Has the controller create the database's keyspace if it does not exist.
    pub fn ensure_database(&mut self, database: u8) {
        self.env.shared.calls.push_back(Call::EnsureDatabase(database));
    }

    /// Has the controller advance [`Leases::catalog_confirmed_ns`].
    pub fn confirm_catalog(&mut self) {
        self.env.shared.calls.push_back(Call::ConfirmCatalog);
    }

    /// See [`Shared::use_tool_lease`](keypact_shared::env::Shared::use_tool_lease).
    pub fn use_tool_lease(&mut self) -> bool {
        let now_ns = self.now_ns();
        self.env.shared.use_tool_lease(now_ns)
    }

    /// The present [lease time](keypact_shared::env::lease_clock).
    #[inline]
    pub fn lease_time_ns(&self) -> u64 {
        self.leases().clock.lease_time_ns(self.now_ns())
    }

    #[inline]
    pub fn leases(&self) -> &Leases {
        &self.env.shared.leases
    }

    pub fn leases_mut(&mut self) -> &mut Leases {
        &mut self.env.shared.leases
    }

    /// Has the commands that wait for a route or for a confirmation of the catalog try again in this batch.
    pub fn resume_routing(&mut self) {
        self.env.shared.routes_changed = true;
    }
}
