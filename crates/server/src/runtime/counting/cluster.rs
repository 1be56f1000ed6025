//! Servers that run in lockstep on one thread, in virtual time.
//!
//! In each step, every node reads its sockets and runs at most one batch. The step ends when the disk threads have done what the
//! batches gave them. Sockets are Unix socket pairs, which deliver during the send. So a step's inputs are exactly the outputs of the
//! steps before it, however the system schedules the threads.

use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use keypact_node::{CLUSTER_VERSION, Member, Policy, Traffic};
use keypact_storage::{FileDisk, Folder, StorageError};
use tokio::net::TcpStream;
use tokio::runtime::{Builder, LocalOptions, LocalRuntime};
use tokio::sync::mpsc::Receiver;
use tokio::sync::mpsc::error::TryRecvError;
use tokio::task::yield_now;

use super::client::Client;
use super::{Activity, CountError, without_counting};
use crate::disk::{self, Answer};
use crate::platform::{clock, synthetic};
use crate::runtime::{Assembled, Engine, assemble};
use crate::{Identity, Options, ServeError, Settings};

/// The virtual time of a step: that of a message or a sync.
const STEP_NS: u64 = 50_000;
/// An idle cluster skips at most this much time at once.
const SKIP_NS: u64 = 100_000_000;
/// The time in which a new cluster elects and balances its leaders.
const START_NS: u64 = 10_000_000_000;
/// No wait of a working cluster takes this many steps.
const STEPS_MAX: usize = 100_000;
/// The real time between two tests of whether the disk threads are idle.
const DISK_POLL: Duration = Duration::from_micros(200);

struct Server {
    /// Dropped first, because the checkpoint thread may wait for this channel.
    checkpoint_answers: Receiver<Answer>,
    engine: Rc<Engine>,
}

impl Server {
    /// Fixes the settings whose defaults depend on the machine. Must be called within the runtime.
    fn start(directory: &Path, identity: Identity, policy: &Policy) -> Result<Server, ServeError> {
        let mut settings = Settings::new(directory.join(identity.node.to_string()));
        // Segments are filled with zeros ahead of their use. No workload fills one of this size.
        settings.limits.segment_bytes = 4 << 20;
        settings.limits.checkpoint_bytes_per_second = u64::MAX;
        let default_policy = Some(policy.clone());
        let options = Options { default_policy, workers: 4, io_threads: Some(0), ..Options::default() };
        crate::identity::init(&settings.folder, &identity)?;
        let files = FileDisk::open(&settings.folder)?;
        let folder = Folder::open(files.clone())?;
        let mut node_options = settings.node_options(&identity, &options, folder.version())?;
        node_options.memory_limit_bytes = 16 << 30;
        let opened = disk::recover(&settings, &identity, node_options, &files, folder)?;
        let Assembled { mut core, credentials, checkpoint_answers, feed_answers, job_results, .. } =
            assemble(settings, options, opened, identity, None)?;
        core.io_mut().workers.is_inline = true;
        core.front.step_inbox();
        let engine = Engine::new(core, credentials);
        engine.spawn("feed files", engine.clone().receive_disk_answers(feed_answers));
        engine.spawn("jobs", engine.clone().receive_job_results(job_results));
        engine.touch();
        Ok(Server { checkpoint_answers, engine })
    }

    /// Waits until the disk threads are idle, and leaves their results for the next batch.
    fn await_disk(&mut self) -> Result<(), ServeError> {
        loop {
            let core = self.engine.core.borrow();
            let is_idle = core.io().log.thread.is_idle() && core.io().checkpoints.is_idle();
            if core.io().log.thread.is_busy() {
                self.engine.touch();
            }
            drop(core);
            match self.checkpoint_answers.try_recv() {
                Ok(answer) => self.engine.input(answer?),
                Err(TryRecvError::Empty) if is_idle => return Ok(()),
                Err(TryRecvError::Empty) => std::thread::sleep(DISK_POLL),
                Err(TryRecvError::Disconnected) => return Err(StorageError::Failed.into()),
            }
        }
    }
}

pub(super) struct Cluster {
    servers: Vec<Server>,
    /// Runs the tasks that read the sockets.
    runtime: LocalRuntime,
}

