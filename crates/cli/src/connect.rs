//! How administrative commands reach a cluster: endpoints, credentials and TLS.

mod context_errors;
mod contexts;
mod endpoints;
mod flags;
mod profile;

use std::sync::{Arc, Once, OnceLock};
use std::time::Duration;

use clap::Args;
use keypact_client::{ClientError, Connection, Timeouts, Value};
use keypact_migrate::host::Reachability;
pub(crate) use keypact_migrate::server::Credentials;
use keypact_migrate::server::{LOGIN_PATIENCE, Server, until_judged};

pub(crate) use self::contexts::Contexts;
use self::flags::Choice;
pub(crate) use self::flags::{ConnectionFlags, overriding_variable};
pub(crate) use self::profile::Profile;
use crate::config::PASSWORD_VARIABLE;
use crate::failure::Failure;
use crate::output::note;
use crate::probe::{Answer, Asking};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const DENIED: &str = "authentication failed";

static REMOVAL_NOTED: Once = Once::new();

// The connection of every administrative command.
#[derive(Args, Clone)]
pub(crate) struct Connect {
    #[command(flatten)]
    flags: ConnectionFlags,
    /// It is made once, so that `keypact context use` cannot move a running command to another cluster.
    #[arg(skip)]
    choice: Arc<OnceLock<Choice>>,
    #[arg(skip)]
    is_anonymous: bool,
    #[arg(skip)]
    reachability: Reachability,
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
    /// Files are read only at the first use, because some commands may need no cluster.
    fn choice(&self) -> Result<&Choice, Failure> {
        if let Some(choice) = self.choice.get() {
            return Ok(choice);
        }
        let choice = self.flags.choose()?;
        Ok(self.choice.get_or_init(|| choice))
    }

    /// The nodes to try, in order. Never empty.
    pub(crate) fn addresses(&self) -> Result<Vec<String>, Failure> {
        Ok(self.choice()?.profile.endpoints.clone())
    }

    /// The saved context that is in use.
    pub(crate) fn context(&self) -> Option<&str> {
        self.choice().ok()?.context.as_deref()
    }

    pub(crate) fn credentials(&self) -> Result<Credentials, Failure> {
        let credentials = self.choice()?.profile.credentials()?;
        Ok(if self.is_anonymous {
            Credentials { user: None, password: None, ..credentials }
        } else {
            credentials
        })
    }

    pub(crate) fn server(&self) -> Result<Server, Failure> {
        Ok(Server::new(self.addresses()?, self.credentials()?, None))
    }

    /// Names the context in an error, since the command line may not show that there is one.
    pub(crate) fn with_origin(&self, error: String) -> String {
        match self.context() {
            Some(name) => format!("{error}; the connection comes from context {name:?}"),
            None => error,
        }
    }

    /// An authenticated connection to the first endpoint that responds.
    pub(crate) fn open(&self, reply_timeout: Duration) -> Result<Connection, Failure> {
        let (credentials, addresses) = (self.credentials()?, self.addresses()?);
        let attempt = || Self::open_any(&credentials, &addresses, reply_timeout);
        until_judged(reply_timeout.min(LOGIN_PATIENCE), attempt)
            .map_err(|error| Failure::cannot(self.with_origin(error)))
    }

    fn open_any(
        credentials: &Credentials,
        addresses: &[String],
        reply_timeout: Duration,
    ) -> Result<Connection, String> {
        let (mut causes, mut denied) = (Vec::new(), None);
        for (index, address) in addresses.iter().enumerate() {
            // A hung node still accepts connections. Only the last endpoint gets the full timeout.
            let answer = if index + 1 == addresses.len() { reply_timeout } else { CONNECT_TIMEOUT };
            let opened = credentials.open_once(address, Timeouts { connect: CONNECT_TIMEOUT, answer });
            let checked = opened.and_then(|mut connection| {
                if let Value::Error(error) = connection.call(&[b"PING"])?
                    && matches!(&*error.code, "ERR" | "NOAUTH" | "LOADING")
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
        Err(denied.unwrap_or_else(|| causes.join("; ")))
    }

    /// The same connection without a user or password.
    pub(crate) fn anonymous(&self) -> Connect {
        Connect { is_anonymous: true, ..self.clone() }
    }

    pub(crate) fn asking(&self, timeout: Duration) -> Result<Asking, Failure> {
        Ok(Asking::new(self.credentials()?, timeout).sharing(&self.reachability))
    }

    /// The status of the first endpoint that responds, a removed node last. Adjacent ports are tried only if none was named.
    pub(crate) fn first_answer(&self, asking: &Asking) -> Result<Answer, Failure> {
        if self.choice()?.near.is_some() && !self.flags.has_port() {
            return self.nearest_answer(asking);
        }
        let (mut causes, mut refusal, mut removed) = (Vec::new(), None, None);
        for address in self.addresses()? {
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
        removed
            .inspect(note_removal)
            .ok_or_else(|| Failure::wrong(self.with_origin(refusal.unwrap_or_else(silence))))
    }

    /// As [`Connect::first_answer`], but also tries the ports adjacent to `--port`. For read-only commands.
    pub(crate) fn nearest_answer(&self, asking: &Asking) -> Result<Answer, Failure> {
        match &self.choice()?.near {
            Some((host, port)) => asking.ask_near(host, *port).inspect(note_removal),
            None => self.first_answer(asking),
        }
    }
}
