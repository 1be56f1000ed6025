//! The async client's settings.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use keypact_recovery::MILLISECOND_NS;
use keypact_recovery::circuit_breaker::{self, WindowKind};
use keypact_recovery::retry::{BudgetConfig, Jitter, Policy};
use redis::{ErrorKind, RedisError, RedisResult};

use super::nodes::Cluster;
use super::reply::UNAVAILABLE;
use super::{Client, FOREVER, Tokens};

/// The pause before a node that has answered a login with `LOADING` is asked again.
const LOADING_PAUSE: Duration = Duration::from_millis(100);

/// Builds a [`Client`].
#[derive(Clone)]
#[must_use]
pub struct Options {
    pub(super) credentials: Option<(String, String)>,
    pub(super) tls: Option<Arc<rustls::ClientConfig>>,
    pub(super) database: u8,
    pub(super) discovery: bool,
    pub(super) timeout: Duration,
    pub(super) connect_timeout: Duration,
    pub(super) reply_timeout: Duration,
    pub(super) retry: Policy,
    pub(super) budget: BudgetConfig,
    pub(super) breaker: circuit_breaker::Config,
}

impl Default for Options {
    fn default() -> Options {
        Options {
            credentials: None,
            tls: None,
            database: 0,
            discovery: true,
            timeout: Duration::from_secs(10),
            connect_timeout: Duration::from_secs(2),
            // A node waits 3 s for a leader. Its refusal is certain, so it should come first.
            reply_timeout: Duration::from_secs(4),
            retry: Policy {
                base_ns: 10 * MILLISECOND_NS,
                max_ns: 500 * MILLISECOND_NS,
                jitter: Jitter::Equal,
                retries_max: u32::MAX,
                deadline_ns: None,
            },
            // One lost connection fails every call in flight at once.
            budget: BudgetConfig { ratio_ppm: 200_000, minimum_per_s: 100, capacity: 10_000 },
            breaker: circuit_breaker::Config {
                window: WindowKind::Count { calls: 4 },
                minimum_calls: 2,
                cool_down_ns: 1_000 * MILLISECOND_NS,
                ..Default::default()
            },
        }
    }
}

impl fmt::Debug for Options {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Options")
            .field("timeout", &self.timeout)
            .field("retry", &self.retry)
            .finish_non_exhaustive()
    }
}

pub(super) fn invalid(reason: impl ToString) -> RedisError {
    (ErrorKind::InvalidClientConfig, "invalid options", reason.to_string()).into()
}

impl Options {
    /// The defaults.
    pub fn new() -> Options {
        Options::default()
    }

    /// Authenticates as the default user.
    pub fn password(self, password: impl Into<String>) -> Options {
        self.user("default", password)
    }

    /// Authenticates as an ACL user.
    pub fn user(self, name: impl Into<String>, password: impl Into<String>) -> Options {
        Options { credentials: Some((name.into(), password.into())), ..self }
    }

    /// Connects with TLS. Each node's certificate must name the host of its address.
    pub fn tls(self, config: Arc<rustls::ClientConfig>) -> Options {
        Options { tls: Some(config), ..self }
    }

    /// Connects with TLS, trusting the CA certificates in `pem`.
    ///
    /// # Errors
    /// If `pem` holds no valid certificate.
    pub fn tls_ca(self, pem: &[u8]) -> RedisResult<Options> {
        use rustls::pki_types::{CertificateDer, pem::PemObject};
        let mut roots = rustls::RootCertStore::empty();
        for certificate in CertificateDer::pem_slice_iter(pem) {
            roots.add(certificate.map_err(invalid)?).map_err(invalid)?;
        }
        if roots.is_empty() {
            return Err(invalid("no PEM certificate was given"));
        }
        #[allow(
            deprecated,
            reason = "ring has no post-quantum key exchange, but builds with a C compiler alone"
        )]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let builder =
            rustls::ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
        Ok(self.tls(Arc::new(builder.map_err(invalid)?.with_root_certificates(roots).with_no_client_auth())))
    }

    /// Selects a database. Default: 0.
    pub fn database(self, database: u8) -> Options {
        Options { database, ..self }
    }

    /// Whether to learn the other nodes' addresses from the cluster. Default: on. Turn it off behind a proxy.
    pub fn discovery(self, discovery: bool) -> Options {
        Options { discovery, ..self }
    }

    /// Limits a call with all its retries. A blocking command's own timeout is added. Default: 10 s.
    pub fn timeout(self, timeout: Duration) -> Options {
        Options { timeout: timeout.min(FOREVER), ..self }
    }

    /// Limits connecting and authenticating to one node. Default: 2 s.
    pub fn connect_timeout(self, timeout: Duration) -> Options {
        Options { connect_timeout: timeout.min(FOREVER), ..self }
    }

    /// How long a node may be silent before a repeatable call tries another. It doubles each time. Default: 4 s.
    pub fn reply_timeout(self, timeout: Duration) -> Options {
        Options { reply_timeout: timeout.min(FOREVER), ..self }
    }

    /// Backoff and jitter. Default: from 10 ms to 500 ms with equal jitter, until the deadline.
    pub fn retry(self, retry: Policy) -> Options {
        Options { retry, ..self }
    }

    /// Limits the retries of all calls together. It starts full. Default: 10,000, refilled by 0.2 a call and 100 a second.
    pub fn budget(self, budget: BudgetConfig) -> Options {
        Options { budget, ..self }
    }

    /// Each node's circuit breaker. Default: opens for 1 s when half of the last 4 tries got no reply.
    pub fn breaker(self, breaker: circuit_breaker::Config) -> Options {
        Options { breaker, ..self }
    }

    /// Connects to the first of the `HOST:PORT` addresses that responds. After `LOADING`, it tries again until the timeout of a call.
    ///
    /// # Errors
    /// If an option or address is invalid, the credentials are refused, or no seed responds.
    pub async fn connect(self, seeds: impl IntoIterator<Item = impl ToString>) -> RedisResult<Client> {
        let seeds: Vec<String> = seeds.into_iter().map(|seed| seed.to_string()).collect();
        let cluster = Arc::new(Cluster::new(self, &seeds)?);
        let client =
            Client { cluster, timeout: None, deadline: None, tokens: Tokens::Automatic, watch: None };
        let deadline = client.call_deadline(Duration::ZERO);
        let mut loading = None;
        loop {
            let error = match client.cluster.acquire(false, deadline).await {
                Ok(mut lease) => {
                    lease.record_success();
                    return Ok(client);
                }
                Err(error) => error,
            };
            let is_loading = error.details().is_some_and(|causes| causes.contains("LOADING"));
            if error.code() != UNAVAILABLE || !(is_loading || loading.is_some()) {
                return Err(error.into());
            }
            // Later errors may only say that the node's breaker is open.
            let first = loading.take().unwrap_or(error);
            if Instant::now() + LOADING_PAUSE >= deadline {
                return Err(first.into());
            }
            loading = Some(first);
            tokio::time::sleep(LOADING_PAUSE).await;
        }
    }
}
