//! Replies as redis-rs values, and what their errors mean.

use redis::{ErrorKind, RedisError, RedisResult, ServerError, Value};

use super::commands::Kind;
use crate::Outcome;

pub(super) const UNCERTAIN: &str = "UNCERTAIN";
/// The client gave up, and no try was applied.
pub(super) const UNAVAILABLE: &str = "UNAVAILABLE";
/// A watched transaction was not applied.
pub(super) const CONFLICT: &str = "CONFLICT";
/// Ends the error of a script that may have run. The code stays, since applications match on it.
const AFTER_WRITES: &str = "(the script's earlier writes, if any, were kept)";
/// A node's temporary refusal contains one of these.
const NODE_REFUSALS: [&str; 2] = ["; nothing was ", "a restore is unfinished"];

pub(super) fn server_error(code: &str, message: &str) -> ServerError {
    // Parsing is the only way to the kinds that redis-rs knows, such as `NoScript`.
    let line = format!("-{code} {message}").replace(['\r', '\n'], " ") + "\r\n";
    match redis::parse_redis_value(line.as_bytes()) {
        Ok(Value::ServerError(error)) => error,
        other => unreachable!("one line of text after a dash is an error reply, not {other:?}"),
    }
}

pub(super) fn error(code: &str, message: &str) -> Value {
    Value::ServerError(server_error(code, message))
}

pub(super) fn misuse(reason: String) -> RedisError {
    (ErrorKind::Client, "nothing was sent", reason).into()
}

pub(super) fn code(reply: &Value) -> Option<&str> {
    if let Value::ServerError(error) = reply { Some(error.code()) } else { None }
}

pub(super) fn describe(reply: &Value) -> String {
    let Value::ServerError(error) = reply else { return "aborted".to_owned() };
    let details = error.details().unwrap_or_default();
    match error.code() {
        UNCERTAIN | UNAVAILABLE => details.to_owned(),
        code => format!("{code} {details}"),
    }
}

/// Whether the command was not applied, and may succeed later.
pub(super) fn is_transient(reply: &Value) -> bool {
    matches!(code(reply), Some("CLUSTERDOWN" | "TRYAGAIN" | "LOADING" | "ONCEFULL" | UNAVAILABLE))
}

/// Whether the command may succeed without `ONCE`.
pub(super) fn refuses_token(reply: &Value, kind: Kind) -> bool {
    let names_once =
        |before: &str| describe(reply).to_ascii_lowercase().contains(&format!("{before} 'once'"));
    match code(reply) {
        Some("UNSUPPORTED") => kind != Kind::Script || describe(reply).contains("ONCE"),
        Some("NOPERM") => names_once("run the"),
        Some("ERR") => names_once("unknown command"),
        _ => false,
    }
}

/// Whether a node's reply to a script is the script's own error, although its code may ask for a retry.
///
/// A raised error names its source line. A returned one differs from the node's refusals only in its text.
pub(super) fn is_from_script(reply: &Value) -> bool {
    let Value::ServerError(error) = reply else { return false };
    let text = error.details().unwrap_or_default();
    text.contains("@user_")
        || (is_transient(reply) && !NODE_REFUSALS.iter().any(|phrase| text.contains(phrase)))
}

/// Whether [`mark_script_errors`] has marked the error.
pub(super) fn is_marked(reply: &Value) -> bool {
    matches!(reply, Value::ServerError(error) if error.details().is_some_and(|text| text.ends_with(AFTER_WRITES)))
}

pub(super) fn mark_script_errors(reply: &mut Value) {
    match reply {
        _ if is_marked(reply) => {}
        Value::Array(items) => items.iter_mut().for_each(mark_script_errors),
        Value::ServerError(cause) if !matches!(cause.code(), "NOSCRIPT" | "ONCEMISMATCH" | "ONCEAPPLIED") => {
            *reply = error(cause.code(), &format!("{} {AFTER_WRITES}", cause.details().unwrap_or_default()));
        }
        _ => {}
    }
}

/// `None` for types that RESP2 does not have.
pub(super) fn convert(value: crate::Value) -> Option<Value> {
    Some(match value {
        crate::Value::Error(reply) => error(&reply.code, &reply.message),
        crate::Value::Integer(number) => Value::Int(number),
        crate::Value::Bulk(bytes) => Value::BulkString(bytes.into()),
        crate::Value::Array(items) => Value::Array(items.into_iter().map(convert).collect::<Option<_>>()?),
        value if value.is_null() => Value::Nil,
        value if value.is_ok() => Value::Okay,
        value => Value::SimpleString(String::from_utf8_lossy(value.as_status()?).into_owned()),
    })
}

impl Outcome {
    /// What a result from the async [`crate::Client`] means.
    ///
    /// A script that failed, and a pipeline or transaction in which single commands failed, may be partly applied and
    /// count as uncertain. With `Pipeline::ignore_errors`, each command has a result of its own.
    pub fn of_result<T>(result: &RedisResult<T>) -> Outcome {
        result.as_ref().map_or_else(Outcome::of_error, |_| Outcome::Applied)
    }

    /// As [`Outcome::of_result`].
    #[must_use]
    pub fn of_error(error: &RedisError) -> Outcome {
        match (ServerError::try_from(error.clone()), error.kind()) {
            (Ok(reply), _) if reply.code() == "ONCEAPPLIED" => Outcome::Applied,
            (Ok(reply), _) if reply.code() == UNCERTAIN => Outcome::Uncertain,
            (Ok(reply), _) if reply.details().is_some_and(|text| text.ends_with(AFTER_WRITES)) => {
                Outcome::Uncertain
            }
            (Ok(reply), _) if reply.details().is_some_and(|text| text.starts_with("the command ran,")) => {
                Outcome::Applied
            }
            (Ok(_), _) | (_, ErrorKind::Client | ErrorKind::InvalidClientConfig) => Outcome::NotApplied,
            // The reply arrived, but does not fit the type that the caller asked for.
            (_, ErrorKind::Parse | ErrorKind::UnexpectedReturnType) => Outcome::Applied,
            _ => Outcome::Uncertain,
        }
    }
}
