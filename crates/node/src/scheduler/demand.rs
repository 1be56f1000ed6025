//! What a command asks of the scheduler, by its keyspace and its user.

use keypact_catalog::Catalog;
use keypact_data::{Command, Family, Place, once};

use super::{Demand, Tenant, weight};

/// Stands for the keyspace of a database that has none yet.
const NO_KEYSPACE: u32 = u32::MAX;

impl Demand {
    /// What a command of this user asks of the scheduler. `None` if it never waits, as administration does not. A command belongs to the
    /// keyspace of its first key, and without a key to that of its database.
    #[must_use]
    #[inline(always)]
    pub fn of(
        catalog: &Catalog,
        database: u8,
        command: &Command,
        user: u64,
        user_rate: u32,
    ) -> Option<Demand> {
        let (keyspace, keyspace_rate) = match command.sole_key() {
            Some(key) if command.spec().place() == Place::Partition => quota_of_key(catalog, database, key),
            _ => quota_of_command(catalog, database, command)?,
        };
        let weight = weight(1, command.arguments().buffer.len());
        Some(Demand { tenant: Tenant { keyspace, user }, keyspace_rate, user_rate, weight, may_shed: false })
    }
}

/// The id of the key's keyspace, and its `RATE`.
#[inline(always)]
fn quota_of_key(catalog: &Catalog, database: u8, key: &[u8]) -> (u32, u32) {
    catalog.routes().quota(database, key).map_or((NO_KEYSPACE, 0), |(id, rate)| (id.0, rate))
}

/// The same for any command that can wait.
fn quota_of_command(catalog: &Catalog, database: u8, command: &Command) -> Option<(u32, u32)> {
    let spec = command.spec();
    let inner;
    let effective = match spec.place() {
        Place::Partition => command,
        _ if spec.family() == Family::Scripting && spec.has_keys() => command,
        _ if matches!(spec.name, "publish" | "spublish") => command,
        _ => {
            inner = once::inner(command)?;
            &inner
        }
    };
    Some(quota_of_key(catalog, database, effective.keys().next().unwrap_or_default()))
}
