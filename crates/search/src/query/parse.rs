//! Parses the structure and the words of a query, by precedence climbing.
//!
//! ```text
//! query        expression [=>[KNN k @field $vector [AS name]]]
//! expression   operand   expression expression   expression | expression   expression=>{$weight: 2}
//! operand      *   (expression)   -expression   ~expression   @field:expression   @field:{tags}   @field:[range]
//!              word   "a phrase"   pre*   *fix   %similar%   w'g?o*'   $parameter   ismissing(@field)
//! ```
//! How far an operator reaches depends on the dialect and on the next token: see [`Parser::continues`]. Where Redis reports a syntax error
//! although the meaning is clear, such as a parameter in dialect 1, the query is accepted.

use keypact_data::internal::float;
use keypact_data::internal::handlers::*;

use super::lexer::{Lexer, Text, Token, without_escapes};
use super::probes::Probes;
use super::score::Scoring;
use super::terms::{Pattern, Role, Terms, without_backslashes};
use super::{Kind, Nearness, Node, Probe, Query, expand, filters, shapes, tags};
use crate::definition::Definition;
use crate::format::Format;
use crate::query::options::Options;
use crate::text::{is_word_byte, term};
use crate::words::{Fallible, lookup, real, unsupported};

const BYTES_MAX: usize = 4 << 20;
/// Beyond this, a union without parentheses stays flat, so that its length does not count against the stack.
const NESTED_UNIONS_MAX: usize = 16;
const BOOLEANS: &[(&str, bool)] = &[("true", true), ("1", true), ("false", false), ("0", false)];

/// `None` stands for stop words, which are left out of the query.
type Parsed = Fallible<Option<Node>>;

pub(crate) fn parse(text: &[u8], definition: &Definition, options: &Options<'_>) -> Fallible<Query> {
    require(text.len() <= BYTES_MAX, "a query can have 4 MiB")?;
    let lexer = Lexer::new(text, options.dialect, options.format);
    let mut parser = Parser {
        lexer,
        definition,
        options,
        probes: Probes::new(definition, options),
        last_field_end: 0,
        nested_unions: 0,
    };
    let root = if parser.lexer.peek() == Token::End { None } else { parser.expression(After::Start)? };
    let nearest = parser.lexer.input.take("=>").then(|| parser.nearest()).transpose()?;
    parser.lexer.peek();
    parser.lexer.input.finish()?;

    let root = root.unwrap_or(Node::new(if nearest.is_some() { Kind::All } else { Kind::Empty }));
    let mut root = with_filters(root, filters::of_options(definition, options)?);
    expand::expand(&mut root, definition, options)?;
    Ok(Query {
        root,
        format: options.format,
        scoring: Scoring::new(definition, options)?,
        nearness: Nearness { slop: options.slop.try_into().ok(), is_ordered: options.is_ordered },
        probes: parser.probes.finish(),
        nearest,
        timeout_ms: options.timeout_ms,
    })
}

fn with_filters(mut root: Node, mut filters: Vec<Node>) -> Node {
    filters.reverse();
    match &mut root.kind {
        _ if filters.is_empty() => root,
        Kind::And(nodes) | Kind::Phrase(nodes) => {
            nodes.splice(..0, filters);
            root
        }
        _ => {
            filters.push(root);
            Node::new(Kind::And(filters))
        }
    }
}

/// What an expression is the right operand of.
#[derive(Clone, Copy, PartialEq, Eq)]
enum After {
    /// The beginning of the query, or an opening parenthesis.
    Start,
    Tilde,
    Minus,
    Field,
    Space,
    Bar,
    /// A further `|` of a union that began at this offset, and has had no field.
    TextUnion {
        start: usize,
    },
}

#[derive(Clone, Copy)]
enum Operator {
    And,
    Or,
}

impl Operator {
    /// The operands of a node of this operator, if more can join them.
    fn operands(self, node: &mut Node) -> Option<&mut Vec<Node>> {
        match (self, &mut node.kind, &node.fields) {
            (Operator::And, Kind::And(nodes), None) | (Operator::Or, Kind::Or(nodes), None) => Some(nodes),
            _ => None,
        }
    }
}

