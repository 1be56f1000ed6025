//! Admin HTTP, on a thread and runtime of its own: it asks the node over a bounded channel and can never hold it up.
//!
//! `GET` only: `/health` (the process is alive), `/ready` (it can serve and is not behind), `/ready/cluster` (the whole cluster is healthy),
//! `/metrics` (Prometheus), `/status` (JSON). All but the first two need the `metrics` permission.

mod guard;
mod listener;
mod viewer;

use std::io;
use std::net::TcpListener;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use axum::Router;
use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::middleware;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use keypact_node::internal::health::Summary;
use tokio::sync::{mpsc, oneshot, watch};

use self::guard::Guard;
pub(crate) use self::viewer::{Viewer, obstacle};
use super::operator::AssessedStatus;
use super::report::Report;
use crate::Shutdown;
use crate::access::Users;
use crate::tls::Tls;

/// Questions that may wait.
pub(crate) const QUESTIONS: usize = 16;
/// The node answers within this, or the question has failed.
const PATIENCE: Duration = Duration::from_secs(2);

/// A question to the node.
#[derive(Debug)]
pub(crate) struct Question {
    pub(crate) answer: oneshot::Sender<Box<Report>>,
}

/// Connections at a time; others wait.
const CONNECTIONS: usize = 64;
/// Who says nothing for so long is cut off.
const SILENCE_MAX: Duration = Duration::from_secs(30);

type Questions = mpsc::Sender<Question>;

/// Serves until `shutdown`. With an [`obstacle`], the console shows no data.
pub(crate) fn spawn(
    listener: TcpListener,
    questions: Questions,
    console: Router,
    users: watch::Receiver<Arc<Users>>,
    obstacle: Option<&'static str>,
    tls: Option<Arc<Tls>>,
    shutdown: Shutdown,
) -> io::Result<JoinHandle<()>> {
    let guard =
        Guard { users, is_local: tls.is_none() && listener.local_addr()?.ip().is_loopback(), obstacle };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    std::thread::Builder::new().name("http".to_owned()).spawn(move || {
        runtime.block_on(async move {
            let listener = match tokio::net::TcpListener::from_std(listener) {
                Ok(listener) => listener::Bounded::new(listener, tls, CONNECTIONS, SILENCE_MAX),
                Err(error) => return tracing::error!(%error, "cannot start the admin HTTP server"),
            };
            tokio::select! {
                result = axum::serve(listener, router(questions, console, guard)).into_future() => {
                    tracing::error!(?result, "the admin HTTP ended");
                }
                () = shutdown.asked() => {}
            }
        });
    })
}

fn router(questions: Questions, console: Router, guard: Guard) -> Router {
    let guarded = console
        .with_state(())
        .route("/ready/cluster", get(cluster_ready))
        .route("/metrics", get(metrics))
        .route("/status", get(status));
    // The probes of load balancers carry no credentials.
    Router::new()
        .route("/health", get(async || "alive\n"))
        .route("/ready", get(ready))
        .route("/login", get(guard::login).with_state(guard.clone()))
        .merge(guarded.route_layer(middleware::from_fn_with_state(guard, guard::authorize)))
        .fallback(async || {
            (StatusCode::NOT_FOUND, "not found; try /, /health, /ready, /metrics and /status\n")
        })
        .with_state(questions)
}

/// Asks the node; an error if it does not answer in time.
async fn ask(questions: &Questions) -> Result<Box<Report>, Response> {
    let unavailable = |what: &'static str| (StatusCode::SERVICE_UNAVAILABLE, what).into_response();
    let (answer, report) = oneshot::channel();
    questions
        .try_send(Question { answer })
        .map_err(|_| unavailable("too many requests are queued, or the node has stopped\n"))?;
    match tokio::time::timeout(PATIENCE, report).await {
        Ok(Ok(report)) => Ok(report),
        Ok(Err(_)) => Err(unavailable("the node has stopped\n")),
        Err(_) => Err(unavailable("the node did not respond in time\n")),
    }
}

/// The status code is about this node alone, or one partition's trouble would take every node out of a load balancer. A header names the
/// kinds of the cluster's conditions; the details need credentials.
async fn ready(State(questions): State<Questions>) -> Result<Response, Response> {
    let report = ask(&questions).await?;
    let mut kinds: Vec<&str> =
        report.health.conditions.iter().map(|condition| condition.kind.name()).collect();
    kinds.dedup();
    let conditions = (!kinds.is_empty()).then(|| [("keypact-conditions", kinds.join(", "))]);
    Ok(match report.full.not_ready {
        None => (conditions, "ready\n").into_response(),
        Some(reason) => (StatusCode::SERVICE_UNAVAILABLE, conditions, reason + "\n").into_response(),
    })
}

