//! Hands the clients that have sent `CLIENT MAINT_NOTIFICATIONS` to other nodes, before this one stops.
//!
//! Each gets the push `MOVING id seconds host:port`. The node keeps serving until they have left, or seem to be idle.
//! A client that moved inside `WATCH` or `MULTI` would lose its transaction, so the push follows the end of that.
//! See `docs/decisions/0100-handover-of-clients.md`.

use std::hash::BuildHasher;
use std::net::IpAddr;

use keypact_node::SessionId;
use keypact_node::internal::NodeBug;
use keypact_node::internal::sorted::SortedMap;
use keypact_resp::{Value, Version};

use crate::connection::library::Library;
use crate::connection::profile::{Endpoint, HandoverRequest};
use crate::connection::{Connection, Port};
use crate::host::Host;
use crate::sentinel::{Sentinel, endpoint};
use crate::setup::Options;

const MS: u64 = 1_000_000;
/// redis-py returns to its own address after this time, so it should cover a restart. A Python program that has not closed its client
/// cannot exit before it ends.
const MOVED_SECONDS: i64 = 30;
/// A client that is given no address reconnects after half of this.
const RECONNECT_SECONDS: i64 = 1;

/// A connection that should move.
struct Leaving {
    /// False while its transaction holds the push back.
    is_notified: bool,
    /// How many of its commands were answered at the last look.
    answered: u64,
    /// Until when the node waits for it to leave.
    until_ns: u64,
}

pub struct ClientHandover {
    includes_node_redis: bool,
    /// A client that has sent nothing for this long is taken to be idle.
    idle_ns: u64,
    leaving: SortedMap<SessionId, Leaving>,
}

impl ClientHandover {
    /// `None` if it is turned off. With `local_scans`, a cluster client that moved would scan one node twice and another never.
    pub(crate) fn new(options: &Options) -> Option<ClientHandover> {
        (options.handover_ms > 0 && !options.local_scans).then(|| ClientHandover {
            includes_node_redis: options.handover_node_redis,
            idle_ns: options.handover_ms * MS / 2,
            leaving: SortedMap::new(),
        })
    }

    /// Notifies the connections that have become ready to move, and returns whether none is worth waiting for. O(connections).
    pub(crate) fn advance(&mut self, host: &mut Host, sentinel: &Sentinel) -> bool {
        self.notify(host, sentinel);
        let now_ns = host.context.now_ns;
        self.leaving.retain(|id, leaving| {
            let Some(connection) = host.world.clients.get(*id) else { return false };
            let is_working = connection.awaits_turn()
                || (connection.in_flight() > 0 && !host.node.client_state(*id).blocked);
            if is_working || connection.answered() != leaving.answered {
                leaving.answered = connection.answered();
                leaving.until_ns = now_ns + self.idle_ns;
            }
            true
        });
        self.leaving.values().all(|leaving| leaving.until_ns <= now_ns)
    }

    fn notify(&mut self, host: &mut Host, sentinel: &Sentinel) {
        let (own, is_announced) = sentinel.own_address(&host.node);
        let addresses = Addresses { own, is_announced, successors: sentinel.successors(&host.node) };
        let mut pushes = Vec::new();
        for connection in host.world.clients.iter() {
            let Some(request) = connection.profile.handover else { continue };
            let is_notified = self.leaving.get(&connection.id).is_some_and(|leaving| leaving.is_notified);
            if is_notified || !self.can_move(host, connection, request) {
                continue;
            }
            if NodeBug::HandoverLost.is_planted() && connection.in_flight() == 0 {
                continue;
            }
            // A client of the Unix socket may have no route to another node.
            let Some(client_ip) = connection.address.ip() else { continue };
            let ends = (client_ip, connection.local_address.ip());
            let (seconds, target) = match addresses.choose(request.endpoint, Library::of(connection), ends) {
                None => continue,
                Some(_) if request.endpoint == Endpoint::Configured => (RECONNECT_SECONDS, Value::Null),
                Some(address) => (MOVED_SECONDS, Value::bulk(address.to_owned())),
            };
            // An idle client leaves at once, or else only with its next command, which may never come.
            let grace_ns = if target.is_null() { self.idle_ns } else { self.idle_ns / 4 };
            let until_ns = (host.context.now_ns + grace_ns).max(connection.active_ns + self.idle_ns);
            let leaving = Leaving { is_notified: false, answered: connection.answered(), until_ns };
            // A busy client may never be seen between two transactions, but it is there after each `EXEC`.
            let exec = connection.running_exec();
            if exec.is_none() && is_in_transaction(host, connection) {
                self.leaving.entry(connection.id).or_insert(leaving);
                continue;
            }
            self.leaving.insert(connection.id, Leaving { is_notified: true, ..leaving });
            // Pools ignore an id that they have seen, so it must differ for another node's stop, and for a connection that comes later.
            let id = Value::Integer(host.context.wall_ms.cast_signed());
            let parts = vec![Value::bulk("MOVING"), id, Value::Integer(seconds), target];
            pushes.push((connection.id, exec, parts));
        }
        if !pushes.is_empty() {
            tracing::info!(clients = pushes.len(), "stopping: sending clients to other nodes");
        }
        for (id, exec, parts) in pushes {
            if let Some(seq) = exec {
                host.world.clients.current(id).postpone_pushes(seq);
            }
            host.world.push_to_client(id, Value::Push(parts));
        }
    }

