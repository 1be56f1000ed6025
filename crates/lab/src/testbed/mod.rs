//! Whole nodes under scripted load and faults.
//!
//! An experiment uses a [`Cluster`] as an operator and an application would: it sends commands, starts [`Client`]s and injects faults. The
//! same experiment therefore runs in the simulator and on real processes. Roles are always read from the running nodes.

pub(crate) mod admin;
mod client;
mod connections;
pub(crate) mod history;
pub(crate) mod mix;
mod model;
mod process;
mod simulated;
#[cfg(test)]
mod tests;
pub(crate) mod workload;

use std::fmt;
use std::sync::atomic::{AtomicUsize, Ordering};

use keypact_resp::Value;

pub use client::{Client, Sample};
pub(crate) use keypact_simulator::{MILLISECOND_NS as MS, SECOND_NS as SECOND};
pub(crate) use model::Host;
pub use model::Model;
pub(crate) use simulated::Testbed;

/// Why an experiment could not be completed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Error(String);

impl Error {
    /// An error with this message.
    pub fn new(message: impl fmt::Display) -> Error {
        Error(message.to_string())
    }
}

#[doc(hidden)]
impl From<keypact_migrate::failure::Failure> for Error {
    fn from(failure: keypact_migrate::failure::Failure) -> Error {
        Error::new(failure.text)
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Error {}

/// The result of a step of an experiment.
pub type Result<T> = std::result::Result<T, Error>;

/// Fails the experiment unless its precondition holds.
pub(crate) fn ensure(holds: bool, expected: &str) -> Result<()> {
    if holds { Ok(()) } else { Err(Error(format!("expected that {expected}"))) }
}

/// Running nodes, numbered from 1. Any error ends the experiment.
pub trait Cluster {
    /// Nanoseconds since the cluster started.
    fn now_ns(&self) -> u64;
    /// Lets this much time pass.
    fn run_for(&mut self, duration_ns: u64) -> Result<()>;
    /// Sends a command, whose words are separated by spaces, on a new connection. An error reply is `Ok`.
    fn call(&mut self, node: u64, command: &str) -> Result<Value>;
    /// Starts clients, which run until [`Cluster::stop_clients`].
    fn start_clients(&mut self, clients: Vec<Client>);
    /// Waits for the requests in flight, and returns all samples.
    fn stop_clients(&mut self) -> Result<Vec<Sample>>;
    /// The node that leads the catalog.
    fn catalog_leader(&self) -> Option<u64>;
    /// Kills a node's process, as SIGKILL does.
    fn kill(&mut self, node: u64) -> Result<()>;
    /// Starts a killed node, and waits until it accepts connections.
    fn restart(&mut self, node: u64) -> Result<()>;
    /// Cuts a node off from its peers, but not from its clients.
    fn isolate(&mut self, node: u64);
    /// Ends the network partition.
    fn heal(&mut self);
    /// The CPU time that has been used so far. By default, none is known.
    #[doc(hidden)]
    fn cpu_time(&mut self) -> Result<CpuTime> {
        Ok(CpuTime::default())
    }
}

/// CPU time in user and kernel mode, over all threads.
#[doc(hidden)]
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct CpuTime {
    /// That of all nodes, if their system reports it.
    pub nodes_ns: Option<u64>,
    /// That of the load generator.
    pub clients_ns: u64,
}

/// Starts clusters.
pub trait Launcher {
    /// A new cluster that is ready to serve. [`Cluster::isolate`] is called only if `partitionable` is set.
    fn launch(&self, nodes: u64, partitionable: bool) -> Result<Box<dyn Cluster + '_>>;
}

/// Launches simulated clusters.
pub(crate) struct Simulator {
    pub(crate) model: Model,
    pub(crate) seed: u64,
}

impl Launcher for Simulator {
    fn launch(&self, nodes: u64, _: bool) -> Result<Box<dyn Cluster + '_>> {
        Ok(Box::new(Testbed::with_model(nodes, self.model, self.seed)?))
    }
}

/// Runs independent simulations on up to eight cores, and returns the results in order.
pub(crate) fn in_parallel<T: Send>(count: usize, run: &(dyn Fn(usize) -> T + Sync)) -> Vec<T> {
    let threads = std::thread::available_parallelism().map_or(1, usize::from).min(8);
    let next = AtomicUsize::new(0);
    let work = || {
        let mut results = Vec::new();
        loop {
            let index = next.fetch_add(1, Ordering::Relaxed);
            if index >= count {
                return results;
            }
            results.push((index, run(index)));
        }
    };
    let mut results: Vec<Option<T>> = (0..count).map(|_| None).collect();
    std::thread::scope(|scope| {
        let workers: Vec<_> = (0..threads).map(|_| scope.spawn(work)).collect();
        for worker in workers {
            let finished = worker.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
            for (index, result) in finished {
                results[index] = Some(result);
            }
        }
    });
    results.into_iter().flatten().collect()
}
