//! Usage against the node's `maxmemory` and each keyspace's `MAXMEMORY`, and what it means for writes.

use keypact_catalog::KeyspaceId;
use keypact_support::sorted::SortedMap;

use super::growth::Growth;

/// Usage may exceed a limit by this much, or by an eighth of the limit, before writes are paced.
const SLACK_BYTES: u64 = 1 << 20;

/// What a limit applies to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Scope {
    /// All local replicas.
    Node,
    /// One copy of each of its partitions.
    Keyspace(KeyspaceId),
}

/// One memory limit.
#[derive(Debug, Default)]
pub struct Limit {
    /// 0 means none.
    limit_bytes: u64,
    /// Eviction keeps usage at or below this.
    target_bytes: u64,
    used_bytes: u64,
    /// How much eviction could free; `None` unless usage is above the target and eviction has been planned.
    evictable_bytes: Option<u64>,
    /// While usage is beyond the slack, by how much it may still grow. Half of what is freed is added, so a surplus of any size
    /// shrinks while writes continue.
    credit_bytes: Option<i64>,
}

impl Limit {
    pub fn set(&mut self, limit_bytes: u64, target_bytes: u64) {
        self.limit_bytes = limit_bytes;
        self.target_bytes = target_bytes;
        self.observe(self.used_bytes);
    }

    pub fn limit_bytes(&self) -> u64 {
        self.limit_bytes
    }

    pub fn used_bytes(&self) -> u64 {
        self.used_bytes
    }

    pub fn observe(&mut self, used_bytes: u64) {
        let growth =
            used_bytes.wrapping_sub(core::mem::replace(&mut self.used_bytes, used_bytes)).cast_signed();
        let slack_bytes = SLACK_BYTES.max(self.limit_bytes / 8);
        let most = slack_bytes.cast_signed();
        self.credit_bytes = (self.excess_bytes() > slack_bytes).then(|| match self.credit_bytes {
            None => most,
            Some(credit) => credit.saturating_sub(if growth > 0 { growth } else { growth / 2 }).min(most),
        });
        if self.surplus_bytes() == 0 {
            self.evictable_bytes = None;
        }
    }

    #[inline]
    fn excess_bytes(&self) -> u64 {
        if self.limit_bytes == 0 { 0 } else { self.used_bytes.saturating_sub(self.limit_bytes) }
    }

    /// How much is to be evicted.
    pub fn surplus_bytes(&self) -> u64 {
        if self.limit_bytes == 0 { 0 } else { self.used_bytes.saturating_sub(self.target_bytes) }
    }

    /// Whether eviction may have to start soon.
    pub fn is_near(&self) -> bool {
        self.limit_bytes > 0 && self.used_bytes >= self.limit_bytes / 4 * 3
    }

    pub fn set_evictable(&mut self, bytes: u64) {
        self.evictable_bytes = Some(bytes);
    }

    /// Whether the limit is exceeded and eviction cannot make room. A partition that `evicts` can always displace other keys, while one
    /// that does not may grow only if eviction can remove the whole excess.
    #[inline]
    pub fn refuses(&self, evicts: impl Fn() -> bool) -> bool {
        match (self.excess_bytes(), self.evictable_bytes) {
            (0, _) => false,
            (_, Some(0)) => true,
            (excess, evictable) => evictable.is_none_or(|evictable| evictable < excess) && !evicts(),
        }
    }

    #[inline]
    fn is_overdrawn(&self) -> bool {
        self.credit_bytes.is_some_and(|credit| credit < 0)
    }
}

/// The limits that concern this node.
#[derive(Debug, Default)]
pub struct Limits {
    node: Limit,
    /// The keyspaces that have a limit and a local replica.
    pub keyspaces: SortedMap<KeyspaceId, Limit>,
    pub growth: Growth,
    pub is_recount_due: bool,
    /// Usage or the partitions' readiness to evict changed since eviction was last planned.
    pub is_plan_due: bool,
    pub next_plan_ns: u64,
}

impl Limits {
    /// Eviction keeps the node a twentieth below its limit, so that keyspaces without eviction can still grow.
    pub fn set_maxmemory(&mut self, bytes: u64, used_bytes: u64) {
        self.node.observe(used_bytes);
        self.node.set(bytes, bytes - bytes / 20);
        self.is_plan_due = true;
    }

    /// A replica's size changed from `before` to `after`. It counts towards `keyspace`, and the node now uses `used_bytes`.
    pub fn account(&mut self, keyspace: Option<KeyspaceId>, (before, after): (u64, u64), used_bytes: u64) {
        self.node.observe(used_bytes);
        if let Some(limit) = keyspace.and_then(|id| self.keyspaces.get_mut(&id)) {
            limit.observe(limit.used_bytes.saturating_sub(before).saturating_add(after));
            self.is_plan_due |= limit.surplus_bytes() > 0;
        }
        self.is_plan_due |= self.node.surplus_bytes() > 0;
    }

    pub fn node(&self) -> &Limit {
        &self.node
    }

    pub fn request_recount(&mut self) {
        self.is_recount_due = true;
    }

    pub fn request_plan(&mut self) {
        self.is_plan_due = true;
    }

    /// Whether a partition of this keyspace must refuse commands that add data.
    #[inline]
    pub fn refuse(&self, keyspace: Option<KeyspaceId>, evicts: impl Fn() -> bool) -> bool {
        self.of(keyspace).any(|limit| limit.refuses(&evicts))
    }

    /// Whether its writes must wait for evictions.
    #[inline]
    pub fn delay(&self, keyspace: Option<KeyspaceId>, evicts: impl Fn() -> bool) -> bool {
        self.of(keyspace).any(Limit::is_overdrawn) && !self.refuse(keyspace, evicts)
    }

    #[inline]
    pub fn of(&self, keyspace: Option<KeyspaceId>) -> impl Iterator<Item = &Limit> {
        core::iter::once(&self.node).chain(keyspace.and_then(|id| self.keyspaces.get(&id)))
    }

    /// Keyspaces come first: what they evict relieves the node too.
    pub fn iter(&self) -> impl Iterator<Item = (Scope, &Limit)> {
        let keyspaces = self.keyspaces.iter().map(|(id, limit)| (Scope::Keyspace(*id), limit));
        keyspaces.chain([(Scope::Node, &self.node)])
    }

    pub fn get_mut(&mut self, scope: Scope) -> Option<&mut Limit> {
        match scope {
            Scope::Node => Some(&mut self.node),
            Scope::Keyspace(id) => self.keyspaces.get_mut(&id),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Limit;

    const MIB: u64 = 1 << 20;

    #[test]
    fn writes_may_use_half_of_what_is_evicted_from_a_surplus() {
        let mut limit = Limit::default();
        limit.observe(100 * MIB);
        limit.set(8 * MIB, 8 * MIB);
        for (used, must_wait) in
            [(100, false), (101, false), (103, true), (101, true), (99, false), (9, false)]
        {
            limit.observe(used * MIB);
            assert_eq!(limit.is_overdrawn(), must_wait, "at {used} MiB");
        }
    }
}
