//! Which queries an index can answer while `FT.ALTER` adds fields to its documents.
//!
//! The test is lexical, because it runs on the main thread, and a parser may accept a field that it does not know. In doubt, a query waits.

use keypact_data::Command;
use keypact_data::internal::handlers::{argument, is};

use crate::definition::{Definition, Field};

/// The most bytes that are compared for one part.
const COMPARED_BYTES_MAX: usize = 1 << 20;
const QUERY: usize = 2;

/// Whether the part of a query may depend on a field that `altered` adds to `complete`.
pub fn needs_added_field(part: &Command, complete: &Definition, altered: &Definition) -> bool {
    let added = &altered.fields[complete.fields.len()..];
    let encoded = part.arguments().slice(4);
    // With these bytes in a name, its comparisons at different places can overlap.
    let passes = |field: &Field| 1 + field.name.iter().filter(|byte| b"@|".contains(byte)).count();
    if encoded.len() * added.iter().map(passes).sum::<usize>() > COMPARED_BYTES_MAX {
        return true;
    }
    Command::decode(encoded).ok().is_none_or(|command| added.iter().any(|field| needs_field(&command, field)))
}

fn needs_field(command: &Command, field: &Field) -> bool {
    let arguments = command.arguments();
    // The lists of RETURN and LOAD are read from the documents, unless the index has the values.
    let is_stored = field.has("SORTABLE");
    let name: Vec<u8> = field.name.trim_ascii_start().iter().filter(is_kept).copied().collect();
    let mut listed_until = 0;
    (QUERY..arguments.len()).any(|at| {
        let word = argument(arguments, at);
        if at > QUERY.max(listed_until) && !is_stored && (is(word, "return") || is(word, "load")) {
            listed_until = end_of_list(command, at);
        }
        let is_name = (at > QUERY || command.spec().name == "ft.tagvals")
            && (field.name == word || field.locator.text == word);
        at > listed_until && (is_name || mentions(word, &name))
    })
}

/// The position of the last word of the list whose keyword is at `at`.
fn end_of_list(command: &Command, at: usize) -> usize {
    let count = command.argument(at + 1).and_then(|word| str::from_utf8(word).ok()?.parse::<u16>().ok());
    count.map_or(0, |count| at + 1 + usize::from(count))
}

/// Names are compared without their backslashes.
fn is_kept(byte: &&u8) -> bool {
    **byte != b'\\'
}

/// Whether a query or an expression has `@name`, or the name in a list such as `@title|name`.
fn mentions(text: &[u8], name: &[u8]) -> bool {
    let Some(start) = text.iter().position(|byte| *byte == b'@') else { return false };
    (start..text.len()).filter(|at| b"@|".contains(&text[*at])).any(|at| {
        let mut rest = text[at + 1..].trim_ascii_start().iter().filter(is_kept);
        name.iter().all(|byte| rest.next() == Some(byte))
            && rest.next().is_none_or(|byte| !byte.is_ascii_alphanumeric() && *byte != b'_')
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn command(text: &str) -> Command {
        Command::from_parts(&text.split(' ').map(str::as_bytes).collect::<Vec<_>>()).unwrap()
    }

    #[test]
    fn a_query_needs_the_fields_that_it_searches_or_sorts_by() {
        let definition =
            Definition::parse(&command("FT.CREATE i SCHEMA year TEXT a-b TAG SORTABLE")).unwrap();
        for (text, expected) in [
            ("FT.SEARCH year year", false),
            ("FT.SEARCH i month|year", false),
            ("FT.SEARCH i @years:x RETURN 1 year", false),
            ("FT.AGGREGATE i * LOAD 1 @year", false),
            ("FT.SEARCH i -@title|year:x", true),
            ("FT.SEARCH i ismissing(@year)", true),
            (r"FT.SEARCH i @a\-b:{x}", true),
            ("FT.SEARCH i * RETURN 1 title SORTBY year", true),
            ("FT.SEARCH i * RETURN 1 a-b", true),
            ("FT.AGGREGATE i * APPLY upper(@year) AS y", true),
            ("FT.TAGVALS i a-b", true),
        ] {
            assert_eq!(
                definition.fields.iter().any(|field| needs_field(&command(text), field)),
                expected,
                "{text}"
            );
        }
    }
}
