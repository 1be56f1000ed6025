//! Compression with zstd, and then encryption with age. Each file is encoded by itself, in the standard formats.

use std::fmt;
use std::io::{self, Read, Write};
use std::sync::Arc;

use age::secrecy::{ExposeSecret, SecretString};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::manifest::{hex, unhex};
use crate::{Error, Manifest};

/// The fastest of the regular levels, since a followed backup must keep up with the cluster.
const ZSTD_LEVEL: i32 = 1;
/// The logarithm of scrypt's cost: 256 MiB of memory. The library would measure it, so a busy host would weaken the key.
const WORK_FACTOR: u8 = 18;
const WORK_FACTOR_MAX: u8 = 22;
/// Each adds to the header of every file.
const RECIPIENTS_MAX: usize = 64;

type Recipient = Box<dyn age::Recipient + Send + Sync>;
type Identity = Box<dyn age::Identity + Send + Sync>;

/// Who can read a backup.
#[derive(Clone, Default)]
#[non_exhaustive]
pub enum Protection {
    /// It is not encrypted.
    #[default]
    None,
    /// The holders of these public keys' identities.
    Recipients(Vec<String>),
    /// It is encrypted with this passphrase.
    Passphrase(String),
}

/// What a manifest says about encryption.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Encryption {
    /// Sorted.
    Recipients(Vec<String>),
    /// In hexadecimal: an age file, encrypted with the passphrase, that holds the identity for all other files. Deriving a key from a
    /// passphrase is too slow to do for each.
    Passphrase(String),
}

/// How files are written. It holds no secret.
#[derive(Clone, Default)]
pub struct Encoding {
    pub(crate) compresses: bool,
    pub(crate) encryption: Option<Encryption>,
    recipients: Arc<[Recipient]>,
}

/// What decrypts backups.
#[derive(Clone, Default)]
pub struct Keys {
    identities: Vec<Arc<Identity>>,
    /// Tried in this order.
    passphrases: Vec<String>,
}

fn parse_recipient(text: &str) -> Result<Recipient, Error> {
    #[allow(deprecated, reason = "it is what `age-keygen` makes by default")]
    let classic = text.parse::<age::x25519::Recipient>().map(|key| Box::new(key) as Recipient);
    let parsed =
        classic.or_else(|_| text.parse::<age::pq::Recipient>().map(|key| Box::new(key) as Recipient));
    // The text could be a secret key, given by mistake.
    let advice = "a recipient is a public key that starts with age1, as `age-keygen -y` prints it";
    parsed.map_err(|_| Error::Key(advice.to_owned()))
}

fn sorted(recipients: &[String]) -> Vec<String> {
    let mut recipients = recipients.to_vec();
    recipients.sort();
    recipients.dedup();
    recipients
}

fn seal(identity: &age::pq::Identity, passphrase: &str) -> String {
    let mut recipient = age::scrypt::Recipient::new(SecretString::from(passphrase.to_owned()));
    recipient.set_work_factor(WORK_FACTOR);
    let sealed = age::encrypt(&recipient, identity.to_string().expose_secret().as_bytes());
    hex(&sealed.expect("one passphrase is a valid set of recipients"))
}

fn unseal(sealed: &str, passphrase: &str) -> Result<age::pq::Identity, Error> {
    let mut identity = age::scrypt::Identity::new(SecretString::from(passphrase.to_owned()));
    identity.set_max_work_factor(WORK_FACTOR_MAX);
    let text = unhex(sealed).and_then(|file| String::from_utf8(age::decrypt(&identity, &file).ok()?).ok());
    let parsed = text.and_then(|text| text.parse().ok());
    parsed.ok_or_else(|| Error::Key(String::from("the passphrase is not that of this backup")))
}

impl Encoding {
    /// With a passphrase, this takes about a second.
    ///
    /// # Errors
    /// [`Error::Key`].
    pub fn new(compresses: bool, protection: &Protection) -> Result<Encoding, Error> {
        let (encryption, recipients) = match protection {
            Protection::None => return Ok(Encoding { compresses, ..Encoding::default() }),
            Protection::Recipients(keys) if !(1..=RECIPIENTS_MAX).contains(&keys.len()) => {
                return Err(Error::Key(format!("a backup needs 1 to {RECIPIENTS_MAX} recipients")));
            }
            Protection::Recipients(keys) => {
                let keys = sorted(keys);
                let recipients = keys.iter().map(|key| parse_recipient(key)).collect::<Result<_, _>>()?;
                (Encryption::Recipients(keys), recipients)
            }
            Protection::Passphrase(passphrase) => {
                let identity = age::pq::Identity::generate();
                let recipients: Vec<Recipient> = vec![Box::new(identity.to_public())];
                (Encryption::Passphrase(seal(&identity, passphrase)), recipients)
            }
        };
        let encoding = Encoding { compresses, encryption: Some(encryption), recipients: recipients.into() };
        // Post-quantum recipients do not mix with others.
        encoding.encode(&[]).map_err(|error| Error::Key(format!("cannot use these recipients: {error}")))?;
        Ok(encoding)
    }

