//! Keeps the catalog's log and the node's lease in etcd, on a thread of its own.
//!
//! ```text
//! PREFIX/CLUSTER/state/nodes/ID.INCARNATION   expires with the node's lease
//! PREFIX/CLUSTER/state/leader                 expires with the leader's lease; its revision is the term
//! PREFIX/CLUSTER/state/head                   the index of the last entry
//! PREFIX/CLUSTER/state/rolled-back            set by a node that has applied more than etcd holds
//! PREFIX/CLUSTER/log/INDEX                    an entry, or a snapshot in place of all entries up to it
//! PREFIX/CLUSTER/parts/INDEX/ID/NUMBER        the content of a large one
//! ```

mod log;
mod session;

use std::io;
use std::ops::Range;

use keypact_etcd::{Client, Config};
use keypact_node::{StoreEvent, StoreRequest};
use keypact_protocol::{Incarnation, NodeId};
use session::Session;
use tokio::sync::mpsc;

use crate::{Identity, Options, ServeError};

/// How the id of a cluster with its catalog in etcd ends. Peers compare ids, so all agree on which kind of catalog they use.
const CLUSTER_ID_TAG: &[u8; 6] = b"\0etcd\0";
/// Events that may wait for the node's thread.
const EVENTS_MAX: usize = 64;

/// Requests with their terms. The node limits how many it has outstanding.
pub(crate) type Requests = mpsc::UnboundedSender<(u64, StoreRequest)>;
/// Every failure ends the connection, and is only logged.
type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

impl Identity {
    /// Marks a new cluster as keeping its catalog in etcd. Call it on the identities of all founders.
    pub fn use_etcd(&mut self) {
        *self.cluster_id.last_chunk_mut().expect("the tag is shorter than an id") = *CLUSTER_ID_TAG;
    }

    /// Whether the cluster keeps its catalog in etcd.
    #[must_use]
    pub fn uses_etcd(&self) -> bool {
        self.cluster_id.ends_with(CLUSTER_ID_TAG)
    }
}

/// Refuses settings under which the node would start a second catalog.
pub(crate) fn check_settings(identity: &Identity, options: &Options) -> std::result::Result<(), ServeError> {
    let reason = match (identity.uses_etcd(), options.etcd.is_some()) {
        (true, false) => "this cluster keeps it in etcd; set `catalog`, or pass --catalog etcd://...",
        (false, true) => {
            "this cluster has an embedded one, and etcd can be chosen only for a new cluster; remove the `catalog` setting"
        }
        _ => return Ok(()),
    };
    Err(ServeError::System { operation: "open the catalog", source: io::Error::other(reason) })
}

/// Checks that some endpoint lets this client read its prefix.
///
/// # Errors
/// Why the last endpoint does not.
pub fn check_etcd(config: &Config) -> std::result::Result<(), String> {
    let runtime = runtime().map_err(|error| error.to_string())?;
    let mut failure = String::new();
    for address in config.endpoints() {
        match runtime.block_on(async {
            Client::connect(config, address).await?.range(below(config.prefix()), 1).await
        }) {
            Ok(_) => return Ok(()),
            Err(error) => failure = format!("cannot use etcd at {address}: {error}"),
        }
    }
    Err(failure)
}

fn runtime() -> io::Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()
}

/// All keys that begin with `path/`.
fn below(path: &str) -> Range<String> {
    format!("{path}/")..format!("{path}0")
}

/// Starts the thread that talks to etcd. It ends when the receiver of its events is dropped.
pub(crate) fn spawn(
    config: Config,
    identity: &Identity,
    applied_index: u64,
) -> io::Result<(Requests, mpsc::Receiver<StoreEvent>)> {
    let (request_sender, requests) = mpsc::unbounded_channel();
    let (event_sender, events) = mpsc::channel(EVENTS_MAX);
    let Identity { cluster_id, node, incarnation, .. } = *identity;
    let root = format!("{}/{:032x}", config.prefix(), u128::from_be_bytes(cluster_id));
    let log = log::Log::new(root, applied_index, event_sender.clone());
    let session = Session::new((NodeId(node), Incarnation(incarnation)), log, requests);
    let runtime = runtime()?;
    std::thread::Builder::new().name("etcd".to_owned()).spawn(move || {
        runtime.block_on(async {
            tokio::select! {
                () = session.run(&config) => {}
                () = event_sender.closed() => {}
            }
        });
    })?;
    Ok((request_sender, events))
}