/// From dialect 2 on, these tokens stay with the operand before them. So `-red sh*` means `-(red sh*)`.
fn binds_tightly(token: Token<'_>) -> bool {
    matches!(
        token,
        Token::Text(Text::Number(_) | Text::Parameter(_))
            | Token::Affix(..)
            | Token::Wildcard(_)
            | Token::Symbol(b'%')
    )
}

struct Parser<'a> {
    lexer: Lexer<'a>,
    definition: &'a Definition,
    options: &'a Options<'a>,
    probes: Probes<'a>,
    /// The offset after the last `@field` so far.
    last_field_end: usize,
    nested_unions: usize,
}

impl<'a> Parser<'a> {
    fn require(&mut self, symbol: &str) -> Fallible<()> {
        self.lexer.peek();
        self.lexer.input.require(symbol)
    }

    /// Whether the next token extends the expression, rather than one around it.
    fn continues(&mut self, after: After) -> bool {
        let token = self.lexer.peek();
        if matches!(token, Token::End | Token::Arrow | Token::Symbol(b')')) {
            return false;
        }
        let is_bar = token == Token::Symbol(b'|');
        if self.options.format == Format::Version4 {
            // The nodes of that version must find the same documents. There, `-` and `~` take one operand.
            return match after {
                After::Start => true,
                After::Tilde | After::Minus => false,
                After::Field | After::Space => is_bar && self.lexer.is_dialect_1,
                After::Bar | After::TextUnion { .. } => !is_bar && !self.lexer.is_dialect_1,
            };
        }
        if self.lexer.is_dialect_1 {
            return match after {
                After::Start => true,
                After::Tilde => token != Token::Symbol(b'~'),
                After::Minus => !matches!(token, Token::Symbol(b'~' | b'-' | b'"')),
                After::Field | After::Space => is_bar,
                After::Bar | After::TextUnion { .. } => false,
            };
        }
        match after {
            After::Start => true,
            After::TextUnion { start } if self.last_field_end <= start => {
                !is_bar && !matches!(token, Token::Field(_)) && self.missing_field().is_none()
            }
            After::Bar | After::TextUnion { .. } => !is_bar,
            After::Tilde | After::Minus | After::Field => binds_tightly(token),
            After::Space => false,
        }
    }

    /// Whether operands are grouped as by Redis's later dialects, and not simply from the left.
    fn regroups(&self) -> bool {
        !self.lexer.is_dialect_1 && self.options.format >= Format::Version5
    }

    fn expression(&mut self, after: After) -> Parsed {
        let start = self.lexer.input.offset();
        let mut first = self.operand()?;
        self.attributes(first.as_mut().unwrap_or(&mut Node::new(Kind::Empty)))?;
        self.extend(first, start, after)
    }

    /// Takes the rest of an expression that began at the offset `start`.
    fn extend(&mut self, mut left: Option<Node>, start: usize, after: After) -> Parsed {
        let mut is_union = false;
        while self.continues(after) {
            let is_bar = self.lexer.take(b'|');
            let right = if !is_bar {
                self.tight_run()?
            } else if is_union && self.regroups() {
                self.further_alternative(start)?
            } else {
                self.expression(After::Bar)?
            };
            left = self.join(if is_bar { Operator::Or } else { Operator::And }, left, right);
            is_union = is_bar;
        }
        Ok(left)
    }

    /// The third or a later operand of a union. From dialect 2 on, Redis keeps alternatives without fields together, so that
    /// `a | b | c @f:{x}` means `(a | b | c) @f:{x}`, although `a | b @f:{x}` means `a | (b @f:{x})`.
    fn further_alternative(&mut self, union_start: usize) -> Parsed {
        if self.last_field_end <= union_start {
            return self.expression(After::TextUnion { start: union_start });
        }
        let start = self.lexer.input.offset();
        let alternative = self.expression(After::Bar)?;
        if self.last_field_end > start || self.nested_unions == NESTED_UNIONS_MAX {
            return Ok(alternative);
        }
        self.nested_unions += 1;
        let rest = self.extend(alternative, start, After::Start);
        self.nested_unions -= 1;
        rest
    }

