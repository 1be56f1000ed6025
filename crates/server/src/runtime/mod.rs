//! Start-up, the event loop, and shutdown.

pub(crate) mod batch;
mod clients;
pub(crate) mod counting;
mod defragment;
pub(crate) mod engine;
mod files;
mod gateway;
mod gathering;
mod io;
mod linger;
mod link_reader;
mod links;
pub(crate) mod listeners;
mod log_writer;
mod own_port;
pub(crate) mod purging;
mod setup;
mod shared_port;
mod stand_in;
pub(crate) mod turns;
mod workers;

use std::cell::RefCell;
use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use keypact_console::backend::Backend;
use keypact_console::guard::UserSource;
use keypact_front::access::exposure::Exposure;
use keypact_front::dispatch::Front;
use keypact_front::platform::Platform;
use keypact_front::users::Users;
use keypact_node::Node;
use keypact_protocol::{Incarnation, NodeId};
use keypact_storage::{Checkpoints, FileDisk, Folder};
use log_writer::LogWriter;
use tokio::net::TcpListener;
use tokio::runtime::{LocalOptions, LocalRuntime};
use tokio::sync::{Notify, mpsc, watch};

use self::defragment::Defragmenter;
use self::io::Io;
use self::listeners::OptionalPorts;
use crate::client::ClientSockets;
use crate::disk::{self, CheckpointThread, DiskThreads, FeedThread, LogThread, Opened};
use crate::io_threads::IoThreads;
use crate::peer::{Credentials, Links};
use crate::platform::sockets::Sockets;
use crate::shutdown::Shutdown;
use crate::tls::Tls;
use crate::{Identity, Listeners, Options, ServeError, Settings, http, platform};

pub(crate) use batch::{Core, Parts};
pub(crate) use engine::Engine;
pub(crate) use setup::Setup;

pub(crate) use workers::{Done, Workers};

/// How long a listener rests after `accept` failed, usually for lack of file descriptors.
pub(crate) const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// Tasks run between two polls of the system. Polling more often only makes batches smaller.
const BATCH_TASKS: u32 = 512;

/// What a node did until it was stopped.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Served {
    /// Client connections taken.
    pub connections: u64,
    /// Commands taken.
    pub commands: u64,
}

/// [`run_with`] the default [`Options`] and [`Settings::default_command_timeout_ms`].
///
/// # Errors
/// As [`run_with`].
pub fn run(settings: Settings, shutdown: &Shutdown) -> Result<Served, ServeError> {
    let options = Options { command_timeout_ms: settings.default_command_timeout_ms(), ..Options::default() };
    run_with(settings, options, shutdown)
}

/// Runs the node of a directory on the calling thread until `shutdown` is requested or the node fails.
///
/// # Errors
/// [`ServeError`]. After a disk error nothing more was acknowledged.
///
/// # Panics
/// If an invariant is violated, which is a bug. The process should end then; acknowledged writes are on disk.
pub fn run_with(mut settings: Settings, options: Options, shutdown: &Shutdown) -> Result<Served, ServeError> {
    if cfg!(feature = "plant") {
        return Err(ServeError::Planted);
    }
    let not_initialised = ServeError::NotInitialised { folder: settings.folder.display().to_string() };
    // `FileDisk` would create it, and a refused start should leave nothing behind.
    if !settings.folder.is_dir() {
        return Err(not_initialised);
    }
    let files = FileDisk::open(&settings.folder)?;
    let folder = Folder::open(files.clone())?;
    let identity = crate::identity::read_identity(&folder, &settings.folder)?.ok_or(not_initialised)?;
    if let exposed @ [example, ..] = &files.exposed_files()[..] {
        tracing::warn!(
            files = exposed.len(),
            ?example,
            "other local users may be able to read this node's secret and data, and the modes cannot be changed"
        );
    }
    // Before recovery, which can take long.
    options.validate()?;
    let log_ceiling_bytes = disk::space::measure(&settings.folder)
        .map_or(0, |usage| disk::space::fit_log(usage, options.core_count(), &mut settings.limits));
    let tls = options
        .tls
        .as_ref()
        .map(|files| Tls::start(files, &identity))
        .transpose()
        .map_err(system("set up TLS"))?;
    let mut node_options = settings.node_options(&identity, &options, folder.version())?;
    node_options.log_ceiling_bytes = log_ceiling_bytes;
    let listeners = listeners::listen(&mut settings, &options, &identity)?;
    let (socket_file, optional_ports) = OptionalPorts::prepare(&options)?;
    if platform::is_portable() {
        tracing::info!("using the portable platform path: no io_uring, direct I/O or CLOCK_BOOTTIME");
    }
    let opened = disk::recover(&settings, &identity, node_options, &files, folder)?;
    let (served, awaiting_exit) =
        serve(settings, options, opened, identity, tls, (listeners, optional_ports), shutdown)?;
    // In this order, so that whoever has sent `SHUTDOWN` can start the node again at once.
    drop(socket_file);
    drop(files);
    drop(awaiting_exit);
    Ok(served)
}

