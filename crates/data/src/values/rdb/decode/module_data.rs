//! The data that modules save beside the keys. Each field has its type, so it can be read without knowing the module's format.

use std::collections::BTreeSet;
use std::io;

use super::value::module_reason;
use super::{Input, damaged};
use crate::values::rdb::module;

/// The reason for the records in which Redis and Valkey save their indexes.
pub const SEARCH_INDEXES: &str =
    "search indexes are not copied from a file; create them at the target with FT.CREATE";
/// The same for the dictionaries of `FT.DICTADD`.
pub const SPELLING_DICTIONARIES: &str =
    "spelling dictionaries are not copied, since Keypact has no spell checking";

const ALIASES_MAX: usize = 1 << 14;
const ALIAS_BYTES_MAX: usize = 1_024;

enum Field {
    Unsigned(u64),
    String(Vec<u8>),
    Other,
}

/// Returns `None` after the last field.
fn read_field(input: &mut Input<'_>) -> io::Result<Option<Field>> {
    Ok(Some(match input.length()? {
        module::END => return Ok(None),
        module::UNSIGNED => Field::Unsigned(input.length()?),
        module::STRING => input.string()?.map_or(Field::Other, Field::String),
        1 => input.skip_lengths(1).map(|()| Field::Other)?,
        3 => input.skip(4).map(|()| Field::Other)?,
        4 => input.skip(8).map(|()| Field::Other)?,
        _ => return Err(damaged()),
    }))
}

pub(super) fn skip_module_fields(input: &mut Input<'_>) -> io::Result<()> {
    while read_field(input)?.is_some() {}
    Ok(())
}

/// Reads a module's id and data. Returns the reason to report, unless the record is known to be empty.
pub(super) fn read_record(
    input: &mut Input<'_>,
    possible_aliases: &mut BTreeSet<Vec<u8>>,
) -> io::Result<Option<String>> {
    let id = input.length()?;
    let reason = match &module::name_of(id)[..] {
        "ft_index0" => read_names(input, possible_aliases)?.then_some(SEARCH_INDEXES),
        "scdtype00" => read_names(input, &mut BTreeSet::new())?.then_some(SPELLING_DICTIONARIES),
        "Vk-Search" => skip_module_fields(input).map(|()| Some(SEARCH_INDEXES))?,
        _ => return skip_module_fields(input).map(|()| Some(module_reason(id))),
    };
    Ok(reason.map(str::to_owned))
}

/// Collects the lists of C strings that follow a number and their count, as the aliases of an index follow its timeout in every version
/// of RediSearch. Returns whether the record has any string.
fn read_names(input: &mut Input<'_>, names: &mut BTreeSet<Vec<u8>>) -> io::Result<bool> {
    let mut has_strings = false;
    let mut follows_number = false;
    let mut listed = 0;
    while let Some(field) = read_field(input)? {
        listed = match &field {
            Field::Unsigned(count) if follows_number => *count,
            Field::String(text) if listed > 0 => {
                let fits = text.len() <= ALIAS_BYTES_MAX + 1 && names.len() < ALIASES_MAX;
                names.extend(text.strip_suffix(b"\0").filter(|_| fits).map(<[u8]>::to_vec));
                listed - 1
            }
            _ => 0,
        };
        has_strings |= matches!(field, Field::String(_));
        follows_number = matches!(field, Field::Unsigned(_));
    }
    Ok(has_strings)
}
