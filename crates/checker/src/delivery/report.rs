//! The report that `keypact check --model fifo | causal | total` prints.

use std::path::{Path, PathBuf};
use std::time::Instant;

use serde::Serialize;

use super::{DeliveryOrder, DeliveryViolation, check_delivery, read_delivery};
use crate::error::CheckError;

/// The result of [`check_delivery_file`].
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct DeliveryReport {
    /// The file that was checked.
    pub path: PathBuf,
    /// The name of the checked order: `fifo`, `causal` or `total`.
    pub model: &'static str,
    /// `in-order`, or `not-in-order`.
    pub verdict: &'static str,
    /// The number of processes in the history.
    pub processes: usize,
    /// The number of distinct messages.
    pub messages: usize,
    /// The total number of delivery events.
    pub deliveries: usize,
    /// Whether the history is marked as quiescent. If not, eventual delivery was not checked.
    pub at_rest: bool,
    /// The duration of the check in milliseconds, excluding parsing.
    pub elapsed_ms: f64,
    /// The first violation found, if any.
    pub violation: Option<DeliveryViolation>,
}

impl DeliveryReport {
    /// Returns whether no property was violated.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        self.violation.is_none()
    }
}

/// Reads a file in the format of [`read_delivery`] and checks it for `order`. A violation is returned in the
/// report.
///
/// # Errors
/// The file is unreadable, malformed, or has no messages.
pub fn check_delivery_file(path: &Path, order: DeliveryOrder) -> Result<DeliveryReport, CheckError> {
    let text = crate::text::read(path)?;
    let history = read_delivery(&text).map_err(|error| CheckError::History(error.in_file(path)))?;
    if history.messages() == 0 {
        return Err(crate::text::whole_file_error(path, crate::Problem::Empty));
    }
    let start = Instant::now();
    let violation = check_delivery(&history, order).err();
    Ok(DeliveryReport {
        path: path.to_path_buf(),
        model: order.name(),
        verdict: if violation.is_none() { "in-order" } else { "not-in-order" },
        processes: history.processes.len(),
        messages: history.messages(),
        deliveries: history.deliveries(),
        at_rest: history.at_rest,
        elapsed_ms: start.elapsed().as_secs_f64() * 1e3,
        violation,
    })
}
