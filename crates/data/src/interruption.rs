//! Lets a lookup end the work of its caller, by unwinding to the one that has asked for that. An interruption is no bug.

use core::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

/// The payload with which it unwinds. The type of its reason decides who catches it.
pub(crate) struct Interruption(pub(crate) Box<dyn Any + Send>);

pub(crate) fn interrupt(reason: impl Any + Send) -> ! {
    resume_unwind(Box::new(Interruption(Box::new(reason))))
}

/// Runs `work`, and catches the interruptions of one type.
#[inline]
pub(crate) fn catch_interruption<Reason: Any, T>(work: impl FnOnce() -> T) -> Result<T, Reason> {
    catch_unwind(AssertUnwindSafe(work)).map_err(reason_of)
}

/// Continues to unwind unless the payload is an interruption of this type.
#[cold]
pub(crate) fn reason_of<Reason: Any>(payload: Box<dyn Any + Send>) -> Reason {
    match payload.downcast::<Interruption>() {
        Ok(interruption) if interruption.0.is::<Reason>() => {
            *interruption.0.downcast().expect("its type was just checked")
        }
        Ok(interruption) => resume_unwind(interruption),
        Err(payload) => resume_unwind(payload),
    }
}
