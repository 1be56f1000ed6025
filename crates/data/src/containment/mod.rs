//! Turns a panic into a value, so that a bug costs a command or a partition instead of the node.
//!
//! Replicas run the same code on the same input, so a panic that ends one process ends them all. Code that handles users' data
//! therefore runs inside [`contain`], whose caller discards whatever the work could have left half changed.
//!
//! Only a process that has called [`enable`] contains real panics. In tests, the simulator and the fuzzer they pass through and fail
//! the run, and only the [`injected`] ones are contained.
//!
//! Work that meets a damaged value is contained in the same way, in every process. Other
//! interruptions pass through.

#![allow(
    clippy::disallowed_types,
    reason = "a panic hook can learn only from its thread whether the panic will be contained"
)]

pub mod injected;

use core::any::Any;
use core::cell::Cell;
use core::fmt;
use core::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

use keypact_resp::ErrorReply;

use crate::disk::damage::Damage;
use crate::interruption::{Interruption, reason_of};

/// A message can quote a value of any size, so only this many of its characters are kept.
const MESSAGE_CHARS_MAX: usize = 200;

static IS_ENABLED: AtomicBool = AtomicBool::new(false);
static CONTAINED: AtomicU64 = AtomicU64::new(0);

thread_local! {
    static IS_CONTAINING: Cell<bool> = const { Cell::new(false) };
}

/// A panic that was contained. Its message may quote any user's data, so it is for the log and not for replies.
#[derive(Clone, Debug)]
pub struct Panic(Box<Cause>);

#[derive(Clone, Debug)]
enum Cause {
    Bug(String),
    Damage(Damage),
}

impl Panic {
    /// The reply to a command that has panicked and changed nothing.
    pub const REPLY: ErrorReply = ErrorReply::fixed(
        "ERR",
        "internal error: the command met a bug in Keypact, which the node has logged; nothing was applied",
    );

    /// The damage that has ended the work, unless that was a bug.
    #[doc(hidden)]
    pub fn into_damage(self) -> Option<Damage> {
        match *self.0 {
            Cause::Bug(_) => None,
            Cause::Damage(damage) => Some(damage),
        }
    }

    /// Continues to unwind unless this panic is to be contained.
    #[cold]
    fn caught(payload: Box<dyn Any + Send>) -> Panic {
        if payload.is::<Interruption>() {
            return Panic(Box::new(Cause::Damage(reason_of(payload))));
        }
        let formatted = payload.downcast_ref::<String>().map(String::as_str);
        let message = formatted.or_else(|| payload.downcast_ref::<&str>().copied()).unwrap_or("no message");
        if !is_enabled() && message != injected::MESSAGE {
            resume_unwind(payload);
        }
        CONTAINED.fetch_add(1, Ordering::Relaxed);
        Panic(Box::new(Cause::Bug(message.chars().take(MESSAGE_CHARS_MAX).collect())))
    }
}

impl fmt::Display for Panic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &*self.0 {
            Cause::Bug(message) => write!(f, "{}", message.escape_debug()),
            Cause::Damage(damage) => write!(f, "{damage}"),
        }
    }
}

impl From<Panic> for ErrorReply {
    fn from(panic: Panic) -> ErrorReply {
        panic.into_damage().map_or(Panic::REPLY, |damage| damage.reply())
    }
}

/// Runs `work`.
///
/// # Errors
/// If it panics. The caller must then discard everything that `work` could change.
#[inline(always)]
pub fn contain<T>(work: impl FnOnce() -> T) -> Result<T, Panic> {
    let was_containing = IS_CONTAINING.replace(true);
    let result = catch_unwind(AssertUnwindSafe(work));
    IS_CONTAINING.set(was_containing);
    result.map_err(Panic::caught)
}

/// Makes this process contain real panics too.
pub fn enable() {
    IS_ENABLED.store(true, Ordering::Relaxed);
}

fn is_enabled() -> bool {
    IS_ENABLED.load(Ordering::Relaxed)
}

/// Tells a panic hook whether the current thread's panic will be contained.
pub fn is_containing() -> bool {
    is_enabled() && IS_CONTAINING.get()
}

/// The number of panics that this process has contained.
pub fn contained_count() -> u64 {
    CONTAINED.load(Ordering::Relaxed)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::partition::evaluation::evaluate_alone;

    #[test]
    fn a_test_contains_only_injected_panics() {
        assert_eq!(contain(|| 7).unwrap(), 7);
        assert_eq!(contain(|| injected::panic()).unwrap_err().to_string(), injected::MESSAGE);
        assert!(catch_unwind(|| contain(|| panic!("a real bug"))).is_err());
        assert!(!IS_CONTAINING.get());
    }

    #[test]
    fn an_evaluation_restores_a_value_whose_edit_has_panicked() {
        let command = |words: &[&[u8]]| crate::Command::from_parts(words).unwrap();
        let mut partition = crate::Partition::new([0; 16]);
        for index in 1..=300 {
            partition.apply(index, 0, 0, &command(&[b"SADD", b"set", format!("{index:040}").as_bytes()]));
            let before = (partition.state_hash(), partition.memory_bytes());
            partition.begin_evaluation(0, 0);
            assert_eq!(
                evaluate_alone(&mut partition, &command(&[b"PANIC.WRITE", b"set", b"m"])),
                keypact_resp::Value::Error(Panic::REPLY)
            );
            assert!(partition.end_evaluation().is_none());
            assert_eq!((partition.state_hash(), partition.memory_bytes()), before);
        }
        partition.assert_invariants();
    }

    #[test]
    fn an_interrupted_edit_or_undo_leaves_the_partition_in_doubt() {
        let command = |text: &str| {
            crate::Command::from_parts(&text.split(' ').map(str::as_bytes).collect::<Vec<_>>()).unwrap()
        };
        for key in [injected::IN_EDIT, injected::IN_UNDO] {
            // The first replaces an entry, the second edits one in place, and neither changes the number of keys.
            for write in [format!("SET {key} longer"), format!("PEXPIRE {key} 500"), format!("DEL {key}")] {
                let mut partition = crate::Partition::new([0; 16]);
                partition.apply(1, 0, 0, &command(&format!("SET {key} 1")));
                partition.begin_evaluation(0, 0);
                assert!(evaluate_alone(&mut partition, &command("SET earlier 1")).is_ok());
                let reply = evaluate_alone(&mut partition, &command(&write));
                let has_failed = reply == keypact_resp::Value::Error(Panic::REPLY);
                assert_eq!(has_failed, key == injected::IN_EDIT, "{write}");
                let effects = crate::entry::client_writes(partition.end_evaluation().unwrap());
                assert_eq!(effects.len(), if has_failed { 1 } else { 2 }, "{write}");
                assert!(partition.is_in_doubt(), "{write}");
            }
        }
    }
}
