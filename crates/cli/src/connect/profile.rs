//! The settings of a connection, whichever source they come from.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::Credentials;
use crate::config;
use crate::failure::Failure;
use crate::tls::tls_config;

/// Where a cluster is, and how to log in. It does not implement `Debug`, because it holds a password.
#[derive(Clone, Default, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Profile {
    /// A node's file, which supplies what the other fields leave open.
    pub(crate) config: Option<PathBuf>,
    /// The nodes to try, in order, as `host:port`.
    pub(crate) endpoints: Vec<String>,
    pub(crate) user: Option<String>,
    pub(crate) password: Option<String>,
    pub(crate) tls: bool,
    pub(crate) cacert: Option<PathBuf>,
    pub(crate) cert: Option<PathBuf>,
    pub(crate) key: Option<PathBuf>,
}

impl Profile {
    /// Takes each setting that is missing here from `fallback`.
    pub(super) fn or(self, fallback: Profile) -> Profile {
        Profile {
            config: self.config.or(fallback.config),
            endpoints: if self.endpoints.is_empty() { fallback.endpoints } else { self.endpoints },
            user: self.user.or(fallback.user),
            password: self.password.or(fallback.password),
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
        self.user.is_some() || self.password.is_some()
    }

    pub(crate) fn uses_tls(&self) -> bool {
        self.tls || self.cacert.is_some() || self.cert.is_some()
    }

    /// Fills in the missing settings from the node's file, if there is one.
    pub(crate) fn completed(self) -> Result<Profile, Failure> {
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
        for path in self.paths() {
            *path = std::path::absolute(&*path)
                .map_err(|error| Failure::cannot(format!("{}: {error}", path.display())))?;
        }
        Ok(self)
    }

    /// Takes relative paths to begin at `directory`.
    pub(super) fn relative_to(mut self, directory: &Path) -> Profile {
        self.paths().for_each(|path| *path = directory.join(&*path));
        self
    }

    fn paths(&mut self) -> impl Iterator<Item = &mut PathBuf> {
        [&mut self.config, &mut self.cacert, &mut self.cert, &mut self.key].into_iter().flatten()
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
