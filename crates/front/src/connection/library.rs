//! The client libraries that need special treatment, by the name that they give in `CLIENT SETINFO`.

use super::Connection;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Library {
    Lettuce,
    NodeRedis,
    RedisPy,
    Redisson,
    Other,
}

const NAMES: &[(&str, Library)] = &[
    ("lettuce", Library::Lettuce),
    ("node-redis", Library::NodeRedis),
    ("redis-py", Library::RedisPy),
    ("redisson", Library::Redisson),
];

impl Library {
    /// A framework appends its own name, as in `Lettuce(spring-data-redis_v4.0.0)`.
    pub(crate) fn of(connection: &Connection) -> Library {
        let name = connection.library_name.split(|byte| *byte == b'(').next().unwrap_or_default();
        let known = NAMES.iter().find(|(known, _)| name.eq_ignore_ascii_case(known.as_bytes()));
        known.map_or(Library::Other, |(_, library)| *library)
    }

    /// Whether its cache acts only on invalidations that name keys.
    pub(super) fn ignores_null_invalidations(self) -> bool {
        matches!(self, Library::Lettuce | Library::Redisson)
    }
}
