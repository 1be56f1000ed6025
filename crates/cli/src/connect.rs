//! How administrative commands reach a cluster: endpoints, credentials and TLS.

use std::path::PathBuf;
use std::sync::Once;
use std::time::Duration;

use clap::Args;
use keypact_client::{ClientError, Connection, Timeouts, Value};
pub(crate) use keypact_migrate::server::Credentials;
use keypact_migrate::server::Server;

use crate::address;
use crate::config::PASSWORD_VARIABLE;
use crate::failure::Failure;
use crate::output::note;
use crate::probe::{Answer, Asking};
use crate::tls::tls_config;

const DEFAULT_HOST: &str = "127.0.0.1";
const DEFAULT_PORT: u16 = 7001;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const HEADING: &str = "Connection";
const DENIED: &str = "authentication failed";

static REMOVAL_NOTED: Once = Once::new();

// The connection flags of every administrative command.
#[derive(Args, Clone)]
pub(crate) struct Connect {
    /// Client port of any node [default: 7001]
    #[arg(long, help_heading = HEADING)]
    port: Option<u16>,
    /// Host of that node [default: 127.0.0.1]
    #[arg(long, value_parser = address::host, help_heading = HEADING)]
    host: Option<String>,
    /// Nodes to try in order, as host:port,host:port; --host and --port take precedence
    #[arg(long, alias = "endpoint", env = "KEYPACT_ENDPOINTS", value_name = "LIST", value_parser = endpoints, help_heading = HEADING)]
    endpoints: Vec<Endpoints>,
    /// ACL user [default: default]
    #[arg(long, env = "KEYPACT_USER", help_heading = HEADING)]
    user: Option<String>,
    /// Password; prefer the variable, which other local users cannot see
    #[arg(long, env = PASSWORD_VARIABLE, hide_env_values = true, help_heading = HEADING)]
    password: Option<String>,
    /// Connect with TLS; implied by --cacert, --cert and rediss:// endpoints
    #[arg(long, help_heading = HEADING)]
    tls: bool,
    /// CA certificates to trust, or the node's own certificate, PEM [default: the system's]
    #[arg(long, alias = "tls-ca", env = "KEYPACT_TLS_CA", value_name = "FILE", help_heading = HEADING)]
    cacert: Option<PathBuf>,
    /// Client certificate, PEM, for nodes that require one
    #[arg(long, alias = "tls-cert", env = "KEYPACT_TLS_CERT", value_name = "FILE", requires = "key", help_heading = HEADING)]
    cert: Option<PathBuf>,
    /// Private key of the client certificate, PEM
    #[arg(long, alias = "tls-key", env = "KEYPACT_TLS_KEY", value_name = "FILE", requires = "cert", help_heading = HEADING)]
    key: Option<PathBuf>,
}

#[derive(Clone, Default)]
struct Endpoints {
    addresses: Vec<String>,
    needs_tls: bool,
}

fn endpoints(text: &str) -> Result<Endpoints, String> {
    let mut list = Endpoints::default();
    for item in address::split_list(text) {
        let secure = item.strip_prefix("rediss://").map(|rest| format!("redis://{rest}"));
        let (host, port) = address::parse(secure.as_deref().unwrap_or(item))?;
        list.addresses.push(format!("{host}:{port}"));
        list.needs_tls |= secure.is_some();
    }
    if list.addresses.is_empty() { Err("the list is empty".to_owned()) } else { Ok(list) }
}

/// Whether a node was reached, and did not answer for want of the right password, or because it has none.
pub(crate) fn wants_password(error: &str) -> bool {
    ["NOAUTH ", "WRONGPASS ", "ERR AUTH "].iter().any(|reply| error.contains(reply))
}

/// What every command says of an error that [`wants_password`].
pub(crate) fn denial(address: &str, error: &str) -> String {
    format!("{DENIED} at {address} ({error}): check --user, and {PASSWORD_VARIABLE} or --password")
}

pub(crate) fn is_denial(failure: &Failure) -> bool {
    failure.text.starts_with(DENIED)
}

/// Why a node gave no status.
pub(crate) fn explain(address: &str, error: &str) -> String {
    match error {
        _ if wants_password(error) => denial(address, error),
        _ if error.starts_with("NOPERM ") => format!("{address}: {error}"),
        _ => format!("{address} does not answer: {error}"),
    }
}

fn note_removal(answer: &Answer) {
    if answer.is_removed() {
        let Answer { node, address, .. } = answer;
        REMOVAL_NOTED.call_once(|| {
            note(format!(
                "warning: node {node} at {address} was removed from the cluster; name another node"
            ));
        });
    }
}

