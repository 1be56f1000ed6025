//! A RESP2 client for large requests and replies.

use std::fmt::Write;
use std::net::SocketAddr;
use std::time::Instant;

use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

use crate::error::Failure;

/// Commands, or elements of one command, that are sent together while loading.
const BATCH: u64 = 1_000;

/// What is kept of a reply.
#[derive(Debug)]
pub(super) struct Reply {
    /// The strings and integers in it, at any depth.
    pub(super) scalars: u64,
    pub(super) last: String,
    pub(super) took_ms: f64,
}

pub(super) struct Client(BufReader<TcpStream>);

impl Client {
    pub(super) async fn connect(address: SocketAddr) -> Result<Client, Failure> {
        let stream =
            TcpStream::connect(address).await.map_err(Failure::io(format!("connecting to {address}")))?;
        stream.set_nodelay(true).map_err(Failure::io("TCP_NODELAY"))?;
        Ok(Client(BufReader::with_capacity(256 << 10, stream)))
    }

    /// Runs a command whose words are separated by spaces. An error reply is a failure.
    pub(super) async fn call(&mut self, line: &str) -> Result<Reply, Failure> {
        self.pipeline(&[line]).await
    }

    /// Runs `head` with the words of `count` items, a batch at a time.
    pub(super) async fn add(
        &mut self,
        head: &str,
        count: u64,
        item: impl Fn(u64) -> String,
    ) -> Result<(), Failure> {
        for items in batches(count, item) {
            self.call(&format!("{head} {}", items.join(" "))).await?;
        }
        Ok(())
    }

    pub(super) async fn repeat(&mut self, count: u64, line: impl Fn(u64) -> String) -> Result<(), Failure> {
        for lines in batches(count, line) {
            self.pipeline(&lines).await?;
        }
        Ok(())
    }

    async fn pipeline(&mut self, lines: &[impl AsRef<str>]) -> Result<Reply, Failure> {
        let mut request = String::new();
        for line in lines.iter().map(AsRef::as_ref) {
            _ = write!(request, "*{}\r\n", line.split(' ').count());
            line.split(' ').for_each(|word| _ = write!(request, "${}\r\n{word}\r\n", word.len()));
        }
        let start = Instant::now();
        self.0.write_all(request.as_bytes()).await.map_err(Failure::io("sending"))?;
        let (mut owed, mut scalars, mut bytes) = (lines.len(), 0, Vec::new());
        while owed > 0 {
            owed -= 1;
            bytes.clear();
            self.0.read_until(b'\n', &mut bytes).await.map_err(Failure::io("receiving"))?;
            let line = str::from_utf8(&bytes).map_err(|_| Failure::Malformed("a reply's header"))?.trim_end();
            let (kind, rest) =
                line.split_at_checked(1).ok_or(Failure::Malformed("a reply that ends early"))?;
            match (kind, rest.parse::<usize>()) {
                ("-", _) => return Err(Failure::Wrong(format!("{:.60}: {rest}", lines[0].as_ref()))),
                ("*", count) => owed += count.unwrap_or(0),
                ("$", Ok(length)) => {
                    bytes.resize(length + 2, 0);
                    self.0.read_exact(&mut bytes).await.map_err(Failure::io("receiving"))?;
                    scalars += 1;
                }
                _ => scalars += 1,
            }
        }
        let last = String::from_utf8_lossy(&bytes).trim_end().to_owned();
        Ok(Reply { scalars, last, took_ms: start.elapsed().as_secs_f64() * 1e3 })
    }
}

fn batches(count: u64, item: impl Fn(u64) -> String) -> impl Iterator<Item = Vec<String>> {
    (0..count.div_ceil(BATCH)).map(move |at| (at * BATCH..count.min((at + 1) * BATCH)).map(&item).collect())
}

/// A permutation of `0..count`, unless the prime divides `count`.
pub(super) fn shuffled(index: u64, count: u64) -> u64 {
    index * 7_919 % count
}
