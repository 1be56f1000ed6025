//! Remembers which of the addresses that a cluster advertises are of no use from this machine, as behind a forwarded port.
//!
//! Such an address is tried again only in the background. So however many are silent, and however often they are needed, they cost a
//! command one wait. A simulation has no forwarded ports, so there nothing is probed or remembered.
#![allow(clippy::disallowed_types, clippy::disallowed_methods, reason = "it does nothing in a simulation")]

use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use keypact_node::internal::sorted::SortedMap;

/// An attempt that has failed after this long has cost a wait. One that is refused at once is simply repeated.
const SLOW: Duration = Duration::from_secs(1);
/// How long the first probe of an address is awaited.
const FIRST_PROBE_PATIENCE: Duration = Duration::from_secs(2);
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// Why an attempt to use an address has failed.
pub struct Unreachable {
    pub cause: String,
    /// Whether something other than the expected cluster has answered.
    pub is_foreign: bool,
}

#[derive(Default)]
struct Record {
    /// Whether any attempt has ended.
    is_judged: bool,
    has_failed: bool,
    /// Why the address is avoided, if it is.
    obstacle: Option<String>,
    probed_at: Option<Instant>,
    is_probing: bool,
}

#[derive(Default)]
struct Shared {
    records: Mutex<SortedMap<String, Record>>,
    changed: Condvar,
}

/// Clones share what they know.
#[derive(Clone, Default)]
pub struct Reachability(Arc<Shared>);

impl Reachability {
    fn records(&self) -> MutexGuard<'_, SortedMap<String, Record>> {
        self.0.records.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Makes an attempt now, and remembers its outcome.
    pub fn attempt<T>(
        &self,
        address: &str,
        attempt: impl FnOnce() -> Result<T, Unreachable>,
    ) -> Result<T, String> {
        let began = Instant::now();
        let result = attempt();
        let lasting = result.as_ref().err().filter(|error| error.is_foreign || began.elapsed() >= SLOW);
        let mut records = self.records();
        let record = records.entry(address.to_owned()).or_default();
        record.is_judged = true;
        record.has_failed = result.is_err();
        record.obstacle = lasting.map(|error| error.cause.clone());
        self.0.changed.notify_all();
        result.map_err(|error| error.cause)
    }

    /// Makes an attempt in the background, unless one is running or has just been made.
    pub fn probe(&self, address: &str, attempt: impl FnOnce() -> Result<(), Unreachable> + Send + 'static) {
        if super::simulation().is_some() {
            return;
        }
        let mut records = self.records();
        let record = records.entry(address.to_owned()).or_default();
        if record.is_probing || record.probed_at.is_some_and(|at| at.elapsed() < PROBE_INTERVAL) {
            return;
        }
        let reachability = self.clone();
        let address = address.to_owned();
        let started = std::thread::Builder::new().name("probe".to_owned()).spawn(move || {
            // The outcome is in the record.
            let _ = reachability.attempt(&address, attempt);
            reachability.records().entry(address).or_default().is_probing = false;
        });
        record.is_probing = started.is_ok();
        record.probed_at = Some(Instant::now());
    }

    /// Whether the address is avoided, or has refused the last attempt. Waits like [`Reachability::obstacle`].
    pub(crate) fn has_failed(&self, address: &str) -> bool {
        self.obstacle(address).is_some()
            || self.records().get(address).is_some_and(|record| record.has_failed)
    }

    /// Why the address is to be avoided, if it is. Waits briefly for its first probe.
    pub fn obstacle(&self, address: &str) -> Option<String> {
        let mut records = self.records();
        loop {
            let record = records.get(address)?;
            if record.is_judged || !record.is_probing {
                return record.obstacle.clone();
            }
            let left = FIRST_PROBE_PATIENCE.saturating_sub(record.probed_at?.elapsed());
            if left.is_zero() {
                return Some("no answer".to_owned());
            }
            records = self.0.changed.wait_timeout(records, left).unwrap_or_else(PoisonError::into_inner).0;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_foreign_server_is_avoided_until_an_attempt_succeeds() {
        let reachability = Reachability::default();
        let failure = |is_foreign| Err::<(), _>(Unreachable { cause: "cause".to_owned(), is_foreign });
        assert_eq!(reachability.obstacle("a:1"), None);
        assert!(reachability.attempt("a:1", || failure(true)).is_err());
        assert_eq!(reachability.obstacle("a:1").as_deref(), Some("cause"));
        assert!(reachability.attempt("a:1", || Ok(())).is_ok());
        assert_eq!(reachability.obstacle("a:1"), None);
    }

    #[test]
    fn a_probe_that_hangs_makes_its_address_avoided() {
        let reachability = Reachability::default();
        let (release, released) = std::sync::mpsc::channel::<()>();
        reachability.probe("a:1", move || {
            let _ = released.recv();
            Ok(())
        });
        assert_eq!(reachability.obstacle("a:1").as_deref(), Some("no answer"));
        drop(release);
    }
}
