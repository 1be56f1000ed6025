//! What a server needs to attribute its clients' commands to keyspaces.

use keypact_protocol::NodeId;
use keypact_resp::Value;

use super::Node;
use crate::catalog::{DATABASES, DEFAULT_KEYSPACE, Feature, KeyspaceState};
use crate::controller::traffic::DryRun;

/// Which keys belong to which keyspace. A *home* is a database as it was numbered before any `SWAPDB`.
#[derive(Clone, Debug, Default)]
pub struct Claims {
    /// The home of each database.
    pub homes: [u8; DATABASES],
    /// The keyspaces other than `default`, with their homes. In home 0 a keyspace owns the prefix of its name; any other it owns whole.
    pub keyspaces: Vec<(String, u8)>,
}

#[doc(hidden)]
impl Node {
    /// Changes whenever [`Node::claims`] may have.
    #[must_use]
    #[inline]
    pub fn claims_revision(&self) -> (u64, u64) {
        (self.catalog().revision(), self.catalog().swap_revision())
    }

    /// O(keyspaces).
    #[must_use]
    pub fn claims(&self) -> Claims {
        let catalog = self.catalog();
        let keyspaces = catalog.topology().user_keyspaces();
        let active = keyspaces.filter(|it| it.state == KeyspaceState::Active && it.id != DEFAULT_KEYSPACE);
        Claims {
            homes: core::array::from_fn(|database| catalog.home_of(database as u8)),
            keyspaces: active.map(|keyspace| (keyspace.name.clone(), keyspace.database)).collect(),
        }
    }

    /// A member's zone; empty if it has none.
    #[must_use]
    pub fn zone_of(&self, node: NodeId) -> &str {
        match self.catalog().topology().location(node) {
            _ if node == self.id() => self.options().location.zone(),
            location => location.map_or("", |location| location.zone()),
        }
    }

    /// Whether all peers understand queries about profiles, and probes of round trips.
    #[must_use]
    pub fn shares_profiles(&self) -> bool {
        self.catalog().supports(Feature::Profiles)
    }

    /// Whether all peers understand a profile that states what each command's keys spanned.
    #[must_use]
    pub fn shares_command_spans(&self) -> bool {
        self.catalog().supports(Feature::CommandSpans)
    }

    /// The change that `reply` describes, if it is a reply to `DRYRUN`. O(keyspaces).
    #[must_use]
    pub fn dry_run_of(&self, reply: &Value) -> Option<DryRun> {
        DryRun::new(reply, &self.claims().keyspaces, self.options().maxmemory_policy)
    }
}
