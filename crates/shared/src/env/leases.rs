//! How far this node can trust its catalog to be current, and the clock by which its leases run out.

use keypact_catalog::CatalogLease;

use super::lease_clock::LeaseClock;

/// The controller renews the lease, and the node gives each reading of its clocks to `clock`. Features only read this.
#[derive(Debug)]
pub struct Leases {
    pub catalog: CatalogLease,
    pub clock: LeaseClock,
    catalog_confirmed_ns: Option<u64>,
}

impl Leases {
    pub(crate) fn new() -> Leases {
        Leases { catalog: CatalogLease::default(), clock: LeaseClock::new(), catalog_confirmed_ns: None }
    }

    /// The node's catalog holds every change that was committed before this time.
    #[inline]
    pub fn catalog_confirmed_ns(&self) -> Option<u64> {
        self.catalog_confirmed_ns
    }

    /// Records the leader's answer to a request that began at this monotonic time and this lease time. The node's catalog must have
    /// reached the index in the answer. Answers can overtake each other, so neither time moves back.
    pub fn record_confirmation(&mut self, began_ns: u64, began_lease_time_ns: u64) {
        self.catalog_confirmed_ns = self.catalog_confirmed_ns.max(Some(began_ns));
        self.catalog.requested_ns = self.catalog.requested_ns.max(Some(began_lease_time_ns));
    }

    /// Records that no node had a newer catalog when it was asked, which was at this lease time or later.
    pub fn record_comparison(&mut self, asked_lease_time_ns: u64) {
        let compared_ns = self.clock.monotonic_ns(asked_lease_time_ns);
        self.catalog.compared_ns = self.catalog.compared_ns.max(Some(compared_ns));
    }

    /// Lets the lease on the catalog last until this lease time. Returns whether that is longer than before.
    pub fn extend(&mut self, lease_time_ns: u64) -> bool {
        let until_ns = self.clock.monotonic_ns(lease_time_ns);
        let is_longer = until_ns > self.catalog.until_ns;
        if is_longer {
            self.catalog.until_ns = until_ns;
        }
        is_longer
    }

    /// The lease time since the latest confirmed request began, or `u64::MAX` if there was none.
    pub(crate) fn confirmation_age_ns(&self, now_ns: u64) -> u64 {
        let lease_time_ns = self.clock.lease_time_ns(now_ns);
        self.catalog.requested_ns.map_or(u64::MAX, |at_ns| lease_time_ns.saturating_sub(at_ns))
    }
}
