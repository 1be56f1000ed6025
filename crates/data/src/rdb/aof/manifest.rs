//! The manifest of a multi-part append-only file. A line is `file NAME seq NUMBER type b|i|h`, and may have further pairs.

use std::io;

use bytes::BytesMut;
use keypact_resp::{CommandParser, Limits};

use crate::values::rdb::decode::invalid;

/// Names of files in the manifest's directory.
#[derive(Default)]
pub struct Manifest {
    /// The base, if there is one, and then the increments in order.
    pub files: Vec<Vec<u8>>,
    /// Files that a rewrite has replaced.
    pub history: Vec<Vec<u8>>,
}

pub fn parse_manifest(text: &[u8]) -> io::Result<Manifest> {
    let (mut manifest, mut has_base) = (Manifest::default(), false);
    for (line, number) in text.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii).zip(1_u64..) {
        if line.is_empty() || line.starts_with(b"#") {
            continue;
        }
        match parse_line(line) {
            Some((name, b'b')) if !std::mem::replace(&mut has_base, true) => manifest.files.insert(0, name),
            Some((name, b'i')) => manifest.files.push(name),
            Some((name, b'h')) => manifest.history.push(name),
            _ => return Err(invalid(format!("line {number} of the manifest is invalid"))),
        }
    }
    if manifest.files.is_empty() { Err(invalid("the manifest lists no file")) } else { Ok(manifest) }
}

/// The name and type. Words are quoted as in an inline command.
fn parse_line(line: &[u8]) -> Option<(Vec<u8>, u8)> {
    let mut line = BytesMut::from(&[line, b"\r\n"].concat()[..]);
    let words = CommandParser::new(Limits::default()).next(&mut line).ok()??;
    let value = |name: &[u8]| {
        words.get(2 * words.iter().step_by(2).position(|word| word.eq_ignore_ascii_case(name))? + 1)
    };
    let name = value(b"file").filter(|name| !name.contains(&b'/'))?;
    Some((name.to_vec(), *value(b"type")?.first()?))
}