impl Connect {
    fn uses_endpoints(&self) -> bool {
        self.host.is_none() && self.port.is_none() && !self.endpoints.is_empty()
    }

    fn host_and_port(&self) -> (&str, u16) {
        (self.host.as_deref().unwrap_or(DEFAULT_HOST), self.port.unwrap_or(DEFAULT_PORT))
    }

    /// The nodes to try, in order. Never empty.
    pub(crate) fn addresses(&self) -> Vec<String> {
        if self.uses_endpoints() {
            return self.endpoints.iter().flat_map(|list| list.addresses.clone()).collect();
        }
        let (host, port) = self.host_and_port();
        vec![format!("{host}:{port}")]
    }

    /// Whether the user named a port. Adjacent ports may then belong to another cluster.
    pub(crate) fn is_explicit(&self) -> bool {
        self.port.is_some() || self.uses_endpoints()
    }

    pub(crate) fn credentials(&self) -> Result<Credentials, Failure> {
        let identity = self.cert.as_deref().zip(self.key.as_deref());
        let is_implied = self.cacert.is_some() || self.endpoints.iter().any(|list| list.needs_tls);
        let tls = (self.tls || is_implied || identity.is_some())
            .then(|| tls_config(self.cacert.as_deref(), identity));
        Ok(Credentials { user: self.user.clone(), password: self.password.clone(), tls: tls.transpose()? })
    }

    pub(crate) fn server(&self) -> Result<Server, Failure> {
        Ok(Server::new(self.addresses(), self.credentials()?, None))
    }

    /// An authenticated connection to the first endpoint that responds.
    pub(crate) fn open(&self, reply_timeout: Duration) -> Result<Connection, Failure> {
        let (credentials, addresses) = (self.credentials()?, self.addresses());
        let (mut causes, mut denied) = (Vec::new(), None);
        for (index, address) in addresses.iter().enumerate() {
            // A hung node still accepts connections. Only the last endpoint gets the full timeout.
            let answer = if index + 1 == addresses.len() { reply_timeout } else { CONNECT_TIMEOUT };
            let opened = credentials.open(address, Timeouts { connect: CONNECT_TIMEOUT, answer });
            let checked = opened.and_then(|mut connection| {
                if let Value::Error(error) = connection.call(&[b"PING"])?
                    && matches!(&*error.code, "ERR" | "NOAUTH")
                {
                    return Err(ClientError::Refused(error));
                }
                connection.set_reply_timeout(reply_timeout).map(|()| connection)
            });
            match checked {
                Ok(connection) => return Ok(connection),
                Err(error @ ClientError::Connect { .. }) => causes.push(error.to_string()),
                Err(error) if wants_password(&error.to_string()) => {
                    denied.get_or_insert_with(|| denial(address, &error.to_string()));
                }
                Err(error) => causes.push(format!("{address}: {error}")),
            }
        }
        Err(Failure::cannot(denied.unwrap_or_else(|| causes.join("; "))))
    }

    /// The same connection without a user or password.
    pub(crate) fn anonymous(&self) -> Connect {
        Connect { user: None, password: None, ..self.clone() }
    }

    pub(crate) fn asking(&self, timeout: Duration) -> Result<Asking, Failure> {
        Ok(Asking::new(self.credentials()?, timeout))
    }

    /// The status of the first endpoint that responds, a removed node last. Adjacent ports are tried only if none was named.
    pub(crate) fn first_answer(&self, asking: &Asking) -> Result<Answer, Failure> {
        if !self.is_explicit() {
            return self.nearest_answer(asking);
        }
        let (mut causes, mut refusal, mut removed) = (Vec::new(), None, None);
        for address in self.addresses() {
            match asking.ask(&address) {
                Ok(answer) if answer.is_removed() => removed = removed.or(Some(answer)),
                Ok(answer) => return Ok(answer),
                Err(error) if wants_password(&error) || error.starts_with("NOPERM ") => {
                    refusal.get_or_insert_with(|| explain(&address, &error));
                }
                Err(error) => causes.push(explain(&address, &error)),
            }
        }
        let silence = || format!("{}; name a running node with --port or --endpoints", causes.join("; "));
        removed.inspect(note_removal).ok_or_else(|| Failure::wrong(refusal.unwrap_or_else(silence)))
    }

    /// As [`Connect::first_answer`], but also tries the ports adjacent to `--port`. For read-only commands.
    pub(crate) fn nearest_answer(&self, asking: &Asking) -> Result<Answer, Failure> {
        let (host, port) = self.host_and_port();
        if self.uses_endpoints() {
            self.first_answer(asking)
        } else {
            asking.ask_near(host, port).inspect(note_removal)
        }
    }
}
