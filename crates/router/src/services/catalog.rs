//! Reading and changing the catalog.

use bytes::Bytes;
use keypact_catalog::{Catalog, CatalogLease};
use keypact_shared::env::lease_clock::LeaseClock;
use keypact_shared::env::notices::{Call, Module, Notice};

use super::Services;

impl Services<'_> {
    pub fn catalog(&self) -> &Catalog {
        &self.env.shared.catalog
    }

    /// The catalog, with its decoded table of search indexes.
    pub fn indexes(&mut self) -> (&Catalog, &keypact_catalog::Indexes) {
        let shared = &mut *self.env.shared;
        (&shared.catalog, shared.indexes.follow(&shared.catalog))
    }

    /// The indexes as of the last [`Notice::CatalogChanged`], or later.
    pub fn known_indexes(&self) -> &keypact_catalog::Indexes {
        &self.env.shared.indexes
    }

    pub fn last_index_uses(&mut self) -> &mut keypact_catalog::LastUses {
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

    /// Has the controller advance [`Services::catalog_confirmed_ns`].
    pub fn confirm_catalog(&mut self) {
        self.env.shared.calls.push_back(Call::ConfirmCatalog);
    }

    /// See [`Shared::use_tool_lease`](keypact_shared::env::Shared::use_tool_lease).
    pub fn use_tool_lease(&mut self) -> bool {
        let now_ns = self.now_ns();
        self.env.shared.use_tool_lease(now_ns)
    }

    /// The catalog holds every change that was committed before this time.
    pub fn catalog_confirmed_ns(&self) -> Option<u64> {
        self.env.shared.catalog_confirmed_ns
    }

    /// Advances [`Services::catalog_confirmed_ns`]. If that `is_awaited`, it resumes the commands that wait for it.
    pub fn set_catalog_confirmed(&mut self, at_ns: u64, is_awaited: bool) {
        let shared = &mut *self.env.shared;
        shared.catalog_confirmed_ns = shared.catalog_confirmed_ns.max(Some(at_ns));
        shared.routes_changed |= is_awaited;
    }

    pub fn lease_clock(&self) -> &LeaseClock {
        &self.env.shared.lease_clock
    }

    /// The present [lease time](keypact_shared::env::lease_clock).
    pub fn lease_time_ns(&self) -> u64 {
        self.lease_clock().lease_time_ns(self.now_ns())
    }

    pub fn catalog_lease(&mut self) -> &mut CatalogLease {
        &mut self.env.shared.catalog_lease
    }
}
