//! `FT.TAGVALS`: the distinct tags of one field, in the documents that the user may read.

use keypact_data::Command;
use keypact_data::internal::CompactSort;
use keypact_data::internal::containers::join;
use keypact_data::internal::handlers::*;

use crate::Account;
use crate::definition::{Definition, FieldKind};
use crate::index::Posting;
use crate::index::document::List;
use crate::reader::{DOCUMENT_NS, Reader};
use crate::rows::{self, CELL_BYTES};
use crate::text::ZERO;
use crate::words::Fallible;

const SEARCH_NS: usize = 1_000;

/// The position of the field that the command names.
pub(crate) fn field(command: &Command, definition: &Definition) -> Fallible<usize> {
    let at = definition.field(argument(command.arguments(), 2)).ok_or(error("No such field"))?;
    require(matches!(definition.fields[at].kind, FieldKind::Tag { .. }), "Not a tag field").map(|()| at)
}

/// One partition's tags. It reads the postings of each only up to the first visible one.
pub(crate) fn answer(reader: &Reader<'_>, command: &Command) -> Reply {
    let postings = reader.contents.postings(List::values(field(command, reader.definition)?));
    let visibility_ns = DOCUMENT_NS * (2 + reader.patterns.as_ref().map_or(0, Vec::len));
    let mut rest = postings.range(0..postings.len());
    let mut tags = Vec::new();
    while let Some(posting) = rest.next().map(Posting::of) {
        reader.charge(visibility_ns)?;
        if reader.is_visible(posting.id) {
            reader.charge(SEARCH_NS + 2 * posting.term.len())?;
            reader.account.add(2 * CELL_BYTES + posting.term.len())?;
            tags.push(Value::bulk(with_zero_bytes(posting.term)));
            rest = postings.range(postings.prefix_end(&join(&[posting.term, &[0]]))..postings.len());
        }
    }
    Ok(Value::Array(tags))
}

fn with_zero_bytes(mut term: &[u8]) -> Vec<u8> {
    let mut tag = Vec::with_capacity(term.len());
    while let Some((first, rest)) = term.split_first() {
        let after_zero = term.strip_prefix(ZERO);
        tag.push(if after_zero.is_some() { 0 } else { *first });
        term = after_zero.unwrap_or(rest);
    }
    tag
}

pub(crate) fn merge(answers: Vec<Value>, account: &Account) -> Reply {
    let mut tags = Vec::new();
    for own in answers.into_iter().map(rows::items) {
        account.add(2 * CELL_BYTES * own.len())?;
        tags.extend(own);
    }
    tags.compact_sort_by(|a, b| a.as_bytes().cmp(&b.as_bytes()));
    tags.dedup();
    Ok(Value::Set(tags))
}
