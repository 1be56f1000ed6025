//! The list of settings, from which flags, variables and the comments of a new file are derived.

use super::{Config, LimitTable, TimeoutTable};

/// How the text of a flag or variable is read.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// With the name of its value in `--help`.
    Text(&'static str),
    List,
    Secret,
    Path,
    Number,
    Switch,
}

#[derive(Clone, Copy)]
pub(super) struct Key {
    pub(super) name: &'static str,
    /// The table of the file that it belongs in.
    pub(super) table: Option<&'static str>,
    pub(super) kind: Kind,
    /// The value shown among the optional keys of a new file; empty if it is not one of those.
    pub(super) example: &'static str,
    pub(super) about: &'static str,
}

impl Key {
    pub(super) fn flag(&self) -> String {
        self.name.replace('_', "-")
    }

    pub(super) fn variable(&self) -> String {
        format!("KEYPACT_{}", self.name.to_ascii_uppercase())
    }

    /// Whether the nodes of a local cluster cannot share a value.
    pub(super) fn is_per_node(&self) -> bool {
        [
            "id",
            "dir",
            "advertise",
            "join",
            "bootstrap",
            "rejoin_if_damaged",
            "resp",
            "peer",
            "http",
            "unixsocket",
            "region",
            "edge",
            "gateway",
            "cores",
            "sentinel",
            "sentinel_announce",
            "sentinel_announce_resp",
            "sentinel_password",
            "sentinel_password_file",
            "tls_cert",
            "tls_key",
            "tls_ca",
        ]
        .contains(&self.name)
    }
}

