//! Files with keys, certificates and passphrases, as editors and shells save them.

use std::fs::File;
use std::io::Read;
use std::path::Path;

use super::unwrapped;
use crate::failure::Failure;

/// Stops at a wrong file, such as a device that never ends.
const BYTES_MAX: u64 = 16 << 20;

/// The text, if a file has UTF-16's byte order mark, or starts with an ASCII character in that encoding.
pub(crate) fn decode_utf16(bytes: &[u8]) -> Option<String> {
    let unit = match bytes {
        [0xff, 0xfe, ..] | [1..0x80, 0, ..] => u16::from_le_bytes,
        [0xfe, 0xff, ..] | [0, 1..0x80, ..] => u16::from_be_bytes,
        _ => return None,
    };
    let (pairs, []) = bytes.as_chunks::<2>() else { return None };
    char::decode_utf16(pairs.iter().copied().map(unit)).collect::<Result<_, _>>().ok()
}

/// A file's contents. It is read once, since it may be a pipe.
pub(crate) struct KeyFile(pub(crate) Vec<u8>);

impl KeyFile {
    pub(crate) fn read(path: &Path) -> Result<KeyFile, Failure> {
        let unreadable = |reason| Failure::cannot(format!("cannot read {}: {reason}", path.display()));
        let mut bytes = Vec::new();
        let length = File::open(path).and_then(|file| file.take(BYTES_MAX + 1).read_to_end(&mut bytes));
        if length.map_err(|error| unreadable(error.to_string()))? as u64 > BYTES_MAX {
            return Err(unreadable(String::from("it has over 16 MiB, so it is not a key file")));
        }
        Ok(KeyFile(bytes))
    }

    pub(crate) fn as_utf8(&self) -> Option<&str> {
        str::from_utf8(&self.0).ok()
    }

    pub(crate) fn as_utf16(&self) -> Option<String> {
        decode_utf16(&self.0)
    }

    /// For formats that are ASCII apart from their comments. Each line is trimmed, and ends in `\n`.
    pub(crate) fn ascii_text(&self) -> String {
        let text = self.as_utf16().unwrap_or_else(|| String::from_utf8_lossy(&self.0).into_owned());
        // The old DOS end-of-file mark still comes out of `copy`.
        let text = text.trim_end_matches('\u{1a}').replace("\r\n", "\n");
        text.split(['\r', '\n']).flat_map(|line| [unwrapped(line), "\n"]).collect()
    }

    /// The lines of a file of age keys, without comments. Lines without a key stay, empty, so that an error can name its line.
    pub(crate) fn age_lines(&self) -> Vec<String> {
        let key = |line: &str| {
            let line = unwrapped(line.split('#').next().unwrap_or_default());
            // `age-keygen -o` prints this label in front of the recipient.
            line.strip_prefix("Public key:").unwrap_or(line).trim_start().to_owned()
        };
        self.ascii_text().lines().map(key).collect()
    }
}