    /// An operand, with those that bind tightly to it. They group from the right, and a loop keeps their number off the stack.
    fn tight_run(&mut self) -> Parsed {
        let mut run = vec![self.expression(After::Space)?];
        while self.regroups() && binds_tightly(self.lexer.peek()) {
            run.push(self.expression(After::Space)?);
        }
        Ok(run.into_iter().rfold(None, |right, left| self.join(Operator::And, left, right)))
    }

    /// As in Redis, an operand joins a neighbour that has the same operator, even across parentheses and attributes.
    fn join(&self, operator: Operator, left: Option<Node>, right: Option<Node>) -> Option<Node> {
        let (mut left, mut right) = match (left, right) {
            (Some(left), Some(right)) => (left, right),
            (left, right) => return left.or(right),
        };
        if let Some(nodes) = operator.operands(&mut left) {
            nodes.push(right);
            return Some(left);
        }
        if self.regroups()
            && let Some(nodes) = operator.operands(&mut right)
        {
            nodes.push(left);
            return Some(right);
        }
        Some(Node::new(match operator {
            Operator::And => Kind::And(vec![left, right]),
            Operator::Or => Kind::Or(vec![left, right]),
        }))
    }

    fn operand(&mut self) -> Parsed {
        self.lexer.input.enter()?;
        self.options.account.add(Node::BYTES)?;
        let node = if self.lexer.take(b'-') {
            self.expression(After::Minus)?.map(Node::negated)
        } else if self.lexer.take(b'~') {
            self.expression(After::Tilde)?.map(|node| Node::new(Kind::Optional(Box::new(node))))
        } else if self.lexer.take(b'(') {
            let node = self.expression(After::Start)?;
            self.require(")")?;
            node
        } else if let Token::Field(name) = self.lexer.peek() {
            self.lexer.advance();
            self.last_field_end = self.lexer.input.offset();
            self.on_field(&unescape(name))?
        } else if let Some((name, after)) = self.missing_field() {
            self.lexer = after;
            self.last_field_end = self.lexer.input.offset();
            Some(filters::missing(self.definition, &unescape(name))?)
        } else {
            self.text()?
        };
        self.lexer.input.leave();
        Ok(node)
    }

    /// If an `ismissing(@field)` is next, the field and the state of the lexer after it.
    fn missing_field(&self) -> Option<(&'a [u8], Lexer<'a>)> {
        let mut lexer = self.lexer;
        let is_keyword = matches!(lexer.advance(), Token::Text(Text::Word(word)) if is(word, "ismissing"));
        if is_keyword
            && lexer.take(b'(')
            && let Token::Field(name) = lexer.advance()
            && lexer.take(b')')
        {
            return Some((name, lexer));
        }
        None
    }

    fn on_field(&mut self, name: &[u8]) -> Parsed {
        let Parser { definition, options, .. } = *self;
        if let Some(comparison) = self.lexer.input.take_any(Comparison::TOKENS) {
            let number = filters::number(&mut self.lexer, options)?;
            return filters::comparison(definition, name, comparison, number).map(Some);
        }
        let mut fields = Vec::new();
        while self.lexer.take(b'|') {
            let Token::Text(Text::Word(other) | Text::Number(other)) = self.lexer.advance() else {
                return Err(self.lexer.input.fail("expected the name of a field"));
            };
            options.account.add(4 * size_of::<usize>())?;
            fields.push(filters::field(definition, &unescape(other), "TEXT")?);
        }
        self.require(":")?;
        if fields.is_empty() && self.lexer.take(b'{') {
            return tags::parse(&mut self.lexer, definition, name, options).map(Some);
        } else if fields.is_empty() && self.lexer.take(b'[') {
            return self.bracket(name).map(Some);
        }
        fields.push(filters::field(definition, name, "TEXT")?);
        fields.sort_unstable();
        fields.dedup();
        let Some(mut node) = self.expression(After::Field)? else { return Ok(None) };
        node.fields = expand::common_fields(node.fields.take(), Some(&fields.into()));
        Ok(Some(node))
    }

