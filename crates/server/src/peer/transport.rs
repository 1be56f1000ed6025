//! A peer connection during its handshake, with or without mutual TLS.

use std::io;

use tokio::net::TcpStream;
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};

use crate::tls::{Session, Stream, Tls, server_name};

/// RFC 9266.
const BINDING_LABEL: &[u8] = b"EXPORTER-Channel-Binding";

pub(crate) enum Transport {
    Plain(TcpStream),
    Tls(Box<TlsStream<TcpStream>>),
}

impl Transport {
    /// `address` is the peer's as advertised; its certificate must name that host.
    pub(crate) async fn dial(socket: TcpStream, tls: Option<&Tls>, address: &str) -> io::Result<Transport> {
        let Some(tls) = tls else { return Ok(Transport::Plain(socket)) };
        let stream = TlsConnector::from(tls.configs().dialler).connect(server_name(address)?, socket).await?;
        Ok(Transport::Tls(Box::new(stream.into())))
    }

    pub(crate) async fn accept(socket: TcpStream, tls: Option<&Tls>) -> io::Result<Transport> {
        let Some(tls) = tls else { return Ok(Transport::Plain(socket)) };
        Ok(Transport::Tls(Box::new(TlsAcceptor::from(tls.configs().peers).accept(socket).await?.into())))
    }

    /// A value that only the two ends of this TLS session share; empty without TLS.
    pub(crate) fn binding(&self) -> io::Result<Vec<u8>> {
        let Transport::Tls(stream) = self else { return Ok(Vec::new()) };
        let exported = match &**stream {
            TlsStream::Client(stream) => {
                stream.get_ref().1.export_keying_material(vec![0; 32], BINDING_LABEL, None)
            }
            TlsStream::Server(stream) => {
                stream.get_ref().1.export_keying_material(vec![0; 32], BINDING_LABEL, None)
            }
        };
        exported.map_err(io::Error::other)
    }

    pub(crate) fn stream(&mut self) -> &mut dyn Stream {
        match self {
            Transport::Plain(socket) => socket,
            Transport::Tls(stream) => stream,
        }
    }

    pub(crate) fn into_parts(self) -> (TcpStream, Option<Session>) {
        let stream = match self {
            Transport::Plain(socket) => return (socket, None),
            Transport::Tls(stream) => *stream,
        };
        match stream {
            TlsStream::Client(stream) => {
                let (socket, connection) = stream.into_inner();
                (socket, Some(Session::new(connection.into())))
            }
            TlsStream::Server(stream) => {
                let (socket, connection) = stream.into_inner();
                (socket, Some(Session::new(connection.into())))
            }
        }
    }
}
