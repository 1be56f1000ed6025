//! Patterns of `KEYS`, `SCAN` and `CONFIG GET`, with all of Redis' habits.

pub(crate) mod segments;

use self::segments::Budget;

/// Backtracking may always repeat this much of a long pattern.
const REPEATED_BYTES_MAX: usize = 256 << 10;

/// Whether `text` matches: `*` any run, `?` any byte, `[a-c]` and `[^a]` classes, `\` takes the next byte as it is.
///
/// Habits kept: the empty text matches only the empty pattern, not `*`; a class without an end ends with the pattern; the
/// ends of a range are compared as signed bytes and may be the wrong way round; a `\` at the very end stands for itself.
///
/// It takes linear time, unless many wildcards stand between two stars. At worst it then passes over the text once for every 64 elements.
pub fn matches(pattern: &[u8], text: &[u8]) -> bool {
    match backtrack(pattern, text) {
        Outcome::Decided(is_match) => is_match,
        Outcome::Repetitive { pattern, text } => {
            segments::matches_after_star(pattern, text, &mut Budget::unlimited()) == Ok(true)
        }
    }
}

enum Outcome<'a> {
    Decided(bool),
    /// Backtracking has repeated much work. What remains is to match this text with a `*` and this pattern.
    Repetitive {
        pattern: &'a [u8],
        text: &'a [u8],
    },
}

/// Only the last `*` is ever tried again, because an earlier one could match nothing that this one cannot.
#[inline]
fn backtrack<'a>(pattern: &'a [u8], text: &'a [u8]) -> Outcome<'a> {
    if text.is_empty() {
        return Outcome::Decided(pattern.is_empty());
    }
    let (mut at, mut position) = (0, 0);
    // Behind the last `*`, and how far it reaches.
    let mut star: Option<(usize, usize)> = None;
    let mut repeated_bytes = 0;
    while position < text.len() {
        if pattern.get(at) == Some(&b'*') {
            at += 1;
            if at == pattern.len() {
                return Outcome::Decided(true);
            }
            star = Some((at, position));
        } else if let Some(next) = element(pattern, at, text[position]) {
            at = next;
            position += 1;
        } else if let Some((behind, reached)) = star {
            // A class that has failed may have been read to the end of the pattern.
            repeated_bytes += if pattern.get(at) == Some(&b'[') { pattern.len() } else { at } - behind;
            if repeated_bytes > REPEATED_BYTES_MAX.min(256 * pattern.len()) + text.len() {
                return Outcome::Repetitive { pattern: &pattern[behind..], text: &text[reached..] };
            }
            at = behind;
            position = reached + 1;
            star = Some((behind, position));
        } else {
            return Outcome::Decided(false);
        }
    }
    Outcome::Decided(pattern[at..].iter().all(|&byte| byte == b'*'))
}

/// Matches the element at `at`, which is no `*`, with one byte: where the pattern goes on.
fn element(pattern: &[u8], at: usize, byte: u8) -> Option<usize> {
    match *pattern.get(at)? {
        b'?' => Some(at + 1),
        b'[' => {
            let (is_match, end) = class(pattern, at + 1, byte);
            is_match.then_some(end)
        }
        b'\\' if at + 1 < pattern.len() => (pattern[at + 1] == byte).then_some(at + 2),
        literal => (literal == byte).then_some(at + 1),
    }
}

/// Matches the class whose inside starts at `at`. Returns whether it has the byte, and where the pattern goes on.
fn class(pattern: &[u8], mut at: usize, byte: u8) -> (bool, usize) {
    let negated = pattern.get(at) == Some(&b'^');
    if negated {
        at += 1;
    }
    let mut found = false;
    loop {
        match &pattern[at.min(pattern.len())..] {
            [] => break,
            [b'\\', escaped, ..] => {
                found |= *escaped == byte;
                at += 2;
            }
            [b']', ..] => {
                at += 1;
                break;
            }
            [start, b'-', end, ..] => {
                let (start, end, byte) = (*start as i8, *end as i8, byte as i8);
                found |= (start.min(end)..=start.max(end)).contains(&byte);
                at += 3;
            }
            [literal, ..] => {
                found |= *literal == byte;
                at += 1;
            }
        }
    }
    (found != negated, at)
}

#[cfg(test)]
mod tests {
    use super::matches;

    #[test]
    fn a_match_is_found_after_many_near_misses() {
        let pattern = format!("x*{}b*c", "a?".repeat(100));
        for (ending, expected) in [("bc", true), ("bxc", true), ("bcx", false), ("c", false)] {
            let text = format!("x{}{ending}", "a".repeat(5_000));
            assert_eq!(matches(pattern.as_bytes(), text.as_bytes()), expected, "{ending}");
        }
    }

    #[test]
    fn patterns() {
        let table: &[(&[u8], &[u8], bool)] = &[
            (b"", b"", true),
            (b"*", b"", false),
            (b"*", b"a", true),
            (b"a*", b"a", true),
            (b"a**", b"a", true),
            (b"*a*b*", b"xxaxxbxx", true),
            (b"*a*b", b"abab", true),
            (b"*a*b", b"aba", false),
            (b"h?llo", b"hello", true),
            (b"h?llo", b"hllo", false),
            (b"h[ae]llo", b"hallo", true),
            (b"h[^e]llo", b"hello", false),
            (b"h[^e]llo", b"hallo", true),
            (b"h[a-c]llo", b"hbllo", true),
            (b"h[c-a]llo", b"hbllo", true),
            (b"h[a-c]llo", b"hdllo", false),
            (b"[a", b"a", true),
            (b"[", b"a", false),
            (b"[^", b"a", true),
            (b"[^", b"^", true),
            (b"[a-", b"-", true),
            (b"[]]", b"]", false),
            (b"[\\]]", b"]", true),
            (b"\\*", b"*", true),
            (b"\\*", b"a", false),
            (b"a\\", b"a\\", true),
            (b"[a-\xff]", b"b", false),
            (b"[a-\xff]", b"A", true),
            (b"a", b"ab", false),
            (b"ab", b"a", false),
            (b"ab*", b"a", false),
        ];
        for &(pattern, text, expected) in table {
            assert_eq!(
                matches(pattern, text),
                expected,
                "{} {}",
                pattern.escape_ascii(),
                text.escape_ascii()
            );
        }
    }

    #[test]
    fn many_stars_take_no_exponential_time() {
        let pattern = [b"*a".repeat(2_000), b"b".to_vec()].concat();
        assert!(!matches(&pattern, &b"a".repeat(10_000)));
    }
}
