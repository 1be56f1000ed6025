//! The passwords and encryptions that the name of a variable can ask for.

use super::names::slips;

const PASSWORD_WORDS: &str = "PASSWORD PASSWD PASS PWD PW AUTH REQUIREPASS";
/// These leave no doubt whose password it is. Another word, as in `APP_PASSWORD`, may name a user that is no concern of the command.
const PLAIN_WORDS: &str = "FILE PATH DEFAULT ROOT ADMIN SERVER NODE CLUSTER CLIENT DB REQUIRE";
const TLS_WORDS: &str = "TLS TSL SSL MTLS CA CACERT CERT CERTIFICATE";
const BACKUP_WORDS: &str = "PASSPHRASE RECIPIENT ENCRYPT ENCRYPTION";

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Protection {
    /// That of a node, or of a command's login.
    Password,
    Tls,
    ClientCertificates,
    /// A `rediss://` address.
    SecureEndpoints,
    SentinelPassword,
    CatalogTls,
    /// That of the other server in an import or export.
    RedisPassword,
    RedisTls,
    BackupEncryption,
}

impl Protection {
    /// What a variable evidently asks for. `stem` is its name without the prefix.
    pub(super) fn asked_by(stem: &str, value: &str) -> Option<Protection> {
        let value = value.trim().to_ascii_lowercase();
        if value.starts_with("rediss://") {
            return Some(Protection::SecureEndpoints);
        }
        let is_off = ["false", "no", "off", "0"].contains(&value.as_str());
        let protection = Protection::named_by(stem).filter(|_| !is_off)?;
        // As with the right names, an empty path counts as unset, and an empty secret as a script that has failed to fetch it.
        (!value.is_empty() || protection.is_secret()).then_some(protection)
    }

    fn named_by(stem: &str) -> Option<Protection> {
        let is_among = |word: &str, list: &str| list.split(' ').any(|it| is_spelling_of(word, it));
        let has = |list: &str| stem.split('_').any(|word| is_among(word, list));
        let is_plain =
            stem.split('_').all(|word| is_among(word, PASSWORD_WORDS) || is_among(word, PLAIN_WORDS));
        let asks_for_tls = has(TLS_WORDS);
        let asks_for_password = has(PASSWORD_WORDS) && !asks_for_tls;
        if has("CATALOG ETCD") {
            asks_for_tls.then_some(Protection::CatalogTls)
        } else if has("REDIS VALKEY") && asks_for_tls {
            Some(Protection::RedisTls)
        } else if has("REDIS VALKEY") {
            asks_for_password.then_some(Protection::RedisPassword)
        } else if has("SENTINEL") {
            asks_for_password.then_some(Protection::SentinelPassword)
        } else if asks_for_tls {
            Some(if has("AUTH MTLS") { Protection::ClientCertificates } else { Protection::Tls })
        } else if has(BACKUP_WORDS) || (has("BACKUP") && (asks_for_password || has("KEY SECRET"))) {
            Some(Protection::BackupEncryption)
        } else {
            (asks_for_password && is_plain).then_some(Protection::Password)
        }
    }

    fn is_secret(self) -> bool {
        use Protection::{BackupEncryption, Password, RedisPassword, SentinelPassword};
        matches!(self, Password | SentinelPassword | RedisPassword | BackupEncryption)
    }

    /// The stem of the variable that usually provides it.
    pub(super) fn stem(self) -> Option<&'static str> {
        match self {
            Protection::Password => Some("PASSWORD"),
            Protection::ClientCertificates => Some("TLS_CLIENT_AUTH"),
            Protection::SecureEndpoints => Some("ENDPOINTS"),
            Protection::SentinelPassword => Some("SENTINEL_PASSWORD"),
            Protection::CatalogTls => Some("CATALOG_CA"),
            Protection::RedisPassword => Some("REDIS_PASSWORD"),
            Protection::BackupEncryption => Some("BACKUP_PASSPHRASE"),
            // These take several variables or flags.
            Protection::Tls | Protection::RedisTls => None,
        }
    }

    pub(super) fn noun(self) -> &'static str {
        match self {
            Protection::Password => "a password",
            Protection::Tls | Protection::SecureEndpoints => "TLS",
            Protection::ClientCertificates => "requiring certificates from clients",
            Protection::SentinelPassword => "a password for the `sentinel` address",
            Protection::CatalogTls => "TLS to etcd",
            Protection::RedisPassword => "a password for the other server",
            Protection::RedisTls => "TLS to the other server",
            Protection::BackupEncryption => "encrypting the backup",
        }
    }
}

/// A short word must be exact, since one slip turns `PASS` into `PAST`.
fn is_spelling_of(word: &str, right: &str) -> bool {
    word == right || (right.len() > 5 && slips(word, right).is_some())
}
