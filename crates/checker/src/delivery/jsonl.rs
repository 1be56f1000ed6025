//! The JSON Lines format of broadcast histories. Each process's lines are in its own order; the interleaving
//! of different processes is irrelevant.
//!
//! ```text
//! {"process":1,"type":"broadcast","message":"a"}
//! {"process":1,"type":"deliver","message":"a"}
//! {"process":2,"type":"deliver","message":"a"}
//! {"process":2,"type":"crash"}
//! {"process":2,"type":"start"}
//! {"process":3,"type":"skip","of":1,"upto":1}
//! {"type":"rest"}
//! ```
//!
//! - `broadcast` introduces a message with a unique name, and `deliver` refers to one.
//! - `skip`: the process joined late and will not deliver the first `upto` broadcasts of process `of`.
//! - `crash` and `start`: the process went down or restarted. One that is down at the end need not deliver.
//! - `rest`: nothing is in flight any more. Agreement is checked only if this is present.

use std::fmt::Write as _;

use serde_json::{Map, Value as Json};

use super::{DeliveryEvent, DeliveryHistory};
use crate::error::{HistoryError, Problem};
use crate::format::json_events::for_each_event;

const FIELDS: [&str; 5] = ["process", "type", "message", "of", "upto"];

/// Parses a broadcast history in JSON Lines, such as `{"process":1,"type":"deliver","message":"a"}`.
///
/// `type` is `broadcast` or `deliver` (with `message`), `skip` (with `of` and `upto`), `crash` or `start`.
/// The line `{"type":"rest"}` marks the history as quiescent.
///
/// # Errors
/// The first line that is malformed or repeats a broadcast.
pub fn read_delivery(text: &str) -> Result<DeliveryHistory, HistoryError> {
    let mut history = DeliveryHistory::new();
    for_each_event(text, |event| {
        event.check_spelling(&FIELDS)?;
        record(&mut history, &event.fields, event.line).map_err(|problem| event.error(None, problem))
    })?;
    Ok(history)
}

fn number(event: &Map<String, Json>, field: &'static str) -> Result<u64, Problem> {
    let value = event.get(field).ok_or(Problem::MissingField(field))?;
    let found = || Problem::BadField { field, found: value.to_string(), wanted: "a whole number from 0" };
    value.as_u64().ok_or_else(found)
}

fn text<'a>(event: &'a Map<String, Json>, field: &'static str) -> Result<&'a str, Problem> {
    let value = event.get(field).ok_or(Problem::MissingField(field))?;
    let found = || Problem::BadField { field, found: value.to_string(), wanted: "a string" };
    value.as_str().ok_or_else(found)
}

fn record(history: &mut DeliveryHistory, event: &Map<String, Json>, line: u32) -> Result<(), Problem> {
    let kind = text(event, "type")?;
    if kind == "rest" {
        history.comes_to_rest();
        return Ok(());
    }
    let process = number(event, "process")?;
    history.process(process);
    match kind {
        "broadcast" => {
            history.broadcast(process, text(event, "message")?, line).map_err(Problem::Broadcast)?
        }
        "deliver" => history.deliver(process, text(event, "message")?, line),
        "skip" => history.skip(process, number(event, "of")?, number(event, "upto")?, line),
        "crash" => history.crash(process, line),
        "start" => history.start(process, line),
        other => return Err(Problem::UnknownDeliveryEvent(other.to_owned())),
    }
    Ok(())
}

/// Serializes `history` in the format of [`read_delivery`], grouped by process. Processes without events are
/// omitted.
#[must_use]
pub fn write_delivery(history: &DeliveryHistory) -> String {
    let mut out = String::new();
    for (process, events) in &history.processes {
        for located in events {
            let name = |id: usize| Json::from(history.names[id].as_str());
            let rest = match located.event {
                DeliveryEvent::Broadcast(id) => format!("\"broadcast\",\"message\":{}", name(id)),
                DeliveryEvent::Deliver(id) => format!("\"deliver\",\"message\":{}", name(id)),
                DeliveryEvent::Skip { of, upto } => format!("\"skip\",\"of\":{of},\"upto\":{upto}"),
                DeliveryEvent::Crash => "\"crash\"".to_owned(),
                DeliveryEvent::Start => "\"start\"".to_owned(),
            };
            writeln!(out, "{{\"process\":{process},\"type\":{rest}}}")
                .expect("writing to a String cannot fail");
        }
    }
    if history.at_rest {
        out.push_str("{\"type\":\"rest\"}\n");
    }
    out
}
