//! TLS on the client, peer and HTTP ports.
//!
//! A handshake runs on an async stream. Afterwards the socket is used directly again, so that the batched system calls
//! still apply, and a [`Session`] translates between its bytes and the connection's buffers.

mod certificates;
mod session;

use std::io;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio_rustls::TlsAcceptor;

pub use certificates::check_certificate;
pub(crate) use certificates::{Configs, server_name};
pub(crate) use session::Session;

use self::certificates::Loader;
use crate::{Identity, Shutdown, TlsFiles};

const RELOAD_INTERVAL: Duration = Duration::from_millis(500);
pub(crate) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// The first byte that a TLS client sends.
const HANDSHAKE_RECORD: u8 = 0x16;
const TLS_REQUIRED: &[u8] = b"-ERR this port requires TLS: connect with --tls and --cacert, or rediss://\r\n";

/// A socket with or without TLS.
pub(crate) trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}
impl<S: AsyncRead + AsyncWrite + Unpin + Send> Stream for S {}

/// The current certificates, and the thread that reloads them and does the clients' handshakes. On the node's thread,
/// the signatures for a wave of new clients could outlast an election timeout.
pub(crate) struct Tls {
    configs: watch::Receiver<Configs>,
    runtime: Handle,
    shutdown: Shutdown,
    thread: Option<JoinHandle<()>>,
}

impl Tls {
    pub(crate) fn start(files: &TlsFiles, identity: &Identity) -> io::Result<Arc<Tls>> {
        let (mut loader, first) = Loader::new(files, identity).map_err(io::Error::other)?;
        let (sender, configs) = watch::channel(first);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let (handle, shutdown) = (runtime.handle().clone(), Shutdown::new());
        let stop = shutdown.clone();
        let reload = async move {
            while tokio::time::timeout(RELOAD_INTERVAL, stop.asked()).await.is_err() {
                if let Some(configs) = loader.poll() {
                    sender.send_replace(configs);
                }
            }
        };
        let thread =
            std::thread::Builder::new().name("tls".to_owned()).spawn(move || runtime.block_on(reload))?;
        Ok(Arc::new(Tls { configs, runtime: handle, shutdown, thread: Some(thread) }))
    }

    pub(crate) fn configs(&self) -> Configs {
        self.configs.borrow().clone()
    }

    pub(crate) async fn accept_client(&self, socket: TcpStream) -> io::Result<(TcpStream, Session)> {
        socket.set_nodelay(true)?;
        let handshake = handshake(socket.into_std()?, self.configs().clients.into());
        let task = self.runtime.spawn(async { tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake).await? });
        let (socket, session) = task.await??;
        Ok((TcpStream::from_std(socket)?, session))
    }
}

impl Drop for Tls {
    fn drop(&mut self) {
        self.shutdown.stop();
        // A panic of that thread has been printed.
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

async fn handshake(
    socket: std::net::TcpStream,
    acceptor: TlsAcceptor,
) -> io::Result<(std::net::TcpStream, Session)> {
    let (mut socket, mut first) = (TcpStream::from_std(socket)?, [0]);
    if socket.peek(&mut first).await? == 1 && first != [HANDSHAKE_RECORD] {
        socket.write_all(TLS_REQUIRED).await?;
        socket.shutdown().await?;
        // Closing with unread input would reset the connection and could destroy the reply.
        tokio::io::copy(&mut socket.take(1 << 20), &mut tokio::io::sink()).await?;
        return Err(io::Error::other("the client does not use TLS"));
    }
    let (socket, connection) = acceptor.accept(socket).await?.into_inner();
    Ok((socket.into_std()?, Session::new(connection.into())))
}