    /// Takes the condition after `@name:[`.
    fn bracket(&mut self, name: &[u8]) -> Fallible<Node> {
        if self.lexer.input.take("vector_range") {
            return self.probes.range(&mut self.lexer.input, name).map(Node::new);
        }
        if let Some(condition) =
            shapes::Condition::parse(&mut self.lexer.input, self.definition, name, self.options)?
        {
            return Ok(Node::new(Kind::Shape(Box::new(condition))));
        }
        filters::range(&mut self.lexer, self.definition, name, self.options)
    }

    fn leaf(&self, terms: Terms) -> Node {
        Terms { offset: self.lexer.input.offset(), ..terms }.into()
    }

    fn text(&mut self) -> Parsed {
        let before = self.lexer.input;
        let terms = match self.lexer.advance() {
            Token::Symbol(b'*') => return Ok(Some(Node::new(Kind::All))),
            Token::Symbol(b'%') => self.fuzzy()?,
            Token::Symbol(b'"') if self.lexer.is_dialect_1 => return self.quoted_words(),
            Token::Text(Text::Quoted(text)) if !text.is_empty() => return self.phrase(text).map(Some),
            Token::Text(text) if self.options.is_stop_word(text) => return Ok(None),
            Token::Text(text) if self.lexer.is_dialect_1 => return self.run_of_words(text),
            Token::Text(text) => self.word(text)?,
            Token::Affix(text, affix) => {
                let written = without_escapes(self.options.resolve(text)?);
                Terms::affixed(
                    Role::Verbatim,
                    term(written.clone(), false),
                    affix,
                    &written,
                    self.options.format,
                )
            }
            Token::Wildcard(text) => {
                let written = without_backslashes(self.options.resolve(text)?);
                let label = [b"WILDCARD{", &written[..], b"}"].concat();
                let pattern = term(written, false);
                Terms::new(Role::Verbatim, Pattern::Wildcard(pattern.into()), label)
            }
            _ => return Err(before.fail("expected a condition")),
        };
        Ok(Some(self.leaf(terms)))
    }

    fn word(&self, text: Text<'a>) -> Fallible<Terms> {
        let word = self.options.word(text)?;
        let is_number = match text {
            Text::Number(_) => !self.lexer.is_dialect_1,
            Text::Parameter(_) => float::parse(&word).is_some(),
            Text::Word(_) | Text::Quoted(_) => false,
        };
        Ok(Terms::exact(if is_number || word.is_empty() { Role::Verbatim } else { Role::Word }, word))
    }

    /// In dialect 1, adjacent words are one operand. A stop word ends them, and so does a number after the second.
    fn run_of_words(&mut self, first: Text<'a>) -> Parsed {
        let mut words = vec![self.leaf(self.word(first)?)];
        while let Token::Text(text) = self.lexer.peek()
            && (words.len() == 1 || !matches!(text, Text::Number(_)))
            && !self.options.is_stop_word(text)
            && self.missing_field().is_none()
        {
            self.lexer.advance();
            self.options.account.add(Node::BYTES)?;
            words.push(self.leaf(self.word(text)?));
        }
        Ok(if words.len() > 1 { Some(Node::new(Kind::And(words))) } else { words.pop() })
    }

    /// A phrase of dialect 1, after its opening quote. It consists of tokens.
    fn quoted_words(&mut self) -> Parsed {
        if self.lexer.input.take_adjacent("\"") {
            return Ok(Some(self.leaf(Terms::exact(Role::Verbatim, ""))));
        }
        let mut words = Vec::new();
        while !self.lexer.take(b'"') {
            let word = match self.lexer.advance() {
                Token::End => return Err(self.lexer.input.fail("the quote is not closed")),
                Token::Text(text) | Token::Affix(text, _) => Text::Word(text.written()),
                Token::Field(name) => Text::Word(name),
                _ => continue,
            };
            if !self.options.is_stop_word(word) {
                self.options.account.add(Node::BYTES)?;
                words.push(self.leaf(Terms::exact(Role::Verbatim, self.options.word(word)?)));
            }
        }
        if self.lexer.peek() == Token::Symbol(b'*') {
            return Err(self.lexer.input.fail("a quoted prefix needs dialect 2"));
        }
        Ok(if words.len() > 1 { Some(Node::new(Kind::Phrase(words))) } else { words.pop() })
    }

