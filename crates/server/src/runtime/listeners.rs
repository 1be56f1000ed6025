//! Binds the listeners, and refuses to expose a node without authentication.

use std::io;
use std::net::{SocketAddr, TcpListener, ToSocketAddrs};
use std::os::unix::net::UnixListener;

use crate::service::SupervisorLink;
use crate::unix_socket::{SocketFile, UnixSocket};
use crate::{Identity, Listeners, Options, ServeError, Settings, platform};

const PURPOSES: [&str; 3] = ["clients", "peers", "admin HTTP"];

/// The ports that only some nodes have.
pub(super) struct OptionalPorts {
    pub(super) sentinel: Option<TcpListener>,
    /// The host's address. A core takes clients from there only once it can serve them.
    pub(super) shared: Option<SocketAddr>,
    pub(super) unix: Option<UnixListener>,
}

impl OptionalPorts {
    /// Also returns the file of the Unix socket, which must outlive the listener.
    pub(super) fn prepare(options: &Options) -> Result<(Option<SocketFile>, OptionalPorts), ServeError> {
        let shared = options.shared_client_address.as_deref().map(|name| resolve_for(name, "clients"));
        let shared = shared.transpose()?;
        let sentinel = options.sentinel.address.as_deref().map(listen_for_sentinel_clients).transpose()?;
        // The supervisor holds the socket of a host with several cores.
        let own_socket = options.unix_socket.as_ref().filter(|_| options.location.core().is_none());
        let (unix, file) = own_socket.map(UnixSocket::listen).transpose()?.unzip();
        Ok((file, OptionalPorts { sentinel, shared, unix }))
    }
}

pub(super) fn listen(
    settings: &mut Settings,
    options: &Options,
    identity: &Identity,
) -> Result<Listeners, ServeError> {
    let listeners = match settings.bind.listeners.take() {
        Some(listeners) => listeners,
        None => bind_all(settings, options, identity)?,
    };
    for (listener, use_for) in [&listeners.resp, &listeners.peer, &listeners.http].into_iter().zip(PURPOSES) {
        let address = platform::prepare_listener(listener).and_then(|()| listener.local_addr());
        refuse_exposed(
            settings,
            identity,
            address.map_err(super::system("prepare a listening socket"))?,
            use_for,
        )?;
    }
    Ok(listeners)
}

/// The Sentinel port gives no access to data, so it needs no password wherever it listens.
fn listen_for_sentinel_clients(name: &str) -> Result<TcpListener, ServeError> {
    listen_at(name, "Sentinel clients")
}

/// A non-blocking listener on a port that no other socket can share.
pub(crate) fn listen_at(name: &str, use_for: &'static str) -> Result<TcpListener, ServeError> {
    listen_besides(resolve_for(name, use_for)?, use_for, platform::listen::listen)
}

/// The core's own client port has the same host, so it has been checked for a password.
pub(super) fn listen_on_shared_port(address: SocketAddr) -> Result<TcpListener, ServeError> {
    listen_besides(address, "clients", platform::listen::listen_shared)
}

fn resolve_for(name: &str, use_for: &'static str) -> Result<SocketAddr, ServeError> {
    resolve(name).map_err(|source| ServeError::Address { address: name.to_owned(), use_for, source })
}

fn listen_besides(
    address: SocketAddr,
    use_for: &'static str,
    listen: fn(SocketAddr) -> io::Result<TcpListener>,
) -> Result<TcpListener, ServeError> {
    let listener = listen(address).map_err(|source| ServeError::Bind {
        address: address.to_string(),
        use_for,
        source,
    })?;
    platform::prepare_listener(&listener).map_err(super::system("prepare a listening socket"))?;
    Ok(listener)
}

fn bind_all(settings: &Settings, options: &Options, identity: &Identity) -> Result<Listeners, ServeError> {
    let (bind, me) = (&settings.bind, identity.me());
    let names = [(&bind.resp, &me.resp), (&bind.peer, &me.peer), (&bind.http, &me.http)]
        .map(|(configured, advertised)| configured.as_ref().unwrap_or(advertised));
    // In parallel, because each look-up may take seconds.
    let resolved = std::thread::scope(|scope| {
        names
            .map(|name| scope.spawn(move || resolve(name)))
            .map(|thread| thread.join().expect("a look-up does not panic"))
    });
    let mut addresses = Vec::new();
    for ((result, name), use_for) in resolved.into_iter().zip(names).zip(PURPOSES) {
        let address =
            result.map_err(|source| ServeError::Address { address: name.clone(), use_for, source })?;
        refuse_exposed(settings, identity, address, use_for)?;
        addresses.push(address);
    }
    let bind = |at: usize| {
        let (address, use_for) = (addresses[at], PURPOSES[at]);
        platform::listen::listen(address).map_err(|source| ServeError::Bind {
            address: address.to_string(),
            use_for,
            source,
        })
    };
    let bind_http = || match options.supervisor.as_ref().and_then(SupervisorLink::admin_listener) {
        Some(listener) => listener.map_err(super::system("take the admin port from the supervisor")),
        None => bind(2),
    };
    Ok(Listeners { resp: bind(0)?, peer: bind(1)?, http: bind_http()? })
}

/// Prefers IPv4: `localhost` often resolves to `::1` first, while clients default to `127.0.0.1`.
fn resolve(name: &str) -> io::Result<SocketAddr> {
    let address = name.to_socket_addrs()?.min_by_key(SocketAddr::is_ipv6);
    address.ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, "the name has no address"))
}

fn refuse_exposed(
    settings: &Settings,
    identity: &Identity,
    address: SocketAddr,
    use_for: &'static str,
) -> Result<(), ServeError> {
    let missing = if address.ip().is_loopback() {
        return Ok(());
    } else if settings.password.as_deref().unwrap_or_default().is_empty() {
        "there is no password"
    } else if identity.secret == [0; 32] {
        "the cluster has no secret"
    } else {
        return Ok(());
    };
    Err(ServeError::Exposed { address: address.to_string(), use_for, missing })
}
