//! Command families, and how closely a command follows Redis.

use super::Group;

/// The data type or subsystem that a command belongs to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Family {
    /// Strings.
    String,
    /// Keys of any type.
    Generic,
    /// The server.
    Server,
    /// The connection.
    Connection,
    /// Hashes.
    Hash,
    /// Lists.
    List,
    /// Sets.
    Set,
    /// Sorted sets.
    SortedSet,
    /// Streams.
    Stream,
    /// Bit operations on strings.
    Bitmap,
    /// Cardinality estimates.
    HyperLogLog,
    /// Geospatial indexes.
    Geo,
    /// `MULTI` and `WATCH`.
    Transactions,
    /// Scripts and functions.
    Scripting,
    /// Publish/subscribe.
    PubSub,
    /// Cluster and keyspace administration.
    Cluster,
    /// Log entries that no client can name.
    Internal,
    /// Bloom filters.
    Bloom,
    /// JSON documents.
    Json,
    /// Indexes and queries.
    Search,
    /// Dictionaries of completions.
    Suggestion,
}

impl Family {
    /// The group name in `COMMAND DOCS`.
    pub fn name(self) -> &'static str {
        match self {
            Family::String => "string",
            Family::Generic => "generic",
            Family::Server => "server",
            Family::Connection => "connection",
            Family::Hash => "hash",
            Family::List => "list",
            Family::Set => "set",
            Family::SortedSet => "sorted-set",
            Family::Stream => "stream",
            Family::Bitmap => "bitmap",
            Family::HyperLogLog => "hyperloglog",
            Family::Geo => "geo",
            Family::Transactions => "transactions",
            Family::Scripting => "scripting",
            Family::PubSub => "pubsub",
            Family::Cluster => "cluster",
            Family::Internal => "internal",
            Family::Bloom => "bf",
            Family::Json => "json",
            Family::Search => "search",
            Family::Suggestion => "suggestion",
        }
    }

    /// The ACL category of a family whose commands work on one type of value.
    #[doc(hidden)]
    pub fn type_category(self) -> Option<&'static str> {
        Some(match self {
            Family::String => "@string",
            Family::Hash => "@hash",
            Family::List => "@list",
            Family::Set => "@set",
            Family::SortedSet => "@sortedset",
            Family::Stream => "@stream",
            Family::Bitmap => "@bitmap",
            Family::HyperLogLog => "@hyperloglog",
            Family::Geo => "@geo",
            Family::Bloom => "@bloom",
            Family::Json => "@json",
            Family::Search | Family::Suggestion => "@search",
            Family::Generic
            | Family::Server
            | Family::Connection
            | Family::Transactions
            | Family::Scripting
            | Family::PubSub
            | Family::Cluster
            | Family::Internal => return None,
        })
    }

    pub(crate) const fn group(self) -> Group {
        match self {
            Family::String => Group::String,
            Family::Server => Group::Server,
            Family::Connection => Group::Connection,
            _ => Group::Generic,
        }
    }
}

/// How a command compares with Redis 7.0 under one kind of replication.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Support {
    /// As in Redis.
    Same,
    /// Served, with this difference.
    Different(&'static str),
    /// Refused with `-UNSUPPORTED`, for this reason.
    Unsupported(&'static str),
}
