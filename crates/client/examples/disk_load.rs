//! The client of `benches/disk.py`, which needs skewed keys and incompressible values. `redis-benchmark` has neither.
//!
//! It prints the rate, and the 99th percentile in microseconds. `fill` and `mset` write each key once, or else `OVERWRITES` random keys.

use std::error::Error;
use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

const USAGE: &str =
    "usage: disk_load PORT fill|mset|set|get|skewed PREFIX KEYS CONNECTIONS SECONDS VALUE_BYTES OVERWRITES";
const FILL_PIPELINE: usize = 64;

struct Client<'a> {
    stream: TcpStream,
    prefix: &'a str,
    state: u64,
    /// A multiple of 8.
    value_bytes: usize,
    /// Kvrocks syncs each command of a pipeline by itself, so it is filled with `MSET`.
    uses_mset: bool,
}

impl Client<'_> {
    fn draw(&mut self) -> u64 {
        self.state ^= self.state << 13;
        self.state ^= self.state >> 7;
        self.state ^= self.state << 17;
        self.state
    }

    /// Sends a command for each key, and checks the replies. A value begins with the number of its key.
    fn exchange(&mut self, numbers: &[u64], is_write: bool) -> io::Result<()> {
        let value_bytes = self.value_bytes;
        let mut bytes = Vec::with_capacity(numbers.len() * (value_bytes + 64));
        if self.uses_mset {
            write!(bytes, "*{}\r\n$4\r\nMSET\r\n", 1 + 2 * numbers.len())?;
        }
        for number in numbers {
            let key = format!("{}:{number:012}", self.prefix);
            if !self.uses_mset {
                bytes.extend(if is_write { b"*3\r\n$3\r\nSET\r\n" } else { b"*2\r\n$3\r\nGET\r\n" });
            }
            write!(bytes, "${}\r\n{key}\r\n", key.len())?;
            if is_write {
                write!(bytes, "${value_bytes}\r\n{number:08x}")?;
                (1..value_bytes / 8).for_each(|_| bytes.extend(self.draw().to_le_bytes()));
                bytes.extend(b"\r\n");
            }
        }
        self.stream.write_all(&bytes)?;
        let (start, length) = match is_write {
            true if self.uses_mset => ("+OK\r\n".to_owned(), 5),
            true => ("+OK\r\n".repeat(numbers.len()), 5 * numbers.len()),
            false => (
                format!("${value_bytes}\r\n{:08x}", numbers[0]),
                value_bytes + value_bytes.to_string().len() + 5,
            ),
        };
        bytes.resize(length, 0);
        self.stream.read_exact(&mut bytes)?;
        if bytes.starts_with(start.as_bytes()) {
            Ok(())
        } else {
            Err(io::Error::other(bytes.escape_ascii().to_string()))
        }
    }

    /// Nine in ten skewed reads go to a twentieth of the keys.
    fn run(&mut self, work: &str, keys: u64, end: Instant) -> io::Result<Vec<Duration>> {
        let mut times = Vec::new();
        while Instant::now() < end {
            let is_hot = work == "skewed" && !self.draw().is_multiple_of(10);
            let (number, began) =
                (if is_hot { self.draw() % (keys / 20) * 20 } else { self.draw() % keys }, Instant::now());
            self.exchange(&[number], work == "set")?;
            times.push(began.elapsed());
        }
        Ok(times)
    }
}

fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [port, work, prefix, keys, connections, seconds, value_bytes, overwrites] = &arguments[..] else {
        return Err(USAGE.into());
    };
    let value_bytes: usize = value_bytes.parse()?;
    let overwrites: usize = overwrites.parse()?;
    let (port, keys, connections): (u16, u64, usize) = (port.parse()?, keys.parse()?, connections.parse()?);
    let (began, duration) = (Instant::now(), Duration::from_secs(seconds.parse()?));
    let connect = |index: u64| -> io::Result<Vec<Duration>> {
        let state = (u64::from(std::process::id()) << 16 | index).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let mut client = Client {
            stream: TcpStream::connect(("127.0.0.1", port))?,
            prefix,
            state,
            value_bytes,
            uses_mset: work == "mset",
        };
        client.stream.set_nodelay(true)?;
        client.stream.set_read_timeout(Some(Duration::from_secs(60)))?;
        if work != "fill" && !client.uses_mset {
            return client.run(work, keys, began + duration);
        }
        let numbers: Vec<u64> = match overwrites {
            0 => (index..keys).step_by(connections).collect(),
            _ => (0..overwrites / connections).map(|_| client.draw() % keys).collect(),
        };
        numbers.chunks(FILL_PIPELINE).try_for_each(|batch| client.exchange(batch, true))?;
        Ok(vec![Duration::ZERO; numbers.len()])
    };
    let mut times = std::thread::scope(|scope| {
        let threads: Vec<_> =
            (0..connections as u64).map(|index| scope.spawn(move || connect(index))).collect();
        threads
            .into_iter()
            .map(|thread| thread.join().expect("a client does not panic"))
            .collect::<io::Result<Vec<_>>>()
    })?
    .concat();
    let (rate, rank) = (times.len() as f64 / began.elapsed().as_secs_f64(), times.len() * 99 / 100);
    println!("{rate:.0} {}", times.select_nth_unstable(rank).1.as_micros());
    Ok(())
}
