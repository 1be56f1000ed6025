//! The flags that encrypt and decrypt a backup.

use std::path::{Path, PathBuf};

use keypact_backup::internal::{Keys, Protection};

use crate::config::trim_secret;
use crate::failure::Failure;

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

fn read(path: &Path) -> Result<String, Failure> {
    std::fs::read_to_string(path)
        .map_err(|error| Failure::cannot(format!("cannot read {}: {error}", path.display())))
}

fn passphrase(file: Option<&Path>) -> Result<Option<String>, Failure> {
    let text = match (file, std::env::var_os(PASSPHRASE_VARIABLE)) {
        (Some(path), _) => read(path)?,
        (None, Some(text)) => {
            text.into_string().map_err(|_| Failure::cannot("the passphrase is not UTF-8"))?
        }
        (None, None) => return Ok(None),
    };
    // A script that failed to fetch its secret must not write an open backup.
    match trim_secret(&text) {
        "" => {
            Err(Failure::cannot(format!("the passphrase is empty; check its file or {PASSPHRASE_VARIABLE}")))
        }
        passphrase => Ok(Some(passphrase.to_owned())),
    }
}

impl EncryptFlags {
    pub(super) fn protection(&self) -> Result<Protection, Failure> {
        if self.recipient.is_empty() && self.recipients_file.is_empty() {
            return Ok(
                passphrase(self.passphrase_file.as_deref())?.map_or(Protection::None, Protection::Passphrase)
            );
        }
        let mut recipients = self.recipient.clone();
        for path in &self.recipients_file {
            let text = read(path)?;
            let keys = text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
            recipients.extend(keys.map(str::to_owned));
        }
        Ok(Protection::Recipients(recipients))
    }
}

impl DecryptFlags {
    pub(super) fn keys(&self) -> Result<Keys, Failure> {
        let mut keys = Keys::default();
        self.identity.iter().try_for_each(|path| keys.add_identity_file(path))?;
        if let Some(passphrase) = passphrase(self.passphrase_file.as_deref())? {
            keys.set_passphrase(passphrase);
        }
        Ok(keys)
    }
}
