//! The dialects in which RDB files are written.

/// The servers for which a file is written. No encoding of field deadlines suits both Redis and Valkey.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
#[non_exhaustive]
pub enum FileFormat {
    /// Redis 7.2 and later, and Valkey. If a field has a deadline, only Redis 7.4 and later.
    #[default]
    Redis,
    /// Valkey 9 and later.
    Valkey,
}

impl FileFormat {
    /// The name in `CONFIG`.
    pub fn name(self) -> &'static str {
        match self {
            FileFormat::Redis => "redis",
            FileFormat::Valkey => "valkey",
        }
    }

    /// The inverse of [`FileFormat::name`].
    pub fn from_name(name: &str) -> Option<FileFormat> {
        [FileFormat::Redis, FileFormat::Valkey].into_iter().find(|format| format.name() == name)
    }

    pub(crate) fn header(self) -> &'static [u8] {
        match self {
            // The newest version that Valkey loads too. Redis accepts its newer types in it.
            FileFormat::Redis => b"REDIS0011",
            FileFormat::Valkey => b"VALKEY080",
        }
    }
}