    /// node-redis sets its new connection up from its options alone, and would silently lose any other state.
    fn can_move(&self, host: &Host, connection: &Connection, request: HandoverRequest) -> bool {
        let profile = &connection.profile;
        let has_state = profile.is_subscribed
            || profile.is_monitor
            || profile.database != request.database
            || host.node.tracking(connection.id).is_some();
        // A cluster client that moved would scan one node's share twice, and another never.
        let lists_share = connection.port == Port::Own && host.node.uses_own_ports();
        profile.version == Version::Resp3
            && !lists_share
            && (Library::of(connection) != Library::NodeRedis || (self.includes_node_redis && !has_state))
    }
}

/// The session may be ahead of the front end or behind it, so both are asked.
fn is_in_transaction(host: &Host, connection: &Connection) -> bool {
    let session = host.node.client_state(connection.id);
    connection.transaction.is_some() || session.queued.is_some() || session.watched > 0
}

/// Where clients reach the nodes, each as `host:port`.
struct Addresses<'a> {
    own: &'a str,
    /// Whether they were configured for clients behind NAT.
    is_announced: bool,
    successors: Vec<&'a str>,
}

impl<'a> Addresses<'a> {
    /// The node for a connection from `client` to `local`. All connections of a host get the same, and different hosts are spread.
    fn choose(&self, kind: Endpoint, library: Library, (client, local): (IpAddr, IpAddr)) -> Option<&'a str> {
        if kind == Endpoint::Configured {
            return self.successors.first().copied();
        }
        // Clients misread the brackets of an IPv6 address. redis-py takes only the host, and keeps its port.
        let is_understood = |address: &&str| {
            !address.starts_with('[')
                && (library != Library::RedisPy || endpoint(address).1 == endpoint(self.own).1)
        };
        let candidates: Vec<&str> = self.successors.iter().copied().filter(is_understood).collect();
        if candidates.is_empty() {
            return None;
        }
        let hash = foldhash::quality::FixedState::default().hash_one(client) as usize;
        let chosen = candidates[hash % candidates.len()];
        (self.is_announced || self.is_direct(kind, local)).then_some(chosen)
    }

    /// Whether nothing shows that the client came through a tunnel or NAT, beyond which the nodes' addresses are of no use.
    fn is_direct(&self, kind: Endpoint, local: IpAddr) -> bool {
        let host = endpoint(self.own).0;
        match local {
            _ if local.is_loopback() => {
                host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
            }
            IpAddr::V4(ip) => kind == Endpoint::Internal || !ip.is_private(),
            IpAddr::V6(ip) => kind == Endpoint::Internal || !ip.is_unique_local(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::Endpoint::{Configured, External, Internal};
    use super::Library::{Other, RedisPy};
    use super::*;

    #[test]
    fn a_client_gets_only_an_address_that_it_can_use() {
        // This node, the other one, whether they are announced, the client's wish and library, the address that it reached.
        let cases = [
            ("a:1", "b:1", false, Internal, RedisPy, "10.0.0.1", true),
            ("a:1", "b:2", false, Internal, RedisPy, "10.0.0.1", false),
            ("a:1", "b:2", false, Internal, Other, "10.0.0.1", true),
            ("a:1", "[fd00::2]:1", false, Internal, Other, "fd00::1", false),
            ("a:1", "b:1", false, External, Other, "192.0.2.1", true),
            ("a:1", "b:1", false, External, Other, "10.0.0.1", false),
            ("a:1", "b:1", true, External, Other, "10.0.0.1", true),
            ("a:1", "b:1", false, Internal, Other, "127.0.0.1", false),
            ("a:1", "b:2", false, Configured, RedisPy, "127.0.0.1", true),
            ("127.0.0.1:1", "127.0.0.1:2", false, External, Other, "127.0.0.1", true),
        ];
        for case @ (own, other, is_announced, kind, library, local, is_moved) in cases {
            let addresses = Addresses { own, is_announced, successors: vec![other] };
            let ends = (IpAddr::from([10, 0, 0, 9]), local.parse().unwrap());
            assert_eq!(addresses.choose(kind, library, ends), is_moved.then_some(other), "{case:?}");
        }
    }

    #[test]
    fn hosts_are_spread_over_the_other_nodes() {
        let addresses = Addresses { own: "a:1", is_announced: true, successors: vec!["b:1", "c:1"] };
        let choose =
            |host| addresses.choose(Internal, Other, ([10, 0, 1, host].into(), [10, 0, 0, 1].into()));
        assert_eq!((0..50).filter_map(choose).collect::<BTreeSet<_>>(), ["b:1", "c:1"].into());
    }
}