pub(crate) fn system(operation: &'static str) -> impl Fn(std::io::Error) -> ServeError {
    move |source| ServeError::System { operation, source }
}

/// A node whose threads run, and whose tasks have yet to start.
struct Assembled {
    core: Core,
    credentials: Credentials,
    /// Notified by the log thread and the I/O threads.
    news: Arc<Notify>,
    checkpoint_answers: mpsc::Receiver<disk::Answer>,
    feed_answers: mpsc::Receiver<disk::Answer>,
    job_results: mpsc::UnboundedReceiver<workers::Finished>,
}

/// Starts the threads of a recovered node, and builds the state of its main thread.
fn assemble(
    settings: Settings,
    options: Options,
    opened: Opened,
    identity: Identity,
    tls: Option<Arc<Tls>>,
) -> Result<Assembled, ServeError> {
    let Opened { node, recovered, checkpoints, links, found_files, folder, witness, disk } = opened;
    found_files.release();
    let (credentials, news) = (credentials(&identity, &node), Arc::new(Notify::new()));
    let log = LogThread::spawn(recovered.wal, news.clone()).map_err(system("start the log thread"))?;
    let unlocked_disk = disk.without_lock()?;
    let stored = disk::stored::Stored { disk: unlocked_disk.clone(), log: log.extent() };
    let (threads, [checkpoint_answers, feed_answers]) =
        spawn_disk_threads(checkpoints, links, folder, disk, &settings)?;
    let (checkpoints, mut feed_files) = threads;
    let scrubber = disk::scrub::Scrubber::spawn(
        unlocked_disk,
        log.extent(),
        feed_files.extents.clone(),
        node.options().spill_area.clone(),
        &options,
    )
    .map_err(system("start the scrub thread"))?;
    let links = Links::new(node.id(), node.roster().nodes(), &settings.limits);
    let (workers, job_results) = Workers::new(&options);
    let io_threads = IoThreads::spawn(options.io_thread_count(), news.clone(), options.release_memory)
        .map_err(system("start the I/O threads"))?;
    let setup = Rc::new(Setup { identity, limits: settings.limits.clone(), options, tls });
    let options = setup.for_front(settings, io_threads.count());
    let found_feeds = feed_files.take_found();
    let io = Io {
        clients: ClientSockets::default(),
        log: LogWriter::new(log, recovered.appender),
        links,
        sockets: Sockets::new(),
        io_threads,
        console: Backend::new(platform::clock::wall_ms()),
        users: watch::Sender::new(Arc::new(Users::new(options.password.as_deref(), None))),
        scrubber,
        defragmenter: Defragmenter::default(),
        tls: setup.tls.clone(),
        files: 0,
        checkpoints,
        feed_files,
        workers,
        wake_at_ns: u64::MAX,
        purge: None,
        deferred: Vec::new(),
        etcd: None,
        stored,
        has_new_roster: false,
        stand_in: setup.options.stand_in.clone(),
    };
    let system: Rc<dyn Platform> = Rc::new(platform::System);
    let mut front = Front::new(node, Box::new(io), &system, options);
    front.host.inbox.extend(found_feeds);
    let core = Core::new(front, witness, setup);
    Ok(Assembled { core, credentials, news, checkpoint_answers, feed_answers, job_results })
}

