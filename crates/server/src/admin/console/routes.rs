//! The console's HTTP routes. All are `GET`, and each runs a fixed read-only command.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Path, RawQuery, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Extension, Router};
use keypact_data::Command;
use keypact_resp::Value;
use serde::Serialize;
use tokio::sync::{mpsc, oneshot};

use super::{Request, json};
use crate::access::Account;

const REQUESTS_MAX: usize = 64;
const TIMEOUT: Duration = Duration::from_secs(4);
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
    base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'";

macro_rules! files {
    ($($name:literal),*) => { &[$(($name, include_str!(concat!("../../../console/", $name)))),*] };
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
    "activity.js"
);

type Requests = mpsc::Sender<Request>;
type Failure = (StatusCode, String);

/// The routes, which the caller must put behind authentication, and the requests that they make.
pub(crate) fn routes() -> (Router, mpsc::Receiver<Request>) {
    let (requests, receiver) = mpsc::channel(REQUESTS_MAX);
    let router = Router::new()
        .route(
            "/",
            get(async || respond("text/html; charset=utf-8", include_str!("../../../console/index.html"))),
        )
        .route("/console/{file}", get(file))
        .route("/console/api/cluster", get(cluster))
        .route("/console/api/health", get(health))
        .route("/console/api/feeds", get(feeds))
        .route("/console/api/profiles", get(profile))
        .route("/console/api/profile/{name}", get(profile))
        .route("/console/api/{list}", get(list))
        .route("/console/api/{view}/{keyspace}", get(keyspace))
        .with_state(requests);
    (router, receiver)
}

fn respond(kind: &'static str, body: impl Into<axum::body::Body>) -> Response {
    let headers = [
        (header::CONTENT_TYPE, kind),
        (header::CONTENT_SECURITY_POLICY, POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::CACHE_CONTROL, "no-store"),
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

async fn ask<T>(
    requests: &Requests,
    request: impl FnOnce(oneshot::Sender<T>) -> Request,
) -> Result<T, Failure> {
    let unavailable = || (StatusCode::SERVICE_UNAVAILABLE, "the node did not answer in time\n".to_owned());
    let (answer, answered) = oneshot::channel();
    requests.try_send(request(answer)).map_err(|_| unavailable())?;
    tokio::time::timeout(TIMEOUT, answered).await.ok().and_then(Result::ok).ok_or_else(unavailable)
}

/// The query string holds `NODE=SEQUENCE` for each history that the browser has in part.
async fn cluster(State(requests): State<Requests>, RawQuery(query): RawQuery) -> Result<Response, Failure> {
    let cursor =
        |pair: &str| pair.split_once('=').and_then(|(node, after)| node.parse().ok().zip(after.parse().ok()));
    let cursors: Option<BTreeMap<u64, u64>> =
        query.unwrap_or_default().split_terminator('&').map(cursor).collect();
    let cursors = cursors.ok_or((StatusCode::BAD_REQUEST, "expected NODE=SEQUENCE pairs\n".to_owned()))?;
    Ok(respond_json(&ask(&requests, |answer| Request::Cluster(cursors, answer)).await?))
}

async fn health(State(requests): State<Requests>) -> Result<Response, Failure> {
    let health = ask(&requests, Request::Health).await?;
    Ok(respond_json(&serde_json::json!({
        "partitions": health.partitions,
        "unavailable_partitions": health.unavailable_partitions,
        "under_replicated_partitions": health.under_replicated_partitions,
        "conditions": health.summaries(),
    })))
}

async fn feeds(State(requests): State<Requests>) -> Result<Response, Failure> {
    Ok(respond_json(&ask(&requests, Request::Feeds).await?))
}

async fn execute(requests: &Requests, words: &[&str]) -> Result<serde_json::Value, Failure> {
    execute_as(requests, words, Request::Command).await
}

async fn execute_as(
    requests: &Requests,
    words: &[&str],
    request: impl FnOnce(Command, oneshot::Sender<Value>) -> Request,
) -> Result<serde_json::Value, Failure> {
    let words: Vec<&[u8]> = words.iter().map(|word| word.as_bytes()).collect();
    let command =
        Command::from_parts(&words).map_err(|error| (StatusCode::BAD_REQUEST, error.to_string()))?;
    match ask(requests, |answer| request(command, answer)).await? {
        Value::Error(error) if error.code == "NOPERM" => Err((StatusCode::FORBIDDEN, error.to_string())),
        Value::Error(error) if error.code == "ERR" => Err((StatusCode::NOT_FOUND, error.to_string())),
        Value::Error(error) => Err((StatusCode::SERVICE_UNAVAILABLE, error.to_string())),
        value => Ok(json::from_reply(&value)),
    }
}

/// There is no account if the port needs no credentials.
async fn profile(
    State(requests): State<Requests>,
    name: Option<Path<String>>,
    account: Option<Extension<Arc<Account>>>,
) -> Result<Response, Failure> {
    let words: Vec<&str> =
        ["KEYSPACE", "PROFILE"].into_iter().chain(name.as_ref().map(|name| &name[..])).collect();
    let request = |command, answer| Request::Profile(command, account.map(|account| account.0), answer);
    Ok(respond_json(&execute_as(&requests, &words, request).await?))
}

async fn list(State(requests): State<Requests>, Path(list): Path<String>) -> Result<Response, Failure> {
    let words = match list.as_str() {
        "keyspaces" => ["KEYSPACE", "LIST"],
        "nodes" => ["KEYSPACE", "NODES"],
        "moves" => ["KEYSPACE", "MOVES"],
        "transactions" => ["TXN", "LIST"],
        "topics" => ["TOPIC", "LIST"],
        _ => return Err(not_found()),
    };
    Ok(respond_json(&execute(&requests, &words).await?))
}

async fn keyspace(
    State(requests): State<Requests>,
    Path((view, name)): Path<(String, String)>,
) -> Result<Response, Failure> {
    if !["info", "contract", "losses"].contains(&view.as_str()) {
        return Err(not_found());
    }
    let mut reply = execute(&requests, &["KEYSPACE", &view, &name]).await?;
    // The permission to read metrics does not cover values: a lost command keeps only its name and key.
    let lost = reply
        .as_array_mut()
        .into_iter()
        .flatten()
        .filter_map(|loss| loss.get_mut("commands")?.as_array_mut());
    for words in lost.flatten().filter_map(serde_json::Value::as_array_mut) {
        let parts: Vec<&[u8]> = words.iter().filter_map(|word| word.as_str()).map(str::as_bytes).collect();
        let key = Command::from_parts(&parts).ok().and_then(|command| command.key_indices().next());
        *words = [Some(0), key].iter().filter_map(|at| words.get((*at)?).cloned()).collect();
    }
    Ok(respond_json(&reply))
}