    /// A phrase of a later dialect. As in Redis, it keeps its stop words.
    fn phrase(&self, text: &'a [u8]) -> Fallible<Node> {
        let is_kept = |byte| is_word_byte(byte) || b"$\\".contains(&byte);
        let mut input = Scanner::new(text);
        let mut words = Vec::new();
        loop {
            input.take_while(|byte| !is_kept(byte));
            if input.rest.is_empty() {
                return Ok(Node::new(if words.is_empty() { Kind::Empty } else { Kind::Phrase(words) }));
            }
            let word = Text::Word(input.take_escaped(is_kept));
            if self.options.format >= Format::Version5 || !self.options.is_stop_word(word) {
                self.options.account.add(Node::BYTES)?;
                words.push(self.leaf(Terms::exact(Role::Verbatim, self.options.word(word)?)));
            }
        }
    }

    /// Takes what follows the first `%`.
    fn fuzzy(&mut self) -> Fallible<Terms> {
        let mut distance = 1;
        while distance < 3 && self.lexer.take(b'%') {
            distance += 1;
        }
        match self.lexer.advance() {
            Token::Text(text) if (0..distance).all(|_| self.lexer.take(b'%')) => {
                let word = self.options.word(text)?;
                let label = [b"FUZZY{", &word[..], b"}"].concat();
                Ok(Terms::new(Role::Verbatim, Pattern::Similar(word.into(), distance), label))
            }
            _ => Err(self.lexer.input.fail("a fuzzy word has one to three `%` on each side")),
        }
    }

    /// Applies each `=>{...}` that follows.
    fn attributes(&mut self, node: &mut Node) -> Fallible<()> {
        while self.lexer.peek() == Token::Arrow && self.lexer.second() == Token::Symbol(b'{') {
            self.require("=>")?;
            self.require("{")?;
            while !self.lexer.take(b'}') {
                if self.lexer.take(b';') {
                    continue;
                }
                let [Token::Text(Text::Parameter(name)), Token::Symbol(b':')] =
                    core::array::from_fn(|_| self.lexer.advance())
                else {
                    return Err(self.lexer.input.fail("an attribute has the form `$name: value`"));
                };
                let value = self.attribute_value()?;
                self.set_attribute(node, name, value)?;
            }
        }
        Ok(())
    }

    /// A value that is not one token, such as `my-distance`, is taken as it was written.
    fn attribute_value(&mut self) -> Fallible<&'a [u8]> {
        let mut ahead = self.lexer;
        if self.options.format >= Format::Version5
            && let Some(text) = ahead.take_text()
            && matches!(ahead.peek(), Token::Symbol(b';' | b'}'))
        {
            self.lexer = ahead;
            return self.options.resolve(text);
        }
        filters::operand(&mut self.lexer.input, self.options)
    }

    fn set_attribute(&mut self, node: &mut Node, name: &[u8], value: &[u8]) -> Fallible<()> {
        match (&name.to_ascii_lowercase()[..], &node.kind) {
            (b"weight", _) => {
                node.weight = real(value)?;
                require((0.0..1e9).contains(&node.weight), "invalid $weight")?;
            }
            (b"slop", _) => node.nearness.slop = integer_or_error(value)?.try_into().ok(),
            (b"inorder", _) => node.nearness.is_ordered = lookup("value of $inorder", value, BOOLEANS)?.1,
            (_, Kind::Within { probe }) => self.probes.set_attribute(*probe, name, value)?,
            _ if Probe::is_lenient_option(name) => {}
            _ => return Err(unsupported("attribute", name)),
        }
        Ok(())
    }

    fn nearest(&mut self) -> Fallible<usize> {
        let (k, probe) = self.probes.nearest(&mut self.lexer.input)?;
        self.attributes(&mut Node::new(Kind::Within { probe })).map(|()| k)
    }
}
