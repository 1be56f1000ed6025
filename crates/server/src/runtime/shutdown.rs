//! Requests for a stop, and the task that drives the front end's [`PlannedStop`].

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use keypact_front::dispatch::stop::{PlannedStop, STOP_POLL_NS};
use tokio::sync::Notify;
use tokio::task::AbortHandle;

use super::Engine;

/// Asks a running node to stop, from any thread.
#[derive(Clone, Default)]
pub struct Shutdown {
    shared: Arc<(AtomicBool, Notify)>,
}

impl fmt::Debug for Shutdown {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Shutdown({})", self.shared.0.load(Ordering::Acquire))
    }
}

impl Shutdown {
    /// A new one; nothing is asked yet.
    #[must_use]
    pub fn new() -> Shutdown {
        Shutdown::default()
    }

    /// The node takes no new commands, answers those in flight, transfers leadership, closes its connections and its log, and returns.
    pub fn stop(&self) {
        self.shared.0.store(true, Ordering::Release);
        self.shared.1.notify_waiters();
    }

    /// Waits until it is asked.
    pub(crate) async fn asked(&self) {
        loop {
            let notified = self.shared.1.notified();
            tokio::pin!(notified);
            notified.as_mut().enable();
            if self.shared.0.load(Ordering::Acquire) {
                return;
            }
            notified.await;
        }
    }
}

impl Engine {
    /// Waits for `shutdown` or for a client's `SHUTDOWN`, and then until the node may end.
    pub(super) async fn stop_on_request(&self, shutdown: &Shutdown, acceptors: &[AbortHandle]) {
        tokio::select! {
            () = shutdown.asked() => {}
            () = self.stop_by_client.asked() => {}
        }
        let mut stop = PlannedStop::begin(&mut self.core.borrow_mut().front);
        while !stop.advance(&mut self.core.borrow_mut().front) {
            if !stop.accepts_clients() {
                acceptors.iter().for_each(AbortHandle::abort);
            }
            self.touch();
            tokio::time::sleep(Duration::from_nanos(STOP_POLL_NS)).await;
        }
    }
}
