//! The settings of a connection, whichever source they come from.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::Credentials;
use crate::config;
use crate::failure::Failure;
use crate::output::note;
use crate::tls::tls_config;

/// Where a cluster is, and how to log in. It does not implement `Debug`, because it holds a password.
#[derive(Clone, Default, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Profile {
    /// A node's file, which supplies what the other fields leave open.
    pub(crate) config: Option<PathBuf>,
    /// The nodes to try, in order, as `host:port`.
    #[serde(deserialize_with = "config::address_list")]
    pub(crate) endpoints: Vec<String>,
    pub(crate) user: Option<String>,
    pub(crate) password: Option<String>,
    /// Only a context has one. [`Profile::completed`] reads it.
    pub(crate) password_file: Option<PathBuf>,
    pub(crate) tls: bool,
    #[serde(alias = "tls_ca")]
    pub(crate) cacert: Option<PathBuf>,
    #[serde(alias = "tls_cert")]
    pub(crate) cert: Option<PathBuf>,
    #[serde(alias = "tls_key")]
    pub(crate) key: Option<PathBuf>,
}

impl Profile {
    /// Takes each setting that is missing here from `fallback`.
    pub(super) fn or(self, fallback: Profile) -> Profile {
        let (password, password_file) = match self.has_password() {
            true => (self.password, self.password_file),
            false => (fallback.password, fallback.password_file),
        };
        Profile {
            config: self.config.or(fallback.config),
            endpoints: if self.endpoints.is_empty() { fallback.endpoints } else { self.endpoints },
            user: self.user.or(fallback.user),
            password,
            password_file,
            tls: self.tls || fallback.tls,
            cacert: self.cacert.or(fallback.cacert),
            cert: self.cert.or(fallback.cert),
            key: self.key.or(fallback.key),
        }
    }

    pub(crate) fn user_name(&self) -> &str {
        self.user.as_deref().filter(|user| !user.is_empty()).unwrap_or("default")
    }

    pub(super) fn has_login(&self) -> bool {
        self.user.is_some() || self.has_password()
    }

    pub(crate) fn has_password(&self) -> bool {
        self.password.is_some() || self.password_file.is_some()
    }

    pub(crate) fn uses_tls(&self) -> bool {
        self.tls || self.cacert.is_some() || self.cert.is_some()
    }

    /// Reads the password's file, and fills in the missing settings from the node's file, if there is one.
    pub(crate) fn completed(mut self) -> Result<Profile, Failure> {
        if let Some(path) = self.password_file.take() {
            self.password = read_password(&path)?;
        }
        let Some(path) = &self.config else { return Ok(self) };
        let node = config::Access::read(path)?;
        let mut fallback = Profile::default();
        if self.endpoints.is_empty() {
            fallback.endpoints.push(node.address()?);
        }
        if !self.has_login() {
            (fallback.user, fallback.password) = node.login()?;
        } else if self.password.is_none() && self.user_name() == "default" {
            fallback.password = node.password()?;
        }
        fallback.cacert = node.authority();
        (fallback.cert, fallback.key) = node.certificate_and_key().unzip();
        Ok(self.or(fallback))
    }

    /// The same settings, for use from any working directory.
    pub(super) fn with_absolute_paths(mut self) -> Result<Profile, Failure> {
        for (_, path) in self.paths() {
            *path = std::path::absolute(&*path)
                .map_err(|error| Failure::cannot(format!("{}: {error}", path.display())))?;
        }
        Ok(self)
    }

    /// Takes relative paths to begin at `directory`, and those with `~/` at the home directory.
    pub(super) fn relative_to(mut self, directory: &Path) -> Profile {
        self.paths().for_each(|(_, path)| *path = config::resolve(directory, path));
        self
    }

    /// Each path that is set, with its key.
    pub(super) fn paths(&mut self) -> impl Iterator<Item = (&'static str, &mut PathBuf)> {
        let all = [
            ("config", &mut self.config),
            ("password_file", &mut self.password_file),
            ("cacert", &mut self.cacert),
            ("cert", &mut self.cert),
            ("key", &mut self.key),
        ];
        all.into_iter().filter_map(|(key, path)| Some((key, path.as_mut()?)))
    }

    /// Reads the certificates and the key.
    pub(super) fn credentials(&self) -> Result<Credentials, Failure> {
        if self.cert.is_some() != self.key.is_some() {
            return Err(Failure::cannot(
                "a client certificate needs both --cert and --key, or KEYPACT_TLS_CERT and KEYPACT_TLS_KEY",
            ));
        }
        let identity = self.cert.as_deref().zip(self.key.as_deref());
        let tls = self.uses_tls().then(|| tls_config(self.cacert.as_deref(), identity));
        Ok(Credentials { user: self.user.clone(), password: self.password.clone(), tls: tls.transpose()? })
    }
}

/// The password in a file. White space around it is sent too, since a password may have some.
pub(super) fn read_password(path: &Path) -> Result<Option<String>, Failure> {
    let file = Some(path.to_owned());
    let password = config::read_secret(Path::new(""), "password", &None, &file).map_err(Failure::cannot)?;
    if password.as_ref().is_some_and(|password| password.trim() != password) {
        note(format!("warning: the white space around the password in {} is part of it", path.display()));
    }
    Ok(password)
}
