//! The arguments of a change.

use std::fmt;
use std::str::FromStr;

/// Any bytes.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct Text(pub Vec<u8>);

impl Text {
    /// Reads a number or an id.
    #[must_use]
    pub fn parse<T: FromStr>(&self) -> Option<T> {
        str::from_utf8(&self.0).ok()?.parse().ok()
    }
}

impl fmt::Debug for Text {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "\"{}\"", self.0.escape_ascii())
    }
}

/// Why a change cannot be applied.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ChangeError {
    /// The values do not have the operation's form.
    #[error("its values are malformed")]
    Syntax,
    /// The operation does not create a key.
    #[error("the key does not exist")]
    NoSuchKey,
    /// Also for an unknown operation.
    #[error("the key's type has no such operation")]
    WrongType,
    /// It names a missing element or group, creates a group twice, or lowers a stream's last id.
    #[error("it does not fit the key's value")]
    Conflict,
}

/// The values that have not been read yet.
pub(super) struct Values<'a>(pub(super) &'a [Text]);

impl Values<'_> {
    pub(super) fn text(&mut self) -> Result<Text, ChangeError> {
        self.0.split_off_first().cloned().ok_or(ChangeError::Syntax)
    }

    pub(super) fn parse<T: FromStr>(&mut self) -> Result<T, ChangeError> {
        self.text()?.parse().ok_or(ChangeError::Syntax)
    }

    /// Skips `word` if it comes next.
    pub(super) fn flag(&mut self, word: &str) -> bool {
        let is_next = self.0.first().is_some_and(|next| next.0.eq_ignore_ascii_case(word.as_bytes()));
        self.0 = &self.0[usize::from(is_next)..];
        is_next
    }

    /// Skips `word`, which must come next.
    pub(super) fn after(&mut self, word: &str) -> Result<&mut Self, ChangeError> {
        if self.flag(word) { Ok(self) } else { Err(ChangeError::Syntax) }
    }

    pub(super) fn option<T: FromStr>(&mut self, word: &str) -> Result<Option<T>, ChangeError> {
        self.flag(word).then(|| self.parse()).transpose()
    }

    /// Reads one item or more, up to the end.
    pub(super) fn repeated<T>(
        &mut self,
        read: impl Fn(&mut Self) -> Result<T, ChangeError>,
    ) -> Result<Vec<T>, ChangeError> {
        let mut items = vec![read(self)?];
        while !self.0.is_empty() {
            items.push(read(self)?);
        }
        Ok(items)
    }

    pub(super) fn rest(&mut self) -> Result<Vec<Text>, ChangeError> {
        self.repeated(Self::text)
    }
}