/// Starts the threads and runs the event loop. Also returns the sockets of the clients that have sent `SHUTDOWN`.
fn serve(
    settings: Settings,
    options: Options,
    opened: Opened,
    identity: Identity,
    tls: Option<Arc<Tls>>,
    (listeners, optional_ports): (Listeners, OptionalPorts),
    shutdown: &Shutdown,
) -> Result<(Served, Vec<OwnedFd>), ServeError> {
    let (directory, http_shutdown) = (settings.folder.clone(), Shutdown::new());
    let runtime = build_runtime().map_err(system("start the runtime"))?;
    let _saver = opened.witness.spawn_saver().map_err(system("start the witness thread"))?;
    let (questions, http_questions) = mpsc::channel(keypact_console::probes::QUESTIONS);
    let (console, console_sender, console_requests) = keypact_console::routes::routes();
    let has_peers = options.stand_in.is_none();
    let serves_http = options.stand_in.as_ref().is_none_or(|stand_in| stand_in.serves_http);
    log_addresses(&listeners, &options);
    let Assembled { mut core, credentials, news, checkpoint_answers, feed_answers, job_results } =
        assemble(settings, options, opened, identity, tls.clone())?;
    if let Some(purge) = core.setup.options.purge_memory {
        core.purger
            .start(purge, core.front.host.node.options())
            .map_err(system("start the memory thread"))?;
    }
    let addresses = [&listeners.resp, &listeners.http].into_iter().flat_map(|socket| socket.local_addr());
    core.front.access.exposure = Exposure::new(addresses, &core.front.access.users);
    let users = UserSource { last_known: core.io().users.subscribe(), node: console_sender };
    let obstacle = http::obstacle(&listeners, &core.setup.options);
    let http = serves_http.then_some(listeners.http).map(|listener| {
        http::spawn(listener, questions, console, users, obstacle, tls, http_shutdown.clone())
    });
    let http = http.transpose().map_err(system("start the admin HTTP server"))?;
    let engine = Engine::new(core, credentials);
    let result = runtime.block_on(async {
        let resp = TcpListener::from_std(listeners.resp).map_err(system("watch the client socket"))?;
        let peer = has_peers.then_some(listeners.peer).map(TcpListener::from_std);
        let peer = peer.transpose().map_err(system("watch the peer socket"))?;
        engine.core.borrow_mut().front.step_inbox();
        engine.start_event_loop(news);
        engine.start_heartbeats();
        engine.spawn("space", engine.clone().watch_space(directory));
        engine.spawn("defragmentation", engine.clone().defragment());
        engine.spawn("repairs", engine.clone().repair_files());
        engine.spawn("checkpoints", engine.clone().receive_disk_answers(checkpoint_answers));
        engine.spawn("feed files", engine.clone().receive_disk_answers(feed_answers));
        engine.spawn("jobs", engine.clone().receive_job_results(job_results));
        engine.spawn("http", engine.clone().answer_http(http_questions));
        engine.spawn("console", engine.clone().serve_console(console_requests));
        let acceptors =
            engine.start_accepting(resp, optional_ports).map_err(system("watch the Sentinel socket"))?;
        engine.start_etcd().map_err(system("start the etcd thread"))?;
        if let Some(peer) = peer {
            engine.start_links(peer);
        }
        engine.touch();
        turns::reset();
        tokio::select! {
            () = engine.stop_on_request(shutdown, &acceptors) => Ok(()),
            error = engine.failure() => Err(error),
        }
    });
    http_shutdown.stop();
    drop(runtime);
    // A panic of that thread has been printed.
    let _ = http.map(std::thread::JoinHandle::join);
    conclude(engine, result)
}

