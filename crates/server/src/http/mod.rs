//! Serves the routes of `keypact-console` on a thread and runtime of their own.

mod listener;
pub(crate) mod standby;

use std::io;
use std::net::{IpAddr, TcpListener};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use axum::Router;
use keypact_console::guard::{Guard, UserSource};
use keypact_console::probes::{Questions, router};
use keypact_console::serve::serve;

use crate::Shutdown;
use crate::options::Options;
use crate::settings::Listeners;
use crate::tls::Tls;

/// Connections at a time; others wait.
const CONNECTIONS: usize = 64;
/// Who says nothing for so long is cut off.
const SILENCE_MAX: Duration = Duration::from_secs(30);

/// Serves until `shutdown`. With an [`obstacle`], the console shows no data.
pub(crate) fn spawn(
    listener: TcpListener,
    questions: Questions,
    console: Router,
    users: UserSource,
    obstacle: Option<&'static str>,
    tls: Option<Arc<Tls>>,
    shutdown: Shutdown,
) -> io::Result<JoinHandle<()>> {
    let guard =
        Guard { users, is_local: tls.is_none() && listener.local_addr()?.ip().is_loopback(), obstacle };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    std::thread::Builder::new().name("http".to_owned()).spawn(move || {
        runtime.block_on(async move {
            let listener = match tokio::net::TcpListener::from_std(listener) {
                Ok(listener) => listener::Bounded::new(listener, tls, CONNECTIONS, SILENCE_MAX),
                Err(error) => return tracing::error!(%error, "cannot start the admin HTTP server"),
            };
            tokio::select! {
                result = serve(Box::new(listener), router(questions, console, guard)) => {
                    tracing::error!(?result, "the admin HTTP ended");
                }
                () = shutdown.asked() => {}
            }
        });
    })
}

const NEEDS_CERTIFICATE: &str =
    "the console shows no data, because the client port requires a certificate and the admin port does not";

const REACHES_FURTHER: &str = "the console shows no data, because the admin port listens on an address on which the client port does not";

/// Why this node's admin port must show no data to anyone: it is easier to reach than the client port.
pub(crate) fn obstacle(listeners: &Listeners, options: &Options) -> Option<&'static str> {
    let [resp, http] =
        [&listeners.resp, &listeners.http].map(|socket| socket.local_addr().map(|address| address.ip()));
    let is_within = |resp: IpAddr, http: IpAddr| resp == http || resp.is_unspecified() || http.is_loopback();
    let stand_in_addresses = options.stand_in.iter().flat_map(|stand_in| &stand_in.addresses);
    let mut client_hosts = resp.into_iter().chain(stand_in_addresses.map(|address| address.ip()));
    match http {
        _ if options.tls.as_ref().is_some_and(|tls| tls.client_auth) => Some(NEEDS_CERTIFICATE),
        Ok(http) if client_hosts.any(|resp| is_within(resp, http)) => None,
        _ => Some(REACHES_FURTHER),
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::TcpStream;

    use keypact_console::backend::Request;
    use keypact_front::access::login::Certainty;
    use keypact_front::users::Users;
    use tokio::sync::{mpsc, watch};

    use super::*;

    fn guard(is_local: bool) -> Guard {
        let (node, mut requests) = mpsc::channel(1);
        std::thread::spawn(move || {
            while let Some(request) = requests.blocking_recv() {
                if let Request::Certainty(answer) = request {
                    answer.send(Certainty::Final).unwrap();
                }
            }
        });
        let last_known = watch::channel(Arc::new(Users::new(Some("secret"), None))).1;
        Guard { users: UserSource { last_known, node }, is_local, obstacle: None }
    }

    fn answer_of(listener: std::net::SocketAddr, path: &str, authorization: &str) -> String {
        let mut stream = TcpStream::connect(listener).unwrap();
        let request = format!("GET {path} HTTP/1.1\r\nHost: x\r\n{authorization}Connection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).unwrap();
        let mut text = String::new();
        stream.read_to_string(&mut text).unwrap();
        text
    }

    fn status_of(listener: std::net::SocketAddr, path: &str, authorization: &str) -> u16 {
        answer_of(listener, path, authorization).split(' ').nth(1).unwrap().parse().unwrap()
    }

    /// Guards the node's open files, and who asks after others that never say anything.
    #[test]
    fn who_is_silent_gives_its_place_to_the_next() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        listener.set_nonblocking(true).unwrap();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let (questions, _) = mpsc::channel(1);
        let mut silent = TcpStream::connect(address).unwrap();
        let asking = std::thread::spawn(move || status_of(address, "/health", ""));
        runtime.block_on(async {
            let listener = tokio::net::TcpListener::from_std(listener).unwrap();
            let bounded = listener::Bounded::new(listener, None, 1, Duration::from_millis(50));
            let serving = serve(Box::new(bounded), router(questions, Router::new(), guard(true)));
            let answered = tokio::task::spawn_blocking(|| asking.join().unwrap());
            tokio::select! {
                _ = serving => panic!("it goes on"),
                answered = answered => assert_eq!(answered.unwrap(), 200),
            }
        });
        assert_eq!(silent.read(&mut [0]).unwrap(), 0, "it was cut off");
    }

    #[test]
    fn an_exposed_port_needs_credentials_except_for_probes() {
        let listener = TcpListener::bind("0.0.0.0:0").unwrap();
        let address = ([127, 0, 0, 1], listener.local_addr().unwrap().port()).into();
        listener.set_nonblocking(true).unwrap();
        let (questions, nobody) = mpsc::channel(1);
        // Whoever gets through is told that the node is gone.
        drop(nobody);
        let shutdown = Shutdown::new();
        let thread =
            spawn(listener, questions, Router::new(), guard(false).users, None, None, shutdown.clone())
                .unwrap();
        let rows = [
            ("/health", "", 200),
            ("/ready", "", 503),
            ("/ready/cluster", "", 401),
            ("/metrics", "", 401),
            ("/status", "", 401),
            ("/status", "Authorization: Bearer guess\r\n", 401),
            ("/status", "Authorization: secret\r\n", 401),
            ("/metrics", "Authorization: Bearer secret\r\n", 503),
            ("/status", "Authorization: Bearer secret\r\n", 503),
            ("/status", "Authorization: Basic ZGVmYXVsdDpzZWNyZXQ=\r\n", 503),
            ("/status", "Authorization: Basic b3RoZXI6c2VjcmV0\r\n", 401),
            ("/status", "Authorization: Basic %%\r\n", 401),
            ("/login", "", 401),
            ("/login", "Authorization: Bearer secret\r\n", 303),
            ("/nosuch", "", 404),
        ];
        for (path, authorization, expected) in rows {
            assert_eq!(status_of(address, path, authorization), expected, "{path} {authorization}");
        }
        assert!(answer_of(address, "/", "").contains("/metrics"), "who is lost is told what there is");
        shutdown.stop();
        thread.join().unwrap();
    }
}
