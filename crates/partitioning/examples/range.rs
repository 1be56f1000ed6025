//! A range directory that serves UDP and logs to a file. It restarts in the middle of a plan and resumes.
//! Run `cargo run -p keypact-partitioning --example range`. A second run finds the plan complete.

use std::fs::File;
use std::io::{self, Read, Write};
use std::net::UdpSocket;
use std::path::Path;
use std::{env, thread, time::Duration, time::SystemTime};

use keypact_partitioning::placement::{Executor, ExecutorRecord, Plan, StepState, Throttle};
use keypact_partitioning::protocol::{NodeId, Wire, bytes::Bytes};
use keypact_partitioning::range::{KeyOrder, RangeKey, RangeMap};

type Failure = Box<dyn std::error::Error + Send + Sync>;
type Record = ExecutorRecord<RangeKey>;
/// Orders keys by their trailing integer, so that `user:900` precedes `user:1000`.
const ORDER: KeyOrder = KeyOrder::Integer;

/// Makes a record durable before anything that depends on it is sent.
fn write(log: &mut File, record: &Record) -> io::Result<()> {
    log.write_all(&record.framed())?;
    log.sync_data()
}

/// Recovers the directory from its log. The first run begins a plan that moves two ranges off node 1.
fn open(path: &Path) -> Result<(Executor<RangeKey>, File), Failure> {
    let points = [ORDER.split_point(b"1000"), ORDER.split_point(b"2000")];
    let map_of = |owners: [u64; 3]| RangeMap::new(ORDER, &points, owners.map(|id| vec![NodeId(id)]).into());
    let (first, wanted) = (map_of([1, 1, 1])?, map_of([1, 2, 3])?);
    let mut executor = Executor::new(first.map().clone(), Throttle::default());
    let mut log = File::options().read(true).append(true).create(true).open(path)?;
    let mut bytes = Vec::new();
    let (all, mut rest) = (log.read_to_end(&mut bytes)?, Bytes::from(bytes));
    while let Some(record) = Record::take_framed(&mut rest)? {
        executor.replay(record)?;
    }
    log.set_len((all - rest.len()) as u64)?; // Drop a torn record; it was never acted on.
    if executor.plan_id() == 0 {
        let plan = Plan::between(first.map(), wanted.map(), |_| 5 << 20);
        write(&mut log, &executor.begin(1, plan)?)?;
    }
    Ok((executor, log))
}

/// Executes the plan's next step, or repeats one that was in flight when the directory stopped.
fn advance(executor: &mut Executor<RangeKey>, log: &mut File) -> Result<String, Failure> {
    let now_ms = SystemTime::UNIX_EPOCH.elapsed()?.as_millis() as u64;
    if let Some((_, record)) = executor.start_next(now_ms) {
        write(log, &record)?;
    }
    let Some(id) = executor.started().next() else { return Ok("nothing now".into()) };
    // A real system copies the range's keys here; see `docs/internals/patterns/range.md`.
    write(log, &executor.switch(id)?)?;
    Ok(executor.step(id).map_or_else(String::new, |(step, _)| step.to_string()))
}

/// Runs one incarnation of the directory. It answers a key with its owner, and exits after `!move`.
fn run_once(socket: &UdpSocket, path: &Path) -> Result<(), Failure> {
    let ((mut executor, mut log), mut question) = (open(path)?, [0; 1_400]);
    let done = executor.states().iter().filter(|state| **state == StepState::Done).count();
    println!("the directory starts: {done} of {} steps are done", executor.states().len());
    loop {
        let (length, from) = socket.recv_from(&mut question)?;
        if question[..length] == *b"!move" {
            socket.send_to(advance(&mut executor, &mut log)?.as_bytes(), from)?;
            return Ok(());
        }
        let owner = executor.map().find(&ORDER.position(&question[..length])).owner();
        socket.send_to(owner.to_string().as_bytes(), from)?;
    }
}

fn main() -> Result<(), Failure> {
    let (directory, path) = (UdpSocket::bind("127.0.0.1:0")?, env::temp_dir().join("keypact-range.log"));
    let (client, mut answer) = (UdpSocket::bind("127.0.0.1:0")?, [0; 1_400]);
    client.connect(directory.local_addr()?)?;
    client.set_read_timeout(Some(Duration::from_secs(10)))?;
    thread::spawn(move || while run_once(&directory, &path).map_err(|error| eprintln!("{error}")).is_ok() {});
    for question in ["user:900", "user:1500", "!move", "user:1500", "!move", "user:1500", "user:2500"] {
        client.send(question.as_bytes())?;
        let length = client.recv(&mut answer).map_err(|error| format!("no answer: {error}"))?;
        println!("{question}: {}", String::from_utf8_lossy(&answer[..length]));
    }
    Ok(())
}
