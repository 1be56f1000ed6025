//! The clients of one measurement. Each connection sends its next commands when it has the replies to the last.

use std::thread;
use std::time::{Duration, Instant};

use clap::ValueEnum;
use keypact_client::Connection;
use serde::Serialize;

use super::cluster::{Cluster, Route, VALUE, receive};
use crate::failure::Failure;

const PIPELINE: u64 = 16;
/// It computes for a few hundred microseconds, which is far more than a command's other costs.
const SCRIPT: &[u8] =
    b"local sum = 0 for i = 1, 20000 do sum = sum + i % 7 end return redis.call('STRLEN', KEYS[1]) + sum";

#[derive(Clone, Copy, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Work {
    /// A read-only script that mostly computes
    Script,
    /// GET of 64 bytes
    Get,
    /// SET of 64 bytes, synced to disk
    Set,
    /// 16 GET at a time
    PipelinedGet,
    /// 16 SET at a time
    PipelinedSet,
}

#[derive(Clone, Copy, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Client {
    /// Connects to the hosts' shared addresses, where nodes forward its commands
    Plain,
    /// Sends each command to the node that executes it
    Cluster,
}

pub(super) struct Measurement {
    pub(super) per_second: f64,
    pub(super) cpu_us_per_command: Option<f64>,
}

struct Session<'a> {
    connection: Connection,
    keys: &'a [String],
    next_key: usize,
}

impl Session<'_> {
    fn send(&mut self, work: Work) -> Result<(), Failure> {
        let count = if matches!(work, Work::PipelinedGet | Work::PipelinedSet) { PIPELINE } else { 1 };
        for _ in 0..count {
            self.next_key = (self.next_key + 1) % self.keys.len();
            let key = self.keys[self.next_key].as_bytes();
            let command: &[&[u8]] = match work {
                Work::Script => &[b"EVAL_RO", SCRIPT, b"1", key],
                Work::Get | Work::PipelinedGet => &[b"GET", key],
                Work::Set | Work::PipelinedSet => &[b"SET", key, VALUE],
            };
            self.connection.send(command).map_err(Failure::cannot)?;
        }
        self.connection.flush().map_err(Failure::cannot)
    }

    /// Returns the number of replies.
    fn receive_all(&mut self) -> Result<usize, Failure> {
        let count = self.connection.awaited();
        (0..count).try_for_each(|_| receive(&mut self.connection).map(drop))?;
        Ok(count)
    }
}

/// Keeps these sessions busy until the deadline, and returns how many commands were answered.
fn drive(sessions: &mut [Session<'_>], work: Work, deadline: Instant) -> Result<usize, Failure> {
    let mut answered = 0;
    while Instant::now() < deadline {
        for session in &mut *sessions {
            answered += session.receive_all()?;
            session.send(work)?;
        }
    }
    sessions.iter_mut().try_fold(answered, |sum, session| Ok(sum + session.receive_all()?))
}

pub(super) fn measure(
    cluster: &Cluster,
    work: Work,
    client: Client,
    connections: usize,
    time: Duration,
) -> Result<Measurement, Failure> {
    let routes: Vec<Route> = match client {
        Client::Plain => cluster.plain_routes(),
        Client::Cluster => cluster.direct_routes()?,
    };
    let mut sessions = Vec::new();
    for (index, route) in routes.iter().cycle().take(connections.max(routes.len())).enumerate() {
        let connection = cluster.connect(&route.address)?;
        sessions.push(Session { connection, keys: &route.keys, next_key: index * 997 });
    }
    let per_thread = sessions.len().div_ceil(super::cpus());
    let cpu_before = cluster.cpu_seconds();
    let began = Instant::now();
    let answered = thread::scope(|scope| {
        let threads =
            sessions.chunks_mut(per_thread).map(|some| scope.spawn(move || drive(some, work, began + time)));
        let threads: Vec<_> = threads.collect();
        let counts = threads.into_iter().map(|thread| thread.join().expect("a client does not panic"));
        counts.sum::<Result<usize, Failure>>()
    })? as f64;
    let per_second = answered / began.elapsed().as_secs_f64();
    let cpu_seconds = cluster.cpu_seconds().zip(cpu_before).map(|(after, before)| after - before);
    Ok(Measurement { per_second, cpu_us_per_command: cpu_seconds.map(|seconds| seconds * 1e6 / answered) })
}
