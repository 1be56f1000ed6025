//! Decides whose permissions apply where the console shows keys, values or clients.
//!
//! Invariant: a request gets an account only if its sender could log in to that account on the client port.

use std::net::Ipv4Addr;
use std::sync::Arc;

use axum::http::uri::Authority;
use axum::http::{HeaderMap, header};
use keypact_front::users::Account;

const NEEDS_LOGIN: &str = "NOAUTH this page shows data, so it needs the user and password of a client";
const FOREIGN_PAGE: &str = "data is not shown to other web pages";
const INDIRECT: &str = "for a user without a password, data is shown only if the console is opened by its IP address or as \
    localhost, without a proxy";

/// The account of a request, or why it gets no data. Every guarded request has one.
#[derive(Clone)]
pub(crate) struct Viewer(pub(crate) Result<Arc<Account>, &'static str>);

impl Viewer {
    /// `account` is what the request's credentials, or their absence, would give on the client port.
    pub(super) fn new(
        headers: &HeaderMap,
        account: Option<Arc<Account>>,
        obstacle: Option<&'static str>,
    ) -> Viewer {
        Viewer(match (obstacle, account) {
            (Some(reason), _) => Err(reason),
            _ if is_cross_origin(headers) => Err(FOREIGN_PAGE),
            (_, None) => Err(NEEDS_LOGIN),
            (_, Some(account)) if account.user.is_open() && !is_direct(headers) => Err(INDIRECT),
            (_, Some(account)) => Ok(account),
        })
    }

    /// For pages that leave out the names of keys instead of refusing.
    pub(crate) fn account_or_nobody(self) -> Arc<Account> {
        self.0.unwrap_or_else(|_| Account::nobody())
    }
}

/// Browsers keep another page from reading the reply, but it could still measure its time.
fn is_cross_origin(headers: &HeaderMap) -> bool {
    let host = headers.get(header::HOST).and_then(|host| host.to_str().ok());
    let is_own =
        |origin: &str| origin.split_once("://").is_some_and(|(_, authority)| Some(authority) == host);
    headers.get("sec-fetch-site").is_some_and(|site| site != "same-origin" && site != "none")
        || headers.get(header::ORIGIN).is_some_and(|origin| !origin.to_str().is_ok_and(is_own))
}

/// A web page can point its own domain at this node's address, and a proxy passes on the requests of others. Neither knows a password,
/// so this matters only for users that have none.
fn is_direct(headers: &HeaderMap) -> bool {
    let authority = headers.get(header::HOST).and_then(|host| Authority::try_from(host.as_bytes()).ok());
    let is_address = |host: &str| {
        host.eq_ignore_ascii_case("localhost") || host.starts_with('[') || host.parse::<Ipv4Addr>().is_ok()
    };
    authority.is_some_and(|authority| is_address(authority.host()))
        && !["forwarded", "x-forwarded-for", "x-forwarded-host", "x-real-ip", "via"]
            .iter()
            .any(|name| headers.contains_key(*name))
}