    /// The encoding that adds files to an existing backup; `None` if that has another protection.
    ///
    /// # Errors
    /// [`Error::Key`]: the passphrase is wrong, or the backup is encrypted and `protection` is none.
    pub fn continuing(manifest: &Manifest, protection: &Protection) -> Result<Option<Encoding>, Error> {
        let compresses = manifest.compressed;
        match (&manifest.encryption, protection) {
            (None, Protection::None) => Encoding::new(compresses, protection).map(Some),
            (Some(_), Protection::None) => Err(Error::Key(String::from(
                "the target is encrypted; give its recipients or its passphrase",
            ))),
            (Some(Encryption::Recipients(old)), Protection::Recipients(new)) if *old == sorted(new) => {
                Encoding::new(compresses, protection).map(Some)
            }
            (Some(Encryption::Passphrase(sealed)), Protection::Passphrase(passphrase)) => {
                let recipients: Vec<Recipient> = vec![Box::new(unseal(sealed, passphrase)?.to_public())];
                let encryption = manifest.encryption.clone();
                Ok(Some(Encoding { compresses, encryption, recipients: recipients.into() }))
            }
            _ => Ok(None),
        }
    }

    pub(crate) fn encode(&self, plain: &[u8]) -> io::Result<Vec<u8>> {
        let bytes = if self.compresses { zstd::bulk::compress(plain, ZSTD_LEVEL)? } else { plain.to_vec() };
        if self.recipients.is_empty() {
            return Ok(bytes);
        }
        let recipients = self.recipients.iter().map(|recipient| &**recipient as &dyn age::Recipient);
        let encryptor = age::Encryptor::with_recipients(recipients);
        let encryptor = encryptor.map_err(|error| io::Error::other(error.to_string()))?;
        let mut writer = encryptor.wrap_output(Vec::with_capacity(bytes.len() + bytes.len() / 64))?;
        writer.write_all(&bytes)?;
        writer.finish()
    }
}

impl Keys {
    /// Adds the identities in the text of a file as `age-keygen` writes it.
    ///
    /// # Errors
    /// [`Error::Key`].
    pub fn add_identities(&mut self, text: &str) -> Result<(), Error> {
        let parsed =
            age::IdentityFile::from_buffer(text.as_bytes()).map_err(|error| Error::Key(error.to_string()))?;
        let identities = parsed.into_identities().map_err(|error| Error::Key(error.to_string()))?;
        if identities.is_empty() {
            return Err(Error::Key(String::from("it holds no identity")));
        }
        self.identities.extend(identities.into_iter().map(Arc::new));
        Ok(())
    }

    /// Adds a passphrase to try. Each attempt takes about a second.
    pub fn add_passphrase(&mut self, passphrase: String) {
        if !self.passphrases.contains(&passphrase) {
            self.passphrases.push(passphrase);
        }
    }

    /// Whether there is neither an identity nor a passphrase.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.identities.is_empty() && self.passphrases.is_empty()
    }

    /// The identities for the files of one backup.
    pub(crate) fn unlock(&self, manifest: &Manifest) -> Result<Keys, Error> {
        let identities = match &manifest.encryption {
            Some(Encryption::Passphrase(sealed)) => {
                let mut unsealed = Err(missing(manifest));
                for passphrase in &self.passphrases {
                    unsealed = unsealed.or_else(|_| unseal(sealed, passphrase));
                }
                vec![Arc::new(Box::new(unsealed?) as Identity)]
            }
            Some(Encryption::Recipients(_)) if self.identities.is_empty() => return Err(missing(manifest)),
            _ => self.identities.clone(),
        };
        Ok(Keys { identities, passphrases: Vec::new() })
    }

    /// `Ok(None)` if the bytes are malformed, or decode to more than `max_bytes`.
    pub(crate) fn decode(
        &self,
        manifest: &Manifest,
        stored: Bytes,
        max_bytes: usize,
    ) -> Result<Option<Bytes>, Error> {
        if !manifest.is_encoded() {
            return Ok(Some(stored));
        }
        let mut reader: Box<dyn Read + '_> = Box::new(&stored[..]);
        if manifest.encryption.is_some() {
            let identities = self.identities.iter().map(|identity| &***identity as &dyn age::Identity);
            match age::Decryptor::new_buffered(&stored[..]).and_then(|file| file.decrypt(identities)) {
                Ok(decrypted) => reader = Box::new(decrypted),
                Err(age::DecryptError::NoMatchingKeys) => return Err(missing(manifest)),
                Err(_) => return Ok(None),
            }
        }
        if manifest.compressed {
            let Ok(decompressed) = zstd::Decoder::new(reader) else { return Ok(None) };
            reader = Box::new(decompressed);
        }
        let mut plain = Vec::new();
        let length = reader.take(max_bytes as u64 + 1).read_to_end(&mut plain);
        Ok(length.is_ok_and(|length| length <= max_bytes).then(|| plain.into()))
    }
}

fn missing(manifest: &Manifest) -> Error {
    Error::Key(match &manifest.encryption {
        Some(Encryption::Recipients(keys)) => {
            let starts: Vec<String> =
                keys.iter().map(|key| format!("{:.70}", key.escape_debug().to_string())).collect();
            format!("the backup is encrypted, and needs the identity of {}", starts.join(" or "))
        }
        _ => String::from("the backup is encrypted, and needs its passphrase"),
    })
}

impl fmt::Debug for Encoding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Encoding").field("compresses", &self.compresses).finish_non_exhaustive()
    }
}

impl fmt::Debug for Keys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Keys").finish_non_exhaustive()
    }
}
