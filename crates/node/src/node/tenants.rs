//! What a driver needs to schedule its clients' commands by keyspace and user.

use keypact_data::{Command, Family, Place, once};

use crate::Catalog;
use crate::scheduler::{Demand, Tenant, weight};

/// Stands for the keyspace of a database that has none yet.
const NO_KEYSPACE: u32 = u32::MAX;

#[doc(hidden)]
impl Catalog {
    /// What a command of this user asks of the scheduler. `None` if it never waits, as administration does not. A command belongs to the
    /// keyspace of its first key, and without a key to that of its database.
    #[must_use]
    #[inline(always)]
    pub fn demand(&self, database: u8, command: &Command, user: u64, user_rate: u32) -> Option<Demand> {
        let (keyspace, keyspace_rate) = match command.sole_key() {
            Some(key) if command.spec().place() == Place::Partition => self.quota_of_key(database, key),
            _ => self.quota_of_command(database, command)?,
        };
        let weight = weight(1, command.arguments().buffer.len());
        Some(Demand { tenant: Tenant { keyspace, user }, keyspace_rate, user_rate, weight, may_shed: false })
    }

    /// The id of the key's keyspace, and its `RATE`.
    #[inline(always)]
    fn quota_of_key(&self, database: u8, key: &[u8]) -> (u32, u32) {
        self.quota_of(database, key).map_or((NO_KEYSPACE, 0), |(id, rate)| (id.0, rate))
    }

    /// The same for any command that can wait.
    fn quota_of_command(&self, database: u8, command: &Command) -> Option<(u32, u32)> {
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
        Some(self.quota_of_key(database, effective.keys().next().unwrap_or_default()))
    }
}
