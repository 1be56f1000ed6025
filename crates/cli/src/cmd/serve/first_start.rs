//! Gives an empty data directory its identity, by creating a cluster or joining one.

use std::io;
use std::net::{TcpListener, ToSocketAddrs, UdpSocket};
use std::sync::atomic::AtomicBool;

use keypact_node::internal::OwnPort;
use keypact_node::{Member, Replication};
use keypact_server::{Bind, Identity, internal};

use super::failure;
use super::join::{self, Outcome};
use crate::config::Config;
use crate::failure::Failure;
use crate::{address, cluster, ports};

const DEFAULT_PORT: u16 = 7001;

/// Returns the stored identity, or `None` if the node was stopped first. Settings are checked before the cluster hears of the node.
pub(super) fn run(
    config: &mut Config,
    port: Option<u16>,
    is_stopped: &AtomicBool,
) -> Result<Option<Identity>, Failure> {
    let directory = config.settings.folder.clone();
    if !config.first_start.bootstrap && config.first_start.join.is_empty() {
        return Err(Failure::cannot(format!(
            "{} holds no node: run `keypact init`, or pass --join to join a cluster, or --bootstrap to create one. \
             To replace a node that has lost its data, pass --join with the other nodes' addresses",
            directory.display()
        )));
    }
    let mut entries = std::fs::read_dir(&directory).into_iter().flatten().flatten();
    if entries.any(|entry| {
        ["wal-", "checkpoint-", "node-"]
            .iter()
            .any(|prefix| entry.file_name().to_string_lossy().starts_with(prefix))
    }) {
        return Err(Failure::cannot(format!(
            "{} has no identity, but holds a node's files: use an empty directory",
            directory.display()
        )));
    }
    let member = advertised(config, port)?;
    let name = Some(config.first_start.name.as_str()).filter(|name| !name.is_empty()).unwrap_or("keypact");
    let mut identity = Identity::of_new_cluster(name, std::slice::from_ref(&member)).remove(0);
    // The settings are checked against this identity, and a gateway is never a founder.
    identity.joins = config.options.gateway;
    if let Some(etcd) = &config.options.etcd {
        keypact_server::check_etcd(etcd).map_err(Failure::cannot)?;
        identity.use_etcd();
    }
    config.settings.validate(&identity, &config.options).map_err(|error| failure(&error))?;
    check_default_policy(config)?;
    if let Some(socket) =
        config.options.unix_socket.as_ref().filter(|_| config.options.location.core().is_none())
    {
        socket.check().map_err(|error| failure(&error))?;
    }
    if config.options.gateway {
        super::gateway::default_client_listener(&mut config.settings.bind, &member);
    }
    let listeners = if config.first_start.join.is_empty() {
        check_ports(config, &member)?;
        Vec::new()
    } else {
        listen(config, &member)?
    };
    cluster::private_directory(&directory)?;
    if let Some(client_listener) = listeners.first() {
        match join::run(config, member, client_listener, is_stopped)? {
            Outcome::Admitted(admitted) => identity = *admitted,
            Outcome::AllEmpty => {}
            Outcome::Stopped => return Ok(None),
        }
    }
    keypact_server::init(&directory, &identity).map_err(|error| failure(&error))?;
    default_own_ports(config, &identity);
    let Identity { cluster, node, incarnation, joins, .. } = &identity;
    tracing::info!(
        cluster,
        node,
        incarnation,
        address = identity.me().resp,
        "{} the cluster",
        if *joins { "joined" } else { "created" }
    );
    Ok(Some(identity))
}

/// Turns the own ports on for a new cluster on loopback, where no firewall can hide them from clients. The catalog remembers that.
fn default_own_ports(config: &mut Config, identity: &Identity) {
    let location = &mut config.options.location;
    let is_local = address::parse(&identity.me().resp).is_ok_and(|(host, _)| ports::is_loopback(&host));
    if !identity.joins && is_local && location.own_port() == OwnPort::Unset {
        *location = location.clone().with_own_port(OwnPort::Wanted);
    }
}

/// The cluster starts with one node, which would silently turn the default of one acknowledgement into none.
fn check_default_policy(config: &Config) -> Result<(), Failure> {
    let policy =
        config.options.default_policy.as_ref().filter(|policy| {
            config.first_start.bootstrap && policy.replication == Replication::LeaderFollower
        });
    if policy.is_some_and(|policy| policy.acks > 0) {
        return Err(Failure::cannot(
            "--bootstrap starts with one node: put ACKS 0 in default_keyspace, and run `keypact keyspace alter default --acks 1` once the others have joined",
        ));
    }
    Ok(())
}

