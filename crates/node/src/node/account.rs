//! Who holds the node's [memory account](keypact_data::internal::account), and who waits for it.

use core::cmp::Reverse;

use keypact_data::internal::account::Purpose;
use keypact_shared::jobs::{AccountReport, Holder};
use keypact_support::units::MS;
use serde::Serialize;

use super::Node;

/// So many holders and waiters are listed.
const LISTED_MAX: usize = 8;

/// A request that holds memory or waits for it. Everyone who may read metrics sees this, so it names no key, command or client.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct AccountRequest {
    /// The name of its purpose.
    pub purpose: &'static str,
    /// `None` if it belongs to no keyspace.
    pub keyspace: Option<String>,
    /// What it holds, or what it waits for.
    pub bytes: u64,
    /// How long it has waited for that, or 0 if it holds it.
    pub waited_ms: u64,
}

/// The figures of one purpose.
#[derive(Clone, Copy, Debug, Serialize)]
#[non_exhaustive]
pub struct PurposeFigures {
    /// Its name in figures and metrics.
    pub name: &'static str,
    /// The sum of its reservations.
    pub held_bytes: u64,
    /// The number of its requests that wait.
    pub waiting: u64,
    /// What those wait for.
    pub wanted_bytes: u64,
}

/// The state of a node's memory account.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct AccountFigures {
    /// What one request may take when it is alone.
    pub request_limit_bytes: u64,
    /// What all requests may take together now.
    pub capacity_bytes: u64,
    /// One item for each purpose.
    pub purposes: Vec<PurposeFigures>,
    /// What open cursors hold. They are outside the account, and lower both its limits.
    pub cursor_bytes: u64,
    /// Times that a request has had to wait, since the node started.
    pub waits: u64,
    /// Times that a request was undone because others held its memory.
    pub retries: u64,
    /// Requests that were refused because they do not fit alone.
    pub refusals: u64,
    /// The largest holders, in descending order.
    pub holders: Vec<AccountRequest>,
    /// The first waiters, in the order in which they are served.
    pub waiters: Vec<AccountRequest>,
    /// The longest current wait.
    pub longest_wait_ms: u64,
}

impl Node {
    /// What requests, their kept replies and open cursors hold. O(1).
    #[doc(hidden)]
    #[must_use]
    pub fn account_bytes(&self) -> u64 {
        let shared = &self.shared;
        shared.jobs.account().used_bytes() as u64 + shared.cursors.bytes() + shared.memory.write_bytes()
    }

    /// O(jobs and queries in progress).
    #[doc(hidden)]
    #[must_use]
    pub fn account_figures(&self, now_ns: u64) -> AccountFigures {
        let account = self.shared.jobs.account();
        let AccountReport { mut holders, waiters, counts } = self.shared.jobs.account_report();
        let waited_ms =
            |holder: &Holder| holder.since_ns.map_or(0, |since_ns| now_ns.saturating_sub(since_ns) / MS);
        let describe = |holder: &Holder| AccountRequest {
            purpose: holder.purpose.name(),
            keyspace: holder.keyspace.and_then(|id| Some(self.shared.catalog.keyspace(id)?.name.to_string())),
            bytes: holder.bytes as u64,
            waited_ms: waited_ms(holder),
        };
        let of_purpose = |purpose: Purpose| {
            let waiting = || waiters.iter().filter(|waiter| waiter.purpose == purpose);
            PurposeFigures {
                name: purpose.name(),
                held_bytes: account.used_bytes_for(purpose) as u64,
                waiting: waiting().count() as u64,
                wanted_bytes: waiting().map(|waiter| waiter.bytes as u64).sum(),
            }
        };
        holders.sort_by_key(|holder| Reverse(holder.bytes));
        AccountFigures {
            request_limit_bytes: account.request_bytes_max() as u64,
            capacity_bytes: account.capacity_bytes() as u64,
            purposes: Purpose::ALL.map(of_purpose).into(),
            cursor_bytes: self.shared.cursors.bytes(),
            waits: counts.waits,
            retries: counts.retries,
            refusals: account.refusals(),
            holders: holders.iter().take(LISTED_MAX).map(describe).collect(),
            waiters: waiters.iter().take(LISTED_MAX).map(describe).collect(),
            longest_wait_ms: waiters.iter().map(waited_ms).max().unwrap_or(0),
        }
    }
}
