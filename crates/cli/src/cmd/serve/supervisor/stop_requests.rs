//! What asks a service to stop: a signal, or the end of its standard input.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use crate::failure::Failure;
use crate::signals;

#[derive(Clone, Default)]
pub(crate) struct StopRequests {
    has_any: Arc<AtomicBool>,
    signals: Arc<AtomicUsize>,
}

impl StopRequests {
    pub(crate) fn watch(stops_with_stdin: bool) -> Result<StopRequests, Failure> {
        let requests = StopRequests::default();
        if stops_with_stdin {
            let has_any = requests.has_any.clone();
            crate::cmd::serve::watch_stdin(move || has_any.store(true, Ordering::Relaxed))?;
        }
        let shared = requests.clone();
        signals::watch(move |_| {
            shared.signals.fetch_add(1, Ordering::Relaxed);
            shared.has_any.store(true, Ordering::Relaxed);
        })?;
        Ok(requests)
    }

    /// The flag that the first request sets.
    pub(crate) fn any(&self) -> &AtomicBool {
        &self.has_any
    }

    pub(super) fn has_any(&self) -> bool {
        self.has_any.load(Ordering::Relaxed)
    }

    pub(super) fn has_second_signal(&self) -> bool {
        self.signals.load(Ordering::Relaxed) > 1
    }
}
