//! Parses paths. Both dialects have the same steps: a JSONPath begins with `$`, and a legacy path leaves that out.
//!
//! ```text
//! .name  ["a","b"]  .*  [*]  [0,-1]  [1:5:2]  ..step  [?(@.price < 10 && @.name =~ "^a")]
//! ```

use keypact_resp::ErrorReply;

use super::node::{Json, Node};
use super::regex::Regex;
use super::{Rules, parse};
use crate::arguments::{error, require};
use crate::command::allowance::{Allowance, Balance};
use crate::scanner::{Comparison, Scanner, unescape};

pub(super) const BYTES_MAX: usize = 64 << 10;
/// About the most memory that a byte of a path takes once it is parsed, apart from regular expressions.
pub(super) const PARSED_BYTES: usize = 128;
/// The allowance for parsing a path of an index or a query, and its time for each regular expression.
const INDEX_BYTES: usize = 64 << 20;
const INDEX_REGEX_NS: usize = 2_000_000;
/// The memory of the largest regular expression.
const REGEX_BYTES_MAX: usize = 192 << 10;
/// Measuring the regular expressions of a path stops at the cost of this many of the largest.
const MEASURED_REGEXES: usize = 85;

/// A parsed path in a JSON document.
pub struct Path {
    pub(super) steps: Vec<Step>,
    /// A command replies to a legacy path with one value instead of an array, and fails if there is none.
    pub(super) is_legacy: bool,
    pub(super) text_bytes: usize,
    pub(super) rules: Rules,
}

pub(super) enum Step {
    Names(Vec<Vec<u8>>),
    Indices(Vec<i64>),
    Slice {
        start: i64,
        end: i64,
        stride: usize,
    },
    Children,
    /// The node itself, and all containers below it.
    Descendants,
    Filter(Box<Filter>),
}

pub(super) enum Filter {
    Any(Vec<Filter>),
    All(Vec<Filter>),
    Not(Box<Filter>),
    Exists(Operand),
    Compare(Operand, Comparison, Operand),
    Matches(Operand, Regex),
    /// The document supplies the regular expression.
    MatchesValue(Operand, Operand),
}

pub(super) enum Operand {
    Literal(Vec<u8>),
    Current(Vec<Step>),
    Root(Vec<Step>),
}

/// At least the number of regular expressions in a path.
fn regex_count(text: &[u8]) -> usize {
    text.windows(2).filter(|pair| pair == b"=~").count()
}

impl Path {
    /// Parses a path of an index or a query. A stored definition must stay valid, so what the current rules refuse gets the earlier ones.
    pub fn parse(text: &[u8]) -> Result<Path, ErrorReply> {
        // Only in a command is `$name` a legacy path.
        if let [b'$', rest @ ..] = text
            && rest.first().is_some_and(u8::is_ascii_alphabetic)
            && text.len() < BYTES_MAX
        {
            return Path::parse(&[b"$.", rest].concat());
        }
        let balance = Balance::new(INDEX_BYTES, regex_count(text) * INDEX_REGEX_NS);
        Path::parse_within(text, balance.allowance())
            .or_else(|error| Path::parse_within(text, Allowance::UNLIMITED).or(Err(error)))
    }

    /// The memory of the regular expressions that [`Path::parse`] would compile, which is safe to ask of any text. One that is slow to
    /// compile counts as a large one, so a limit on the result also limits the time.
    pub fn regex_bytes(text: &[u8]) -> usize {
        let count = regex_count(text);
        if count == 0 {
            return 0;
        }
        let bytes = count.min(MEASURED_REGEXES) * REGEX_BYTES_MAX;
        let ns = count.min(MEASURED_REGEXES) * INDEX_REGEX_NS;
        let balance = Balance::new(bytes, ns);
        if Path::parse_within(text, balance.allowance()).is_err() {
            return count * REGEX_BYTES_MAX;
        }
        let used_bytes = bytes - balance.allowance().bytes_left();
        let used_ns = ns - balance.ns_left();
        used_bytes.max(used_ns * REGEX_BYTES_MAX / INDEX_REGEX_NS)
    }

