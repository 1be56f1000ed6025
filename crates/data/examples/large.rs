//! Times commands on large values, next to their estimates and optionally to a Redis or Valkey server.
//!
//! ```text
//! cargo run --release -p keypact-data --example large -- [--size N] [--peer PORT] [TEXT ...]
//! ```
//! It runs the cases that start with one of the texts, or all. Both times are the thread's CPU time for executing the
//! command and building its reply, without parsing or sending. The peer must listen on 127.0.0.1, and **all its keys
//! are deleted**.
#![allow(
    clippy::disallowed_macros,
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "a benchmark"
)]

#[path = "../tests/data/large.rs"]
mod large;

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;

use keypact_resp::Value;
use large::{CASES, Line, apply, command, expand, loaded, setup, words};
use rustix::time::{ClockId, clock_gettime};

/// The server's allocator.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn cpu_ms() -> f64 {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    time.tv_sec as f64 * 1e3 + time.tv_nsec as f64 / 1e6
}

struct Peer(BufReader<TcpStream>);

/// What the peer's replies contained.
#[derive(Default)]
struct Seen {
    cpu_ms: Vec<f64>,
    has_error: bool,
}

impl Peer {
    fn call(&mut self, lines: &[Line], seen: &mut Seen) {
        for chunk in lines.chunks(1000) {
            let mut out = Vec::new();
            for line in chunk {
                write!(out, "*{}\r\n", line.len()).expect("memory");
                for word in line {
                    write!(out, "${}\r\n", word.len()).expect("memory");
                    out.extend_from_slice(word);
                    out.extend_from_slice(b"\r\n");
                }
            }
            self.0.get_mut().write_all(&out).expect("the peer is connected");
            chunk.iter().for_each(|_| self.read_reply(seen, &mut String::new()));
        }
    }

    fn read_reply(&mut self, seen: &mut Seen, line: &mut String) {
        line.clear();
        self.0.read_line(line).expect("the peer replies");
        match (line.as_bytes()[0], line[1..].trim_end().parse::<usize>()) {
            (b'$', Ok(len)) => {
                let mut bytes = vec![0; len + 2];
                self.0.read_exact(&mut bytes).expect("the peer replies");
                if bytes.starts_with(b"# CPU") {
                    let text = String::from_utf8_lossy(&bytes);
                    let seconds =
                        text.lines().filter_map(|row| row.split_once("main_thread:")?.1.parse::<f64>().ok());
                    seen.cpu_ms.push(seconds.sum::<f64>() * 1e3);
                }
            }
            (b'*', Ok(len)) => (0..len).for_each(|_| self.read_reply(seen, line)),
            (kind, _) => seen.has_error |= kind == b'-',
        }
    }

    /// `None` if the peer refuses the command. A transaction keeps parsing and sending out of the measurement.
    fn time_ms(&mut self, setup: &[Line], line: Line) -> Option<f64> {
        let mut seen = Seen::default();
        self.call(setup, &mut seen);
        self.call(&[words("multi"), words("info cpu"), line, words("info cpu"), words("exec")], &mut seen);
        self.call(&[words("flushall")], &mut seen);
        let [before, after] = seen.cpu_ms[..] else { return None };
        (!seen.has_error).then_some(after - before)
    }
}

fn run(case: &str, size: usize, peer: Option<&mut Peer>) {
    let setup = setup(case, size);
    let mut partition = loaded(&setup);
    let line = expand(case, size, &partition);
    let command = command(&line);
    let (estimate_ms, start_ms) = (partition.estimates().cost_ns(&command) as f64 / 1e6, cpu_ms());
    let reply = if command.spec().is_write() {
        apply(&mut partition, &command)
    } else {
        partition.read(1000, &command)
    };
    let own_ms = cpu_ms() - start_ms;
    if let Value::Error(error) = reply {
        return println!("{case:62} {error:?}");
    }
    drop((reply, partition));
    let peer_ms = peer.and_then(|peer| peer.time_ms(&setup, line));
    let compared =
        peer_ms.map_or(String::new(), |peer_ms| format!(" {peer_ms:9.2} {:6.2}", own_ms / peer_ms));
    println!("{case:62} {own_ms:9.2} {estimate_ms:9.2}{compared}");
}

fn main() {
    let (mut arguments, mut size, mut peer, mut texts) =
        (std::env::args().skip(1), 1_000_000, None, Vec::new());
    while let Some(argument) = arguments.next() {
        let mut number =
            || arguments.next().and_then(|text| text.parse::<usize>().ok()).expect("a number follows");
        match argument.as_str() {
            "--size" => size = number(),
            "--peer" => {
                let stream = TcpStream::connect(format!("127.0.0.1:{}", number())).expect("the peer listens");
                peer = Some(Peer(BufReader::new(stream)));
            }
            _ => texts.push(argument),
        }
    }
    println!("{:62} {:>9} {:>9} {:>9} {:>6}", format!("{size} elements"), "ms", "estimate", "peer", "ratio");
    for case in
        CASES.iter().filter(|case| texts.is_empty() || texts.iter().any(|text| case.starts_with(text)))
    {
        run(case, size, peer.as_mut());
    }
}
