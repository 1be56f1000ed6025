//! The text of a golden file, and its comparison with the stored one.
#![allow(clippy::disallowed_methods, reason = "a test reads and writes its files; the crate itself has none")]

use std::fmt::Write;
use std::path::Path;

use xxhash_rust::xxh3::xxh3_128;

/// Of longer bytes, the file has only the length and a hash.
const READABLE_BYTES_MAX: usize = 512;
/// Shorter runs of letters and digits are more likely to be parts of a number.
const WORD_BYTES_MIN: usize = 3;

const HEAD: &str = "\
# Written by `UPDATE=1 cargo test -p keypact-data --test data golden`. Bytes are in hexadecimal, and words in quotes.
# Releases read and write these bytes, so a line that changes needs a new cluster version.
";

pub(super) struct GoldenFile {
    name: &'static str,
    text: String,
}

fn readable(bytes: &[u8]) -> String {
    let mut text = String::new();
    for run in bytes.chunk_by(|a, b| a.is_ascii_alphanumeric() == b.is_ascii_alphanumeric()) {
        if run.len() >= WORD_BYTES_MIN && run[0].is_ascii_alphanumeric() {
            write!(text, " \"{}\" ", run.escape_ascii()).expect("a string");
        } else {
            run.iter().for_each(|byte| write!(text, "{byte:02x}").expect("a string"));
        }
    }
    text.trim().to_owned()
}

impl GoldenFile {
    pub(super) fn new(name: &'static str) -> GoldenFile {
        GoldenFile { name, text: HEAD.to_owned() }
    }

    pub(super) fn begin_section(&mut self, title: &str) {
        writeln!(self.text, "\n[{title}]").expect("a string");
    }

    pub(super) fn add_bytes(&mut self, label: &str, bytes: &[u8]) {
        self.add(label, bytes, || readable(bytes));
    }

    pub(super) fn add_text(&mut self, label: &str, text: &str) {
        self.add(label, text.as_bytes(), || text.to_owned());
    }

    fn add(&mut self, label: &str, bytes: &[u8], show: impl Fn() -> String) {
        let shown = match bytes.len() {
            0 => "nothing".to_owned(),
            1..=READABLE_BYTES_MAX => show(),
            length => format!("{length} bytes, XXH3 {:032x}", xxh3_128(bytes)),
        };
        writeln!(self.text, "{label}: {shown}").expect("a string");
    }

    /// Fails at the first line that differs from the stored file. With `UPDATE=1`, it rewrites the file instead.
    pub(super) fn compare(self) {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/data/golden").join(self.name);
        if std::env::var_os("UPDATE").is_some() {
            return std::fs::write(path, self.text).expect("a writable file");
        }
        let (stored, mut section) = (std::fs::read_to_string(path).expect("a golden file"), "");
        for (found, expected) in self.text.lines().zip(stored.lines()) {
            section = if expected.starts_with('[') { expected } else { section };
            assert_eq!(found, expected, "{section} in {}", self.name);
        }
        assert_eq!(self.text.len(), stored.len(), "{} has other sections", self.name);
    }
}