    /// Charges for its regular expressions.
    pub(crate) fn parse_within(text: &[u8], allowance: Allowance<'_>) -> Result<Path, ErrorReply> {
        let is_legacy = !matches!(text, [b'$'] | [b'$', b'.' | b'[', ..]);
        let rules = Rules::of(allowance);
        let mut path = Path { steps: Vec::new(), is_legacy, text_bytes: text.len(), rules };
        if matches!(text, b"$" | b".") {
            return Ok(path);
        }
        require(text.len() <= BYTES_MAX, "a path can have 64 KiB")?;
        let input = Scanner::new(text);
        let mut parser = Parser {
            input,
            allowance,
            rules,
            text: str::from_utf8(text).map_err(|_| error("a path must be UTF-8"))?,
        };
        if !is_legacy {
            parser.input.require("$")?;
        } else if !text.starts_with(b".") {
            path.steps.push(parser.step_after_dot()?);
        }
        path.steps.append(&mut parser.steps()?);
        parser.input.finish().map(|()| path)
    }

    /// Whether each step selects at most one child.
    pub(super) fn is_static(&self) -> bool {
        self.steps.iter().all(|step| match step {
            Step::Names(names) => names.len() == 1,
            Step::Indices(indices) => indices.len() == 1,
            _ => false,
        })
    }
}

struct Parser<'a> {
    input: Scanner<'a>,
    text: &'a str,
    allowance: Allowance<'a>,
    rules: Rules,
}

