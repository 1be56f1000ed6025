//! The named readers that a recovery or restore has carried over from an earlier cluster (`docs/decisions/0164`).

/// Stands in place of the cursor in a row of [`Table::FeedReaders`](super::Table::FeedReaders), until the reader saves one here.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct InheritedCursor<'a> {
    /// The id of the cluster that the reader followed; empty if unknown.
    pub cluster: &'a str,
}

const PREFIX: &str = "earlier:";

impl InheritedCursor<'_> {
    /// `None` for the text of any other cursor.
    pub fn parse(text: &[u8]) -> Option<InheritedCursor<'_>> {
        let cluster = str::from_utf8(text.strip_prefix(PREFIX.as_bytes())?).ok()?;
        Some(InheritedCursor { cluster })
    }

    /// Whether a row's value has one. It follows the time of the save.
    pub fn is_in_row(value: &[u8]) -> bool {
        value.get(size_of::<u64>()..).is_some_and(|cursor| cursor.starts_with(PREFIX.as_bytes()))
    }

    pub fn to_text(self) -> String {
        format!("{PREFIX}{}", self.cluster)
    }
}
