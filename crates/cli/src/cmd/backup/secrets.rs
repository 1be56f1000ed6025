//! The flags that encrypt and decrypt a backup.

use std::path::{Path, PathBuf};

use keypact_backup::internal::{Encoding, Keys, Protection};

use crate::config::trim_secret;
use crate::failure::Failure;
use crate::input::key_file::KeyFile;
use crate::output::note;
use crate::variables;

const HEADING: &str = "Encryption";
const PASSPHRASE_VARIABLE: &str = "KEYPACT_BACKUP_PASSPHRASE";

#[derive(clap::Args)]
pub(super) struct EncryptFlags {
    /// Encrypt to this age public key; may be repeated
    #[arg(long, value_name = "KEY", help_heading = HEADING)]
    recipient: Vec<String>,
    /// Encrypt to the age public keys in this file, one per line
    #[arg(long, value_name = "FILE", help_heading = HEADING)]
    recipients_file: Vec<PathBuf>,
    /// Encrypt with the passphrase in this file [default: KEYPACT_BACKUP_PASSPHRASE, unless there are recipients]
    #[arg(long, value_name = "FILE", conflicts_with_all = ["recipient", "recipients_file"], help_heading = HEADING)]
    passphrase_file: Option<PathBuf>,
}

#[derive(clap::Args)]
pub(super) struct DecryptFlags {
    /// Decrypt with the age identities in this file; may be repeated
    #[arg(long, value_name = "FILE", help_heading = HEADING)]
    identity: Vec<PathBuf>,
    /// Decrypt with the passphrase in this file [default: KEYPACT_BACKUP_PASSPHRASE]
    #[arg(long, value_name = "FILE", help_heading = HEADING)]
    passphrase_file: Option<PathBuf>,
}

/// A passphrase with all that its file or variable holds, apart from a byte order mark and the final line endings.
///
/// Existing backups are encrypted with exactly this text, so nothing more can be removed from it.
struct Passphrase {
    exact: String,
    /// What its author probably sees in an editor.
    visible: String,
}

impl Passphrase {
    fn read(file: Option<&Path>) -> Result<Option<Passphrase>, Failure> {
        let (text, utf16) = match (file, std::env::var_os(PASSPHRASE_VARIABLE)) {
            (Some(path), _) => {
                let file = KeyFile::read(path)?;
                // UTF-16 without a byte order mark can be valid UTF-8 too, and releases have read it as that.
                (file.as_utf8().map(str::to_owned).or_else(|| file.as_utf16()), file.as_utf16())
            }
            (None, Some(text)) => (text.into_string().ok(), None),
            (None, None) => return Ok(None),
        };
        let text =
            text.ok_or_else(|| Failure::cannot("the passphrase is not Unicode text; save it as UTF-8"))?;
        let exact = trim_secret(&text).to_owned();
        // A script that failed to fetch its secret must not write an open backup.
        if exact.is_empty() {
            return Err(Failure::cannot(format!(
                "the passphrase is empty; check its file or {PASSPHRASE_VARIABLE}"
            )));
        }
        let visible = trim_secret(&utf16.unwrap_or(text)).trim().replace("\r\n", "\n");
        Ok(Some(Passphrase { exact, visible }))
    }

    /// What its author may not know to be part of it.
    fn surprise(&self) -> Option<&'static str> {
        if self.exact.contains('\0') {
            Some("has zero bytes, as in UTF-16 without a byte order mark")
        } else if self.exact.contains(['\r', '\n']) {
            Some("has several lines")
        } else {
            (self.exact != self.visible).then_some("starts or ends with white space")
        }
    }
}

fn recipients_in(path: &Path) -> Result<Vec<String>, Failure> {
    let mut recipients = Vec::new();
    for (line, key) in (1..).zip(KeyFile::read(path)?.age_lines()).filter(|(_, key)| !key.is_empty()) {
        Encoding::new(false, &Protection::Recipients(vec![key.clone()]))
            .map_err(|error| Failure::cannot(format!("{}:{line}: {error}", path.display())))?;
        recipients.push(key);
    }
    if recipients.is_empty() {
        note(format!("warning: {} holds no recipient", path.display()));
    }
    Ok(recipients)
}

impl EncryptFlags {
    pub(super) fn protection(&self) -> Result<Protection, Failure> {
        if self.recipient.is_empty() && self.recipients_file.is_empty() {
            let Some(passphrase) = Passphrase::read(self.passphrase_file.as_deref())? else {
                variables::allow_without(variables::Protection::BackupEncryption)?;
                return Ok(Protection::None);
            };
            if let Some(surprise) = passphrase.surprise() {
                note(format!("warning: the passphrase {surprise}; a restore will need exactly this text"));
            }
            return Ok(Protection::Passphrase(passphrase.exact));
        }
        let mut recipients: Vec<String> = self.recipient.iter().map(|key| key.trim().to_owned()).collect();
        for path in &self.recipients_file {
            recipients.extend(recipients_in(path)?);
        }
        Ok(Protection::Recipients(recipients))
    }
}

impl DecryptFlags {
    pub(super) fn keys(&self) -> Result<Keys, Failure> {
        let mut keys = Keys::default();
        for path in &self.identity {
            let mut lines = KeyFile::read(path)?.age_lines();
            // A copy from the terminal includes the public key.
            lines.iter_mut().filter(|line| line.starts_with("age1")).for_each(String::clear);
            keys.add_identities(&lines.join("\n"))
                .map_err(|error| Failure::cannot(format!("cannot use {}: {error}", path.display())))?;
        }
        if let Some(Passphrase { exact, visible }) = Passphrase::read(self.passphrase_file.as_deref())? {
            keys.add_passphrase(exact);
            keys.add_passphrase(visible);
        }
        Ok(keys)
    }
}
