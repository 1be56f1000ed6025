//! Values as people type and save them. Each kind has one parser, which all flags and settings share.
//!
//! A text with two plausible meanings is refused, with a message that names both or says how to choose.

pub(crate) mod duration;
pub(crate) mod key_file;
pub(crate) mod moment;
mod number;
pub(crate) mod size;
#[cfg(test)]
mod tests;

/// Without the white space, invisible characters and quotes that copying leaves around a value.
fn unwrapped(text: &str) -> &str {
    const INVISIBLE: [char; 4] = ['\u{feff}', '\u{200b}', '\u{200e}', '\u{200f}'];
    const QUOTES: [char; 6] = ['"', '\'', '\u{2018}', '\u{2019}', '\u{201c}', '\u{201d}'];
    text.trim_matches(|c: char| c.is_whitespace() || INVISIBLE.contains(&c) || QUOTES.contains(&c))
}
