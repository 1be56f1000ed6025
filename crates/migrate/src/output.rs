//! What the tools tell people and programs.

use indicatif::ProgressBar;
pub(crate) use keypact_node::internal::{agreeing, counted, grouped};
use serde::Serialize;

use crate::failure::Failure;
use crate::host::{self, Stream};

/// Writes a line to standard output.
pub fn say(text: impl AsRef<str>) {
    host::print(Stream::Output, text.as_ref());
}

/// Writes a line to standard error, for people who wait.
pub fn note(text: impl AsRef<str>) {
    host::print(Stream::Error, text.as_ref());
}

/// Writes a value as one line of JSON.
pub fn say_json(value: &impl Serialize) -> Result<(), Failure> {
    let text = serde_json::to_string(value)
        .map_err(|error| Failure::cannot(format!("cannot write JSON: {error}")))?;
    say(text);
    Ok(())
}

/// A bar that is hidden unless standard error is a terminal.
pub(crate) fn progress_bar(visible: impl FnOnce() -> ProgressBar) -> ProgressBar {
    if host::has_terminal() { visible() } else { ProgressBar::hidden() }
}
