//! The quotas of keyspaces and users, as token buckets in the form of the generic cell rate algorithm (ITU-T I.371).

use keypact_support::sorted::SortedMap;
use keypact_support::units::MS;

use super::{Demand, Tenant};

const SECOND_NS: u64 = 1_000 * MS;
/// An unused quota accumulates for this long.
const BURST_NS: u64 = SECOND_NS;
/// An empty bucket stays closed at least this long. Otherwise a high rate would give every command a turn of its own.
const PAUSE_NS_MIN: u64 = MS;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Owner {
    Keyspace(u32),
    User(u64),
}

#[derive(Default, Debug)]
struct Bucket {
    /// When it will be full again.
    full_ns: u64,
    /// No command runs before this time, which is at most a second ahead. So a changed rate needs no notice.
    opens_ns: u64,
}

/// The buckets that are not full.
#[derive(Default, Debug)]
pub(super) struct Quotas(SortedMap<Owner, Bucket>);

fn owners(tenant: Tenant) -> [Owner; 2] {
    [Owner::Keyspace(tenant.keyspace), Owner::User(tenant.user)]
}

impl Quotas {
    /// The earliest time at which both of the tenant's quotas allow a command.
    #[inline]
    pub(super) fn opens_ns(&self, tenant: Tenant) -> u64 {
        if self.0.is_empty() {
            return 0;
        }
        self.latest_opening_ns(tenant)
    }

    #[inline(never)]
    fn latest_opening_ns(&self, tenant: Tenant) -> u64 {
        owners(tenant).iter().filter_map(|owner| self.0.get(owner)).map(|it| it.opens_ns).max().unwrap_or(0)
    }

    /// Counts one command.
    pub(super) fn take(&mut self, demand: &Demand, now_ns: u64) {
        let rates = owners(demand.tenant).into_iter().zip([demand.keyspace_rate, demand.user_rate]);
        for (owner, rate) in rates.filter(|(_, rate)| *rate > 0) {
            let bucket = self.0.entry(owner).or_default();
            let interval_ns = SECOND_NS.div_ceil(rate.into());
            bucket.full_ns = bucket.full_ns.max(now_ns) + interval_ns;
            let next_ns = (bucket.full_ns + interval_ns).saturating_sub(BURST_NS);
            if next_ns > now_ns {
                bucket.opens_ns = next_ns.max(now_ns + PAUSE_NS_MIN);
            }
        }
    }

    pub(super) fn forget_full(&mut self, now_ns: u64) {
        self.0.retain(|_, bucket| bucket.full_ns > now_ns);
    }
}
