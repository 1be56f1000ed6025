//! Runs the node, from binding its ports to removing what it must not leave behind.

use std::net::{Ipv4Addr, TcpListener};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::{io, thread};

use keypact_node::Member;
use keypact_server::internal::{ClientListener, StandIn};
use keypact_server::{Identity, Listeners, Shutdown};
use sha2::{Digest, Sha256};

use super::log::Log;
use super::preparation::Preparation;
use super::process::{Launcher, PidFile};
use super::store::Store;
use super::{dump, sockets};
use crate::cmd::serve::{failure, memory, stored_identity};
use crate::config::{self, Config, Flags, Override};
use crate::failure::Failure;
use crate::redis_config::{Startup, is_initial_user};
use crate::{address, cluster, pages, ports, signals, variables};

/// The settings that only `keypact serve` has, because they concern other nodes or contradict Redis's directives.
#[rustfmt::skip]
const FOREIGN_SETTINGS: [&str; 10] =
    ["dir", "resp", "peer", "join", "gateway", "edge", "cores", "catalog", "sentinel", "rejoin_if_damaged"];
/// The address of a node that has no port of its own, or none with two others above it.
const FALLBACK_PORT: u16 = 7001;

pub(super) fn run(startup: Startup, log: &Log, launcher: &Launcher) -> Result<(), Failure> {
    let shutdown = Shutdown::new();
    let is_signalled = stop_on_signals(&shutdown)?;
    tracing::info!("Keypact {} is starting in place of Redis", env!("CARGO_PKG_VERSION"));
    let config = load_config(&startup)?;
    let listeners = sockets::listen(&startup, config.options.tls.is_some())?;
    let unix_socket = config.options.unix_socket.as_ref().map(|socket| socket.path.display().to_string());
    if listeners.is_empty() && unix_socket.is_none() {
        return Err(Failure::wrong("Configured to not listen anywhere, exiting."));
    }
    let exposure = is_exposed(&startup, &config, &listeners).then(|| check_exposure(&startup)).transpose()?;
    let store = Store::open(&startup.persistence, &server_name(&startup, unix_socket.as_deref()))?;
    let mut warnings = [startup.warnings(), store.warnings.clone()].concat();
    let pid_file = startup.pid_file.clone().map(PidFile::create).transpose();
    warnings.extend(exposure);
    warnings.extend(pid_file.as_ref().err().cloned());

    let notices = ready_lines(&startup, &listeners, unix_socket.as_deref());
    let serves_http = config.settings.bind.http.is_some();
    let stand_in = StandIn::new(listeners, startup.shown(), startup.persistence.is_on(), serves_http);
    let server = Arc::new(Server { startup, store, stand_in, shutdown, problem: OnceLock::new() });
    let (log, launcher) = (log.clone(), launcher.clone());
    let result = server.serve(config, move || {
        log.announce(&warnings, &notices);
        launcher.report_ready();
    });
    server.store.close(server.stand_in.declines_save());
    dump::remove_unfinished();
    drop(pid_file);
    result?;
    match server.problem.get() {
        Some(problem) if !is_signalled.load(Ordering::Relaxed) => Err(Failure::wrong(problem)),
        _ => Ok(()),
    }
}

/// What the main thread shares with the one that prepares the node.
struct Server {
    startup: Startup,
    store: Store,
    stand_in: Arc<StandIn>,
    shutdown: Shutdown,
    /// Why the node could not be prepared.
    problem: OnceLock<String>,
}

impl Server {
    fn serve(
        self: &Arc<Self>,
        mut config: Config,
        on_ready: impl FnOnce() + Send + 'static,
    ) -> Result<(), Failure> {
        config.settings.folder = self.store.node_directory();
        let identity = match stored_identity(&config)? {
            Some(identity) => identity,
            None if self.store.is_new => create_identity(&config, &self.startup)?,
            None => {
                return Err(Failure::wrong(format!("{} has no identity", config.settings.folder.display())));
            }
        };
        let failed = |error: io::Error| Failure::wrong(format!("cannot start the node: {error}"));
        let listeners = private_listeners(&config).map_err(failed)?;
        let preparation = Preparation {
            address: listeners.resp.local_addr().map_err(failed)?.to_string(),
            operator_password: identity.operator_password().unwrap_or_default(),
            maxmemory_bytes: config.options.maxmemory_bytes,
            eviction: config.options.maxmemory_policy.name(),
        };
        config.settings.bind.listeners = Some(listeners);
        config.options.stand_in = Some(self.stand_in.clone());
        let server = self.clone();
        let attend = move || server.attend(&preparation, on_ready);
        thread::Builder::new().name("stand-in".to_owned()).spawn(attend).map_err(failed)?;
        pages::release_startup_code();
        let served = keypact_server::run_with(config.settings, config.options, &self.shutdown);
        served.map(drop).map_err(|error| failure(&error))
    }

    /// Runs until the process ends.
    fn attend(&self, preparation: &Preparation, on_ready: impl FnOnce()) {
        if let Err(problem) = preparation.run(&self.startup, &self.store) {
            self.problem.get_or_init(|| problem);
            return self.shutdown.stop();
        }
        self.stand_in.open();
        on_ready();
        loop {
            self.stand_in.serve_dump(|connection| {
                dump::write(connection, &preparation.operator_password, &self.store)
            });
        }
    }
}

