//! The page of search indexes. Figures and results come from `FT.INFO` and `FT.SEARCH`, which run as the viewer.

use axum::Extension;
use axum::extract::{Path, State};
use axum::response::Response;
use keypact_front::text::json;
use keypact_resp::Value;
use serde_json::{Value as Json, json};

use super::keys::Reader;
use super::{Failure, Requests, account_of, ask, checked, respond_json};
use crate::backend::Request;
use crate::viewer::Viewer;

const FIELDS_MAX: usize = 32;
const VALUE_BYTES_MAX: usize = 512;
/// The timeout is shorter than that of the HTTP request, so that the viewer gets the query's own error.
const QUERY_OPTIONS: &str = "10 WITHSCORES DIALECT 2 TIMEOUT 3000";

/// It reads the node's own catalog, because each `FT._LIST` would have to ask the catalog's leader.
pub(super) async fn list(
    State(requests): State<Requests>,
    Extension(viewer): Extension<Viewer>,
) -> Result<Response, Failure> {
    let account = account_of(viewer)?;
    let reply = ask(&requests, |answer| Request::Indexes(account, answer)).await?;
    Ok(respond_json(&json::from_reply(&checked(reply)?)))
}

pub(super) async fn info(
    State(requests): State<Requests>,
    Path((database, name)): Path<(u8, String)>,
    Extension(viewer): Extension<Viewer>,
) -> Result<Response, Failure> {
    let reader = Reader::new(requests, viewer, database)?;
    Ok(respond_json(&json::from_reply(&reader.read(&[b"FT.INFO", &json::parse_name(&name)]).await?)))
}

/// The query is one argument, and its backslashes stay as they were typed.
pub(super) async fn search(
    State(requests): State<Requests>,
    Path((database, name, offset, query)): Path<(u8, String, u32, String)>,
    Extension(viewer): Extension<Viewer>,
) -> Result<Response, Failure> {
    let name = json::parse_name(&name);
    let offset = offset.to_string();
    let mut words: Vec<&[u8]> = vec![b"FT.SEARCH", &name, query.as_bytes(), b"LIMIT", offset.as_bytes()];
    words.extend(QUERY_OPTIONS.split(' ').map(str::as_bytes));
    let reply = json::items(Reader::new(requests, viewer, database)?.read(&words).await?);
    let hits: Vec<Json> = reply.get(1..).unwrap_or_default().as_chunks().0.iter().map(hit).collect();
    Ok(respond_json(&json!({ "total": reply.first().map(json::from_reply), "hits": hits })))
}

fn hit([key, score, fields]: &[Value; 3]) -> Json {
    let fields = json::items(fields.clone());
    let text = |value: &Value| json::content(value.as_bytes().unwrap_or_default(), VALUE_BYTES_MAX);
    let shown: Vec<Vec<String>> =
        fields.chunks(2).take(FIELDS_MAX).map(|pair| pair.iter().map(text).collect()).collect();
    json!({ "key": json::from_reply(key), "score": json::from_reply(score), "fields": shown })
}
