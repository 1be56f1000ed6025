//! Identifiers. Each wraps an integer, so it is cheap to copy, compare and encode.

use core::fmt;

macro_rules! id {
    ($(#[$doc:meta])* $name:ident, $inner:ty, $prefix:literal) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
        pub struct $name(pub $inner);

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!($prefix, "{}"), self.0)
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Debug::fmt(self, f)
            }
        }
    };
}

id!(
    /// Identifies a node of the cluster.
    NodeId,
    u64,
    "n"
);
id!(
    /// Identifies a replication group: the replicas of one partition, or of the catalog.
    GroupId,
    u64,
    "g"
);
id!(
    /// A log sequence number: a position in one node's write-ahead log, which all of its groups share. Each
    /// appended record takes the next number. `Lsn(0)` precedes the first record and is always durable.
    Lsn,
    u64,
    "l"
);
id!(
    /// Identifies a request on the node that accepted it. It is unique until that node restarts.
    RequestId,
    u64,
    "r"
);
id!(
    /// Distinguishes the successive data directories of a node. A node that lost its disk rejoins with the
    /// next incarnation; a restart does not change it.
    Incarnation,
    u64,
    "i"
);

impl Lsn {
    /// The position before the first record.
    pub const ZERO: Lsn = Lsn(0);

    /// The next LSN.
    #[must_use]
    pub fn next(self) -> Lsn {
        Lsn(self.0.checked_add(1).expect("the LSN does not overflow"))
    }
}