/// Name, kind, example, description. A secret follows its file, so that it wins if both are given.
#[rustfmt::skip]
const TOP_LEVEL: &[(&str, Kind, &str, &str)] = &[
    ("id", Kind::Number, "",
        "The node's id. If given, it must match the data directory."),
    ("dir", Kind::Path, "",
        "The data directory."),
    ("advertise", Kind::Text("HOST:PORT"), "",
        "Where clients reach a new node. Peers use the port 100 above, admin HTTP 200 above."),
    ("join", Kind::List, "",
        "If the data directory is empty, join the cluster through one of these client addresses."),
    ("bootstrap", Kind::Switch, "",
        "If the data directory is empty, create a cluster. With --join: only at the first listed node, once all the others are empty too."),
    ("rejoin_if_damaged", Kind::Switch, "",
        "If damaged files prevent the start, set them aside and join again, provided that the other nodes can rebuild every partition."),
    ("name", Kind::Text("NAME"), "",
        "The name of a cluster that this node creates."),
    ("join_token_file", Kind::Path, "",
        "A file that holds the join token."),
    ("join_token", Kind::Secret, "\"...\"",
        "What a joining node must know. By default a member accepts what `keypact node token` prints."),
    ("resp", Kind::Text("HOST:PORT"), "",
        "Where to listen for clients."),
    ("peer", Kind::Text("HOST:PORT"), "",
        "Where to listen for peers."),
    ("http", Kind::Text("HOST:PORT"), "",
        "Where to listen for admin HTTP."),
    ("unixsocket", Kind::Path, "\"keypact.sock\"",
        "A Unix socket on which local clients can connect too, without TLS."),
    ("unixsocketperm", Kind::Text("OCTAL"), "\"770\"",
        "The permissions of that socket. By default the umask decides."),
    ("password_file", Kind::Path, "",
        "A file that holds the password."),
    ("password", Kind::Secret, "",
        "For AUTH. Required unless the node listens only on loopback."),
    ("tls_cert", Kind::Path, "\"tls/node.crt\"",
        "The node's certificate, PEM. With it, all ports use TLS."),
    ("tls_key", Kind::Path, "\"tls/node.key\"",
        "The certificate's private key, PEM."),
    ("tls_ca", Kind::Path, "\"tls/ca.crt\"",
        "The authorities that sign the certificates of peers and clients, PEM."),
    ("tls_client_auth", Kind::Switch, "false",
        "Require certificates from clients too."),
    ("reads", Kind::Text("LEVEL"), "",
        "Reads of keyspace `default` under Raft: lease, read-index or stale."),
    ("region", Kind::Text("NAME"), "\"eu-west\"",
        "The node's region, above its zone. Keyspaces name regions in HOME, REGIONS and READERS."),
    ("edge", Kind::Switch, "false",
        "For a site that may be offline for weeks: the node never votes, and hosts only gossip replicas and READERS."),
    ("gateway", Kind::Switch, "",
        "Hold no data and no vote, and forward the commands of a nearby application. Needs --join."),
    ("region_compression", Kind::Switch, "true",
        "Compress what this node sends to other regions. On by default."),
    ("simulated_rtt_ms", Kind::Number, "0",
        "For trials on one machine: delay what arrives from other regions by half of this round trip."),
    ("zone", Kind::Text("LABEL"), "\"rack-1\"",
        "Replicas of a partition are placed in different zones where possible."),
    ("host", Kind::Text("LABEL"), "\"db1\"",
        "A label by which replicas are placed on different hosts. The default is the host of the peer address."),
    ("maxmemory", Kind::Text("SIZE"), "\"4gb\"",
        "Memory for this node's data. The default, 0, is no limit."),
    ("maxmemory_policy", Kind::Text("POLICY"), "\"allkeys-lru\"",
        "The eviction policy of keyspaces that chose none. The default is noeviction."),
    ("disk_reserve", Kind::Text("SIZE"), "\"1gb\"",
        "With less free disk space, the node stores no new data. The default is automatic."),
    ("cores", Kind::Number, "4",
        "Run this many nodes behind one client address, each on a core. They share the memory, threads and disk. The default is 1."),
    ("io_threads", Kind::Number, "2",
        "Threads for sockets, parsing and TLS; 0 for none. The default is half the cores, up to 4, and none below 4 cores."),
    ("own_ports", Kind::Switch, "true",
        "Send Redis Cluster clients to a second port, 300 above the client port, so that they list each key once. Unset, the node follows the cluster."),
    ("local_scans", Kind::Switch, "false",
        "SCAN and DBSIZE cover only what this node leads, at every address. A change of leaders can hide keys, so prefer own_ports."),
    ("standalone", Kind::Switch, "false",
        "Refuse CLUSTER, for clients that would otherwise switch to cluster mode, such as StackExchange.Redis and rueidis."),
    ("replica_roles", Kind::Switch, "false",
        "Only the node that SENTINEL names reports the role `master`, for clients that check roles. All nodes still accept writes."),
    ("handover_node_redis", Kind::Switch, "false",
        "A stopping node also sends node-redis to another node. Version 6.4 cannot reconnect afterwards."),
    ("sentinel_names", Kind::Text("NAME,.."), "[\"mymaster\"]",
        "The service names that Sentinel clients may ask for. The default is mymaster."),
    ("sentinel", Kind::Text("HOST:PORT"), "\"127.0.0.1:26379\"",
        "Where to listen for Sentinel clients that lack the password. It serves only discovery."),
    ("sentinel_password_file", Kind::Path, "\"sentinel-password\"",
        "A file that holds the password of that address."),
    ("sentinel_password", Kind::Secret, "\"...\"",
        "For AUTH at the `sentinel` address. By default it needs none."),
    ("sentinel_announce_resp", Kind::Text("HOST:PORT"), "\"public.example:6379\"",
        "Behind NAT: where Sentinel clients reach this node's client port."),
    ("sentinel_announce", Kind::Text("HOST:PORT"), "\"public.example:26379\"",
        "Behind NAT: where they reach its `sentinel` address."),
    ("cluster_clients", Kind::Switch, "false",
        "CLIENT LIST, KILL and UNBLOCK cover the clients of all nodes."),
    ("parameters", Kind::Text("NAME=VALUE,.."), "\"timeout=300, slowlog-max-len=1024\"",
        "The values that parameters of CONFIG SET have at start."),
    ("default_keyspace", Kind::Text("OPTIONS"), "\"REPLICATION raft\"",
        "Options of KEYSPACE CREATE for `default`. Used only when the cluster first starts."),
    ("catalog", Kind::Text("URL"), "\"etcd://etcd1:2379\"",
        "Keep the catalog in etcd: etcd://HOST:PORT[,HOST:PORT..][/PREFIX]. Chosen when the cluster is created."),
    ("catalog_user", Kind::Text("NAME"), "\"keypact\"",
        "The etcd user."),
    ("catalog_password_file", Kind::Path, "\"etcd-password\"",
        "A file that holds that user's password."),
    ("catalog_password", Kind::Secret, "\"...\"",
        "That user's password."),
    ("catalog_ca", Kind::Path, "\"etcd/ca.crt\"",
        "The authority of etcd's certificates, PEM. With it, etcd is reached over TLS."),
    ("catalog_cert", Kind::Path, "\"etcd/client.crt\"",
        "A client certificate for etcd, PEM."),
    ("catalog_key", Kind::Path, "\"etcd/client.key\"",
        "That certificate's private key, PEM."),
];

pub(super) fn all() -> impl Iterator<Item = Key> {
    let defaults = Config::new("".into());
    let tables = [("timeouts", TimeoutTable::rows(&defaults)), ("limits", LimitTable::rows(&defaults))];
    let numbers = tables.into_iter().flat_map(|(table, rows)| {
        rows.into_iter().map(move |(name, _, about)| Key {
            name,
            table: Some(table),
            kind: Kind::Number,
            example: "",
            about,
        })
    });
    TOP_LEVEL
        .iter()
        .map(|&(name, kind, example, about)| Key { name, table: None, kind, example, about })
        .chain(numbers)
}
