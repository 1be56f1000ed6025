//! A cursor over text, which the parsers of paths, queries and expressions share.

use keypact_resp::ErrorReply;

use crate::arguments::printed;

/// The parsers are recursive, so this bounds their stack.
const NESTING_MAX: usize = 128;

/// A cursor over text.
#[derive(Clone, Copy)]
pub struct Scanner<'a> {
    /// The text that has not been taken.
    pub rest: &'a [u8],
    length: usize,
    nesting: usize,
}

impl<'a> Scanner<'a> {
    /// Begins at the first byte.
    pub fn new(text: &'a [u8]) -> Scanner<'a> {
        Scanner { rest: text, length: text.len(), nesting: 0 }
    }

    /// The number of bytes that have been taken.
    pub fn offset(&self) -> usize {
        self.length - self.rest.len()
    }

    /// A syntax error at the current offset.
    #[cold]
    pub fn fail(&self, reason: &str) -> ErrorReply {
        ErrorReply::err(format!(
            "Syntax error at offset {} near '{}': {reason}",
            self.offset(),
            printed(self.rest, 24)
        ))
    }

    /// Skips white space, and returns the byte after it.
    #[inline]
    pub fn peek(&mut self) -> Option<u8> {
        self.rest = self.rest.trim_ascii_start();
        self.rest.first().copied()
    }

    /// Takes `token`, in any case, if it comes next without white space.
    #[inline]
    pub fn take_adjacent(&mut self, token: &str) -> bool {
        let found = self
            .rest
            .split_at_checked(token.len())
            .filter(|(next, _)| next.eq_ignore_ascii_case(token.as_bytes()));
        found.inspect(|(_, rest)| self.rest = rest).is_some()
    }

    /// Skips spaces, and takes the token if it comes next.
    #[inline]
    pub fn take(&mut self, token: &str) -> bool {
        self.peek().is_some() && self.take_adjacent(token)
    }

    /// Takes the first of these tokens that comes next, and returns its meaning.
    pub fn take_any<T: Copy>(&mut self, tokens: &[(&str, T)]) -> Option<T> {
        tokens.iter().find(|(token, _)| self.take(token)).map(|(_, meaning)| *meaning)
    }

    /// Takes the token, or fails.
    pub fn require(&mut self, token: &str) -> Result<(), ErrorReply> {
        if self.take(token) { Ok(()) } else { Err(self.fail(&format!("expected `{token}`"))) }
    }

    /// Fails unless only spaces are left.
    pub fn finish(&mut self) -> Result<(), ErrorReply> {
        self.peek().map_or(Ok(()), |_| Err(self.fail("this is unexpected or not supported")))
    }

    /// Takes the bytes up to the first one that is not accepted.
    pub fn take_while(&mut self, accepts: impl Fn(u8) -> bool) -> &'a [u8] {
        let length = self.rest.iter().take_while(|byte| accepts(**byte)).count();
        self.rest.split_off(..length).unwrap_or_default()
    }

    /// Like [`Scanner::take_while`], but a backslash makes any byte acceptable. The result still has the backslashes.
    pub fn take_escaped(&mut self, accepts: impl Fn(u8) -> bool) -> &'a [u8] {
        let mut length = 0;
        loop {
            match self.rest[length..] {
                [b'\\', _, ..] => length += 2,
                [byte, ..] if accepts(byte) => length += 1,
                _ => return self.rest.split_off(..length).unwrap_or_default(),
            }
        }
    }

    /// Takes a complete string in single or double quotes, and returns what is between them.
    pub fn take_quoted(&mut self) -> Option<&'a [u8]> {
        let quote = self.peek().filter(|byte| matches!(byte, b'"' | b'\''))?;
        let mut inner = Scanner::new(&self.rest[1..]);
        let text = inner.take_escaped(|byte| byte != quote);
        self.rest = inner.rest.get(1..)?;
        Some(text)
    }

    /// Counts a recursive call, until [`Scanner::leave`].
    pub fn enter(&mut self) -> Result<(), ErrorReply> {
        self.nesting += 1;
        if self.nesting > NESTING_MAX { Err(self.fail("there are more than 128 levels")) } else { Ok(()) }
    }

    /// Ends the level that [`Scanner::enter`] began.
    pub fn leave(&mut self) {
        self.nesting -= 1;
    }
}

/// Removes the backslashes that escape punctuation or white space.
pub fn unescape(mut text: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(text.len());
    while let Some(&byte) = text.split_off_first() {
        let is_escape = byte == b'\\'
            && text.first().is_some_and(|next| next.is_ascii_punctuation() || next.is_ascii_whitespace());
        out.extend(if is_escape { text.split_off_first() } else { Some(&byte) });
    }
    out
}

/// An operator that compares two values.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Comparison {
    /// `==`
    Equal,
    /// `!=`
    Unequal,
    /// `<=`
    AtMost,
    /// `>=`
    AtLeast,
    /// `<`
    Less,
    /// `>`
    Greater,
}

impl Comparison {
    /// The spelling of each operator, longest first.
    pub const TOKENS: &[(&str, Comparison)] = &[
        ("==", Comparison::Equal),
        ("!=", Comparison::Unequal),
        ("<=", Comparison::AtMost),
        (">=", Comparison::AtLeast),
        ("<", Comparison::Less),
        (">", Comparison::Greater),
    ];

    /// Values without an order are only unequal.
    pub fn holds(self, order: Option<core::cmp::Ordering>) -> bool {
        order.map_or(self == Comparison::Unequal, |order| match self {
            Comparison::Equal => order.is_eq(),
            Comparison::Unequal => order.is_ne(),
            Comparison::AtMost => order.is_le(),
            Comparison::AtLeast => order.is_ge(),
            Comparison::Less => order.is_lt(),
            Comparison::Greater => order.is_gt(),
        })
    }
}