impl Cluster {
    /// Bootstraps a cluster whose default keyspace has this many partitions, and runs it until it has settled.
    pub(super) fn start(directory: &Path, nodes: usize, partitions: u32) -> Result<Cluster, CountError> {
        let policy = format!("PARTITIONS {partitions}").parse().expect("the workloads' policies are valid");
        let members: Vec<Member> = (1..=nodes as u64).map(member).collect();
        let runtime = Builder::new_current_thread().enable_all().build_local(LocalOptions::default())?;
        let servers = runtime.block_on(async {
            let mut servers: Vec<Server> = Vec::new();
            for identity in Identity::of_new_cluster("counted", &members) {
                let server = Server::start(directory, identity, &policy)?;
                servers.iter().try_for_each(|other| link(&server.engine, &other.engine))?;
                servers.push(server);
            }
            Ok::<_, CountError>(servers)
        })?;
        let (mut cluster, until_ns) = (Cluster { servers, runtime }, clock::now_ns() + START_NS);
        cluster.run_until(|| Ok(clock::now_ns() >= until_ns))?;
        for server in &cluster.servers {
            let node = &server.engine.core.borrow().front.host.node;
            node.readiness(clock::context()).map_err(CountError::Unexpected)?;
            if node.cluster_version() != CLUSTER_VERSION {
                return Err(CountError::Unexpected("the cluster has not reached its version".to_owned()));
            }
        }
        Ok(cluster)
    }

    /// The index of the node that leads the first partition.
    pub(super) fn leader(&self) -> Result<usize, CountError> {
        let leads = |server: &Server| {
            let node = &server.engine.core.borrow().front.host.node;
            let replicas = node.replica_reports(clock::context());
            replicas.iter().any(|it| it.partition == Some(0) && it.leader == Some(node.id().0))
        };
        let leader = self.servers.iter().position(leads);
        leader.ok_or_else(|| CountError::Unexpected("the first partition has no leader".to_owned()))
    }

    /// What all nodes have done so far.
    pub(super) fn activity(&self) -> Activity {
        let mut total = Activity::default();
        for server in &self.servers {
            let core = server.engine.core.borrow();
            total.syncs += core.io().log.thread.figures().sync_us.count();
            total.frames += core.io().links.figures.frames_out;
            total.flushes += core.front.host.node.replicas().flush_count();
        }
        total
    }

    pub(super) fn connect(&self, index: usize) -> io::Result<Client> {
        let (ours, theirs) = socket_pair()?;
        self.runtime.block_on(async { self.servers[index].engine.add_local_client(watched(theirs)?) })?;
        Ok(Client::new(ours))
    }

    /// Runs steps until a condition holds.
    pub(super) fn run_until(
        &mut self,
        mut is_done: impl FnMut() -> Result<bool, CountError>,
    ) -> Result<(), CountError> {
        for _ in 0..STEPS_MAX {
            self.step()?;
            if is_done()? {
                return Ok(());
            }
        }
        Err(CountError::Unexpected(format!("the nodes are not done after {STEPS_MAX} steps")))
    }

    fn step(&mut self) -> Result<(), ServeError> {
        let has_worked = self.runtime.block_on(async {
            // The first yield polls the sockets, and the second runs the tasks that this has woken.
            yield_now().await;
            yield_now().await;
            let mut servers = self.servers.iter();
            servers.try_fold(false, |before, server| server.engine.run_due_batch().map(|ran| before || ran))
        })?;
        without_counting(|| {
            synthetic::advance(if has_worked { STEP_NS } else { self.idle_ns() });
            self.servers.iter_mut().try_for_each(Server::await_disk)
        })
    }

    /// The time until the next timer.
    fn idle_ns(&self) -> u64 {
        let wake_at_ns = self.servers.iter().map(|server| server.engine.core.borrow().wake_at_ns()).min();
        wake_at_ns.unwrap_or(u64::MAX).saturating_sub(clock::now_ns()).min(SKIP_NS)
    }
}

/// Nothing listens at its addresses, or dials them.
fn member(id: u64) -> Member {
    let address = |port: u16| format!("node-{id}.invalid:{port}");
    Member { id, incarnation: 1, resp: address(1), peer: address(2), http: address(3) }
}

fn link(first: &Rc<Engine>, second: &Rc<Engine>) -> io::Result<()> {
    for traffic in [Traffic::Control, Traffic::Bulk] {
        let (one, other) = socket_pair()?;
        first.add_local_link(second, traffic, watched(one)?);
        second.add_local_link(first, traffic, watched(other)?);
    }
    Ok(())
}

fn socket_pair() -> io::Result<(UnixStream, UnixStream)> {
    let (one, other) = UnixStream::pair()?;
    one.set_nonblocking(true)?;
    other.set_nonblocking(true)?;
    Ok((one, other))
}

/// Registers a socket with the runtime. The server only reads and writes it, which is the same for all stream sockets.
fn watched(socket: UnixStream) -> io::Result<TcpStream> {
    TcpStream::from_std(OwnedFd::from(socket).into())
}
