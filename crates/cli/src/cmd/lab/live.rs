//! The lab's testbed on real processes, in a temporary directory and on free loopback ports.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, channel};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use keypact_client::{ClientError, Connection, Timeouts};
use keypact_lab::testbed::{self, Client, Cluster, CpuTime, Error, Launcher, Sample};
use keypact_node::Reads;
use keypact_resp::Value;
use rustix::time::{ClockId, clock_gettime};

use super::relay::Relays;
use crate::cluster::{self, Place, Plan};
use crate::failure::Failure;
use crate::fleet::{Event, Fleet};
use crate::output::note;
use crate::{ports, probe, random, signals};

const POLL: Duration = Duration::from_millis(50);
const CALL_LIMIT: Duration = Duration::from_secs(60);

/// Launches one cluster at a time.
pub(super) struct Processes {
    interrupted: Arc<AtomicBool>,
}

impl Processes {
    /// Runs an experiment, which Ctrl-C ends without leaving processes or files.
    pub(super) fn run<T>(experiment: impl FnOnce(&dyn Launcher) -> testbed::Result<T>) -> Result<T, Failure> {
        let interrupted = Arc::new(AtomicBool::new(false));
        let processes = Processes { interrupted: Arc::clone(&interrupted) };
        signals::watch(move |_| interrupted.store(true, Ordering::Relaxed))?;
        experiment(&processes).map_err(|error| match processes.interrupted.load(Ordering::Relaxed) {
            true => Failure::interrupted(),
            false => Failure::cannot(error),
        })
    }
}

impl Launcher for Processes {
    fn launch(&self, nodes: u64, partitionable: bool) -> testbed::Result<Box<dyn Cluster + '_>> {
        let directory = Directory::new()?;
        let mut members = ports::free_members(u16::try_from(nodes).map_err(Error::new)?)?;
        let listening: Vec<String> = members.iter().map(|member| member.peer.clone()).collect();
        let relays = partitionable.then(|| Relays::start(&listening)).transpose().map_err(Error::new)?;
        let (relays, addresses) = relays.unzip();
        for (member, address) in members.iter_mut().zip(addresses.unwrap_or_default()) {
            member.peer = address.to_string();
        }
        let plan = Plan {
            name: "lab",
            members: &members,
            regions: Default::default(),
            reads: Reads::Lease,
            policy: None,
            password: None,
        };
        let places = cluster::form(&directory.0, &plan)?;
        for (place, address) in places.iter().zip(&listening) {
            listen_for_peers_at(place, address).map_err(Error::new)?;
        }
        let (sender, events) = channel();
        let mut fleet = Fleet::new(places, sender)?;
        for index in 0..members.len() {
            fleet.start(index)?;
        }
        fleet.wait_until_serving(&events)?;
        Ok(Box::new(Live {
            fleet,
            relays,
            events,
            interrupted: &self.interrupted,
            began: Instant::now(),
            stop: Arc::default(),
            clients: Vec::new(),
            _directory: directory,
        }))
    }
}

fn listen_for_peers_at(place: &Place, address: &str) -> std::io::Result<()> {
    let config = std::fs::read_to_string(place.config())?;
    std::fs::write(place.config(), config.replace(&place.member.peer, address))
}

/// Removed when dropped.
struct Directory(PathBuf);

impl Directory {
    fn new() -> testbed::Result<Directory> {
        let path =
            std::env::temp_dir().join(format!("keypact-lab-{:x}", random::number().map_err(Error::new)?));
        crate::private::create_directory(&path)
            .map_err(|error| Error::new(format!("cannot create {}: {error}", path.display())))?;
        Ok(Directory(path))
    }
}

impl Drop for Directory {
    fn drop(&mut self) {
        if let Err(error) = std::fs::remove_dir_all(&self.0) {
            note(format!("cannot remove {}: {error}", self.0.display()));
        }
    }
}

struct Live<'a> {
    fleet: Fleet,
    relays: Option<Relays>,
    events: Receiver<Event>,
    interrupted: &'a AtomicBool,
    began: Instant,
    stop: Arc<AtomicBool>,
    clients: Vec<JoinHandle<Vec<Sample>>>,
    /// Last, so that the processes end before it is removed.
    _directory: Directory,
}

impl Drop for Live<'_> {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

struct Endpoint {
    address: String,
    password: Option<String>,
}

impl Endpoint {
    fn connect(&self, timeout: Duration) -> Result<Connection, ClientError> {
        let mut connection = Connection::open(&self.address, Timeouts { connect: timeout, answer: timeout })?;
        if let Some(password) = &self.password {
            connection.auth(password)?;
        }
        Ok(connection)
    }
}

impl Live<'_> {
    fn endpoint(&self, node: u64) -> Endpoint {
        Endpoint {
            address: self.fleet.place(node as usize - 1).member.resp.clone(),
            password: self.fleet.asking.password.clone(),
        }
    }
}

fn exchange(connection: &mut Connection, sample: &Sample) -> Result<Vec<Value>, ClientError> {
    sample.commands().try_for_each(|words| connection.send(&words))?;
    connection.flush()?;
    (0..connection.awaited()).map(|_| connection.receive()).collect()
}

