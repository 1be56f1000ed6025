//! The state of a gossip keyspace: Redis commands over conflict-free replicated data types.
