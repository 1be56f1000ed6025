//! What happened on one node in an interval. Every rate that the console shows is such a count divided by the interval's length.

use keypact_node::internal::sorted::SortedMap;
use serde::{Deserialize, Serialize};

use crate::statistics::histogram::Log2;

/// A counter, or a collection of counters.
pub trait Count: Default {
    fn add(&mut self, other: &Self);

    /// What was added since an earlier reading. A counter that was reset meanwhile gives 0.
    fn since(&self, before: &Self) -> Self;
}

impl Count for u64 {
    fn add(&mut self, other: &u64) {
        *self = self.saturating_add(*other);
    }

    fn since(&self, before: &u64) -> u64 {
        self.saturating_sub(*before)
    }
}

impl Count for Log2 {
    fn add(&mut self, other: &Log2) {
        Log2::add(self, other);
    }

    fn since(&self, before: &Log2) -> Log2 {
        Log2::since(self, before)
    }
}

impl<K: Ord + Clone, V: Count> Count for SortedMap<K, V> {
    fn add(&mut self, other: &Self) {
        for (name, more) in other {
            self.entry(name.clone()).or_default().add(more);
        }
    }

    fn since(&self, before: &Self) -> Self {
        let zero = V::default();
        self.iter().map(|(name, now)| (name.clone(), now.since(before.get(name).unwrap_or(&zero)))).collect()
    }
}

macro_rules! counts {
    ($($(#[$doc:meta])* struct $name:ident { $($(#[$field_doc:meta])* $field:ident: $kind:ty,)* })*) => {$(
        $(#[$doc])*
        #[derive(Clone, Debug, Default, Serialize, Deserialize)]
        pub struct $name {
            $($(#[$field_doc])* pub $field: $kind,)*
        }

        impl Count for $name {
            fn add(&mut self, other: &$name) {
                $(Count::add(&mut self.$field, &other.$field);)*
            }

            fn since(&self, before: &$name) -> $name {
                $name { $($field: Count::since(&self.$field, &before.$field),)* }
            }
        }
    )*};
}

counts! {
    /// A key that all replicas remove counts at their leader only.
    struct KeyCounts {
        hits: u64,
        misses: u64,
        evicted: u64,
        expired: u64,
    }

    /// The replies to one command. Those inside scripts are part of the script's.
    struct Calls {
        failed: u64,
        latency_us: Log2,
    }

    /// The sums that a sample is made of.
    struct Totals {
        ns: u64,
        cpu_ns: u64,
        commands: u64,
        errors: u64,
        /// Of data commands.
        latency_us: Log2,
        keys: KeyCounts,
    }

    /// The same work by name.
    struct Details {
        ns: u64,
        commands: SortedMap<String, Calls>,
        keyspaces: SortedMap<String, KeyCounts>,
        /// By keyspace, and by prefix as `PREFIX:*`.
        requests: SortedMap<String, u64>,
    }
}

/// To three decimal places.
pub fn per_second(count: u64, ns: u64) -> f64 {
    (count as f64 * 1e12 / ns.max(1) as f64).round() / 1e3
}
