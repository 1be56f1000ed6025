//! The grammar of expressions. From the loosest binding to the tightest: `||`, `&&`, `!`, comparisons, `+ -`, `* / %`, `^`, and a sign.

use keypact_data::internal::handlers::*;

use super::functions::FUNCTIONS;
use super::{MATCHED_TERMS, Node, Operator};
use crate::rows;
use crate::words::Fallible;

type Level = &'static [(&'static str, Operator)];

const TIMES: Operator = Operator::Arithmetic(|a, b| a * b);
const LOGIC: &[Level] = &[&[("||", Operator::Or)], &[("&&", Operator::And)]];
const ARITHMETIC: &[Level] = &[
    &[("+", Operator::Arithmetic(|a, b| a + b)), ("-", Operator::Arithmetic(|a, b| a - b))],
    &[("*", TIMES), ("/", Operator::Arithmetic(|a, b| a / b)), ("%", Operator::Arithmetic(|a, b| a % b))],
];

pub(super) fn parse(text: &[u8], resolve: &mut dyn FnMut(&[u8]) -> Fallible<usize>) -> Fallible<Node> {
    let mut parser = Parser { input: Scanner::new(text), resolve };
    let node = parser.expression()?;
    parser.input.finish().map(|()| node)
}

fn is_name_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || byte == b'_' || !byte.is_ascii()
}

fn binary(left: Node, operator: Operator, right: Node) -> Node {
    Node::Chain(Box::new(left), vec![(operator, right)])
}

struct Parser<'a> {
    input: Scanner<'a>,
    resolve: &'a mut dyn FnMut(&[u8]) -> Fallible<usize>,
}

impl Parser<'_> {
    /// Every recursion goes through this, which bounds its depth.
    fn nested(&mut self, rule: fn(&mut Self) -> Fallible<Node>) -> Fallible<Node> {
        self.input.enter()?;
        rule(self).inspect(|_| self.input.leave())
    }

    fn expression(&mut self) -> Fallible<Node> {
        self.chain(LOGIC, Self::comparison)
    }

    fn chain(&mut self, levels: &[Level], operand: fn(&mut Self) -> Fallible<Node>) -> Fallible<Node> {
        let Some((operators, tighter)) = levels.split_first() else { return operand(self) };
        let first = self.chain(tighter, operand)?;
        let mut rest = Vec::new();
        while let Some(operator) = self.input.take_any(operators) {
            rest.push((operator, self.chain(tighter, operand)?));
        }
        Ok(if rest.is_empty() { first } else { Node::Chain(Box::new(first), rest) })
    }

    fn comparison(&mut self) -> Fallible<Node> {
        let left = self.chain(ARITHMETIC, Self::power)?;
        let Some(comparison) = self.input.take_any(Comparison::TOKENS) else { return Ok(left) };
        let right = self.chain(ARITHMETIC, Self::power)?;
        match self.input.take_any(Comparison::TOKENS) {
            Some(_) => Err(self.input.fail("join comparisons with `&&`, or use parentheses")),
            None => Ok(binary(left, Operator::Compare(comparison), right)),
        }
    }

    fn power(&mut self) -> Fallible<Node> {
        let base = self.operand()?;
        if !self.input.take("^") {
            return Ok(base);
        }
        Ok(binary(base, Operator::Arithmetic(libm::pow), self.nested(Self::power)?))
    }

    fn operand(&mut self) -> Fallible<Node> {
        if self.input.take("!") {
            // As in Redis, two negations leave the value as it is.
            self.nested(Self::comparison).map(|node| match node {
                Node::Not(inner) => *inner,
                node => Node::Not(Box::new(node)),
            })
        } else if let Some(sign) = self.input.take_any(&[("-", -1.0), ("+", 1.0)]) {
            Ok(binary(Node::Constant(Value::Double(sign)), TIMES, self.nested(Self::operand)?))
        } else if self.input.take("(") {
            let node = self.nested(Self::expression)?;
            self.input.require(")").map(|()| node)
        } else if self.input.take("@") {
            match self.input.take_escaped(is_name_byte) {
                [] => Err(self.input.fail("expected the name of a property")),
                name => (self.resolve)(&unescape(name)).map(Node::Column),
            }
        } else if let Some(text) = self.input.take_quoted() {
            Ok(Node::Constant(Value::bulk(unescape(text))))
        } else {
            let word = self.input.take_while(|byte| is_name_byte(byte) || byte == b'.');
            if self.input.take("(") { self.call(word) } else { self.literal(word).map(Node::Constant) }
        }
    }

    fn literal(&mut self, word: &[u8]) -> Reply {
        let mut text = word.to_vec();
        if let [b'0'..=b'9' | b'.', .., b'e' | b'E'] = word {
            text.extend(self.input.take_while(|byte| b"+-".contains(&byte)));
            text.extend(self.input.take_while(is_name_byte));
        }
        match rows::as_number(&Value::bulk(text)).filter(|number| !number.is_nan()) {
            Some(number) => Ok(Value::Double(number)),
            None if word == b"NULL" => Ok(rows::NULL),
            None if word.is_empty() => Err(self.input.fail("expected a value")),
            None => Err(self.input.fail(&format!("Unknown symbol '{}'", quoted(word)))),
        }
    }

    fn call(&mut self, name: &[u8]) -> Fallible<Node> {
        let function = FUNCTIONS.iter().find(|function| is(name, function.name));
        let function =
            function.ok_or_else(|| ErrorReply::err(format!("Unknown function name '{}'", quoted(name))))?;
        let mut arguments = Vec::new();
        while !self.input.take(")") {
            if !arguments.is_empty() {
                self.input.require(",")?;
            }
            arguments.push(self.nested(Self::expression)?);
        }
        function.check_arity(arguments.len())?;
        if function.name == "matched_terms" {
            arguments.insert(0, Node::Column((self.resolve)(MATCHED_TERMS)?));
        }
        Ok(Node::Call(function, arguments))
    }
}
