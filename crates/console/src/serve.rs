//! The HTTP protocol on the connections that the server accepts.
//!
//! Nothing here is generic, so the HTTP libraries are compiled with this crate, and not with the server at its level of optimization.

use std::io;
use std::pin::Pin;

use axum::Router;
use axum::serve::Listener;
use tokio::io::{AsyncRead, AsyncWrite};

pub type Pending<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// A socket with or without TLS.
pub trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}
impl<S: AsyncRead + AsyncWrite + Unpin + Send> Stream for S {}

/// A source of connections.
pub trait Accept: Send {
    fn accept(&mut self) -> Pending<'_, Box<dyn Stream>>;
}

impl Listener for Box<dyn Accept> {
    type Io = Box<dyn Stream>;
    type Addr = ();

    async fn accept(&mut self) -> (Box<dyn Stream>, ()) {
        (self.as_mut().accept().await, ())
    }

    fn local_addr(&self) -> io::Result<()> {
        Ok(())
    }
}

/// Answers the requests on each connection, until the future is dropped.
pub fn serve(connections: Box<dyn Accept>, router: Router) -> Pending<'static, io::Result<()>> {
    Box::pin(axum::serve(connections, router).into_future())
}
