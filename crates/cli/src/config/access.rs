//! What a node's files say about how to connect to that node.

use std::path::{Path, PathBuf};

use keypact_checker::text;
use keypact_server::Identity;

use super::{File, file_at, merge, read_secret, resolve};
use crate::failure::Failure;
use crate::ports;

/// A node's settings as written. Secrets in other files are read only on demand, since the user may lack access to them.
pub(crate) struct Access {
    path: PathBuf,
    file: File,
    /// It is missing if the data directory is empty, elsewhere or unreadable.
    identity: Option<Identity>,
}

impl Access {
    /// Reads a node's file, or the one in its directory. The node may be running.
    pub(crate) fn read(path: &Path) -> Result<Access, Failure> {
        let path = file_at(path);
        let (file, _) = merge(&path, &text::read(&path).map_err(Failure::cannot)?, &[])?;
        let access = Access { path, file, identity: None };
        let directory = access.resolve(&access.file.dir);
        let identity = directory.and_then(|directory| keypact_server::peek_identity(&directory).ok()?);
        Ok(Access { identity, ..access })
    }

    /// Prefers the advertised address, because that is the one in the node's certificate.
    pub(crate) fn address(&self) -> Result<String, Failure> {
        let stored = self.identity.as_ref().map(|identity| &identity.me().resp);
        let advertised = stored.or(self.file.advertise.as_ref());
        // A wildcard does not mean this host: the file may be a copy, and the local port another cluster's.
        let listening = self.file.resp.as_ref().filter(|address| !is_wildcard(address));
        let address = match (advertised, listening) {
            (Some(public), Some(local)) if is_loopback(local) && !is_loopback(public) => listening,
            _ => advertised.or(listening),
        };
        address.cloned().ok_or_else(|| {
            Failure::cannot(format!(
                "{} names neither the node's host nor a data directory that you can read: add --endpoints HOST:PORT",
                self.path.display()
            ))
        })
    }

    /// A user and a password. The built-in operator comes first, because the user `default` may be turned off.
    pub(crate) fn login(&self) -> Result<(Option<String>, Option<String>), Failure> {
        match self.identity.as_ref().and_then(Identity::operator_password) {
            Some(password) => Ok((Some(Identity::OPERATOR.to_owned()), Some(password))),
            None => Ok((None, self.password()?)),
        }
    }

    /// The password of the user `default`.
    pub(crate) fn password(&self) -> Result<Option<String>, Failure> {
        read_secret(self.base(), "password", &self.file.password, &self.file.password_file)
            .map_err(Failure::cannot)
    }

    pub(crate) fn authority(&self) -> Option<PathBuf> {
        self.resolve(&self.file.tls_ca)
    }

    /// The node's own, if it requires a certificate from clients.
    pub(crate) fn certificate_and_key(&self) -> Option<(PathBuf, PathBuf)> {
        let files = self.resolve(&self.file.tls_cert).zip(self.resolve(&self.file.tls_key));
        files.filter(|_| self.file.tls_client_auth)
    }

    fn base(&self) -> &Path {
        self.path.parent().unwrap_or(&self.path)
    }

    fn resolve(&self, path: &Option<PathBuf>) -> Option<PathBuf> {
        path.as_ref().map(|path| resolve(self.base(), path))
    }
}

fn host(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host)
}

fn is_loopback(address: &str) -> bool {
    ports::is_loopback(host(address))
}

/// Covers `0.0.0.0`, `[::]` and short forms such as `0`.
fn is_wildcard(address: &str) -> bool {
    host(address).chars().all(|c| "0.[:]".contains(c))
}
