//! Rewrites `a .. b` to `__text(a) .. __text(b)` before compilation.
//!
//! Luau turns a number into up to 17 digits where Lua 5.1 prints 14, and applications build keys and values that
//! way. The call also gives the time limit a check before each copy of a long string.
//!
//! Finding the operands needs no parser: within one level of brackets, an operand is the longest run of values and
//! of operators that bind tighter than `..`.

use crate::sort::CompactSort;

/// The reserved words that are neither values nor unary operators.
const KEYWORDS: [&str; 17] = [
    "and", "break", "do", "else", "elseif", "end", "for", "function", "if", "in", "local", "or", "repeat",
    "return", "then", "until", "while",
];

#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum Token {
    /// White space or a comment.
    Blank,
    Name,
    /// A number or `...`.
    Literal,
    String,
    Open,
    Close,
    /// Binds tighter than `..`.
    Operator,
    Concat,
    #[default]
    Separator,
}

#[derive(Default)]
struct Operand {
    start: Option<usize>,
    end: usize,
    last: Token,
    is_concatenated: bool,
}

impl Operand {
    fn extend(&mut self, token: Token, start: usize, end: usize) {
        // A string after a name is the argument of a call.
        let is_call = token == Token::String && matches!(self.last, Token::Name | Token::Close);
        self.start.get_or_insert(start);
        (self.end, self.last) = (end, if is_call { Token::Close } else { token });
    }

    /// Whether the token begins the next statement.
    fn ends_before(&self, token: Token) -> bool {
        match self.last {
            Token::Name | Token::Close => token == Token::Name,
            Token::Literal | Token::String => matches!(token, Token::Name | Token::Open),
            _ => false,
        }
    }

    fn finish(&mut self, source: &[u8], insertions: &mut Vec<(usize, &'static str)>) {
        let Operand { start, end, is_concatenated, .. } = core::mem::take(self);
        if let Some(start) = start.filter(|_| is_concatenated)
            && scan(&source[start..]) != Some((Token::String, end - start))
        {
            insertions.extend([(start, " __text("), (end, ")")]);
        }
    }
}

/// Line numbers are preserved. `None` if the source uses Luau's own ways to concatenate: `..=` and backticks.
pub(super) fn rewrite(source: &[u8]) -> Option<Vec<u8>> {
    let (mut operand, mut outer, mut insertions) = (Operand::default(), Vec::new(), Vec::new());
    let mut at = 0;
    while at < source.len() {
        let (token, length) = scan(&source[at..])?;
        operand.is_concatenated |= token == Token::Concat;
        if matches!(token, Token::Concat | Token::Separator | Token::Close) || operand.ends_before(token) {
            operand.finish(source, &mut insertions);
        }
        if token == Token::Close {
            operand = outer.pop().unwrap_or_default();
        }
        match token {
            Token::Blank | Token::Separator => {}
            Token::Concat => operand.is_concatenated = true,
            _ => operand.extend(token, at, at + length),
        }
        if token == Token::Open {
            outer.push(core::mem::take(&mut operand));
        }
        at += length;
    }
    operand.finish(source, &mut insertions);
    insertions.compact_sort_by_key(|&(at, _)| at);
    let (mut out, mut copied) = (Vec::with_capacity(source.len()), 0);
    for (at, text) in insertions.into_iter().chain([(source.len(), "")]) {
        out.extend_from_slice(&source[copied..at]);
        out.extend_from_slice(text.as_bytes());
        copied = at;
    }
    Some(out)
}

/// The first token and its length. An exponent's sign counts as an operator, which gives the same operand.
pub(super) fn scan(text: &[u8]) -> Option<(Token, usize)> {
    let run = |accepts: fn(&u8) -> bool| text.iter().copied().take_while(accepts).count();
    Some(match text {
        [b'`', ..] | [b'.', b'.', b'=', ..] => return None,
        [b' ' | b'\t'..=b'\r', ..] => (Token::Blank, 1),
        [b'-', b'-', rest @ ..] => (
            Token::Blank,
            long_string(rest).map_or_else(|| run(|byte| !b"\r\n".contains(byte)), |length| length + 2),
        ),
        [b'.', b'.', b'.', ..] => (Token::Literal, 3),
        [b'.', b'.', ..] => (Token::Concat, 2),
        [b'0'..=b'9', ..] => {
            (Token::Literal, run(|byte| byte.is_ascii_alphanumeric() || b"._".contains(byte)))
        }
        [b'a'..=b'z' | b'A'..=b'Z' | b'_', ..] => {
            match &text[..run(|&byte| byte.is_ascii_alphanumeric() || byte == b'_')] {
                b"not" => (Token::Operator, 3),
                word if KEYWORDS.iter().any(|keyword| keyword.as_bytes() == word) => {
                    (Token::Separator, word.len())
                }
                word => (Token::Name, word.len()),
            }
        }
        [quote @ (b'"' | b'\''), ..] => {
            let mut at = 1;
            while let Some(&byte) = text.get(at).filter(|&byte| byte != quote) {
                at += 1 + usize::from(byte == b'\\');
            }
            (Token::String, text.len().min(at + 1))
        }
        [b'[' | b'(' | b'{', ..] => {
            long_string(text).map_or((Token::Open, 1), |length| (Token::String, length))
        }
        [b']' | b')' | b'}', ..] => (Token::Close, 1),
        [b'+' | b'-' | b'*' | b'/' | b'%' | b'^' | b'#' | b'.' | b':', ..] => (Token::Operator, 1),
        _ => (Token::Separator, 1),
    })
}

/// The length of the `[==[ ]==]` string that starts here.
fn long_string(text: &[u8]) -> Option<usize> {
    let level_at = |at: usize, bracket: u8| {
        let rest = text[at..].strip_prefix(&[bracket])?;
        rest.iter().position(|&byte| byte != b'=').filter(|&level| rest[level] == bracket)
    };
    let level = level_at(0, b'[')?;
    Some(
        (0..text.len()).find(|&at| level_at(at, b']') == Some(level)).map_or(text.len(), |at| at + level + 2),
    )
}

#[cfg(test)]
mod tests {
    /// `«` and `»` mark what must be wrapped.
    #[test]
    fn exactly_the_operands_are_wrapped() {
        for marked in [
            "return «a»..«b» .. 'c'",
            "x = «-a.b[«i»..«j»]:c(1, 2) + 1e-3» .. «#t» y = 1",
            "if «not a» .. «f'x'(1)» == «.5» .. «...» and z then end",
            "f(function() return 'a\\'..' .. «b» end, {k = [=[..]]]=] .. «'1' + 2»}) -- a .. 'b",
            "x = «a» --[[ .. ]] .. 'b'\n(f)()",
            "x = «(«a»..«b»)»..«c()»y()",
        ] {
            let rewritten = super::rewrite(marked.replace(['«', '»'], "").as_bytes()).unwrap();
            assert_eq!(
                String::from_utf8(rewritten).unwrap(),
                marked.replace('«', " __text(").replace('»', ")")
            );
        }
    }
}