/// Fails whenever `keypact status --check` would, by this node's view.
async fn cluster_ready(State(questions): State<Questions>) -> Result<Response, Response> {
    let health = ask(&questions).await?.health;
    let (code, verdict) = match health.is_healthy() {
        true => (StatusCode::OK, "healthy\n"),
        false => (StatusCode::SERVICE_UNAVAILABLE, "not healthy\n"),
    };
    let line = |row: &Summary| format!("{} {}: {}\n", row.severity.name(), row.kind.name(), row.message);
    Ok((code, verdict.to_owned() + &health.summaries().iter().map(line).collect::<String>()).into_response())
}

async fn metrics(State(questions): State<Questions>) -> Response {
    match ask(&questions).await {
        Ok(report) => {
            let kind = "application/openmetrics-text; version=1.0.0; charset=utf-8";
            ([(header::CONTENT_TYPE, kind)], report.encode()).into_response()
        }
        Err(response) => response,
    }
}

async fn status(State(questions): State<Questions>) -> Response {
    match ask(&questions).await {
        Ok(report) => {
            match serde_json::to_vec(&AssessedStatus { full: &report.full, health: &report.health }) {
                Ok(text) => ([(header::CONTENT_TYPE, "application/json")], text).into_response(),
                Err(_) => StatusCode::INTERNAL_SERVER_ERROR.into_response(),
            }
        }
        Err(response) => response,
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::TcpStream;

    use super::*;

    fn guard(is_local: bool) -> Guard {
        Guard {
            users: watch::channel(Arc::new(Users::new(Some("secret"), None))).1,
            is_local,
            obstacle: None,
        }
    }

    fn answer_of(listener: std::net::SocketAddr, path: &str, authorization: &str) -> String {
        let mut stream = TcpStream::connect(listener).unwrap();
        let request = format!("GET {path} HTTP/1.1\r\nHost: x\r\n{authorization}Connection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).unwrap();
        let mut text = String::new();
        stream.read_to_string(&mut text).unwrap();
        text
    }

    fn status_of(listener: std::net::SocketAddr, path: &str, authorization: &str) -> u16 {
        answer_of(listener, path, authorization).split(' ').nth(1).unwrap().parse().unwrap()
    }

    /// Guards the node's open files, and who asks after others that never say anything.
    #[test]
    fn who_is_silent_gives_its_place_to_the_next() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        listener.set_nonblocking(true).unwrap();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let (questions, _) = mpsc::channel(1);
        let mut silent = TcpStream::connect(address).unwrap();
        let asking = std::thread::spawn(move || status_of(address, "/health", ""));
        runtime.block_on(async {
            let listener = tokio::net::TcpListener::from_std(listener).unwrap();
            let bounded = listener::Bounded::new(listener, None, 1, Duration::from_millis(50));
            let serving = axum::serve(bounded, router(questions, Router::new(), guard(true))).into_future();
            let answered = tokio::task::spawn_blocking(|| asking.join().unwrap());
            tokio::select! {
                _ = serving => panic!("it goes on"),
                answered = answered => assert_eq!(answered.unwrap(), 200),
            }
        });
        assert_eq!(silent.read(&mut [0]).unwrap(), 0, "it was cut off");
    }

    #[test]
    fn an_exposed_port_needs_credentials_except_for_probes() {
        let listener = TcpListener::bind("0.0.0.0:0").unwrap();
        let address = ([127, 0, 0, 1], listener.local_addr().unwrap().port()).into();
        listener.set_nonblocking(true).unwrap();
        let (questions, nobody) = mpsc::channel(1);
        // Whoever gets through is told that the node is gone.
        drop(nobody);
        let shutdown = Shutdown::new();
        let thread =
            spawn(listener, questions, Router::new(), guard(false).users, None, None, shutdown.clone())
                .unwrap();
        let rows = [
            ("/health", "", 200),
            ("/ready", "", 503),
            ("/ready/cluster", "", 401),
            ("/metrics", "", 401),
            ("/status", "", 401),
            ("/status", "Authorization: Bearer guess\r\n", 401),
            ("/status", "Authorization: secret\r\n", 401),
            ("/metrics", "Authorization: Bearer secret\r\n", 503),
            ("/status", "Authorization: Bearer secret\r\n", 503),
            ("/status", "Authorization: Basic ZGVmYXVsdDpzZWNyZXQ=\r\n", 503),
            ("/status", "Authorization: Basic b3RoZXI6c2VjcmV0\r\n", 401),
            ("/status", "Authorization: Basic %%\r\n", 401),
            ("/login", "", 401),
            ("/login", "Authorization: Bearer secret\r\n", 303),
            ("/nosuch", "", 404),
        ];
        for (path, authorization, expected) in rows {
            assert_eq!(status_of(address, path, authorization), expected, "{path} {authorization}");
        }
        assert!(answer_of(address, "/", "").contains("/metrics"), "who is lost is told what there is");
        shutdown.stop();
        thread.join().unwrap();
    }
}
