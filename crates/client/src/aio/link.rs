//! One connection, on which many calls pipeline their commands.

use std::io;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::BytesMut;
use keypact_resp::{Value, ValueParser};
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufWriter};
use tokio::net::TcpStream;
use tokio::sync::mpsc::{self, Receiver, Sender, UnboundedReceiver, UnboundedSender};
use tokio::task::JoinHandle;

use super::{Options, lock, reply};
use crate::connection::reply_limits;

const QUEUED_BATCHES: usize = 1_024;
const BUFFER_BYTES: usize = 64 << 10;

/// Where the next `count` replies go.
struct Expected {
    count: usize,
    replies: Sender<Value>,
}

/// The replies to the commands of one [`Link::send`].
pub(super) struct Replies(Receiver<Value>);

impl Replies {
    /// `None` if the connection is lost, or the reply is not RESP2. Cancelling it loses nothing.
    pub(super) async fn recv(&mut self) -> Option<redis::Value> {
        reply::convert(self.recv_raw().await?)
    }

    /// As [`Replies::recv`], without copying the strings.
    pub(super) async fn recv_raw(&mut self) -> Option<Value> {
        self.0.recv().await
    }
}

/// When the first command since the last received byte was sent.
type SilentSince = Mutex<Option<Instant>>;

/// Dropping it closes the connection.
pub(super) struct Link {
    batches: Sender<(Vec<u8>, Expected)>,
    silent_since: Arc<SilentSince>,
    task: JoinHandle<()>,
}

impl Drop for Link {
    fn drop(&mut self) {
        self.task.abort();
    }
}

trait Socket: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Socket for T {}

impl Link {
    pub(super) async fn open(address: &str, options: &Options) -> io::Result<Link> {
        let tcp = TcpStream::connect(address).await?;
        tcp.set_nodelay(true)?;
        // Otherwise the kernel could deliver an abandoned write minutes later, when a partition heals.
        tcp.set_zero_linger()?;
        let socket: Box<dyn Socket> = match options.tls.clone() {
            None => Box::new(tcp),
            Some(config) => {
                let host =
                    address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']);
                let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
                Box::new(tokio_rustls::TlsConnector::from(config).connect(name, tcp).await?)
            }
        };
        let (batches, queue) = mpsc::channel(QUEUED_BATCHES);
        let silent_since = Arc::<SilentSince>::default();
        Ok(Link { batches, task: tokio::spawn(run(socket, queue, silent_since.clone())), silent_since })
    }

    /// Whether a command has met with silence for `limit`, even if its caller no longer waits.
    pub(super) fn is_silent_for(&self, limit: Duration) -> bool {
        lock(&self.silent_since).is_some_and(|since| since.elapsed() >= limit)
    }

    pub(super) fn is_open(&self) -> bool {
        !self.batches.is_closed()
    }

    /// Queues commands that have `count` replies, of which `buffered` may wait unread. The receiver ends early if the
    /// connection is lost. `None`, like cancellation, means that nothing was sent.
    pub(super) async fn send(&self, bytes: Vec<u8>, count: usize, buffered: usize) -> Option<Replies> {
        let (replies, receiver) = mpsc::channel(buffered);
        self.batches.send((bytes, Expected { count, replies })).await.ok().map(|()| Replies(receiver))
    }

    /// Queues a command whose reply goes to an earlier, unlimited receiver. Skipped if the queue is full.
    pub(super) fn send_more(&self, bytes: Vec<u8>) {
        let _ = self.batches.try_send((bytes, Expected { count: 0, replies: mpsc::channel(1).0 }));
    }
}

async fn run(
    socket: Box<dyn Socket>,
    mut queue: Receiver<(Vec<u8>, Expected)>,
    silent_since: Arc<SilentSince>,
) {
    let ((reader, writer), (sent, mut awaited)) = (tokio::io::split(socket), mpsc::unbounded_channel());
    tokio::select! {
        _ = write(writer, &mut queue, &sent, &silent_since) => {}
        _ = read(reader, &mut awaited, &silent_since) => {}
    }
    queue.close();
}

async fn write(
    writer: impl AsyncWrite + Unpin,
    queue: &mut Receiver<(Vec<u8>, Expected)>,
    sent: &UnboundedSender<Expected>,
    silent_since: &SilentSince,
) -> Option<()> {
    let mut writer = BufWriter::with_capacity(BUFFER_BYTES, writer);
    loop {
        let (bytes, expected) = queue.recv().await?;
        if expected.count == 0 {
            writer.write_all(&bytes).await.ok()?;
        } else if !expected.replies.is_closed() {
            sent.send(expected).ok()?;
            lock(silent_since).get_or_insert_with(Instant::now);
            writer.write_all(&bytes).await.ok()?;
        }
        if queue.is_empty() {
            writer.flush().await.ok()?;
        }
    }
}

async fn read(
    mut reader: impl AsyncRead + Unpin,
    awaited: &mut UnboundedReceiver<Expected>,
    silent_since: &SilentSince,
) -> Option<()> {
    let (mut parser, mut input, mut current) = (ValueParser::new(reply_limits()), BytesMut::new(), None);
    loop {
        while let Some(value) = parser.next(&mut input).ok()? {
            let Expected { count, replies } = current.take().or_else(|| awaited.try_recv().ok())?;
            // The caller may have given up.
            let _ = replies.send(value).await;
            current = (count > 1).then(|| Expected { count: count - 1, replies });
        }
        input.reserve(BUFFER_BYTES);
        reader.read_buf(&mut input).await.ok().filter(|length| *length > 0)?;
        *lock(silent_since) = None;
    }
}
