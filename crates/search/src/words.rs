//! Reads the keywords and numbers among the arguments of a command.

use keypact_data::internal::float;
use keypact_data::internal::handlers::*;

pub(crate) type Fallible<T> = Result<T, ErrorReply>;

/// Names something that Redis may have, and Keypact lacks.
pub(crate) fn unsupported(kind: &str, name: &[u8]) -> ErrorReply {
    ErrorReply::err(format!("the {kind} `{}` is unknown or not supported", quoted(name)))
}

/// Looks a keyword up, in any case.
pub(crate) fn lookup<T: Copy>(
    kind: &str,
    name: &[u8],
    table: &[(&'static str, T)],
) -> Fallible<(&'static str, T)> {
    table.iter().find(|(known, _)| is(name, known)).copied().ok_or_else(|| unsupported(kind, name))
}

pub(crate) fn count(text: &[u8]) -> Fallible<usize> {
    at_least(text, 0, "a count must be an integer of at least 0")
}

pub(crate) fn real(text: &[u8]) -> Fallible<f64> {
    float::parse(text).ok_or_else(|| ErrorReply::err(format!("`{}` is not a number", quoted(text))))
}

/// Takes a count, and that many words.
pub(crate) fn counted<'a>(words: &mut Words<'a>) -> Fallible<Vec<&'a [u8]>> {
    let count = count(words.value()?)?;
    require(count <= words.left(), "a count is greater than the number of arguments after it")?;
    Ok(words.take(count).collect())
}
