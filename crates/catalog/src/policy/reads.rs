//! The setting `reads` of a node's configuration, which is the read policy of keyspace `default`.

/// How a keyspace answers reads.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Reads {
    /// Linearizable by the leader's lease, within the stated drift bound of the nodes' monotonic clocks; confirmed with a majority beyond it.
    Lease,
    /// Linearizable whatever the clocks do: each batch of reads is confirmed with a majority.
    ReadIndex,
    /// Whatever the node that is asked has applied.
    Stale,
}

impl Reads {
    /// Its name in configuration files.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Reads::Lease => "lease",
            Reads::ReadIndex => "read-index",
            Reads::Stale => "stale",
        }
    }

    /// The level with this name.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Reads> {
        [Reads::Lease, Reads::ReadIndex, Reads::Stale].into_iter().find(|reads| reads.name() == name)
    }
}
