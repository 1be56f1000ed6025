//! The console's HTTP routes. All are `GET`, and run only read-only commands.
//!
//! A name in a path is in the text of [`json::name`].

mod indexes;
mod keys;
mod nodes;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Path, RawQuery, State};
use axum::http::{HeaderName, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Extension, Router};
use keypact_data::Command;
use keypact_front::text::json;
use keypact_front::users::Account;
use keypact_front::users::viewer::Viewer as _;
use keypact_resp::Value;
use serde::Serialize;
use tokio::sync::{mpsc, oneshot};

use crate::backend::Request;
use crate::sessions::Batch;
use crate::viewer::Viewer;

const REQUESTS_MAX: usize = 64;
const TIMEOUT: Duration = Duration::from_secs(4);
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
    base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'";

macro_rules! files {
    ($($name:literal),*) => { &[$(($name, include_str!(concat!("../pages/", $name)))),*] };
}

const FILES: &[(&str, &str)] = files!(
    "style.css",
    "icon.svg",
    "main.js",
    "store.js",
    "dom.js",
    "format.js",
    "health.js",
    "plot.js",
    "topology.js",
    "partitions.js",
    "overview.js",
    "node.js",
    "regions.js",
    "feeds.js",
    "conditions.js",
    "keyspace.js",
    "traffic.js",
    "activity.js",
    "recent.js",
    "commands.js",
    "memory.js",
    "clients.js",
    "keys.js",
    "indexes.js",
    "backups.js"
);

type Requests = mpsc::Sender<Request>;
type Failure = (StatusCode, String);

/// The routes, which the caller must put behind authentication, and both ends of the channel for their requests.
pub fn routes() -> (Router, mpsc::Sender<Request>, mpsc::Receiver<Request>) {
    let (requests, receiver) = mpsc::channel(REQUESTS_MAX);
    let router = Router::new()
        .route("/", get(async || respond("text/html; charset=utf-8", include_str!("../pages/index.html"))))
        .route("/console/{file}", get(file))
        .route("/console/api/cluster", get(cluster))
        .route("/console/api/health", get(health))
        .route("/console/api/feeds", get(feeds))
        .route("/console/api/profiles", get(profile))
        .route("/console/api/profile/{name}", get(profile))
        .route("/console/api/account", get(nodes::account))
        .route("/console/api/counts", get(nodes::counts))
        .route("/console/api/slow", get(nodes::slow))
        .route("/console/api/past/{minutes}", get(nodes::past))
        .route("/console/api/clients", get(nodes::clients))
        .route("/console/api/clients/{text}", get(nodes::clients))
        .route("/console/api/keys/{database}/{cursor}/", get(keys::list))
        .route("/console/api/keys/{database}/{cursor}/{name}", get(keys::list))
        .route("/console/api/key/{database}/{cursor}/", get(keys::inspect))
        .route("/console/api/key/{database}/{cursor}/{name}", get(keys::inspect))
        .route("/console/api/indexes", get(indexes::list))
        .route("/console/api/index/{database}/{name}", get(indexes::info))
        .route("/console/api/search/{database}/{name}/{offset}/{query}", get(indexes::search))
        .route("/console/api/topic/{name}", get(topic))
        .route("/console/api/{list}", get(list))
        .route("/console/api/{view}/{keyspace}", get(keyspace))
        .with_state(requests.clone());
    (router, requests, receiver)
}

fn respond(kind: &'static str, body: impl Into<axum::body::Body>) -> Response {
    let headers = [
        (header::CONTENT_TYPE, kind),
        (header::CONTENT_SECURITY_POLICY, POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::CACHE_CONTROL, "no-store"),
        (HeaderName::from_static("cross-origin-resource-policy"), "same-origin"),
    ];
    (headers, body.into()).into_response()
}

fn respond_json(value: &impl Serialize) -> Response {
    respond("application/json", serde_json::to_vec(value).expect("all map keys are strings"))
}

fn not_found() -> Failure {
    (StatusCode::NOT_FOUND, "not found\n".to_owned())
}

async fn file(Path(name): Path<String>) -> Result<Response, Failure> {
    let (_, text) = FILES.iter().find(|(known, _)| *known == name).ok_or_else(not_found)?;
    let kind = match name.rsplit('.').next() {
        Some("css") => "text/css; charset=utf-8",
        Some("svg") => "image/svg+xml",
        _ => "text/javascript; charset=utf-8",
    };
    Ok(respond(kind, *text))
}

pub(crate) async fn ask<T>(
    requests: &Requests,
    request: impl FnOnce(oneshot::Sender<T>) -> Request,
) -> Result<T, Failure> {
    let unavailable = || {
        (
            StatusCode::SERVICE_UNAVAILABLE,
            "the node did not answer in time; a partition may be unavailable\n".to_owned(),
        )
    };
    let (answer, answered) = oneshot::channel();
    requests.try_send(request(answer)).map_err(|_| unavailable())?;
    tokio::time::timeout(TIMEOUT, answered).await.ok().and_then(Result::ok).ok_or_else(unavailable)
}

/// The query string holds `NODE=SEQUENCE` for each history that the browser has in part.
async fn cluster(
    State(requests): State<Requests>,
    RawQuery(query): RawQuery,
    Extension(viewer): Extension<Viewer>,
) -> Result<Response, Failure> {
    let cursor =
        |pair: &str| pair.split_once('=').and_then(|(node, after)| node.parse().ok().zip(after.parse().ok()));
    let cursors: Option<BTreeMap<u64, u64>> =
        query.unwrap_or_default().split_terminator('&').map(cursor).collect();
    let cursors = cursors.ok_or((StatusCode::BAD_REQUEST, "expected NODE=SEQUENCE pairs\n".to_owned()))?;
    let account = viewer.account_or_nobody();
    Ok(respond_json(&ask(&requests, |answer| Request::Cluster(cursors, account, answer)).await?))
}