/// Finishes the log unless the node has failed. A detached gateway starts again in this process, and so does a node that has lost a
/// spill file, so their threads must end too.
fn conclude(
    engine: Rc<Engine>,
    result: Result<(), ServeError>,
) -> Result<(Served, Vec<OwnedFd>), ServeError> {
    let result = match result {
        Err(error) if !error.is_detached() && !error.is_spill_failure() => return Err(error),
        result => result,
    };
    let finished = finish(Rc::into_inner(engine).expect("the tasks ended with the runtime").into_core())?;
    result.map(|()| finished)
}

/// Starts the checkpoint thread and the feed thread. Also returns the channels of their answers.
fn spawn_disk_threads(
    checkpoints: Checkpoints<FileDisk>,
    links: keypact_node::internal::CheckpointLinks,
    folder: Folder<FileDisk>,
    disk: FileDisk,
    settings: &Settings,
) -> Result<(DiskThreads, [mpsc::Receiver<disk::Answer>; 2]), ServeError> {
    let (answers, checkpoint_answers) = mpsc::channel(disk::ANSWERS);
    let (directory, rate) = (Some(settings.folder.clone()), settings.limits.checkpoint_bytes_per_second);
    let checkpoints = CheckpointThread::spawn(checkpoints, links, folder, directory, rate, answers)
        .map_err(system("start the checkpoint thread"))?;
    let (answers, feed_answers) = mpsc::channel(disk::ANSWERS);
    let feed_files = FeedThread::spawn(disk, answers).map_err(system("start the feed thread"))?;
    Ok(((checkpoints, feed_files), [checkpoint_answers, feed_answers]))
}

fn finish(core: Core) -> Result<(Served, Vec<OwnedFd>), ServeError> {
    let clients = &core.front.host.world.clients;
    let served = Served { connections: clients.accepted, commands: clients.statistics.lifetime_commands };
    let declines_save = core.front.declines_save();
    let driver: Box<dyn std::any::Any> = core.front.host.world.driver;
    let io = driver.downcast::<Io>().expect("the server is the driver");
    io.log.finish(&core.witness)?;
    // The node releases its files before the threads that delete them end.
    drop(core.front.host.node);
    let mut awaiting_exit = io.clients.awaiting_exit;
    if let Some(stand_in) = &io.stand_in {
        stand_in.record_stop(declines_save, std::mem::take(&mut awaiting_exit));
    }
    Ok((served, awaiting_exit))
}

fn build_runtime() -> std::io::Result<LocalRuntime> {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .event_interval(BATCH_TASKS)
        .on_thread_park(turns::end)
        .on_thread_unpark(turns::begin)
        .build_local(LocalOptions::default())
}

fn log_addresses(Listeners { resp, peer, http }: &Listeners, options: &Options) {
    // Its clients use other ports, which its program logs.
    if options.stand_in.is_some() {
        return;
    }
    let [clients_at, peers_at, http_at] = [resp, peer, http].map(|listener| {
        listener.local_addr().map_or_else(|error| error.to_string(), |address| address.to_string())
    });
    tracing::info!(clients_at, peers_at, http_at, "listening");
}

fn credentials(identity: &Identity, node: &Node) -> Credentials {
    Credentials {
        cluster: identity.cluster_id,
        node: NodeId(identity.node),
        incarnation: Incarnation(identity.incarnation),
        secret: identity.secret,
        roster: RefCell::new(node.roster().clone()),
        needed: RefCell::new(node.needed()),
        cluster_version: node.cluster_version().into(),
    }
}
