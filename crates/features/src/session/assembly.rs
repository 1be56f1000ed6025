//! Builds the entry of a large transaction or script call in a job, because that copies all of its arguments.

use keypact_data::Command;
use keypact_data::internal::PLAIN_VALUE_BYTES;
use keypact_resp::ErrorReply;
use keypact_router::{Routing, Services};
use keypact_shared::jobs::Lane;

use crate::command::{Caller, Started, tag};

/// What the job returns.
pub(super) type Assembled = (Caller, Routing, Result<Command, ErrorReply>);

/// Whether copying so many bytes would hold up the main thread.
#[inline]
pub(super) fn is_large(cx: &Services<'_>, bytes: usize) -> bool {
    bytes > PLAIN_VALUE_BYTES.min(cx.options().staging_above_bytes)
}

/// The connection's later commands wait until the entry is answered.
pub(super) fn start(
    cx: &mut Services<'_>,
    caller: Caller,
    routing: Routing,
    bytes: usize,
    build: impl FnOnce() -> Result<Command, ErrorReply> + Send + 'static,
) -> Started {
    cx.submit_job(tag::ASSEMBLY, Lane::Payloads, 2 * bytes as u64, move || -> Assembled {
        (caller, Routing { capture: true, ..routing }, build())
    });
    Started::Pending
}
