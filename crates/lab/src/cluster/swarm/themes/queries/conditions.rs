//! Random conditions in dialect 2, and which documents meet them. This shares no code with the query engine.

use std::fmt;

use keypact_simulator::Random;

use super::corpus::{COLOURS, Document, PRICES, WORDS};

#[derive(Clone, Debug)]
pub(super) enum Condition {
    /// The word, or another with its stem.
    Word(&'static str),
    Prefix(&'static str),
    Colour(&'static str),
    PriceFrom(u64),
    Not(Box<Condition>),
    Both(Box<[Condition; 2]>),
    Either(Box<[Condition; 2]>),
    /// The first must hold, and the second only adds to the score.
    Preferring(Box<[Condition; 2]>),
}

/// This holds for the words of the corpus.
fn stem(word: &str) -> &str {
    word.trim_end_matches('s')
}

impl Condition {
    pub(super) fn draw(random: &mut Random) -> Condition {
        Condition::draw_within(2, random)
    }

    fn draw_within(depth: u32, random: &mut Random) -> Condition {
        let operand = |random: &mut Random| Condition::draw_within(depth - 1, random);
        let operands = |random: &mut Random| Box::new([operand(random), operand(random)]);
        match random.below(if depth == 0 { 6 } else { 11 }) {
            0..=2 => Condition::Word(random.pick(&WORDS)),
            3 => Condition::Prefix(&random.pick(&WORDS)[..2]),
            4 => Condition::Colour(random.pick(&COLOURS)),
            5 => Condition::PriceFrom(random.below(PRICES)),
            6 => Condition::Not(Box::new(operand(random))),
            7 => Condition::Both(operands(random)),
            8 => Condition::Preferring(operands(random)),
            _ => Condition::Either(operands(random)),
        }
    }

    pub(super) fn holds_for(&self, document: &Document) -> bool {
        match self {
            Condition::Word(word) => document.title.iter().any(|own| stem(own) == stem(word)),
            Condition::Prefix(prefix) => document.title.iter().any(|own| own.starts_with(prefix)),
            Condition::Colour(colour) => document.colour == *colour,
            Condition::PriceFrom(least) => document.price >= *least,
            Condition::Not(operand) => !operand.holds_for(document),
            Condition::Both(operands) => operands.iter().all(|operand| operand.holds_for(document)),
            Condition::Either(operands) => operands.iter().any(|operand| operand.holds_for(document)),
            Condition::Preferring(operands) => operands[0].holds_for(document),
        }
    }
}

impl fmt::Display for Condition {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Condition::Word(word) => write!(formatter, "{word}"),
            Condition::Prefix(prefix) => write!(formatter, "{prefix}*"),
            Condition::Colour(colour) => write!(formatter, "@colour:{{{colour}}}"),
            Condition::PriceFrom(least) => write!(formatter, "@price:[{least} +inf]"),
            Condition::Not(operand) => write!(formatter, "-({operand})"),
            Condition::Both(operands) => write!(formatter, "({}) ({})", operands[0], operands[1]),
            Condition::Either(operands) => write!(formatter, "({}) | ({})", operands[0], operands[1]),
            Condition::Preferring(operands) => write!(formatter, "({}) ~({})", operands[0], operands[1]),
        }
    }
}
