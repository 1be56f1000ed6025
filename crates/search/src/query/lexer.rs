//! Divides a query into tokens. As in Redis, the longest token wins, and punctuation that begins none only separates words.

use keypact_data::internal::handlers::{Scanner, is};

use crate::format::Format;
use crate::text::is_word_byte;

/// How a piece of text was written. It still has its backslashes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Text<'a> {
    Word(&'a [u8]),
    Number(&'a [u8]),
    Parameter(&'a [u8]),
    Quoted(&'a [u8]),
}

impl<'a> Text<'a> {
    /// The text without its quotes or its `$`.
    pub(super) fn written(self) -> &'a [u8] {
        let (Text::Word(text) | Text::Number(text) | Text::Parameter(text) | Text::Quoted(text)) = self;
        text
    }
}

/// Which part of a term a text with stars stands for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Affix {
    Prefix,
    Suffix,
    Infix,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Token<'a> {
    Text(Text<'a>),
    Affix(Text<'a>, Affix),
    /// The pattern of `w'g?o*'`.
    Wildcard(Text<'a>),
    /// The name after an `@`.
    Field(&'a [u8]),
    Symbol(u8),
    Arrow,
    End,
}

#[derive(Clone, Copy)]
pub(super) struct Lexer<'a> {
    /// Conditions with a syntax of their own read from it directly.
    pub(super) input: Scanner<'a>,
    pub(super) is_dialect_1: bool,
    /// Cluster version 4 reads digits and `_` as words, and has `w'...'` in every dialect.
    is_version_4: bool,
    /// The offset, the token and the length of the last result of [`Lexer::peek`], which each level of a nested query asks for.
    peeked: Option<(usize, Token<'a>, usize)>,
}

impl<'a> Lexer<'a> {
    pub(super) fn new(text: &'a [u8], dialect: usize, format: Format) -> Lexer<'a> {
        Lexer {
            input: Scanner::new(text),
            is_dialect_1: dialect == 1,
            is_version_4: format == Format::Version4,
            peeked: None,
        }
    }

    /// Skips separators, and returns the token after them.
    pub(super) fn peek(&mut self) -> Token<'a> {
        self.peek_with_length().0
    }

    pub(super) fn advance(&mut self) -> Token<'a> {
        let (token, length) = self.peek_with_length();
        self.input.rest = &self.input.rest[length..];
        token
    }

    /// Takes the symbol if it is next.
    pub(super) fn take(&mut self, symbol: u8) -> bool {
        let is_next = self.peek() == Token::Symbol(symbol);
        if is_next {
            self.advance();
        }
        is_next
    }

    pub(super) fn take_text(&mut self) -> Option<Text<'a>> {
        let Token::Text(text) = self.peek() else { return None };
        self.advance();
        Some(text)
    }

    /// The token after the next one.
    pub(super) fn second(mut self) -> Token<'a> {
        self.advance();
        self.peek()
    }

    fn peek_with_length(&mut self) -> (Token<'a>, usize) {
        if let Some((offset, token, length)) = self.peeked
            && offset == self.input.offset()
        {
            return (token, length);
        }
        loop {
            if let Some((token, length)) = self.token(self.input.rest) {
                self.peeked = Some((self.input.offset(), token, length));
                return (token, length);
            }
            self.input.rest = &self.input.rest[1..];
        }
    }

    fn token(&self, rest: &'a [u8]) -> Option<(Token<'a>, usize)> {
        match rest {
            [] => Some((Token::End, 0)),
            [b'=', b'>', ..] => Some((Token::Arrow, 2)),
            [b'@', after @ ..] => word(after).map(|name| (Token::Field(name), 1 + name.len())),
            [b'w', after @ ..] if let Some(pattern) = self.wildcard(after) => {
                let text = pattern.strip_prefix(b"$").map_or(Text::Quoted(pattern), Text::Parameter);
                Some((Token::Wildcard(text), pattern.len() + 3))
            }
            [b'*', after @ ..] if let Some((text, length)) = self.text(after) => {
                Some(match after.get(length) {
                    Some(b'*') => (Token::Affix(text, Affix::Infix), length + 2),
                    _ => (Token::Affix(text, Affix::Suffix), length + 1),
                })
            }
            _ if let Some((text, length)) = self.text(rest) => Some(match rest.get(length) {
                Some(b'*') => (Token::Affix(text, Affix::Prefix), length + 1),
                _ if text == Text::Word(b"_") && !self.is_version_4 => return None,
                _ => (Token::Text(text), length),
            }),
            [byte, ..] => b"\"|(){}[]:;-~*%".contains(byte).then_some((Token::Symbol(*byte), 1)),
        }
    }

    fn wildcard(&self, rest: &'a [u8]) -> Option<&'a [u8]> {
        if (self.is_dialect_1 && !self.is_version_4) || !matches!(rest, [b'\'' | b'"', ..]) {
            return None;
        }
        Scanner::new(rest).take_quoted().filter(|pattern| !pattern.is_empty())
    }

    fn text(&self, rest: &'a [u8]) -> Option<(Text<'a>, usize)> {
        match rest {
            [b'$', after @ ..] => word(after).map(|name| (Text::Parameter(name), 1 + name.len())),
            [b'"' | b'\'', ..] if !self.is_dialect_1 => {
                Scanner::new(rest).take_quoted().map(|text| (Text::Quoted(text), text.len() + 2))
            }
            _ if self.is_version_4 => word(rest).map(|word| (Text::Word(word), word.len())),
            _ => match (self.number_length(rest), word(rest)) {
                (length, Some(word)) if word.len() > length => Some((Text::Word(word), word.len())),
                (0, _) => None,
                (length, _) => Some((Text::Number(&rest[..length]), length)),
            },
        }
    }

    /// It is 0 if no number comes next. Dialect 1 has no plus signs, and needs digits on both sides of a point.
    fn number_length(&self, rest: &[u8]) -> usize {
        let signs: &[u8] = if self.is_dialect_1 { b"-" } else { b"+-" };
        let after_sign = |at: usize| at + usize::from(rest.get(at).is_some_and(|byte| signs.contains(byte)));
        let digits = |at: usize| rest[at..].iter().take_while(|byte| byte.is_ascii_digit()).count();
        let start = after_sign(0);
        // Redis reads `-information` as the number `-inf` and a word, which nobody can mean.
        if word(&rest[start..]).is_some_and(|word| is(word, "inf")) {
            return start + "inf".len();
        }
        let whole = digits(start);
        let mut end = start + whole;
        if rest.get(end) == Some(&b'.') {
            let fraction = digits(end + 1);
            let required = if self.is_dialect_1 { whole.min(fraction) } else { whole.max(fraction) };
            if required > 0 {
                end += 1 + fraction;
            }
        }
        if end == start {
            return 0;
        }
        if matches!(rest.get(end), Some(b'e' | b'E')) {
            let exponent = after_sign(end + 1);
            if digits(exponent) > 0 {
                return exponent + digits(exponent);
            }
        }
        end
    }
}

fn is_escapable(byte: &u8) -> bool {
    byte.is_ascii_punctuation() || byte.is_ascii_whitespace()
}

fn word(rest: &[u8]) -> Option<&[u8]> {
    let mut length = 0;
    loop {
        match &rest[length..] {
            [b'\\', next, ..] if is_escapable(next) => length += 2,
            [byte, ..] if is_word_byte(*byte) => length += 1,
            _ => return (length > 0).then_some(&rest[..length]),
        }
    }
}

/// Removes every backslash before punctuation or white space. Unlike in a tag, Redis does so in a word even if that backslash is escaped.
pub(super) fn without_escapes(text: &[u8]) -> Vec<u8> {
    let is_escape = |at: usize| text[at] == b'\\' && text.get(at + 1).is_some_and(is_escapable);
    (0..text.len()).filter(|at| !is_escape(*at)).map(|at| text[at]).collect()
}
