//! Decodes text files in the encodings and line endings that editors and spreadsheets produce.

use std::fs::File;
use std::io::Read;
use std::path::Path;

use crate::error::{CheckError, HistoryError, Problem};
use crate::format::MAX_HISTORY_BYTES;

/// Reads UTF-8, or UTF-16 with a byte order mark. The result has no byte order mark, and its lines end in `\n`.
///
/// # Errors
/// The file cannot be read, has another encoding, or is larger than [`MAX_HISTORY_BYTES`].
pub fn read(path: &Path) -> Result<String, CheckError> {
    let unreadable = |source| CheckError::File { path: path.to_path_buf(), source };
    let too_large = || whole_file_error(path, Problem::TooLarge { limit_bytes: MAX_HISTORY_BYTES });
    let file = File::open(path).map_err(unreadable)?;
    if file.metadata().map_err(unreadable)?.len() > MAX_HISTORY_BYTES as u64 {
        return Err(too_large());
    }
    // A pipe has no length to check beforehand.
    let mut bytes = Vec::new();
    file.take(MAX_HISTORY_BYTES as u64 + 1).read_to_end(&mut bytes).map_err(unreadable)?;
    if bytes.len() > MAX_HISTORY_BYTES {
        return Err(too_large());
    }
    let mut text = decode(bytes).map_err(|error| error.in_file(path))?;
    text.drain(..text.len() - text.trim_start_matches('\u{feff}').len());
    Ok(if text.contains('\r') { text.replace("\r\n", "\n").replace('\r', "\n") } else { text })
}

/// Builds an error that concerns a whole file, located at its start.
pub(crate) fn whole_file_error(path: &Path, problem: Problem) -> CheckError {
    HistoryError::at(1, 1, problem).in_file(path).into()
}

fn decode(bytes: Vec<u8>) -> Result<String, HistoryError> {
    let unit = match bytes.as_slice() {
        [0xff, 0xfe, ..] => u16::from_le_bytes,
        [0xfe, 0xff, ..] => u16::from_be_bytes,
        // UTF-16 without a byte order mark would pass as UTF-8 full of zero bytes.
        [0, ..] | [_, 0, ..] => return Err(not_text_after(&[])),
        _ => {
            return String::from_utf8(bytes)
                .map_err(|error| not_text_after(&error.as_bytes()[..error.utf8_error().valid_up_to()]));
        }
    };
    let (pairs, rest) = bytes.as_chunks::<2>();
    let text: Result<String, _> = char::decode_utf16(pairs.iter().copied().map(unit)).collect();
    text.ok().filter(|_| rest.is_empty()).ok_or_else(|| not_text_after(&[]))
}

fn not_text_after(valid: &[u8]) -> HistoryError {
    let valid = String::from_utf8_lossy(valid);
    let last_line = valid.rsplit('\n').next().unwrap_or_default();
    HistoryError::at(
        valid.matches('\n').count() as u32 + 1,
        last_line.chars().count() as u32 + 1,
        Problem::NotText,
    )
}
