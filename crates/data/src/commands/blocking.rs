//! Reads the timeout and the awaited keys of a blocking command.

use bytes::Bytes;
use keypact_resp::ErrorReply;

use crate::arguments::{argument, error, require};
use crate::values::stream::commands::parse::ReadOptions;
use crate::{Command, Family, Flags, float};

/// Parses a timeout in seconds into milliseconds, rounding up.
pub(crate) fn parse_timeout(text: &[u8], revised: bool) -> Result<u64, ErrorReply> {
    let seconds = float::parse(text).ok_or(error("timeout is not a float or out of range"))?;
    let milliseconds = (seconds * 1000.0).ceil();
    require(!revised || milliseconds < i64::MAX as f64, "timeout is out of range")?;
    // Redis 7.0 also calls a timeout negative if it overflows.
    require((0.0..i64::MAX as f64).contains(&milliseconds), "timeout is negative")?;
    Ok(milliseconds as u64)
}

pub(crate) fn read_options(command: &Command) -> Result<ReadOptions<'_>, ErrorReply> {
    ReadOptions::parse(command.arguments(), command.spec().is_write(), command.is_revised())
}

/// How long a command may wait: `None` if it does not block, 0 for no limit.
///
/// # Errors
/// If the timeout, or an option of a stream read, is malformed.
pub fn timeout_ms(command: &Command) -> Result<Option<u64>, ErrorReply> {
    let spec = command.spec();
    let arguments = command.arguments();
    if !spec.flags.contains(Flags::BLOCKING) || !spec.has_keys() {
        return Ok(None);
    }
    if spec.family() == Family::Stream {
        return Ok(read_options(command)?.block_ms);
    }
    let at = if spec.first_key == 0 { 1 } else { arguments.len() - 1 };
    parse_timeout(argument(arguments, at), command.is_revised()).map(Some)
}

/// The keys that a blocking command waits for.
pub fn wait_keys(command: &Command) -> Vec<Bytes> {
    sources(command).map(Bytes::copy_from_slice).collect()
}

pub(crate) fn sources(command: &Command) -> impl Iterator<Item = &[u8]> {
    command.keys().take(if matches!(command.spec().name, "blmove" | "brpoplpush") { 1 } else { usize::MAX })
}
