//! The routes for programs, and the router that joins them with those of the console.
//!
//! `GET` only: `/health` (the process is alive), `/ready` (it can serve and is not behind), `/ready/cluster` (the whole cluster is healthy),
//! `/metrics` (Prometheus), `/status` (JSON). All but the first two need the `metrics` permission. At the first core of a service, `/ready`
//! and `/metrics` cover all of its cores.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Extension, Router, middleware};
use keypact_front::cores::metrics::{self, Texts};
use keypact_front::figures::report::Report;
use keypact_front::figures::status::AssessedStatus;
use keypact_front::users::Account;
use keypact_node::internal::health::Summary;
use tokio::sync::{mpsc, oneshot};

use crate::guard::{self, Guard};
use crate::viewer::Viewer;

/// Questions that may wait.
pub const QUESTIONS: usize = 16;

/// The node answers within this, or the question has failed.
const PATIENCE: Duration = Duration::from_secs(2);

/// A question to the node.
#[derive(Debug)]
pub struct Question {
    pub answer: oneshot::Sender<Box<Report>>,
    /// Asks for the status as this user may see it. Otherwise the report has the metrics, and no user's data.
    pub viewer: Option<Arc<Account>>,
    /// Asks for the metrics of the other cores too. A node that does not answer for a service drops it.
    pub siblings: Option<oneshot::Sender<Texts>>,
}

pub type Questions = mpsc::Sender<Question>;

pub fn router(questions: Questions, console: Router, guard: Guard) -> Router {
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

/// What the supervisor of a service answers in place of its first core. It is alive, since it restarts that core, but not ready.
pub fn standby_router() -> Router {
    // The client's next request may find the core back.
    const CLOSE: [(header::HeaderName, &str); 1] = [(header::CONNECTION, "close")];
    const REASON: &str = "core 1 is not ready: it is starting or does not respond\n";
    Router::new()
        .route("/health", get(async || (CLOSE, "alive\n")))
        .fallback(async || (StatusCode::SERVICE_UNAVAILABLE, CLOSE, REASON))
}

async fn ask_as(questions: &Questions, viewer: Arc<Account>) -> Result<Box<Report>, Response> {
    ask(questions, Some(viewer), None).await
}

/// Asks the node; an error if it does not answer in time.
async fn ask(
    questions: &Questions,
    viewer: Option<Arc<Account>>,
    siblings: Option<oneshot::Sender<Texts>>,
) -> Result<Box<Report>, Response> {
    let unavailable = |what: &'static str| (StatusCode::SERVICE_UNAVAILABLE, what).into_response();
    let (answer, report) = oneshot::channel();
    questions
        .try_send(Question { answer, viewer, siblings })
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
    let report = ask_as(&questions, Account::nobody()).await?;
    let mut kinds: Vec<&str> =
        report.health.conditions.iter().map(|condition| condition.kind.name()).collect();
    kinds.dedup();
    let conditions = (!kinds.is_empty()).then(|| [("keypact-conditions", kinds.join(", "))]);
    Ok(match report.full.not_ready.or(report.unready_core) {
        None => (conditions, "ready\n").into_response(),
        Some(reason) => (StatusCode::SERVICE_UNAVAILABLE, conditions, reason + "\n").into_response(),
    })
}

/// Fails whenever `keypact status --check` would, by this node's view.
async fn cluster_ready(
    State(questions): State<Questions>,
    Extension(viewer): Extension<Viewer>,
) -> Result<Response, Response> {
    let health = ask_as(&questions, viewer.account_or_nobody()).await?.health;
    let (code, verdict) = match health.is_healthy() {
        true => (StatusCode::OK, "healthy\n"),
        false => (StatusCode::SERVICE_UNAVAILABLE, "not healthy\n"),
    };
    let line = |row: &Summary| format!("{} {}: {}\n", row.severity.name(), row.kind.name(), row.message);
    Ok((code, verdict.to_owned() + &health.summaries().iter().map(line).collect::<String>()).into_response())
}

async fn metrics(State(questions): State<Questions>) -> Result<Response, Response> {
    let (siblings, texts) = oneshot::channel();
    let mut text = ask(&questions, None, Some(siblings)).await?.encode();
    if let Ok(Ok(mut texts)) = tokio::time::timeout(PATIENCE, texts).await {
        texts.insert(1, text);
        text = metrics::merge(&texts);
    }
    let kind = "application/openmetrics-text; version=1.0.0; charset=utf-8";
    Ok(([(header::CONTENT_TYPE, kind)], text).into_response())
}

async fn status(State(questions): State<Questions>, Extension(viewer): Extension<Viewer>) -> Response {
    match ask_as(&questions, viewer.account_or_nobody()).await {
        Ok(report) => {
            match serde_json::to_vec(&AssessedStatus { full: &report.full, health: &report.health }) {
                Ok(text) => ([(header::CONTENT_TYPE, "application/json")], text).into_response(),
                Err(_) => StatusCode::INTERNAL_SERVER_ERROR.into_response(),
            }
        }
        Err(response) => response,
    }
}
