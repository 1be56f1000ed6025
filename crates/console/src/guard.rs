//! Requires the `metrics` permission on every route but the probes.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::middleware::Next;
use axum::response::{AppendHeaders, IntoResponse, Redirect, Response};
use base64::prelude::{BASE64_STANDARD, Engine};
use keypact_data::acl::DEFAULT_USER;
use keypact_front::access::login::Certainty;
use keypact_front::users::{Account, Knowledge, Users};
use tokio::sync::{mpsc, watch};

use crate::backend;
use crate::routes::ask;
use crate::viewer::Viewer;

const CHALLENGES: [&str; 2] = ["Basic realm=\"keypact\", charset=\"UTF-8\"", "Bearer"];
const HOW: &str = "authenticate as a user with the +metrics permission (Basic), or with the default user's password (Bearer)\n";
const UNDECIDED: &str = "this node cannot confirm its users yet; try again\n";
/// A denial waits for the node's lease on the catalog for this many pauses.
const PAUSES_MAX: u32 = 20;
const PAUSE: Duration = Duration::from_millis(50);

#[derive(Clone)]
pub struct Guard {
    pub users: UserSource,
    /// A loopback port without TLS, which is open until the cluster has ACL users.
    pub is_local: bool,
    /// Why no viewer gets an account on this port, if that is so.
    pub obstacle: Option<&'static str>,
}

/// The node's users, as the HTTP thread gets them.
#[derive(Clone)]
pub struct UserSource {
    pub last_known: watch::Receiver<Arc<Users>>,
    /// Only the node's thread knows whether they are current.
    pub node: mpsc::Sender<backend::Request>,
}

/// Why a request is not let in.
#[derive(Clone, Copy)]
enum Denial {
    Unauthenticated,
    Forbidden,
    /// Current users might let it in.
    Undecided,
}

impl IntoResponse for Denial {
    fn into_response(self) -> Response {
        match self {
            Denial::Unauthenticated => {
                let challenges = CHALLENGES.map(|challenge| (header::WWW_AUTHENTICATE, challenge));
                (StatusCode::UNAUTHORIZED, AppendHeaders(challenges), HOW).into_response()
            }
            Denial::Forbidden => {
                (StatusCode::FORBIDDEN, "this user lacks the +metrics permission\n").into_response()
            }
            Denial::Undecided => {
                (StatusCode::SERVICE_UNAVAILABLE, [(header::RETRY_AFTER, "1")], UNDECIDED).into_response()
            }
        }
    }
}

/// Credentials that the last known users did not accept. Unless newer users do, dropping this reports a failed login, so a client cannot
/// hide a guess by leaving before its answer.
struct DoubtfulLogin<'a> {
    source: &'a UserSource,
    name: Vec<u8>,
    password: Vec<u8>,
}

impl Drop for DoubtfulLogin<'_> {
    fn drop(&mut self) {
        if self.source.snapshot().authenticate(&self.name, &self.password).is_none() {
            // A full queue loses the report, but then many others have been made.
            _ = self.source.node.try_send(backend::Request::FailedLogin(std::mem::take(&mut self.name)));
        }
    }
}

impl UserSource {
    /// Lets `judge` decide on a request.
    async fn decide<T>(
        &self,
        credentials: Option<&HeaderValue>,
        judge: impl Fn(&Users) -> Result<T, Denial>,
    ) -> Result<T, Denial> {
        let _attempt = credentials.and_then(|credentials| self.doubtful_login(credentials));
        self.await_decision(credentials.is_some(), judge).await
    }

    /// `None` if the last known users accept the credentials.
    fn doubtful_login(&self, credentials: &HeaderValue) -> Option<DoubtfulLogin<'_>> {
        let (name, password) = parse_credentials(credentials.as_bytes())?;
        let is_accepted = self.snapshot().authenticate(&name, &password).is_some();
        (!is_accepted).then(|| DoubtfulLogin { source: self, name, password })
    }

    /// Only current users deny credentials. A request that has none gets its challenge at once, so that a browser asks for them.
    async fn await_decision<T>(
        &self,
        has_credentials: bool,
        judge: impl Fn(&Users) -> Result<T, Denial>,
    ) -> Result<T, Denial> {
        let users = self.snapshot();
        let decision = judge(&users);
        if decision.is_ok() || (!has_credentials && users.knowledge != Knowledge::Joining) {
            return decision;
        }
        for _ in 0..PAUSES_MAX {
            match ask(&self.node, backend::Request::Certainty).await.unwrap_or(Certainty::Lacking) {
                Certainty::Final => return judge(&self.snapshot()),
                Certainty::Awaited => tokio::time::sleep(PAUSE).await,
                Certainty::Lacking => break,
            }
        }
        Err(Denial::Undecided)
    }

    fn snapshot(&self) -> Arc<Users> {
        self.last_known.borrow().clone()
    }
}

pub(super) async fn authorize(State(guard): State<Guard>, mut request: Request, next: Next) -> Response {
    let credentials = request.headers().get(header::AUTHORIZATION).cloned();
    let judge = |users: &Users| admit(users, credentials.as_ref(), guard.is_local);
    match guard.users.decide(credentials.as_ref(), judge).await {
        Ok(account) => {
            let viewer = Viewer::new(request.headers(), account, guard.obstacle);
            request.extensions_mut().insert(viewer);
            next.run(request).await
        }
        Err(denial) => denial.into_response(),
    }
}

/// The account of a request that may read metrics. It has none if it needs none.
fn admit(
    users: &Users,
    credentials: Option<&HeaderValue>,
    is_local: bool,
) -> Result<Option<Arc<Account>>, Denial> {
    let account = match credentials {
        Some(value) => parse_credentials(value.as_bytes())
            .and_then(|(name, password)| users.authenticate(&name, &password)),
        None => users.anonymous().filter(|account| account.may_read_metrics()),
    };
    match account.filter(|account| users.can_vouch_for(account)) {
        account if is_local && !users.are_stored && users.knowledge != Knowledge::Joining => Ok(account),
        Some(account) if account.may_read_metrics() => Ok(Some(account)),
        Some(_) => Err(Denial::Forbidden),
        None => Err(Denial::Unauthenticated),
    }
}

/// Makes a browser ask for a user and password where the console opens without them. It then sends them with every request.
pub(super) async fn login(State(guard): State<Guard>, headers: HeaderMap) -> Response {
    let credentials = headers.get(header::AUTHORIZATION);
    let judge = |users: &Users| match admit(users, credentials, false) {
        Ok(_) if credentials.is_some() => Ok(Redirect::to("./")),
        _ => Err(Denial::Unauthenticated),
    };
    guard.users.decide(credentials, judge).await.into_response()
}

/// The user's name and the password in the value of an `Authorization` header.
fn parse_credentials(authorization: &[u8]) -> Option<(Vec<u8>, Vec<u8>)> {
    let (scheme, credentials) = split_once(authorization, b' ')?;
    match &scheme.to_ascii_lowercase()[..] {
        b"bearer" => Some((DEFAULT_USER.to_vec(), credentials.to_vec())),
        b"basic" => {
            let decoded = BASE64_STANDARD.decode(credentials.trim_ascii()).ok()?;
            let (name, password) = split_once(&decoded, b':')?;
            let name = if name.is_empty() { DEFAULT_USER } else { name };
            Some((name.to_vec(), password.to_vec()))
        }
        _ => None,
    }
}

fn split_once(text: &[u8], separator: u8) -> Option<(&[u8], &[u8])> {
    text.iter().position(|byte| *byte == separator).map(|at| (&text[..at], &text[at + 1..]))
}
