//! Unicode case folding. It follows the standard library's tables, which can change between releases, so no stored value may depend on it.

/// The full case folding of a character, as in `ß` to `ss`.
pub fn fold_case(character: char) -> impl Iterator<Item = char> {
    // The round trip through upper case joins all forms of a letter. It is wrong only for the dotless i, and for Cherokee, which folds upward.
    let exception = match character {
        'ı' => Some(character),
        '\u{13a0}'..='\u{13fd}' | '\u{ab70}'..='\u{abbf}' => character.to_uppercase().next(),
        _ => None,
    };
    let usual = character.to_lowercase().flat_map(char::to_uppercase).flat_map(char::to_lowercase);
    exception.into_iter().chain(usual.take_while(move |_| exception.is_none()))
}
