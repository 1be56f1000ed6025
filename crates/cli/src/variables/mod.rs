//! Environment variables that look meant for Keypact, and that nothing reads.
//!
//! Such a *stray* variable gets a warning and no error, because an environment is shared with other programs. But if its name asks for a
//! [`Protection`], a command that would go on without that protection refuses to run. No message shows a variable's value.

mod names;
mod protection;
#[cfg(test)]
mod tests;

use std::env;
use std::sync::LazyLock;

use keypact_node::internal::sorted::CompactSort;

use self::names::{Name, Vocabulary};
pub(crate) use self::protection::Protection;
use crate::config::{self, Config, PASSWORD_VARIABLE};
use crate::failure::Failure;
use crate::output::note;

/// How the images of Redis and Valkey take a password. Applications read the same variables, so they stop only a server
/// that would be open to other hosts.
const IMAGE_PASSWORDS: [&str; 4] =
    ["REDIS_PASSWORD", "REDIS_PASSWORD_FILE", "VALKEY_PASSWORD", "VALKEY_PASSWORD_FILE"];
/// The password of the other server in an import or export.
const OTHER_SERVERS_PASSWORD: &str = "KEYPACT_REDIS_PASSWORD";
const PASSWORD_FILE_VARIABLE: &str = "KEYPACT_PASSWORD_FILE";

static STRAYS: LazyLock<Vec<Stray>> = LazyLock::new(|| {
    let command = env::args_os().nth(1).unwrap_or_default();
    let vocabulary = Vocabulary::new(&command.to_string_lossy());
    let mut strays: Vec<Stray> = env::vars_os()
        .filter_map(|(name, value)| Stray::of(&name.to_string_lossy(), &value.to_string_lossy(), &vocabulary))
        .collect();
    strays.compact_sort_by_key(|stray| stray.name.clone());
    strays
});

struct Stray {
    name: String,
    /// The name as messages show it.
    shown: String,
    /// What to write instead.
    advice: Option<String>,
    protection: Option<Protection>,
}

impl Stray {
    /// Returns `None` for a variable that Keypact reads, or that is meant for another program.
    fn of(given: &str, value: &str, vocabulary: &Vocabulary) -> Option<Stray> {
        let name = Name::parse(given)?;
        if names::is_for_other_programs(given, value) || vocabulary.has(given) {
            return None;
        }
        let corrected = vocabulary.correct(&name);
        let protection = Protection::asked_by(corrected.unwrap_or(&name.stem), value);
        if !name.has_exact_prefix && corrected.is_none() && protection.is_none() {
            return None;
        }
        let advice = match corrected {
            Some(stem) => Some(names::suggestion(stem)),
            None => vocabulary.advise(&name, protection.and_then(Protection::stem)),
        };
        Some(Stray { name: given.to_owned(), shown: name.shown, advice, protection })
    }

    fn warning(&self) -> String {
        let advice = self.advice.as_ref().map_or_else(String::new, |advice| format!("; {advice}"));
        format!("warning: ignoring the unknown variable {}{advice}", self.shown)
    }
}

/// Prints one warning for each stray variable.
pub(crate) fn warn_of_strays() {
    STRAYS.iter().for_each(|stray| note(stray.warning()));
}

/// The variables that a command has already judged, and need not pass on to the nodes that it starts.
pub(crate) fn stray_names() -> impl Iterator<Item = &'static str> {
    STRAYS.iter().map(|stray| stray.name.as_str())
}

/// For a command that is about to go on without this protection. Fails if a stray variable asks for it.
pub(crate) fn allow_without(protection: Protection) -> Result<(), Failure> {
    match STRAYS.iter().find(|stray| stray.protection == Some(protection)) {
        None => Ok(()),
        Some(stray) => Err(Failure::cannot(format!(
            "refusing to go on without {}, which the unknown variable {} seems to ask for: correct or unset it",
            protection.noun(),
            stray.shown
        ))),
    }
}

/// Fails if a node with these settings lacks a protection that a stray variable asks for.
pub(crate) fn check_node(config: &Config) -> Result<(), Failure> {
    let options = &config.options;
    if config.settings.password.is_none() {
        allow_without(Protection::Password)?;
        warn_if_empty(PASSWORD_FILE_VARIABLE, "the node has no password");
        for name in IMAGE_PASSWORDS.into_iter().chain([OTHER_SERVERS_PASSWORD]) {
            warn_if_set(name, &format!("the node has no password; it takes one from {PASSWORD_VARIABLE}"));
        }
    }
    if options.tls.is_none() {
        allow_without(Protection::Tls)?;
        warn_if_empty("KEYPACT_TLS_CERT", "the node does not use TLS");
    }
    if !options.tls.as_ref().is_some_and(|tls| tls.client_auth) {
        allow_without(Protection::ClientCertificates)?;
    }
    if options.sentinel.address.is_some() && options.sentinel.password.is_none() {
        allow_without(Protection::SentinelPassword)?;
        warn_if_empty("KEYPACT_SENTINEL_PASSWORD_FILE", "the `sentinel` address has no password");
    }
    if options.etcd.as_ref().is_some_and(|etcd| etcd.ca.is_none()) {
        allow_without(Protection::CatalogTls)?;
    }
    Ok(())
}

/// The name of a variable that would give a password to an image of Redis or Valkey, if one is set.
pub(crate) fn image_password() -> Option<&'static str> {
    IMAGE_PASSWORDS.into_iter().find(|name| is_set(name))
}

/// Warns of the settings that a local cluster takes only from its flags and files.
pub(crate) fn warn_of_per_node_settings() {
    // By itself, the authority is only for commands.
    for name in config::per_node_variables().filter(|name| name != "KEYPACT_TLS_CA") {
        warn_if_set(&name, "the nodes of a local cluster cannot share it; see `keypact up --help`");
    }
}

/// For a command that is about to connect without a password.
pub(crate) fn check_anonymous_login() -> Result<(), Failure> {
    warn_if_set(
        PASSWORD_FILE_VARIABLE,
        &format!("it is for nodes; set {PASSWORD_VARIABLE}, or pass --password-file"),
    );
    allow_without(Protection::Password)
}

/// For a command that was given no address, and is about to connect to this machine.
pub(crate) fn check_default_address() -> Result<(), Failure> {
    // Beside a node's own settings, the label is what it seems, and this machine is the right one.
    if env::var_os("KEYPACT_JOIN_TOKEN").is_none() {
        warn_if_set("KEYPACT_HOST", "it is a node's label; set KEYPACT_ENDPOINTS, or pass --host");
    }
    allow_without(Protection::SecureEndpoints)
}

/// For an import or export that is about to connect to the other server without a password.
pub(crate) fn check_anonymous_redis_login() -> Result<(), Failure> {
    for name in IMAGE_PASSWORDS {
        warn_if_set(name, &format!("the other server's password is taken from {OTHER_SERVERS_PASSWORD}"));
    }
    allow_without(Protection::RedisPassword)
}

/// For a variable that is right for another command or program, so that a shell may well export it.
fn warn_if_set(name: &str, reason: &str) {
    if is_set(name) {
        note(format!("warning: ignoring {name}: {reason}"));
    }
}

fn is_set(name: &str) -> bool {
    env::var_os(name).is_some_and(|value| !value.is_empty())
}

/// An empty path counts as unset, which templates rely on. It may also be a substitution that has failed.
fn warn_if_empty(name: &str, consequence: &str) {
    if env::var_os(name).is_some_and(|value| value.is_empty()) {
        note(format!("warning: {name} is empty, so {consequence}"));
    }
}
