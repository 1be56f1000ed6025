//! Numbers and counted nouns in messages.

/// Digits in groups of three: `12,345`.
#[must_use]
pub fn grouped(number: u64) -> String {
    let digits = number.to_string();
    let mut text = String::with_capacity(digits.len() * 4 / 3 + 1);
    for (index, digit) in digits.chars().enumerate() {
        if index > 0 && (digits.len() - index).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

/// A count with a regular noun, given in the singular: `1 key`, `1,200 keys`, `0 log entries`.
#[must_use]
pub fn counted(count: impl TryInto<u64>, noun: &str) -> String {
    let count = count.try_into().unwrap_or(0);
    let number = grouped(count);
    match noun.strip_suffix('y') {
        _ if count == 1 => format!("1 {noun}"),
        Some(stem) if !stem.ends_with(['a', 'e', 'o', 'u']) => format!("{number} {stem}ies"),
        _ if noun.ends_with(['s', 'x']) || noun.ends_with("ch") => format!("{number} {noun}es"),
        _ => format!("{number} {noun}s"),
    }
}

/// The word that agrees with a count, such as a verb: `agreeing(count, "is", "are")`.
#[must_use]
pub fn agreeing<'a>(count: impl TryInto<u64>, singular: &'a str, plural: &'a str) -> &'a str {
    if count.try_into().is_ok_and(|count| count == 1) { singular } else { plural }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn digits_are_grouped() {
        for (number, text) in [(0, "0"), (999, "999"), (1_000, "1,000"), (1_234_567, "1,234,567")] {
            assert_eq!(grouped(number), text);
        }
    }

    #[test]
    fn a_noun_agrees_with_its_count() {
        let rows = [
            (0_u64, "key", "0 keys"),
            (1, "key", "1 key"),
            (1_001, "key", "1,001 keys"),
            (1, "log entry", "1 log entry"),
            (2, "log entry", "2 log entries"),
            (2, "address", "2 addresses"),
            (2, "batch", "2 batches"),
        ];
        for (count, noun, text) in rows {
            assert_eq!(counted(count, noun), text);
        }
        assert_eq!([0_u8, 1, 2].map(|count| agreeing(count, "is", "are")), ["are", "is", "are"]);
    }
}
