//! A blocking socket, with or without TLS.

use std::io::{self, ErrorKind, Read, Write};
use std::net::TcpStream;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ClientConnection};

#[derive(Debug)]
pub(super) struct Stream {
    pub(super) socket: TcpStream,
    /// A session that a panic left half updated fails the authentication of its next record.
    tls: AssertUnwindSafe<Option<Box<ClientConnection>>>,
}

impl Stream {
    pub(super) fn new(socket: TcpStream) -> Stream {
        Stream { socket, tls: AssertUnwindSafe(None) }
    }

    /// Completes a handshake with a server whose certificate names the host of `address`.
    pub(super) fn start_tls(&mut self, address: &str, config: Arc<ClientConfig>) -> io::Result<()> {
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']);
        let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
        let mut session = ClientConnection::new(config, name).map_err(io::Error::other)?;
        while session.is_handshaking() {
            session.complete_io(&mut self.socket).map_err(|error| match error.kind() {
                ErrorKind::WouldBlock | ErrorKind::TimedOut => io::Error::new(
                    ErrorKind::TimedOut,
                    "the TLS handshake timed out; does the server use TLS?",
                ),
                kind => io::Error::new(kind, format!("the TLS handshake failed: {error}")),
            })?;
        }
        *self.tls = Some(Box::new(session));
        Ok(())
    }

    pub(super) fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self.tls.as_deref_mut() {
            Some(session) => rustls::Stream::new(session, &mut self.socket).read(buffer),
            None => self.socket.read(buffer),
        }
    }

    pub(super) fn write_all(&mut self, bytes: &[u8]) -> io::Result<()> {
        let Some(session) = self.tls.as_deref_mut() else { return self.socket.write_all(bytes) };
        let mut stream = rustls::Stream::new(session, &mut self.socket);
        stream.write_all(bytes)?;
        stream.flush()
    }
}
