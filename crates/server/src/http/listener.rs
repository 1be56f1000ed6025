//! Bounds the number and idle time of HTTP connections, and does their TLS handshakes.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::serve::Listener;
use keypact_console::serve::{Accept, Pending, Stream};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, Sleep, sleep, timeout};
use tokio_rustls::TlsAcceptor;

use crate::tls::{HANDSHAKE_TIMEOUT, Tls};

pub(super) struct Bounded {
    listener: TcpListener,
    tls: Option<Arc<Tls>>,
    handshakes: JoinSet<Option<Connection>>,
    permits: Arc<Semaphore>,
    idle_timeout: Duration,
    /// Without this, it always accepts.
    is_accepting: Option<watch::Receiver<bool>>,
}

impl Bounded {
    pub(super) fn new(
        listener: TcpListener,
        tls: Option<Arc<Tls>>,
        connections: usize,
        idle_timeout: Duration,
    ) -> Bounded {
        Bounded {
            listener,
            tls,
            handshakes: JoinSet::new(),
            permits: Arc::new(Semaphore::new(connections)),
            idle_timeout,
            is_accepting: None,
        }
    }

    /// Leaves new connections to another process while the value is false. Those that it has accepted are still served.
    pub(super) fn only_while(self, is_accepting: watch::Receiver<bool>) -> Bounded {
        Bounded { is_accepting: Some(is_accepting), ..self }
    }

    async fn next_connection(&mut self) -> Connection {
        loop {
            let next = async {
                let permit = self.permits.clone().acquire_owned().await.expect("it is never closed");
                (permit, accept(&mut self.listener, self.is_accepting.as_mut()).await)
            };
            let (_permit, socket) = tokio::select! {
                accepted = next => accepted,
                Some(finished) = self.handshakes.join_next() => match finished {
                    Ok(Some(established)) => return established,
                    _ => continue,
                },
            };
            let (idle_timeout, idle) = (self.idle_timeout, Box::pin(sleep(self.idle_timeout)));
            let ready = move |stream: Box<dyn Stream>| Connection { stream, idle, idle_timeout, _permit };
            let Some(tls) = &self.tls else { return ready(Box::new(socket)) };
            let handshake = timeout(HANDSHAKE_TIMEOUT, TlsAcceptor::from(tls.configs().http).accept(socket));
            self.handshakes.spawn(async move { Some(ready(Box::new(handshake.await.ok()?.ok()?))) });
        }
    }
}

async fn accept(listener: &mut TcpListener, is_accepting: Option<&mut watch::Receiver<bool>>) -> TcpStream {
    let Some(is_accepting) = is_accepting else { return Listener::accept(listener).await.0 };
    loop {
        let may_accept = *is_accepting.borrow_and_update();
        tokio::select! {
            biased;
            Ok(()) = is_accepting.changed() => {}
            (socket, _) = Listener::accept(listener), if may_accept => return socket,
            else => std::future::pending().await,
        }
    }
}

impl Accept for Bounded {
    fn accept(&mut self) -> Pending<'_, Box<dyn Stream>> {
        Box::pin(async { Box::new(self.next_connection().await) as Box<dyn Stream> })
    }
}

struct Connection {
    stream: Box<dyn Stream>,
    idle: Pin<Box<Sleep>>,
    idle_timeout: Duration,
    _permit: OwnedSemaphorePermit,
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let read = Pin::new(&mut self.stream).poll_read(context, buffer);
        if read.is_ready() {
            let until = Instant::now() + self.idle_timeout;
            self.idle.as_mut().reset(until);
            return read;
        }
        // An empty read ends the connection.
        self.idle.as_mut().poll(context).map(Ok)
    }
}

impl AsyncWrite for Connection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