/// The addresses under which the cluster is to know this node.
fn advertised(config: &Config, port: Option<u16>) -> Result<Member, Failure> {
    let (start, bind) = (&config.first_start, &config.settings.bind);
    let split = |address: Option<&String>| {
        address.map(|text| address::parse(text)).transpose().map_err(Failure::cannot)
    };
    let (host, given_port) = split(start.advertise.as_ref().or(bind.resp.as_ref()))?.unzip();
    let routed_host = || {
        start
            .join
            .iter()
            .filter(|_| start.advertise.is_none())
            .find_map(|address| local_host_towards(address))
    };
    let host = match host {
        // A gateway may take only local clients, but its peers must still reach it.
        Some(host) if config.options.gateway && ports::is_loopback(&host) => {
            routed_host().filter(|routed| !ports::is_loopback(routed)).or(Some(host))
        }
        Some(host) if !ports::ip(&host).is_some_and(|ip| ip.is_unspecified()) => Some(host),
        None if start.join.is_empty() => Some("127.0.0.1".to_owned()),
        _ => routed_host(),
    };
    let host = host.ok_or_else(|| {
        Failure::cannot("pass --advertise HOST:PORT, with a host at which others can reach this node")
    })?;
    if given_port.zip(port).is_some_and(|(given, port)| given != port) {
        return Err(Failure::cannot("--port contradicts `advertise` or `resp`"));
    }
    let (port, port_max) = (given_port.or(port).unwrap_or(DEFAULT_PORT), u16::MAX - ports::HTTP_OFFSET);
    if !(1..=port_max).contains(&port) {
        return Err(Failure::cannot(format!("the client port must be between 1 and {port_max}")));
    }
    let mut member = ports::member(&host, port, config.id.unwrap_or(1));
    for (advertised, listening) in [(&mut member.peer, &bind.peer), (&mut member.http, &bind.http)] {
        if let Some((_, port)) = split(listening.as_ref())? {
            *advertised = format!("{host}:{port}");
        }
    }
    Ok(member)
}

/// The local address that the system would use to reach `remote`. No packet is sent.
fn local_host_towards(remote: &str) -> Option<String> {
    let remote = remote.to_socket_addrs().ok()?.min_by_key(|address| address.is_ipv6())?;
    let socket = UdpSocket::bind(if remote.is_ipv6() { "[::]:0" } else { "0.0.0.0:0" }).ok()?;
    socket.connect(remote).ok()?;
    address::host(&socket.local_addr().ok()?.ip().to_string()).ok()
}

/// Fills in where to listen, and returns the addresses for clients, peers and admin HTTP.
pub(super) fn default_listeners(bind: &mut Bind, member: &Member) -> [String; 3] {
    [(&mut bind.resp, &member.resp), (&mut bind.peer, &member.peer), (&mut bind.http, &member.http)].map(
        |(listening, advertised)| listening.get_or_insert_with(|| cluster::listen_at(advertised)).clone(),
    )
}

/// Holds the node's ports until it has an identity. The first is the clients'.
pub(super) fn listen(config: &mut Config, member: &Member) -> Result<Vec<TcpListener>, Failure> {
    let addresses = own_addresses(config, member);
    addresses.iter().map(|address| open_port(config, address, internal::listen)).collect()
}

/// Checks the ports of a node that joins nobody. The client port takes no connection yet, because it would be reset when the node starts.
fn check_ports(config: &mut Config, member: &Member) -> Result<(), Failure> {
    let addresses = own_addresses(config, member);
    let (client, others) = addresses.split_first().expect("a node has a client port");
    open_port(config, client, internal::check_free)?;
    let held: Vec<TcpListener> = others
        .iter()
        .map(|address| open_port(config, address, internal::listen))
        .collect::<Result<_, _>>()?;
    // It must not clash with the others either.
    open_port(config, client, internal::check_free)?;
    drop(held);
    Ok(())
}

fn own_addresses(config: &mut Config, member: &Member) -> Vec<String> {
    let mut addresses = default_listeners(&mut config.settings.bind, member).to_vec();
    if config.options.supervisor.is_some() {
        // The admin port of the first core is held by its supervisor.
        addresses.pop();
    }
    addresses
}

fn open_port<'a, T>(
    config: &Config,
    address: &'a str,
    open: fn(&'a str) -> io::Result<T>,
) -> Result<T, Failure> {
    let is_local = address::parse(address).is_ok_and(|(host, _)| ports::is_loopback(&host));
    if !is_local && config.settings.password.is_none() {
        return Err(Failure::cannot(format!(
            "{address} can be reached from other machines: set KEYPACT_PASSWORD to the cluster's password"
        )));
    }
    open(address).map_err(|error| Failure::cannot(format!("cannot listen on {address}: {error}")))
}
