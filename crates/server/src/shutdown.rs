//! A request to stop, which any thread can make.

use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use tokio::sync::Notify;

/// Why a node has begun its planned stop.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum StopCause {
    /// [`Shutdown::stop`] was called.
    Caller,
    /// A client has sent `SHUTDOWN`.
    Client,
    /// It is a surplus core, and the cluster has drained and removed it.
    Retirement,
}

/// Asks a running node to stop, from any thread.
#[derive(Clone, Default)]
pub struct Shutdown {
    shared: Arc<(AtomicBool, Notify)>,
    cause: Arc<OnceLock<StopCause>>,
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

    /// Why the first of the nodes that run with this has stopped, if any has.
    #[doc(hidden)]
    #[must_use]
    pub fn cause(&self) -> Option<StopCause> {
        self.cause.get().copied()
    }

    pub(crate) fn record_cause(&self, cause: StopCause) {
        self.cause.get_or_init(|| cause);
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
