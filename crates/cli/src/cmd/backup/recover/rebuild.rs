//! Builds the new cluster's directories by running its nodes in this process and restoring the salvaged data.

use std::os::unix::fs::DirBuilderExt;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use keypact_backup::{Location, S3Options};
use keypact_client::Timeouts;
use keypact_migrate::backup::recover::{founding_policy, load, save};
use keypact_migrate::backup::session::{REPLY_TIMEOUT, Session};
use keypact_node::backup::Salvaged;
use keypact_node::internal::sorted::CompactSort;
use keypact_node::{Member, Policy};
use keypact_server::{Identity, Listeners, ServeError, Served, Shutdown};

use super::cluster_id;
use super::survivors::Survivor;
use crate::connect::Credentials;
use crate::failure::Failure;

const START_TIMEOUT: Duration = Duration::from_secs(60);
/// Applications must not reach these nodes, so only the peers of a larger cluster use their real ports.
const PRIVATE: &str = "127.0.0.1:0";

/// Returns the new cluster's ID. The survivors' own files are not touched.
pub(super) fn stage(survivors: &[Survivor], old: &[Identity], salvaged: Salvaged) -> Result<String, Failure> {
    let mut members: Vec<Member> = old.iter().map(|identity| identity.me().clone()).collect();
    members.compact_sort_by_key(|member| member.id);
    let mut model = Identity::of_new_cluster(&old[0].cluster, &members).swap_remove(0);
    if survivors[0].config()?.options.etcd.is_some() {
        model.use_etcd();
    }
    let mut listeners = Vec::new();
    for (survivor, old) in survivors.iter().zip(old) {
        listeners.push(listen(survivor, old.me(), survivors.len())?);
        survivor.directory.clear_workspace().map_err(Failure::cannot)?;
        std::fs::DirBuilder::new()
            .mode(0o700)
            .create(survivor.directory.workspace())
            .map_err(Failure::cannot)?;
        let identity = Identity { node: old.node, incarnation: old.incarnation, ..model.clone() };
        keypact_server::init(&survivor.directory.staging(), &identity).map_err(Failure::cannot)?;
    }
    let path = survivors[0].directory.workspace().join("backup");
    let location = Location::open(path.as_os_str(), &S3Options::default(), true)?;
    let backup = save(salvaged, &old[0].public_cluster_id(), location)?;
    let mut nodes = Nodes::default();
    let started = nodes.start(survivors, listeners, founding_policy(&backup, survivors.len())?);
    let loaded = started.and_then(|mut session| load(&backup, &mut session));
    nodes.stop().and(loaded).map(|()| cluster_id(&model))
}

fn listen(survivor: &Survivor, member: &Member, nodes: usize) -> Result<Listeners, Failure> {
    let bind = |address: &str| {
        keypact_server::internal::listen(address).map_err(|error| {
            let hint = "pass the directory of a survivor on another host with --from";
            Failure::cannot(format!("node {} cannot listen on {address}: {error}; {hint}", member.id))
        })
    };
    let configured = survivor.config()?.settings.bind.peer;
    let peer = if nodes == 1 { PRIVATE } else { configured.as_ref().unwrap_or(&member.peer) };
    Ok(Listeners { resp: bind(PRIVATE)?, peer: bind(peer)?, http: bind(PRIVATE)? })
}

#[derive(Default)]
struct Nodes(Vec<(Shutdown, JoinHandle<Result<Served, ServeError>>)>);

impl Nodes {
    /// Returns a connection once all of them serve.
    fn start(
        &mut self,
        survivors: &[Survivor],
        listeners: Vec<Listeners>,
        policy: Option<Policy>,
    ) -> Result<Session, Failure> {
        let password = Some(crate::random::password().map_err(Failure::cannot)?);
        let mut addresses = Vec::new();
        for (survivor, listeners) in survivors.iter().zip(listeners) {
            addresses.push(listeners.resp.local_addr().map_err(Failure::cannot)?.to_string());
            let crate::config::Config { mut settings, mut options, .. } = survivor.config()?;
            (settings.folder, settings.bind.listeners) = (survivor.directory.staging(), Some(listeners));
            settings.password.clone_from(&password);
            // Fewer nodes hold more each, and a memory limit must not discard what was salvaged.
            (options.tls, options.default_policy, options.maxmemory_bytes) = (None, policy.clone(), 0);
            // The policies were fitted to all survivors, so an edge must hold replicas too.
            options.location = options.location.clone().with_edge(false);
            let shutdown = Shutdown::new();
            let stop = shutdown.clone();
            self.0
                .push((stop, thread::spawn(move || keypact_server::run_with(settings, options, &shutdown))));
        }
        let (credentials, began) = (Credentials { password, ..Credentials::default() }, Instant::now());
        let connect = |address: &String| {
            let opened = credentials.open(address, Timeouts { answer: REPLY_TIMEOUT, ..Timeouts::default() });
            let mut session = Session::new(opened.map_err(Failure::cannot)?)?;
            session.call(&[b"DBSIZE"])?;
            Ok(session)
        };
        loop {
            match addresses.iter().map(connect).collect::<Result<Vec<Session>, Failure>>() {
                Ok(mut sessions) => return Ok(sessions.swap_remove(0)),
                Err(failure)
                    if began.elapsed() > START_TIMEOUT
                        || self.0.iter().any(|(_, node)| node.is_finished()) =>
                {
                    return Err(Failure::cannot(format!("the new cluster did not start: {}", failure.text)));
                }
                Err(_) => thread::sleep(Duration::from_millis(50)),
            }
        }
    }

    fn stop(self) -> Result<(), Failure> {
        self.0.iter().for_each(|(shutdown, _)| shutdown.stop());
        for (_, node) in self.0 {
            node.join()
                .map_err(|_| Failure::cannot("a node of the new cluster panicked"))?
                .map_err(Failure::cannot)?;
        }
        Ok(())
    }
}
