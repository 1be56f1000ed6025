//! What a keyspace promises while its policy changes.
//!
//! ```text
//! linearizable ─▶ gossip, or asynchronous leader-follower ─▶ linearizable
//! ```
//! Most keyspaces stay in one stage, and none passes through more than these three. The weak stage begins when the request for it is
//! sent. It ends when the administrator has seen a linearizable policy take its place.

use keypact_resp::Value;
use keypact_simulator::Violation;

use super::history::{Key, field, items};
use super::judge::check_linearizable;
use super::keyspace::Replication;

#[derive(Clone, Debug, Default)]
pub(super) struct Contract {
    /// The one replication without linearizability that the keyspace may ever have.
    pub(super) weak: Option<Replication>,
    weak_from_ns: Option<u64>,
    weak_until_ns: Option<u64>,
    /// The first group of the weak policy, as last seen. A node that lags may still show an older one, with a linearizable policy.
    weak_group: Option<i64>,
    /// A linearizable policy has been requested after the weak one.
    is_leaving: bool,
    /// Requests for the weak policy that were not answered, and may take effect at any time.
    in_doubt: u32,
    /// Groups that may have lost writes may have been retired, and `KEYSPACE LOSSES` lists only those in service.
    has_retired_losses: bool,
    /// It may have had `DURABILITY none`.
    is_volatile: bool,
}

impl Contract {
    /// For a keyspace that is created with these options.
    pub(super) fn new(replication: Replication, options: &str) -> Contract {
        let mut contract = Contract::default();
        if !replication.is_linearizable() {
            contract.weaken(replication, options, 0);
            contract.in_doubt = 0;
        }
        contract
    }

    pub(super) fn was_always_linearizable(&self) -> bool {
        self.weak_from_ns.is_none()
    }

    pub(super) fn may_have_been(&self, replication: Replication) -> bool {
        self.weak_from_ns.is_some() && self.weak == Some(replication)
    }

    /// Whether the weak stage has begun, and was not seen to end.
    pub(super) fn may_be_weak(&self) -> bool {
        self.weak_from_ns.is_some() && self.weak_until_ns.is_none()
    }

    /// The weak replication, if it may still be requested.
    pub(super) fn available_weak(&self) -> Option<Replication> {
        self.weak.filter(|_| !self.is_leaving)
    }

    /// Whether a linearizable policy may be requested.
    pub(super) fn may_strengthen(&self) -> bool {
        self.weak_from_ns.is_none() || self.weak_group.is_some()
    }

    /// Call before any request that may replace groups.
    pub(super) fn relocate(&mut self) {
        self.has_retired_losses |= self.may_have_been(Replication::Asynchronous);
    }

    /// The weak policy is requested.
    pub(super) fn weaken(&mut self, replication: Replication, options: &str, now_ns: u64) {
        assert!(!self.is_leaving, "a keyspace has one weak stage");
        self.weak = Some(replication);
        self.weak_from_ns.get_or_insert(now_ns);
        self.is_volatile |= options.contains("DURABILITY none");
        self.in_doubt += 1;
    }

    /// The last request for the weak policy was accepted or refused.
    pub(super) fn weakening_answered(&mut self) {
        self.in_doubt -= 1;
    }

    /// A linearizable policy is requested.
    pub(super) fn strengthen(&mut self) {
        self.is_leaving |= self.weak_from_ns.is_some();
    }

    /// Takes a reply of `KEYSPACE INFO`.
    pub(super) fn observe(&mut self, info: &Value, now_ns: u64) {
        let first = field(info, "layout").and_then(items).and_then(<[Value]>::first);
        let Some(&Value::Integer(group)) = first.and_then(|first| field(first, "group")) else { return };
        let is_gossip = field(info, "replication").and_then(Value::as_bytes) == Some(b"gossip");
        if is_gossip || field(info, "acks") == Some(&Value::Integer(0)) {
            self.weak_group = self.weak_group.max(Some(group));
        } else if self.is_leaving && self.in_doubt == 0 && self.weak_group.is_some_and(|weak| group > weak) {
            self.weak_until_ns.get_or_insert(now_ns);
        }
    }

    /// The history must be linearizable before the weak stage, and after it.
    pub(super) fn check_order(&self, key: &Key) -> Result<(), Violation> {
        check_linearizable(&key.until(self.weak_from_ns.unwrap_or(u64::MAX)))?;
        self.weak_until_ns.map_or(Ok(()), |until_ns| check_linearizable(&key.since(until_ns)))
    }

    /// The history without the acknowledgements of writes that may be lost without a record.
    pub(super) fn accountable(&self, key: &Key) -> Key {
        let Some(weak_from_ns) = self.weak_from_ns.filter(|_| self.has_retired_losses) else {
            return key.clone();
        };
        let from_ns = if self.is_volatile { 0 } else { weak_from_ns };
        let until_ns = self.weak_until_ns.unwrap_or(u64::MAX);
        key.without(|op| op.element.is_some() && op.returned_ns >= from_ns && op.invoked_ns < until_ns)
    }
}

#[cfg(test)]
mod tests {
    use super::super::history::{Kind, Operation, Outcome};
    use super::*;

    fn info(replication: &'static str, group: i64) -> Value {
        let layout = Value::Array(vec![Value::Map(vec![(Value::bulk("group"), Value::Integer(group))])]);
        Value::Map(vec![
            (Value::bulk("replication"), Value::bulk(replication)),
            (Value::bulk("layout"), layout),
        ])
    }

    /// An acknowledged write at this time, and then a read that misses it.
    fn stale_read(at_ns: u64) -> Key {
        let operation = |element, at_ns, outcome| Operation {
            client: 0,
            connection: at_ns,
            element,
            invoked_ns: at_ns,
            returned_ns: at_ns + 1,
            outcome,
        };
        let operations = vec![
            operation(Some(1), at_ns, Outcome::Written(None)),
            operation(None, at_ns + 2, Outcome::Read(0, Vec::new())),
        ];
        Key { name: "k".to_owned(), kind: Kind::Set, operations }
    }

    #[test]
    fn a_stale_read_is_allowed_only_in_the_weak_stage() {
        let mut contract = Contract::new(Replication::Raft, "");
        contract.weaken(Replication::Gossip, "", 100);
        contract.weakening_answered();
        contract.observe(&info("gossip", 5), 150);
        contract.strengthen();
        // The first reply comes from a node that has not yet seen the weak policy.
        contract.observe(&info("raft", 4), 160);
        contract.observe(&info("raft", 6), 200);
        let allowed = [50, 170, 250].map(|at_ns| contract.check_order(&stale_read(at_ns)).is_ok());
        assert_eq!(allowed, [false, true, false]);
    }
}
