//! The index from database and key to group. Derived from the topology, never stored.

use keypact_partitioning::hash::{SLOTS, Slot};
use keypact_partitioning::range::{KeyOrder, RangeKey};
use keypact_protocol::GroupId;
use keypact_support::sorted::{CompactSort, SortedMap};

use super::databases::Databases;
use super::descriptor::{DEFAULT_KEYSPACE, KeyspaceId, KeyspaceState, Span};
use crate::DEFAULT;
use crate::catalog::{DATABASES, NAME_BYTES_MAX};
use crate::policy::Policy;
use crate::tables::restoring::Restoring;
use crate::topology::Topology;

/// The partitions of one keyspace.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Route {
    pub(crate) keyspace: KeyspaceId,
    /// The keyspace's `RATE`.
    rate: u32,
    groups: Vec<GroupId>,
    order: KeyOrder,
    /// Where each range partition but the last ends. Empty for slots.
    ends: Vec<RangeKey>,
}

impl Route {
    /// The index from key to position among these groups, which cover their keys in this order.
    pub fn new(keyspace: KeyspaceId, policy: &Policy, groups: &[GroupId], topology: &Topology) -> Route {
        let ends = groups.iter().filter_map(|id| match &topology.group(*id)?.span {
            Span::Range { end, .. } => end.clone(),
            Span::Slots { .. } => None,
        });
        let rate = policy.rate();
        let order = policy.order.into();
        Route { keyspace, rate, groups: groups.to_vec(), order, ends: ends.collect() }
    }

    #[inline]
    pub(crate) fn group(&self, key: &[u8]) -> Option<GroupId> {
        self.groups.get(self.position(key)).copied()
    }

    /// Which of the partitions has the key.
    #[inline]
    pub fn position(&self, key: &[u8]) -> usize {
        if self.groups.len() == 1 {
            0
        } else if self.ends.is_empty() {
            usize::from(Slot::of(key).number()) * self.groups.len() / usize::from(SLOTS)
        } else {
            let position = (self.order.number(key), key);
            self.ends.partition_point(|end| (end.number(), end.bytes()) <= position)
        }
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Default)]
struct Database {
    /// The route of keys without a claimed prefix.
    route: Option<Route>,
    /// All groups, by id.
    groups: Vec<GroupId>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Routes {
    databases: [Database; DATABASES],
    pub(crate) map: Databases,
    /// The database that has the prefixes.
    prefixed: u8,
    /// Its keyspaces, by name.
    prefixes: SortedMap<Vec<u8>, Route>,
    /// Whether any name begins with this byte: most keys of `default` skip the search.
    first_bytes: [bool; 256],
    /// Whether a keyspace is being created. It has no route yet, but a later catalog may have given it one.
    is_creating: bool,
    restoring: Restoring,
}

impl Default for Routes {
    /// The routes of cluster version 1.
    fn default() -> Routes {
        let mut routes = Routes::empty();
        let groups = vec![DEFAULT];
        let route = Route {
            keyspace: DEFAULT_KEYSPACE,
            rate: 0,
            groups: groups.clone(),
            order: KeyOrder::Bytes,
            ends: Vec::new(),
        };
        routes.databases[0] = Database { route: Some(route), groups };
        routes
    }
}

impl Routes {
    fn empty() -> Routes {
        Routes {
            databases: Default::default(),
            restoring: Restoring::default(),
            map: Databases::default(),
            prefixed: 0,
            prefixes: SortedMap::new(),
            first_bytes: [false; 256],
            is_creating: false,
        }
    }

    /// O(groups · log groups).
    pub(crate) fn new(topology: &Topology, map: Databases, restoring: Restoring) -> Routes {
        let mut routes = Routes { prefixed: map.default_number(), map, restoring, ..Routes::empty() };
        routes.is_creating =
            topology.user_keyspaces().any(|keyspace| keyspace.state == KeyspaceState::Creating);
        for keyspace in topology.user_keyspaces().filter(|keyspace| keyspace.state == KeyspaceState::Active) {
            let route = Route::new(keyspace.id, &keyspace.policy, &keyspace.groups, topology);
            let database = &mut routes.databases[usize::from(routes.map.number_of(keyspace))];
            database.groups.extend(&keyspace.groups);
            if let Some(prefix) = keyspace.prefix() {
                routes.first_bytes[usize::from(prefix.as_bytes()[0])] = true;
                routes.prefixes.insert(keyspace.name.clone().into_bytes(), route);
            } else {
                database.route = Some(route);
            }
        }
        routes.databases.iter_mut().for_each(|database| database.groups.compact_sort());
        routes
    }

    /// Whether a keyspace is being created, and so may be in use at nodes whose catalog is newer.
    #[inline]
    pub fn is_creating_keyspace(&self) -> bool {
        self.is_creating
    }

    #[inline]
    pub fn restoring(&self) -> Restoring {
        self.restoring
    }

    /// The group of a database that has exactly one.
    #[inline]
    pub fn sole_group(&self, database: u8) -> Option<GroupId> {
        match self.groups(database) {
            [group] => Some(*group),
            _ => None,
        }
    }

    /// All groups of the keyspace that holds a key.
    #[inline]
    pub fn keyspace_groups(&self, database: u8, key: &[u8]) -> &[GroupId] {
        self.find(database, key).map_or(&[], |route| &route.groups)
    }

    /// All groups of a database, by id. Keys move only to a higher id, so a scan in this order misses none.
    #[inline]
    pub fn groups(&self, database: u8) -> &[GroupId] {
        self.databases.get(usize::from(database)).map_or(&[], |database| &database.groups)
    }

    /// The group that holds a key. `None` if the database does not exist.
    #[inline(always)]
    pub fn resolve(&self, database: u8, key: &[u8]) -> Option<GroupId> {
        match self.groups(database) {
            [group] => Some(*group),
            _ => self.resolve_among_several(database, key),
        }
    }

    fn resolve_among_several(&self, database: u8, key: &[u8]) -> Option<GroupId> {
        self.find(database, key)?.group(key)
    }

    /// The groups that can hold keys which begin with `start`, by id. O(keyspaces + result · log result).
    pub fn groups_under(&self, database: u8, start: &[u8]) -> Vec<GroupId> {
        // Until the first colon, the rest of a key can still complete the name of a keyspace.
        let named =
            self.prefixes.iter().filter(|(name, _)| database == self.prefixed && name.starts_with(start));
        let routes = named.map(|(_, route)| route).chain(self.find(database, start));
        let mut groups: Vec<GroupId> = routes.flat_map(|route| &route.groups).copied().collect();
        groups.compact_sort();
        groups
    }

    /// The keyspace of a key, and its `RATE`.
    #[inline]
    pub fn quota(&self, database: u8, key: &[u8]) -> Option<(KeyspaceId, u32)> {
        self.find(database, key).map(|route| (route.keyspace, route.rate))
    }

    #[inline(always)]
    pub(crate) fn find(&self, database: u8, key: &[u8]) -> Option<&Route> {
        if database == self.prefixed
            && key.first().is_some_and(|byte| self.first_bytes[usize::from(*byte)])
            && let Some(route) = self.find_by_prefix(key)
        {
            return Some(route);
        }
        self.databases.get(usize::from(database))?.route.as_ref()
    }

    #[inline(never)]
    fn find_by_prefix(&self, key: &[u8]) -> Option<&Route> {
        let colon = key.iter().take(NAME_BYTES_MAX + 1).position(|byte| *byte == b':')?;
        self.prefixes.get(&key[..colon])
    }
}