/// Redis ignores SIGHUP. Returns whether another signal has arrived.
fn stop_on_signals(shutdown: &Shutdown) -> Result<Arc<AtomicBool>, Failure> {
    let is_signalled = Arc::new(AtomicBool::new(false));
    let (flag, shutdown) = (is_signalled.clone(), shutdown.clone());
    signals::watch(move |name| {
        if name != "SIGHUP" {
            tracing::info!("Received {name} scheduling shutdown...");
            flag.store(true, Ordering::Relaxed);
            shutdown.stop();
        }
    })?;
    Ok(is_signalled)
}

fn load_config(startup: &Startup) -> Result<Config, Failure> {
    let given = [Flags::<true>::default().with_environment()?, startup.settings.clone()].concat();
    if let Some(foreign) = given.iter().find(|setting| FOREIGN_SETTINGS.contains(&setting.name())) {
        return Err(Failure::wrong(format!("{}: only `keypact serve` has this setting", foreign.source)));
    }
    // The store replaces the directory.
    let defaults = [("dir", "."), ("standalone", "true")];
    let defaults = defaults.into_iter().filter_map(|(name, value)| Override::named(name, name, value.into()));
    let mut config = config::load_with(None, &defaults.chain(given).collect::<Vec<_>>())?;
    // The admin port may listen beyond loopback only if the node's own settings have a password.
    if startup.password.is_some() {
        config.settings.password.clone_from(&startup.password);
    }
    variables::check_node(&config)?;
    memory::attach(&mut config.options);
    Ok(config)
}

/// Whether other hosts can reach the server, and it has no password.
fn is_exposed(startup: &Startup, config: &Config, listeners: &[ClientListener]) -> bool {
    let mut addresses = listeners.iter().flat_map(|listener| listener.socket.local_addr());
    let is_reachable = addresses.any(|address| !address.ip().is_loopback());
    is_reachable && config.settings.password.is_none() && is_initial_user(&startup.users[0])
}

/// Returns the warning for an exposed server, or refuses one that was evidently meant to have a password.
fn check_exposure(startup: &Startup) -> Result<String, Failure> {
    if startup.is_protected {
        let advice = "set --requirepass, or --protected-mode no";
        return Ok(format!(
            "there is no password, so clients of other hosts and containers are refused; {advice}"
        ));
    }
    match variables::image_password() {
        Some(name) => Err(Failure::wrong(format!(
            "{name} is set, but it is not read, so anyone could use this server; pass the password with --requirepass"
        ))),
        None => Ok("there is no password, so anyone who can reach this server can use it".to_owned()),
    }
}

fn main_port(startup: &Startup) -> Option<u16> {
    [startup.port, startup.tls_port].into_iter().find(|port| *port != 0)
}

fn server_name(startup: &Startup, unix_socket: Option<&str>) -> String {
    match main_port(startup) {
        Some(port) => port.to_string(),
        None => {
            let digest = Sha256::digest(unix_socket.unwrap_or_default());
            digest[..4].iter().map(|byte| format!("{byte:02x}")).collect()
        }
    }
}

/// The first line is that of Redis 4 and later. Older fixtures wait for the others.
fn ready_lines(startup: &Startup, listeners: &[ClientListener], unix_socket: Option<&str>) -> Vec<String> {
    let kinds = [
        ("tcp", listeners.iter().any(|listener| !listener.uses_tls)),
        ("tls", listeners.iter().any(|listener| listener.uses_tls)),
        ("unix", unix_socket.is_some()),
    ];
    let present = kinds.into_iter().filter(|(_, is_present)| *is_present);
    let mut lines: Vec<_> = present.map(|(kind, _)| format!("Ready to accept connections {kind}")).collect();
    let places = [
        main_port(startup).map(|port| format!("on port {port}")),
        unix_socket.map(|path| format!("at {path}")),
    ];
    lines.extend(
        places.iter().flatten().map(|place| format!("The server is now ready to accept connections {place}")),
    );
    lines
}

/// The addresses matter only to `keypact serve`, if that later runs the same directory.
fn member(config: &Config, startup: &Startup) -> Result<Member, Failure> {
    let fits = |port: &u16| port.checked_add(ports::HTTP_OFFSET).is_some();
    let (host, port) = match &config.first_start.advertise {
        Some(advertised) => address::parse(advertised).map_err(Failure::wrong)?,
        None => ("127.0.0.1".to_owned(), main_port(startup).filter(fits).unwrap_or(FALLBACK_PORT)),
    };
    if !fits(&port) {
        return Err(Failure::wrong(
            "the port of `advertise` leaves no room for the peer and admin ports above it",
        ));
    }
    Ok(ports::member(&host, port, config.id.unwrap_or(1)))
}

fn create_identity(config: &Config, startup: &Startup) -> Result<Identity, Failure> {
    let name = Some(config.first_start.name.as_str()).filter(|name| !name.is_empty()).unwrap_or("keypact");
    let identity = Identity::of_new_cluster(name, &[member(config, startup)?]).remove(0);
    config.settings.validate(&identity, &config.options).map_err(|error| failure(&error))?;
    cluster::private_directory(&config.settings.folder)?;
    keypact_server::init(&config.settings.folder, &identity).map_err(|error| failure(&error))?;
    Ok(identity)
}

/// One port of the system's choice, which serves the preparation and is then closed. It also fills the places of the unused ones.
fn private_listeners(config: &Config) -> io::Result<Listeners> {
    let http = config.settings.bind.http.as_ref().map(|address| {
        let named =
            |error: io::Error| io::Error::new(error.kind(), format!("{address} (admin HTTP): {error}"));
        keypact_server::internal::listen(address).map_err(named)
    });
    let http = http.transpose()?;
    let resp = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let http = http.map_or_else(|| resp.try_clone(), Ok)?;
    Ok(Listeners { peer: resp.try_clone()?, http, resp })
}
