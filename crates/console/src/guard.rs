//! Requires the `metrics` permission on every route but the probes.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::middleware::Next;
use axum::response::{AppendHeaders, IntoResponse, Redirect, Response};
use base64::prelude::{BASE64_STANDARD, Engine};
use keypact_data::acl::DEFAULT_USER;
use keypact_front::users::{Account, Users};
use tokio::sync::watch;

use crate::viewer::Viewer;

const CHALLENGES: [&str; 2] = ["Basic realm=\"keypact\", charset=\"UTF-8\"", "Bearer"];
const HOW: &str = "authenticate as a user with the +metrics permission (Basic), or with the default user's password (Bearer)\n";

#[derive(Clone)]
pub struct Guard {
    pub users: watch::Receiver<Arc<Users>>,
    /// A loopback port without TLS, which is open until the cluster has ACL users.
    pub is_local: bool,
    /// Why no viewer gets an account on this port, if that is so.
    pub obstacle: Option<&'static str>,
}

pub(super) async fn authorize(State(guard): State<Guard>, mut request: Request, next: Next) -> Response {
    let users = guard.users.borrow().clone();
    let account = match request.headers().get(header::AUTHORIZATION) {
        Some(value) => authenticate(&users, value.as_bytes()),
        None => users.anonymous().filter(|account| account.may_read_metrics()),
    };
    match &account {
        _ if guard.is_local && !users.are_stored => {}
        Some(account) if account.may_read_metrics() => {}
        Some(_) => {
            return (StatusCode::FORBIDDEN, "this user lacks the +metrics permission\n").into_response();
        }
        None => return challenge(),
    }
    let viewer = Viewer::new(request.headers(), account, guard.obstacle);
    request.extensions_mut().insert(viewer);
    next.run(request).await
}

/// Makes a browser ask for a user and password where the console opens without them. It then sends them with every request.
pub(super) async fn login(State(guard): State<Guard>, headers: HeaderMap) -> Response {
    let users = guard.users.borrow().clone();
    match headers.get(header::AUTHORIZATION).and_then(|value| authenticate(&users, value.as_bytes())) {
        Some(account) if account.may_read_metrics() => Redirect::to("./").into_response(),
        _ => challenge(),
    }
}

fn challenge() -> Response {
    let challenges = AppendHeaders(CHALLENGES.map(|challenge| (header::WWW_AUTHENTICATE, challenge)));
    (StatusCode::UNAUTHORIZED, challenges, HOW).into_response()
}

fn authenticate(users: &Users, authorization: &[u8]) -> Option<Arc<Account>> {
    let (scheme, credentials) = split_once(authorization, b' ')?;
    match &scheme.to_ascii_lowercase()[..] {
        b"bearer" => users.authenticate(DEFAULT_USER, credentials),
        b"basic" => {
            let decoded = BASE64_STANDARD.decode(credentials.trim_ascii()).ok()?;
            let (name, password) = split_once(&decoded, b':')?;
            users.authenticate(if name.is_empty() { DEFAULT_USER } else { name }, password)
        }
        _ => None,
    }
}

fn split_once(text: &[u8], separator: u8) -> Option<(&[u8], &[u8])> {
    text.iter().position(|byte| *byte == separator).map(|at| (&text[..at], &text[at + 1..]))
}