async fn health(
    State(requests): State<Requests>,
    Extension(viewer): Extension<Viewer>,
) -> Result<Response, Failure> {
    let health = ask(&requests, |answer| Request::Health(viewer.account_or_nobody(), answer)).await?;
    Ok(respond_json(&serde_json::json!({
        "partitions": health.partitions,
        "unavailable_partitions": health.unavailable_partitions,
        "under_replicated_partitions": health.under_replicated_partitions,
        "conditions": health.summaries(),
        "causes": health.causes,
        "runbooks": health.runbooks(),
    })))
}

async fn feeds(State(requests): State<Requests>) -> Result<Response, Failure> {
    Ok(respond_json(&ask(&requests, Request::Feeds).await?))
}

fn parse(words: &[&[u8]]) -> Result<Command, Failure> {
    Command::from_parts(words).map_err(|error| (StatusCode::BAD_REQUEST, error.to_string()))
}

fn checked(reply: Value) -> Result<Value, Failure> {
    match reply {
        Value::Error(error) if error.code == "NOPERM" => Err((StatusCode::FORBIDDEN, error.to_string())),
        Value::Error(error) if error.code == "ERR" => Err((StatusCode::NOT_FOUND, error.to_string())),
        Value::Error(error) => Err((StatusCode::SERVICE_UNAVAILABLE, error.to_string())),
        value => Ok(value),
    }
}

/// Not 401, at which a browser would ask for a password each time that a page polls. The page links to `/login` instead.
fn account_of(viewer: Viewer) -> Result<Arc<Account>, Failure> {
    viewer.0.map_err(|reason| (StatusCode::FORBIDDEN, format!("{reason}\n")))
}

/// One reply for each command.
async fn run(
    requests: &Requests,
    account: Option<Arc<Account>>,
    commands: &[&[&[u8]]],
) -> Result<Vec<Value>, Failure> {
    let commands = commands.iter().map(|words| parse(words)).collect::<Result<_, _>>()?;
    ask(requests, |answer| Request::Run(Batch { account, commands }, answer)).await
}

/// Runs a command that the permission to read metrics covers, and leaves in its reply what the account may see.
async fn execute(
    account: &Account,
    requests: &Requests,
    words: &[&[u8]],
) -> Result<serde_json::Value, Failure> {
    let mut reply = run(requests, None, &[words]).await?.remove(0);
    account.filter_reply(&mut reply);
    Ok(json::from_reply(&checked(reply)?))
}

async fn profile(
    State(requests): State<Requests>,
    name: Option<Path<String>>,
    Extension(viewer): Extension<Viewer>,
) -> Result<Response, Failure> {
    let name = name.map(|name| json::parse_name(&name));
    let words: Vec<&[u8]> = [&b"KEYSPACE"[..], b"PROFILE"].into_iter().chain(name.as_deref()).collect();
    let command = parse(&words)?;
    let reply =
        ask(&requests, |answer| Request::Profile(command, viewer.account_or_nobody(), answer)).await?;
    Ok(respond_json(&json::from_reply(&checked(reply)?)))
}

async fn list(
    State(requests): State<Requests>,
    Path(list): Path<String>,
    Extension(viewer): Extension<Viewer>,
) -> Result<Response, Failure> {
    let words = match list.as_str() {
        "keyspaces" => ["KEYSPACE", "LIST"],
        "nodes" => ["KEYSPACE", "NODES"],
        "moves" => ["KEYSPACE", "MOVES"],
        "transactions" => ["TXN", "LIST"],
        "topics" => ["TOPIC", "LIST"],
        "backup" => ["BACKUP", "INFO"],
        _ => return Err(not_found()),
    };
    Ok(respond_json(&execute(&viewer.account_or_nobody(), &requests, &words.map(str::as_bytes)).await?))
}

async fn topic(
    State(requests): State<Requests>,
    Path(name): Path<String>,
    Extension(viewer): Extension<Viewer>,
) -> Result<Response, Failure> {
    let account = viewer.account_or_nobody();
    Ok(respond_json(&execute(&account, &requests, &[b"TOPIC", b"INFO", &json::parse_name(&name)]).await?))
}

async fn keyspace(
    State(requests): State<Requests>,
    Path((view, name)): Path<(String, String)>,
    Extension(viewer): Extension<Viewer>,
) -> Result<Response, Failure> {
    if !["info", "contract", "losses"].contains(&view.as_str()) {
        return Err(not_found());
    }
    let account = viewer.account_or_nobody();
    let mut reply =
        execute(&account, &requests, &[b"KEYSPACE", view.as_bytes(), &json::parse_name(&name)]).await?;
    // The permission to read metrics does not cover values: a lost command keeps only its name, and its key if the viewer may read that.
    let lost = reply
        .as_array_mut()
        .into_iter()
        .flatten()
        .filter_map(|loss| loss.get_mut("commands")?.as_array_mut());
    for words in lost.flatten().filter_map(serde_json::Value::as_array_mut) {
        let parts: Vec<Vec<u8>> =
            words.iter().filter_map(|word| word.as_str()).map(json::parse_name).collect();
        let command = parse(&parts.iter().map(Vec::as_slice).collect::<Vec<_>>()).ok();
        let key = command.and_then(|command| command.key_indices().next());
        let key = key.filter(|at| account.sees_key(&parts[*at]));
        *words = [Some(0), key].iter().filter_map(|at| words.get((*at)?).cloned()).collect();
    }
    Ok(respond_json(&reply))
}
