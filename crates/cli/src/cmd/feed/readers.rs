//! Named readers: listing, deleting and storing their cursors.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use keypact_client::Value;
use keypact_client::feed::{Feed, FeedError};
use keypact_node::internal::sorted::SortedSet;
use serde_json::{Value as Json, json};
use tokio::sync::watch;

use crate::cmd::keyspace::render::{items, rows, size, to_json};
use crate::connect::Connect;
use crate::failure::Failure;
use crate::output::{note, say, say_json};

const REPLY_TIMEOUT: Duration = Duration::from_secs(30);
const SAVE_INTERVAL: Duration = Duration::from_secs(1);

fn call(connect: &Connect, command: &[&[u8]]) -> Result<Json, Failure> {
    let mut connection = connect.open(REPLY_TIMEOUT)?;
    connection.call(&[b"HELLO", b"3"]).map_err(Failure::cannot)?;
    match connection.call(command).map_err(Failure::cannot)? {
        Value::Error(reply) => Err(super::failure(reply.into(), "")),
        reply => Ok(to_json(&reply)),
    }
}

pub(super) fn list(connect: &Connect, keyspaces: Option<&str>, as_json: bool) -> Result<(), Failure> {
    let names = |list: &str| list.split(',').map(str::to_owned).collect::<SortedSet<_>>();
    let reads_any = |reader: &&Json| {
        let own = reader["keyspaces"].as_str().unwrap_or_default();
        keyspaces.is_none_or(|wanted| wanted == "*" || own == "*" || !names(own).is_disjoint(&names(wanted)))
    };
    let all = call(connect, &[b"FEED", b"READERS"])?;
    let readers: Vec<&Json> = items(&all).iter().filter(reads_any).collect();
    if as_json {
        return say_json(&readers);
    }
    let shown: Vec<Json> = readers.into_iter().map(row).collect();
    say(match shown.is_empty() {
        true => "no named readers".to_owned(),
        false => rows(&["name", "keyspaces", "unread", "lag", "saved", "error"], &shown),
    });
    Ok(())
}

fn row(reader: &Json) -> Json {
    let now_ms = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64;
    let lag = |field: &str| reader[field].as_u64().filter(|_| reader["error"].is_null());
    json!({
        "name": reader["name"],
        "keyspaces": reader["keyspaces"],
        "unread": lag("lag_bytes").map(size),
        "lag": lag("lag_ms").map(|ms| format!("{:.1} s", ms as f64 / 1e3)),
        "saved": reader["saved_ms"].as_u64().map(|ms| format!("{} s ago", now_ms.saturating_sub(ms) / 1_000)),
        "error": reader["error"],
    })
}

pub(super) fn forget(connect: &Connect, keyspaces: &str, name: &str, as_json: bool) -> Result<(), Failure> {
    if call(connect, &[b"FEED", b"FORGET", keyspaces.as_bytes(), name.as_bytes()])? == 0 {
        return Err(Failure::wrong(format!(
            "{keyspaces} has no reader {name}; see `keypact feed --readers`"
        )));
    }
    if as_json {
        return say_json(&json!({ "keyspaces": keyspaces, "reader": name, "result": "forgotten" }));
    }
    say(format!("reader {name} of {keyspaces} forgotten"));
    Ok(())
}

/// Stores the latest cursor, at most once a second. Feeds can be read while the catalog has no quorum, so only a
/// refusal ends this.
pub(super) async fn save_periodically(
    feed: Feed,
    name: String,
    mut cursors: watch::Receiver<Option<String>>,
) -> Result<(), FeedError> {
    while cursors.changed().await.is_ok() {
        let Some(cursor) = cursors.borrow_and_update().clone() else { continue };
        match feed.save(&name, &cursor).await {
            Err(FeedError::Unavailable(reply)) => {
                note(format!("warning: cannot store the cursor of {name}: {reply}; still trying"));
                cursors.mark_changed();
            }
            saved => saved?,
        }
        tokio::time::sleep(SAVE_INTERVAL).await;
    }
    Ok(())
}
