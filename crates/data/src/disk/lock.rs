//! The lock around whatever both workers and the main thread know about the place of some data.

use std::sync::{MutexGuard, PoisonError};

#[expect(clippy::disallowed_types, reason = "workers move data that the main thread refers to")]
pub(crate) type Lock<T> = std::sync::Mutex<T>;

pub(crate) fn lock<T>(lock: &Lock<T>) -> MutexGuard<'_, T> {
    lock.lock().unwrap_or_else(PoisonError::into_inner)
}
