//! Search indexes are derived from keys, and their definitions are not copied. Each way of copying warns of that.

use keypact_data::rdb::decode::SEARCH_INDEXES;

use crate::output::note;
use crate::writer::Writer;

pub(crate) fn warn() {
    note(format!("warning: {SEARCH_INDEXES}"));
}

/// Whether the reply to `INFO search` shows an index.
pub(crate) fn exist(info: &[u8]) -> bool {
    let mut counts =
        info.split(|byte| *byte == b'\n').filter_map(|line| line.strip_prefix(b"search_number_of_indexes:"));
    counts.any(|count| !count.starts_with(b"0"))
}

/// Reports the module data of a file. Any other than index definitions makes the copy incomplete.
pub(crate) fn report_module_data(reason: &str, writer: &mut Writer) {
    if reason == SEARCH_INDEXES { warn() } else { writer.omit("module data", reason) }
}

/// Whether a replicated command only defines an index or an alias. Dropping an index can delete keys too.
pub(crate) fn is_definition(name: &[u8]) -> bool {
    let letters = || name.iter().filter(|byte| **byte != b'_').map(u8::to_ascii_lowercase);
    ["ft.create", "ft.alter", "ft.alias"].iter().any(|start| letters().take(start.len()).eq(start.bytes()))
}
