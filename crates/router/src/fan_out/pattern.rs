//! What the pattern of a `SCAN` or `KEYS` tells about the keys that it can match.

use keypact_catalog::NAME_BYTES_MAX;
use keypact_data::Command;

/// The bytes with which every key in the command's reply begins. `None` if there are none, and for other commands.
pub(crate) fn literal_prefix(command: &Command) -> Option<Vec<u8>> {
    let at = match command.spec().name {
        "keys" => 1,
        // Every option has one value, and the last `MATCH` counts.
        "scan" => {
            let is_match =
                |at: &usize| command.argument(*at).is_some_and(|word| word.eq_ignore_ascii_case(b"match"));
            (2..command.arguments().len()).step_by(2).rfind(is_match)? + 1
        }
        _ => return None,
    };
    let mut pattern = command.argument(at)?.iter().copied();
    let literals = core::iter::from_fn(|| match pattern.next()? {
        b'*' | b'?' | b'[' => None,
        b'\\' => pattern.next(),
        byte => Some(byte),
    });
    // Only a keyspace's name and the colon after it matter.
    let prefix: Vec<u8> = literals.take(NAME_BYTES_MAX + 1).collect();
    (!prefix.is_empty()).then_some(prefix)
}
