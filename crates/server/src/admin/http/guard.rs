//! Requires the `metrics` permission on every route but the probes.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::{StatusCode, header};
use axum::middleware::Next;
use axum::response::{AppendHeaders, IntoResponse, Response};
use base64::prelude::{BASE64_STANDARD, Engine};
use keypact_data::acl::DEFAULT_USER;
use tokio::sync::watch;

use crate::access::{Account, Users};

const CHALLENGES: [&str; 2] = ["Basic realm=\"keypact\", charset=\"UTF-8\"", "Bearer"];
const HOW: &str = "authenticate as a user with the +metrics permission (Basic), or with the default user's password (Bearer)\n";

#[derive(Clone)]
pub(super) struct Guard {
    pub(super) users: watch::Receiver<Arc<Users>>,
    /// A loopback port without TLS, which is open until the cluster has ACL users.
    pub(super) is_local: bool,
}

pub(super) async fn authorize(State(guard): State<Guard>, mut request: Request, next: Next) -> Response {
    let users = guard.users.borrow().clone();
    if guard.is_local && !users.are_stored {
        return next.run(request).await;
    }
    let account = match request.headers().get(header::AUTHORIZATION) {
        Some(value) => authenticate(&users, value.as_bytes()),
        None => users.anonymous().filter(|account| account.may_read_metrics()),
    };
    match account {
        Some(account) if account.may_read_metrics() => {
            request.extensions_mut().insert(account);
            next.run(request).await
        }
        Some(_) => (StatusCode::FORBIDDEN, "this user lacks the +metrics permission\n").into_response(),
        None => {
            let challenges = AppendHeaders(CHALLENGES.map(|challenge| (header::WWW_AUTHENTICATE, challenge)));
            (StatusCode::UNAUTHORIZED, challenges, HOW).into_response()
        }
    }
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
