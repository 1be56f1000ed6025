//! Reads and writes a policy as text, which is how settings and backups store it.
//!
//! The text consists of the options of `KEYSPACE CREATE`. The default policy is written as
//! `REPLICATION raft PARTITIONING hash PARTITIONS 1 READS lease DURABILITY always`.

use core::fmt;
use core::str::FromStr;

use super::Options;
use super::table::{OPTIONS, Scope};
use crate::policy::{Policy, PolicyError};

impl Policy {
    /// Parses the options of `KEYSPACE CREATE`, one word per element.
    ///
    /// # Errors
    /// [`PolicyError`] for an unknown option, a bad value or an illegal combination.
    pub fn parse(words: &[impl AsRef<[u8]>]) -> Result<Policy, PolicyError> {
        let words: Vec<&[u8]> = words.iter().map(AsRef::as_ref).collect();
        let options = Options::parse(&words)?;
        options.refuse(
            |option| matches!(option.scope, Scope::Creation | Scope::Request),
            "is not part of a policy",
        )?;
        options.create()
    }
}

impl FromStr for Policy {
    type Err = PolicyError;

    /// Words are separated by white space. `\xHH` stands for any byte.
    fn from_str(text: &str) -> Result<Policy, PolicyError> {
        Policy::parse(&text.split_whitespace().map(unescape).collect::<Vec<_>>())
    }
}

fn unescape(word: &str) -> Vec<u8> {
    let mut parts = word.split("\\x");
    let mut bytes = Vec::from(parts.next().unwrap_or_default());
    for part in parts {
        match part.get(..2).and_then(|hex| u8::from_str_radix(hex, 16).ok()) {
            Some(byte) => bytes.extend([&[byte], &part.as_bytes()[2..]].concat()),
            None => bytes.extend([b"\\x", part.as_bytes()].concat()),
        }
    }
    bytes
}

impl fmt::Display for Policy {
    /// Writes the options that [`Policy::from_str`] reads.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut separator = "";
        for option in OPTIONS {
            if let Some(value) = option.text_in(self) {
                write!(f, "{separator}{} {value}", option.name)?;
                separator = " ";
            }
        }
        for point in &self.split_points {
            f.write_str(" SPLIT ")?;
            for &byte in point {
                if byte.is_ascii_graphic() && byte != b'\\' {
                    write!(f, "{}", char::from(byte))?;
                } else {
                    write!(f, "\\x{byte:02x}")?;
                }
            }
        }
        Ok(())
    }
}
