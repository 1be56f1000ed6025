//! The nodes' recent events and samples, from their HTTP ports or else through a node that has them.

use std::error::Error;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use keypact_client::{Connection, Value};
use reqwest::redirect::Policy;
use reqwest::{Client, StatusCode};
use rustls::{ClientConfig, RootCertStore};
use serde_json::Value as Json;
use tokio::runtime::Runtime;

use crate::cmd::keyspace::render::items;
use crate::config::trim_secret;
use crate::connect::Credentials;
use crate::probe::{Answer, Asking, Member, in_parallel};

/// A node fetches its peers' histories only once it has been asked, so the first replies may lack them.
const RELAY_ATTEMPTS: usize = 8;
const RELAY_PAUSE: Duration = Duration::from_millis(250);

/// A client of the admin HTTP ports.
pub(super) struct Console {
    runtime: Runtime,
    client: Client,
    credentials: Credentials,
}

/// The innermost cause is the one that says what happened.
fn cause(error: &(dyn Error + 'static)) -> String {
    std::iter::successors(Some(error), |error| (*error).source()).last().unwrap_or(error).to_string()
}

/// The HTTP client needs a TLS configuration even if it uses none.
fn without_trust() -> Result<ClientConfig, rustls::Error> {
    #[allow(deprecated, reason = "ring has no post-quantum key exchange, but builds with a C compiler alone")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let builder = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
    Ok(builder.with_root_certificates(RootCertStore::empty()).with_no_client_auth())
}

impl Console {
    pub(super) fn new(credentials: &Credentials, timeout: Duration) -> Result<Console, String> {
        let failed = |error: &(dyn Error + 'static)| format!("cannot make an HTTP client: {}", cause(error));
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let tls = credentials.tls.as_deref().cloned().map_or_else(without_trust, Ok);
        // The password must go to the node alone, never to a proxy or a redirect's target.
        let client = Client::builder()
            .tls_backend_preconfigured(tls.map_err(|error| failed(&error))?)
            .no_proxy()
            .redirect(Policy::none())
            .connect_timeout(timeout)
            .read_timeout(timeout)
            .build();
        Ok(Console {
            runtime: runtime.map_err(|error| failed(&error))?,
            client: client.map_err(|error| failed(&error))?,
            credentials: credentials.clone(),
        })
    }

    /// Every node's history as the node at `address` has it.
    fn overview(&self, address: &str) -> Result<Json, String> {
        let Credentials { user, password, tls } = &self.credentials;
        let scheme = if tls.is_some() { "https" } else { "http" };
        let mut request = self.client.get(format!("{scheme}://{address}/console/api/cluster"));
        if user.is_some() || password.as_ref().is_some_and(|password| !password.is_empty()) {
            request = request.basic_auth(user.as_deref().unwrap_or(""), password.as_deref().map(trim_secret));
        }
        let reply = self.runtime.block_on(async {
            let response = request.send().await?;
            Ok::<_, reqwest::Error>((response.status(), response.bytes().await?))
        });
        match reply.map_err(|error| format!("the HTTP port {address} does not answer: {}", cause(&error)))? {
            (StatusCode::OK, body) => serde_json::from_slice(&body)
                .map_err(|_| format!("the HTTP port {address} sent something other than a history")),
            (StatusCode::NOT_FOUND, _) => Err("the node's release keeps no history".to_owned()),
            (status, _) => Err(format!("the HTTP port {address} replied with {status}")),
        }
    }
}

/// A node may announce an HTTP address that is local to its host, so the host of its client port takes its place.
fn http_address(first: &Answer, member: &Member) -> String {
    let (host, port) = member.http.rsplit_once(':').unwrap_or_default();
    let is_local = host == "localhost"
        || (host.trim_matches(['[', ']']).parse())
            .is_ok_and(|ip: std::net::IpAddr| ip.is_loopback() || ip.is_unspecified());
    let is_beside_clients = member.resp.rsplit_once(':').is_some_and(|(other, _)| other == host);
    match first.address_of(member).rsplit_once(':') {
        Some((reachable, _)) if is_local || is_beside_clients => format!("{reachable}:{port}"),
        _ => member.http.clone(),
    }
}

fn history_in(overview: &Json, node: u64) -> Option<&Json> {
    items(&overview["nodes"]).iter().find(|row| row["id"] == node)
}

fn own_history(console: &Console, first: &Answer, member: &Member) -> Result<Json, String> {
    let address = http_address(first, member);
    let overview = console.overview(&address)?;
    let is_expected = overview["cluster"] == *first.cluster && overview["node"] == member.id;
    let history = history_in(&overview, member.id).filter(|_| is_expected).cloned();
    history.ok_or_else(|| format!("something other than node {} answers at {address}", member.id))
}

/// Every node's history as the node at the other end has it, unless its release lacks the command.
fn overview_at(connection: &mut Connection) -> Option<Json> {
    match connection.call(&[b"KEYPACT", b"HISTORY"]).ok()? {
        Value::Bulk(json) => serde_json::from_slice(&json).ok(),
        _ => None,
    }
}

/// In the order of `first.nodes`. The history of a running node whose HTTP port is out of reach comes through another node.
pub(super) fn of_all(console: &Console, asking: &Asking, first: &Answer) -> Vec<Result<Json, String>> {
    let open = || {
        let mut connection = asking.open(&first.address).ok()?;
        // This also makes the node fetch its peers' histories.
        overview_at(&mut connection).map(|_| connection)
    };
    // Behind a forwarded port, the advertised HTTP addresses may lead to any server.
    let forwarded = if first.is_forwarded() { open() } else { None };
    let mut histories = match forwarded {
        Some(_) => vec![Err(format!("the node does not answer node {}", first.node)); first.nodes.len()],
        None => in_parallel(&first.nodes, |member| own_history(console, first, member)),
    };
    if let Some(relay) = histories.iter().position(Result::is_ok) {
        let address = http_address(first, &first.nodes[relay]);
        fill_gaps(first, &mut histories, || console.overview(&address).ok());
    } else if let Some(mut connection) = forwarded.or_else(open) {
        fill_gaps(first, &mut histories, || overview_at(&mut connection));
    }
    histories
}

/// Takes the missing histories of running nodes from the copies that one node has.
fn fill_gaps(
    first: &Answer,
    histories: &mut [Result<Json, String>],
    mut fetch: impl FnMut() -> Option<Json>,
) {
    for _ in 0..RELAY_ATTEMPTS {
        let mut lacking: Vec<_> = first.nodes.iter().zip(&mut *histories).collect();
        lacking.retain(|(member, history)| member.alive && history.is_err());
        if lacking.is_empty() {
            break;
        }
        thread::sleep(RELAY_PAUSE);
        let Some(overview) = fetch() else { break };
        for (member, history) in lacking {
            if let Some(copy) = history_in(&overview, member.id).filter(|copy| copy["sequence"] != 0) {
                *history = Ok(copy.clone());
            }
        }
    }
}