/// Sends at least one request.
fn run_client(mut client: Client, endpoint: &Endpoint, began: Instant, stop: &AtomicBool) -> Vec<Sample> {
    let now_ns = || began.elapsed().as_nanos() as u64;
    let (mut samples, mut connection) = (Vec::new(), None);
    thread::sleep(Duration::from_nanos(client.offset_ns));
    while samples.is_empty() || !stop.load(Ordering::Relaxed) {
        let is_new = connection.is_none();
        connection = connection.or_else(|| endpoint.connect(Duration::from_nanos(client.timeout_ns)).ok());
        let began_ns = now_ns();
        let Some(mut sample) = client.begin(began_ns, is_new) else { break };
        let replies = connection.as_mut().and_then(|connection| exchange(connection, &sample).ok());
        connection = connection.filter(|_| replies.is_some());
        sample.finish(now_ns(), replies);
        samples.push(sample);
        thread::sleep(Duration::from_nanos((began_ns + client.period_ns).saturating_sub(now_ns())));
    }
    samples
}

impl Cluster for Live<'_> {
    fn now_ns(&self) -> u64 {
        self.began.elapsed().as_nanos() as u64
    }

    fn run_for(&mut self, duration_ns: u64) -> testbed::Result<()> {
        let deadline = Instant::now() + Duration::from_nanos(duration_ns);
        while let Some(left) = deadline.checked_duration_since(Instant::now()) {
            if self.interrupted.load(Ordering::Relaxed) {
                return Err(Failure::interrupted().into());
            }
            if let Ok(Event::Ended { index, pid }) = self.events.recv_timeout(left.min(POLL))
                && let Some(status) = self.fleet.reap(index, pid)?
            {
                return Err(Error::new(self.fleet.obituary(index, pid, status)));
            }
        }
        Ok(())
    }

    fn call(&mut self, node: u64, command: &str) -> testbed::Result<Value> {
        let words: Vec<&[u8]> = command.split_whitespace().map(str::as_bytes).collect();
        let reply =
            self.endpoint(node).connect(CALL_LIMIT).and_then(|mut connection| connection.call(&words));
        reply.map_err(|error| Error::new(format!("node {node} did not answer {command}: {error}")))
    }

    fn start_clients(&mut self, clients: Vec<Client>) {
        for client in clients {
            let (endpoint, began, stop) = (self.endpoint(client.node), self.began, Arc::clone(&self.stop));
            self.clients.push(thread::spawn(move || run_client(client, &endpoint, began, &stop)));
        }
    }

    fn stop_clients(&mut self) -> testbed::Result<Vec<Sample>> {
        std::mem::take(&mut self.stop).store(true, Ordering::Relaxed);
        let mut samples = Vec::new();
        for client in self.clients.drain(..) {
            samples.extend(client.join().map_err(|_| Error::new("a client thread panicked"))?);
        }
        Ok(samples)
    }

    fn catalog_leader(&self) -> Option<u64> {
        let addresses: Vec<String> = self.fleet.places().map(|place| place.member.resp.clone()).collect();
        let answers = self.fleet.asking.ask_all(&addresses);
        probe::best_view("catalog", &answers.iter().flatten().collect::<Vec<_>>())?.leader
    }

    fn kill(&mut self, node: u64) -> testbed::Result<()> {
        let index = node as usize - 1;
        let pid = self.fleet.pid(index).ok_or_else(|| Error::new(format!("node {node} is not running")))?;
        self.fleet.kill(index)?;
        Ok(self.fleet.reap(index, pid).map(drop)?)
    }

    fn restart(&mut self, node: u64) -> testbed::Result<()> {
        self.fleet.start(node as usize - 1)?;
        let deadline = Instant::now() + CALL_LIMIT;
        while !self.call(node, "KEYSPACE LIST").is_ok_and(|reply| matches!(reply, Value::Array(_))) {
            if Instant::now() > deadline {
                return Err(Error::new(format!("node {node} did not restart")));
            }
            self.run_for(POLL.as_nanos() as u64)?;
        }
        Ok(())
    }

    fn isolate(&mut self, node: u64) {
        self.relays.as_ref().expect("the cluster was launched as partitionable").isolate(Some(node));
    }

    fn heal(&mut self) {
        self.relays.iter().for_each(|relays| relays.isolate(None));
    }

    fn cpu_time(&mut self) -> testbed::Result<CpuTime> {
        let count = self.fleet.places().len() as u64;
        let mut nodes = Vec::new();
        for node in 1..=count {
            let info = self.call(node, "INFO cpu")?;
            nodes.push(info.as_bytes().and_then(|info| probe::cpu_seconds(str::from_utf8(info).ok()?)));
        }
        let mut time = CpuTime::default();
        time.nodes_ns = nodes.into_iter().sum::<Option<f64>>().map(|seconds| (seconds * 1e9) as u64);
        // The clients are threads of this process, which does nothing else while they run.
        let own = Duration::try_from(clock_gettime(ClockId::ProcessCPUTime)).map_err(Error::new)?;
        time.clients_ns = own.as_nanos() as u64;
        Ok(time)
    }
}
