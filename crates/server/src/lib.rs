//! A node on real sockets, disks and clocks.
//!
//! [`init`] prepares a data directory, and [`run_with`] runs its node until it is asked to stop.
//!
//! | module | job | threads |
//! |---|---|---|
//! | `runtime` | start-up, the event loop and its tasks, jobs | the caller's; `worker` |
//! | `client` | the clients' sockets | the caller's |
//! | `unix_socket` | the listener for local clients, and its file | the caller's |
//! | `stand_in` | what a node in place of `redis-server` shares with its program | the caller's |
//! | `peer`, `wire` | handshake, probes, send queues; frames and compression | the caller's; `dns` |
//! | `io_threads` | optional: reading, parsing, TLS and writing for both | `io` |
//! | `disk` | recovery, log and checkpoint writing | `log`, `checkpoint` |
//! | `http` | the listener for the routes of `keypact-console` | `http` |
//! | `service` | both ends of the link between a supervisor and its cores | the caller's; `supervisor`, `heartbeat` |
//! | `dispatcher` | the supervisor's listeners, whose clients it passes to the cores | the caller's |
//! | `join` | admission of nodes with a join token | the caller's |
//! | `etcd` | the catalog's log and the node's lease in etcd | `etcd` |
//! | `tls` | certificates, client handshakes, encryption | the caller's; `tls` |
//! | `platform` | calls that depend on the operating system | |
//!
//! What happens to a client's bytes is decided in `keypact-front`. This crate is its driver, through `runtime/io.rs`.
//!
//! Invariant: nothing that depends on a log record leaves before that record is synced, and nothing leaves after a disk error.

mod client;
mod disk;
mod dispatcher;
mod error;
mod etcd;
mod http;
mod identity;
mod io_threads;
pub mod join;
mod offline;
mod options;
mod peer;
mod platform;
mod runtime;
mod service;
mod settings;
mod shutdown;
mod stand_in;
#[cfg(test)]
mod testing;
mod tls;
mod unix_socket;
mod wire;

pub use error::ServeError;
pub use etcd::check_etcd;
pub use identity::{Identity, identity_of, init, peek_identity};
pub use offline::read_stopped;
pub use options::{Options, Parameters, SentinelOptions, TlsFiles, parse_bytes};
pub use runtime::{Served, run, run_with};
pub use settings::{Bind, Limits, Listeners, Settings};
pub use shutdown::Shutdown;

/// For the `keypact` binary. Outside the compatibility promise.
#[doc(hidden)]
pub mod internal {
    pub use keypact_front::commands::config::parameters::parse_parameter;

    pub use crate::dispatcher::Dispatcher;
    pub use crate::platform::is_portable;
    pub use crate::platform::listen::{check_free, listen, listen_in_one_family};
    pub use crate::runtime::counting::{Activity, CountError, Workload};
    pub use crate::service::{SettingsFiles, SupervisorLink, SuppliedCertificates};
    pub use crate::shutdown::StopCause;
    pub use crate::stand_in::{ClientListener, StandIn};
    pub use crate::tls::check_certificate;
    pub use crate::unix_socket::UnixSocket;
}
