//! Patterns of `KEYS`, `SCAN` and `CONFIG GET`, with all of Redis' habits.

/// Whether `text` matches: `*` any run, `?` any byte, `[a-c]` and `[^a]` classes, `\` takes the next byte as it is.
///
/// Habits kept: the empty text matches only the empty pattern, not `*`; a class without an end ends with the pattern; the
/// ends of a range are compared as signed bytes and may be the wrong way round; a `\` at the very end stands for itself.
///
/// Only the last `*` is ever tried again, because an earlier one could match nothing that this one cannot. If that repeats much work, the
/// pattern is matched in blocks instead, which takes about one pass over the text for every 63 elements.
pub fn matches(pattern: &[u8], text: &[u8]) -> bool {
    if text.is_empty() {
        return pattern.is_empty();
    }
    let (mut at, mut position) = (0, 0);
    // Behind the last `*`, and how far it reaches.
    let mut star: Option<(usize, usize)> = None;
    let mut repeated_bytes = 0;
    while position < text.len() {
        if pattern.get(at) == Some(&b'*') {
            at += 1;
            if at == pattern.len() {
                return true;
            }
            star = Some((at, position));
        } else if let Some(next) = element(pattern, at, text[position]) {
            at = next;
            position += 1;
        } else if let Some((behind, reached)) = star {
            // A class that has failed may have been read to the end of the pattern.
            repeated_bytes += if pattern.get(at) == Some(&b'[') { pattern.len() } else { at } - behind;
            if repeated_bytes > 256 * pattern.len() + text.len() {
                return matches_in_blocks(&pattern[behind - 1..], &text[reached..]);
            }
            at = behind;
            position = reached + 1;
            star = Some((behind, position));
        } else {
            return false;
        }
    }
    pattern[at..].iter().all(|&byte| byte == b'*')
}

/// The shift-and algorithm, which tries all positions at once.
#[cold]
fn matches_in_blocks(pattern: &[u8], text: &[u8]) -> bool {
    // Whether the blocks so far can end before each position of the text.
    let mut ends = vec![false; text.len() + 1];
    ends[0] = true;
    let mut at = 0;
    while at < pattern.len() {
        let Some(first) = ends.iter().position(|can_end| *can_end) else { return false };
        let Some(block) = Block::parse(pattern, &mut at) else { return false };
        let mut states = 0;
        for (position, can_end) in ends.iter_mut().enumerate().skip(first) {
            states |= u64::from(*can_end);
            *can_end = states >> block.len != 0;
            let accepting = text.get(position).map_or(0, |byte| block.accepting[usize::from(*byte)]);
            states = (states & accepting) << 1 | states & block.stars;
        }
    }
    ends[text.len()]
}

/// Consecutive elements of a pattern. Bit `n` stands for the state in which `n` of them have matched.
struct Block {
    len: u32,
    /// For each byte, the states whose next element matches it.
    accepting: [u64; 256],
    /// The states that a `*` keeps.
    stars: u64,
}

impl Block {
    /// Advances `at` past the block. Returns `None` if an element matches no byte.
    fn parse(pattern: &[u8], at: &mut usize) -> Option<Block> {
        let mut block = Block { len: 0, accepting: [0; 256], stars: 0 };
        while *at < pattern.len() && block.len < u64::BITS - 1 {
            if pattern[*at] == b'*' {
                block.stars |= 1 << block.len;
                *at += 1;
                continue;
            }
            let mut end = None;
            for byte in 0..=u8::MAX {
                let next = element(pattern, *at, byte);
                block.accepting[usize::from(byte)] |= u64::from(next.is_some()) << block.len;
                end = end.or(next);
            }
            *at = end?;
            block.len += 1;
        }
        Some(block)
    }
}

/// Matches the element at `at`, which is no `*`, with one byte: where the pattern goes on.
fn element(pattern: &[u8], at: usize, byte: u8) -> Option<usize> {
    match *pattern.get(at)? {
        b'?' => Some(at + 1),
        b'[' => class(pattern, at + 1, byte),
        b'\\' if at + 1 < pattern.len() => (pattern[at + 1] == byte).then_some(at + 2),
        literal => (literal == byte).then_some(at + 1),
    }
}

/// Matches the class whose inside starts at `at`: where the pattern goes on.
fn class(pattern: &[u8], mut at: usize, byte: u8) -> Option<usize> {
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
    (found != negated).then_some(at)
}

#[cfg(test)]
mod tests {
    use super::{matches, matches_in_blocks};

    #[test]
    fn blocks_agree_with_backtracking() {
        let words = |alphabet: &'static [u8], len: u32| {
            let letter = move |number: usize, at| alphabet[number / alphabet.len().pow(at) % alphabet.len()];
            (0..alphabet.len().pow(len))
                .map(move |number| Vec::from_iter((0..len).map(|at| letter(number, at))))
        };
        // The prefix puts the end of a block among the elements that vary.
        for (prefix, alphabet) in [(&[][..], &br"a*?[]^\"[..]), (&[b'x'; 61], b"ab*")] {
            for pattern in words(alphabet, 4).map(|word| [prefix, &word].concat()) {
                for text in (1..4).flat_map(|len| words(b"ab", len)).map(|word| [prefix, &word].concat()) {
                    assert_eq!(
                        matches_in_blocks(&pattern, &text),
                        matches(&pattern, &text),
                        "{pattern:?} {text:?}"
                    );
                }
            }
        }
    }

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
