//! Refuses a source whose syntax tree would overflow the compiler's stack.
//!
//! Luau's parser limits its own recursion, and the length of each chain such as `a.b.c` or `a + b + c`. But a chain becomes a tree whose
//! deepest node is its first operand, and that can hold another chain. The compiler then recurses through all of them.

use super::concat::{Token, scan};

/// The parser allows one chain 1,000 links, and a link has up to three tokens that count.
const DEPTH_MAX: usize = 3_000;

/// The text within one pair of brackets.
#[derive(Default)]
struct Level {
    /// The operators, calls and subscripts of the current expression.
    links: usize,
    /// Whether that expression continues after a function, which may contain the earlier ones.
    follows_function: bool,
    /// The depth of the earlier expressions, without their brackets.
    earlier: usize,
    /// The depth of the deepest brackets.
    inner: usize,
}

impl Level {
    fn end_expression(&mut self) {
        let links = core::mem::take(&mut self.links);
        let encloses = core::mem::take(&mut self.follows_function);
        self.earlier = if encloses { self.earlier + links } else { self.earlier.max(links) };
    }

    fn depth(mut self) -> usize {
        self.end_expression();
        self.earlier + self.inner
    }
}

/// A source with unbalanced brackets is left to the parser.
pub(super) fn is_too_deep(mut source: &[u8]) -> bool {
    let mut level = Level::default();
    let mut outer = Vec::new();
    let mut previous = (Token::Separator, &b""[..]);
    // A type of Luau can have commas in the middle of an expression.
    let mut has_types = false;
    while !source.is_empty()
        && let Some((token, length)) = scan(source)
    {
        let text = source.split_off(..length).unwrap_or_default();
        let is_keyword = text[0].is_ascii_alphabetic() && !matches!(text, b"and" | b"or");
        let follows_value = matches!(previous.0, Token::Name | Token::Literal | Token::String | Token::Close);
        has_types |= matches!(text, b":" | b"<") && text == previous.1;
        level.follows_function |= has_types;
        match token {
            Token::Blank => continue,
            Token::Name if follows_value => level.end_expression(),
            Token::Separator if is_keyword || matches!(text, b"," | b";") => level.end_expression(),
            Token::Name | Token::Literal => {}
            Token::Open if outer.len() == DEPTH_MAX => return true,
            Token::Open => {
                level.links += 1;
                outer.push(core::mem::take(&mut level));
            }
            Token::Close => {
                let closed = core::mem::replace(&mut level, outer.pop().unwrap_or_default());
                level.inner = level.inner.max(closed.depth());
            }
            Token::String | Token::Operator | Token::Concat | Token::Separator => {
                level.links += 1;
                level.follows_function |= previous.1 == b"end";
            }
        }
        previous = (token, text);
    }
    level.depth() > DEPTH_MAX
}
