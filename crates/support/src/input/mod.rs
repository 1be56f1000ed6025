//! Sizes and durations as people type them. Keyspace options, flags and settings share these parsers.
//!
//! A text with two plausible meanings is refused, with a message that names both or says how to choose.

pub mod duration;
mod number;
pub mod size;

/// The text without the white space, invisible characters and quotes that copying leaves around a value.
pub fn unwrapped(text: &str) -> &str {
    const INVISIBLE: [char; 4] = ['\u{feff}', '\u{200b}', '\u{200e}', '\u{200f}'];
    const QUOTES: [char; 6] = ['"', '\'', '\u{2018}', '\u{2019}', '\u{201c}', '\u{201d}'];
    text.trim_matches(|c: char| c.is_whitespace() || INVISIBLE.contains(&c) || QUOTES.contains(&c))
}
