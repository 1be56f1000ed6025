//! Fixed workloads, whose instructions `cargo xtask budget` counts under callgrind.
//!
//! A workload runs whole servers on the calling thread, from a client's bytes to the bytes of the replies. `cluster` takes the place
//! of their event loops, so that every run forms the same batches.
//!
//! Callgrind knows two functions by name. It counts the calling thread during [`counted`], except during [`uncounted`].

mod client;
mod cluster;
mod crowd;
mod workloads;

use std::hint::black_box;
use std::io;
use std::path::Path;

use client::{Client, Pipeline};
use cluster::Cluster;
use crowd::{CONNECTIONS, Crowd};
pub use workloads::Workload;
use workloads::{KEYS, Load, Target};

use crate::ServeError;
use crate::platform::{self, synthetic};

/// The operations that the client sends before it reads their replies.
const PIPELINE: u64 = 32;
/// The first operations are not counted. They grow the buffers and compile the script.
const WARM_UP: u64 = 20 * PIPELINE;

/// Why a workload did not run to its end.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CountError {
    /// The process is not on the portable path.
    #[error("the virtual clock needs KEYPACT_PORTABLE=1")]
    NotPortable,
    /// The directory or a socket has failed.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// A node has failed.
    #[error(transparent)]
    Node(#[from] ServeError),
    /// The nodes did not do what the workload expects.
    #[error("{0}")]
    Unexpected(String),
}

/// The work of the nodes besides their instructions.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct Activity {
    /// Syncs of the write-ahead logs.
    pub syncs: u64,
    /// Frames between the nodes.
    pub frames: u64,
    /// Flushes of a replica in which all phases ran.
    pub flushes: u64,
}

impl Activity {
    fn since(self, before: Activity) -> Activity {
        Activity {
            syncs: self.syncs - before.syncs,
            frames: self.frames - before.frames,
            flushes: self.flushes - before.flushes,
        }
    }
}

impl Workload {
    /// The operations that each workload counts.
    pub const OPERATIONS: u64 = KEYS - WARM_UP;
    /// The rounds that they form if each client sends one operation at a time.
    pub const ROUNDS: u64 = Workload::OPERATIONS / CONNECTIONS as u64;

    /// Runs the workload on new nodes in `directory`, which it creates and then removes. From then on, the clocks and the random
    /// bytes of the process are synthetic, so it must not serve. A workload of rounds returns what its counted operations have caused.
    ///
    /// # Errors
    /// [`CountError`], also for any reply that differs from the expected one.
    pub fn run(&self, directory: &Path) -> Result<Option<Activity>, CountError> {
        if !platform::is_portable() {
            return Err(CountError::NotPortable);
        }
        std::fs::create_dir(directory)?;
        synthetic::restart();
        let result = self.run_in(directory);
        let removal = std::fs::remove_dir_all(directory);
        let activity = result?;
        removal?;
        Ok(activity)
    }

    fn run_in(&self, directory: &Path) -> Result<Option<Activity>, CountError> {
        let mut cluster = Cluster::start(directory, self.nodes, self.partitions)?;
        let leader = cluster.leader()?;
        let node = match self.target {
            Target::Leader => leader,
            Target::Follower => (leader + 1) % self.nodes,
        };
        let mut client = cluster.connect(node)?;
        if let Some((count, operation)) = self.preparation {
            exchange(&mut cluster, &mut client, &Pipeline::all(0..count, PIPELINE, operation))?;
        }
        let activity = match self.load {
            Load::Pipelines => self.count_pipelines(&mut cluster, &mut client).map(|()| None)?,
            Load::Rounds => Some(self.count_rounds(&mut cluster, node)?),
        };
        exchange(&mut cluster, &mut client, &Pipeline::all(0..1, 1, self.check))?;
        if cluster.leader()? != leader {
            return Err(CountError::Unexpected("the leader has changed".to_owned()));
        }
        Ok(activity)
    }

    fn count_pipelines(&self, cluster: &mut Cluster, client: &mut Client) -> Result<(), CountError> {
        exchange(cluster, client, &Pipeline::all(0..WARM_UP, PIPELINE, self.operation))?;
        let (pipelines, mut result) = (Pipeline::all(WARM_UP..KEYS, PIPELINE, self.operation), Ok(()));
        counted(&mut || result = exchange(cluster, client, &pipelines));
        result
    }

    /// The clients do not stop between the warm-up and the count, so the count begins in the middle of a round.
    fn count_rounds(&self, cluster: &mut Cluster, node: usize) -> Result<Activity, CountError> {
        let mut crowd = Crowd::connect(cluster, node, Pipeline::all(0..KEYS, 1, self.operation))?;
        crowd.run_until(cluster, WARM_UP as usize)?;
        let (before, mut result) = (cluster.activity(), Ok(()));
        counted(&mut || result = crowd.run_until(cluster, KEYS as usize));
        result.map(|()| cluster.activity().since(before))
    }
}

/// Sends each pipeline, and runs the cluster until all its replies have arrived.
fn exchange(cluster: &mut Cluster, client: &mut Client, pipelines: &[Pipeline]) -> Result<(), CountError> {
    pipelines.iter().try_for_each(|pipeline| {
        without_counting(|| client.send(pipeline))?;
        cluster.run_until(|| without_counting(|| client.has_replies(pipeline)))
    })
}

/// Callgrind counts calls even while it counts no instructions, so `work` must not allocate unless it fails.
fn without_counting<T>(mut work: impl FnMut() -> T) -> T {
    let mut result = None;
    uncounted(&mut || result = Some(work()));
    result.expect("the work has run")
}

// The different constants keep the compiler from merging these two functions, and from ending them with a jump.

#[inline(never)]
fn counted(work: &mut dyn FnMut()) {
    black_box(work)();
    black_box(1);
}

#[inline(never)]
fn uncounted(work: &mut dyn FnMut()) {
    black_box(work)();
    black_box(2);
}
