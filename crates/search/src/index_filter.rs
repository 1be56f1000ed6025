//! The `FILTER` of an index, which decides whether a key is one of its documents.

use keypact_data::internal::handlers::*;

use crate::account::Account;
use crate::expression::Expression;
use crate::source::{Locator, Source};
use crate::words::Fallible;

const PROPERTIES_MAX: usize = 128;
/// The reason for a key that fails the filter. It does not count as a failure of indexing.
pub(crate) const FILTERED_OUT: ErrorReply = error("the key does not pass the FILTER of the index");

pub(crate) struct IndexFilter {
    pub(crate) text: Vec<u8>,
    expression: Expression,
    /// The columns of the expression after the first, which is the key.
    properties: Vec<Locator>,
}

impl IndexFilter {
    /// `locate` is called once for each name in the expression.
    pub(crate) fn parse(
        text: &[u8],
        mut locate: impl FnMut(&[u8]) -> Fallible<Locator>,
    ) -> Fallible<IndexFilter> {
        let mut names = vec![b"__key".to_vec()];
        let mut properties = Vec::new();
        let expression = Expression::parse(text, &mut |name: &[u8]| {
            if let Some(column) = names.iter().position(|known| known == name) {
                return Ok(column);
            }
            require(properties.len() < PROPERTIES_MAX, "the FILTER of an index can use 128 fields")?;
            names.push(name.to_vec());
            properties.push(locate(name)?);
            Ok(properties.len())
        })?;
        Ok(IndexFilter { text: text.to_vec(), expression, properties })
    }

    /// The fields or paths that it reads.
    pub(crate) fn sources(&self) -> impl Iterator<Item = &[u8]> {
        self.properties.iter().map(|locator| &locator.text[..])
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        2 * size_of::<Expression>() * self.text.len()
    }

    /// The estimated time for a value of this size. Each few bytes of the expression may pass over all of it.
    pub(crate) fn cost_ns(&self, value_bytes: u64) -> u64 {
        let loading_ns: u64 = self.properties.iter().map(|locator| locator.cost_ns(value_bytes)).sum();
        loading_ns + self.text.len() as u64 * (20 + value_bytes / 4)
    }

    /// Fails with [`FILTERED_OUT`], or because the fields take more than `bytes_max`.
    pub(crate) fn check(&self, key: &[u8], source: &Source<'_>, bytes_max: usize) -> Fallible<()> {
        let account = Account::private(bytes_max);
        let mut row = vec![copied(key)];
        for locator in &self.properties {
            row.push(source.cell(locator, false, &account)?);
        }
        if self.expression.admits(&row) { Ok(()) } else { Err(FILTERED_OUT) }
    }
}
