//! Name resolution for one peer, independent of the handshake's timeout.

use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::time::{Duration, Instant};

use tokio::sync::oneshot::{self, error::TryRecvError};

/// Minimum time between look-ups of one name.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);

type Addresses = io::Result<Vec<SocketAddr>>;

/// Keeps the last addresses of a name and refreshes them in the background, so that slow or failing DNS delays only the first
/// connection.
pub(crate) struct Resolver {
    look_up: fn(&str) -> Addresses,
    name: String,
    known: Vec<SocketAddr>,
    pending: Option<oneshot::Receiver<Addresses>>,
    refresh_at: Instant,
}

impl Resolver {
    pub(crate) fn new() -> Resolver {
        Resolver {
            look_up: |name| name.to_socket_addrs().map(Iterator::collect),
            name: String::new(),
            known: Vec::new(),
            pending: None,
            refresh_at: Instant::now(),
        }
    }

    /// The addresses of `host:port`. Waits only if none is known yet.
    pub(crate) async fn resolve(&mut self, name: &str) -> Addresses {
        if let Ok(address) = name.parse() {
            return Ok(vec![address]);
        }
        if self.name != name {
            *self = Resolver { name: name.to_owned(), look_up: self.look_up, ..Resolver::new() };
        }
        if self.known.is_empty() {
            tokio::time::sleep_until(self.refresh_at.into()).await;
            self.known = self.start()?.await.map_err(io::Error::other)??;
            return Ok(self.known.clone());
        }
        match self.pending.as_mut().map(oneshot::Receiver::try_recv) {
            None if Instant::now() >= self.refresh_at => self.pending = self.start().ok(),
            None | Some(Err(TryRecvError::Empty)) => {}
            Some(Ok(Ok(addresses))) => (self.known, self.pending) = (addresses, None),
            Some(_) => self.pending = None,
        }
        Ok(self.known.clone())
    }

    /// Uses a detached thread: a look-up cannot be cancelled, and the runtime would wait for its own pool at shutdown.
    fn start(&mut self) -> io::Result<oneshot::Receiver<Addresses>> {
        self.refresh_at = Instant::now() + REFRESH_INTERVAL;
        let (sender, receiver) = oneshot::channel();
        let (look_up, name) = (self.look_up, self.name.clone());
        std::thread::Builder::new().name("dns".to_owned()).spawn(move || sender.send(look_up(&name)))?;
        Ok(receiver)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(port: u16) -> Vec<SocketAddr> {
        vec![SocketAddr::from(([127, 0, 0, 1], port))]
    }

    #[test]
    fn known_addresses_outlive_a_dns_outage_and_follow_a_change() {
        crate::testing::runtime().block_on(async {
            let mut resolver = Resolver { look_up: |_| Ok(at(1)), ..Resolver::new() };
            assert_eq!(resolver.resolve("peer:1").await.unwrap(), at(1));
            let outage: fn(&str) -> Addresses = |_| Err(io::ErrorKind::TimedOut.into());
            for (look_up, expected) in [(outage, at(1)), (|_| Ok(at(2)), at(2))] {
                (resolver.look_up, resolver.refresh_at) = (look_up, Instant::now());
                let mut found = resolver.resolve("peer:1").await.unwrap();
                assert_eq!(found, at(1), "it does not wait for the look-up");
                while resolver.pending.is_some() {
                    found = resolver.resolve("peer:1").await.unwrap();
                }
                assert_eq!(found, expected);
            }
            resolver.look_up = outage;
            assert!(resolver.resolve("other:1").await.is_err(), "addresses belong to one name");
        });
    }
}