impl Parser<'_> {
    fn steps(&mut self) -> Result<Vec<Step>, ErrorReply> {
        let mut steps = Vec::new();
        loop {
            if self.input.take("..") {
                steps.push(Step::Descendants);
            } else if !self.input.take(".") && self.input.peek() != Some(b'[') {
                return Ok(steps);
            }
            steps.push(self.step_after_dot()?);
        }
    }

    fn step_after_dot(&mut self) -> Result<Step, ErrorReply> {
        if self.input.take("*") {
            return Ok(Step::Children);
        } else if self.input.take("[") {
            let step = self.bracketed()?;
            return self.input.require("]").map(|()| step);
        }
        match self.input.take_while(|byte| is_in_name(byte, self.rules)) {
            [] => Err(self.input.fail("expected a name")),
            name => Ok(Step::Names(vec![name.to_vec()])),
        }
    }

    fn list<T>(
        &mut self,
        separator: &str,
        item: impl Fn(&mut Self) -> Result<T, ErrorReply>,
    ) -> Result<Vec<T>, ErrorReply> {
        let mut items = vec![item(self)?];
        while self.input.take(separator) {
            items.push(item(self)?);
        }
        Ok(items)
    }

    fn bracketed(&mut self) -> Result<Step, ErrorReply> {
        if self.input.take("*") {
            return Ok(Step::Children);
        } else if self.input.take("?") {
            return Ok(Step::Filter(Box::new(self.filter()?)));
        } else if matches!(self.input.peek(), Some(b'"' | b'\'')) {
            let name =
                |this: &mut Self| this.string().ok_or_else(|| this.input.fail("expected a quoted name"));
            return self.list(",", name).map(Step::Names);
        }
        let (before, start) = (self.input, self.integer().unwrap_or(0));
        if !self.input.take(":") {
            self.input = before;
            return self
                .list(",", |this| this.integer().ok_or_else(|| this.input.fail("expected an index")))
                .map(Step::Indices);
        }
        let end = self.integer().unwrap_or(i64::MAX);
        match self.input.take(":").then(|| self.integer()).flatten().unwrap_or(1) {
            ..=0 => Err(self.input.fail("the step of a slice must be positive")),
            stride => Ok(Step::Slice { start, end, stride: stride as usize }),
        }
    }

    fn string(&mut self) -> Option<Vec<u8>> {
        self.input.peek()?;
        let mut input = self.input;
        let text = input.take_quoted()?;
        let decoded = match self.rules {
            Rules::Version4 => unescape(text),
            Rules::Version5 => decode_escapes(str::from_utf8(text).ok()?)?,
        };
        self.input = input;
        Some(decoded)
    }

    fn integer(&mut self) -> Option<i64> {
        let mut input = self.input;
        let sign = if input.take("-") { -1 } else { 1 };
        let digits =
            input.take_while(|byte| byte.is_ascii_digit()).iter().map(|digit| i64::from(digit - b'0'));
        let size = digits.reduce(|size, digit| size.saturating_mul(10).saturating_add(digit))?;
        self.input = input;
        Some(sign * size)
    }

    fn filter(&mut self) -> Result<Filter, ErrorReply> {
        self.list("||", |this| this.list("&&", Parser::condition).map(Filter::All)).map(Filter::Any)
    }

    fn condition(&mut self) -> Result<Filter, ErrorReply> {
        self.input.enter()?;
        let filter = if self.input.take("!") {
            Filter::Not(Box::new(self.condition()?))
        } else if self.input.take("(") {
            self.filter().and_then(|inner| self.input.require(")").map(|()| inner))?
        } else {
            self.comparison()?
        };
        self.input.leave();
        Ok(filter)
    }

    fn comparison(&mut self) -> Result<Filter, ErrorReply> {
        let left = self.operand()?;
        if let Some(comparison) = self.input.take_any(Comparison::TOKENS) {
            return Ok(Filter::Compare(left, comparison, self.operand()?));
        } else if !self.input.take("=~") {
            return Ok(Filter::Exists(left));
        }
        // A regular expression has escapes of its own, such as `\b`.
        let pattern = match self.input.take_quoted() {
            Some(text) => Operand::Literal(Json::String(&unescape(text)).encode()),
            None => self.operand()?,
        };
        match pattern {
            Operand::Literal(pattern) => {
                match Regex::compile(Node::root(&pattern), self.rules, self.allowance)? {
                    Some(regex) => {
                        self.allowance.spend_bytes(regex.memory_bytes())?;
                        Ok(Filter::Matches(left, regex))
                    }
                    None => {
                        Err(self.input.fail("the regular expression is invalid, too large or not supported"))
                    }
                }
            }
            pattern => Ok(Filter::MatchesValue(left, pattern)),
        }
    }

    /// The steps after `@` or `$` in a filter, of which the first needs no dot.
    fn operand_steps(&mut self) -> Result<Vec<Step>, ErrorReply> {
        let lacks_dot = self.rules == Rules::Version5
            && self.input.rest.first().is_some_and(|byte| *byte == b'*' || byte.is_ascii_alphabetic());
        let first = lacks_dot.then(|| self.step_after_dot()).transpose()?;
        Ok(first.into_iter().chain(self.steps()?).collect())
    }

    fn operand(&mut self) -> Result<Operand, ErrorReply> {
        if self.input.take("@") {
            return self.operand_steps().map(Operand::Current);
        } else if self.input.take("$") {
            return self.operand_steps().map(Operand::Root);
        } else if let Some(text) = self.string() {
            return Ok(Operand::Literal(Json::String(&text).encode()));
        }
        let literal = self.text.get(self.input.offset()..).and_then(parse::prefix);
        let (value, length) = literal.ok_or_else(|| self.input.fail("expected a path or a value"))?;
        self.input.rest = &self.input.rest[length..];
        Ok(Operand::Literal(value))
    }
}

fn is_in_name(byte: u8, rules: Rules) -> bool {
    let is_allowed_sign = b"_-+#$%^/:`".contains(&byte) || (byte == b'~' && rules == Rules::Version5);
    byte.is_ascii_alphanumeric() || !byte.is_ascii() || is_allowed_sign
}

/// Decodes the escapes of JSON, and those of punctuation and white space. Returns `None` for an invalid `\u`.
fn decode_escapes(mut text: &str) -> Option<Vec<u8>> {
    let mut out = String::with_capacity(text.len());
    while let Some(at) = text.find('\\') {
        let (plain, rest) = text.split_at(at);
        let (character, length) = match *rest.as_bytes().get(1)? {
            next if next.is_ascii_punctuation() || next.is_ascii_whitespace() => (char::from(next), 2),
            b'u' => parse::escape(rest)?,
            _ => parse::escape(rest).unwrap_or(('\\', 1)),
        };
        out.push_str(plain);
        out.push(character);
        text = &rest[length..];
    }
    Some((out + text).into_bytes())
}
