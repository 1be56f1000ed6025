//! The metrics of scrubs and repairs.

use std::fmt;

use super::Out;
use crate::host::driver_figures::ScrubFigures;

pub(super) fn encode(findings: &ScrubFigures, out: &mut Out<'_, '_>) -> fmt::Result {
    out.counter("scrub_passes", "Completed checks of all data files", findings.passes)?;
    out.counter("scrub_bytes", "Bytes that those checks have counted against their rate", findings.bytes)?;
    out.gauge("files_damaged", "Damaged files that are not yet replaced", findings.damaged.len() as u64)?;
    out.counter("files_repaired", "Damaged files that were replaced", findings.repaired)
}
