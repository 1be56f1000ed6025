//! The real host.
#![allow(
    clippy::disallowed_types,
    clippy::disallowed_methods,
    reason = "this is the operating system's side"
)]

use std::io::{self, IsTerminal, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant, UNIX_EPOCH};

use rustls::pki_types::ServerName;
use rustls::{AlertDescription, ClientConfig, ClientConnection, Error, StreamOwned};

use super::{Socket, Stream};
use crate::secrets::conceal;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const WRITE_TIMEOUT: Duration = Duration::from_secs(120);

static START: LazyLock<Instant> = LazyLock::new(Instant::now);

pub(super) fn now() -> Duration {
    START.elapsed()
}

pub(super) fn wall_ms() -> u64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64
}

pub(super) fn random() -> io::Result<u64> {
    getrandom::u64().map_err(|error| io::Error::other(error.to_string()))
}

/// Writes at once, even into a pipe. It is no error if the reader has closed that.
pub(super) fn print(stream: Stream, line: &str) {
    let line = conceal(stream, line);
    let write = |out: &mut dyn Write| writeln!(out, "{line}").and_then(|()| out.flush());
    _ = match stream {
        Stream::Output => write(&mut io::stdout().lock()),
        Stream::Error => write(&mut io::stderr().lock()),
    };
}

pub(super) fn has_terminal() -> bool {
    io::stderr().is_terminal()
}

pub(super) fn prompt(lines: &[String]) -> io::Result<Option<String>> {
    if !io::stdin().is_terminal() || !has_terminal() {
        return Ok(None);
    }
    lines.iter().for_each(|line| print(Stream::Error, line));
    let mut answer = String::new();
    io::stdin().read_line(&mut answer).map(|_| Some(answer))
}

impl Socket for TcpStream {
    fn set_read_timeout(&self, timeout: Duration) -> io::Result<()> {
        TcpStream::set_read_timeout(self, Some(timeout))
    }
}

impl Socket for StreamOwned<ClientConnection, TcpStream> {
    fn set_read_timeout(&self, timeout: Duration) -> io::Result<()> {
        self.sock.set_read_timeout(Some(timeout))
    }
}

pub(super) fn connect(address: &str, tls: Option<Arc<ClientConfig>>) -> io::Result<Box<dyn Socket>> {
    let mut tcp = Err(io::ErrorKind::NotFound.into());
    for candidate in address.to_socket_addrs()? {
        tcp = tcp.or_else(|_| TcpStream::connect_timeout(&candidate, CONNECT_TIMEOUT));
    }
    let tcp = tcp?;
    tcp.set_nodelay(true)?;
    tcp.set_write_timeout(Some(WRITE_TIMEOUT))?;
    let Some(config) = tls else { return Ok(Box::new(tcp)) };
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']);
    let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
    let session = ClientConnection::new(config, name).map_err(io::Error::other)?;
    Ok(Box::new(StreamOwned::new(session, tcp)))
}

/// The text of a connection's error, with the likely cause if TLS failed.
pub(crate) fn explain_tls(error: &io::Error) -> String {
    use AlertDescription as Alert;
    let cause = match error.get_ref().and_then(|cause| cause.downcast_ref::<Error>()) {
        Some(Error::Other(cause)) => return cause.to_string(),
        Some(Error::InvalidMessage(_)) => "the reply is not TLS; does that port use TLS?",
        Some(Error::InvalidCertificate(_)) => {
            "the server did not prove that it holds its certificate's key, or the key is of an unsupported kind"
        }
        Some(Error::AlertReceived(Alert::CertificateRequired)) => "the server requires a client certificate",
        Some(Error::AlertReceived(Alert::HandshakeFailure)) => {
            "the server ended the TLS handshake; it may require a client certificate, or other cipher suites"
        }
        Some(Error::AlertReceived(
            Alert::UnknownCA
            | Alert::BadCertificate
            | Alert::CertificateExpired
            | Alert::UnsupportedCertificate,
        )) => "the server refused the client certificate",
        Some(Error::AlertReceived(Alert::ProtocolVersion)) => "the server supports neither TLS 1.2 nor 1.3",
        _ => return error.to_string(),
    };
    cause.to_owned()
}
