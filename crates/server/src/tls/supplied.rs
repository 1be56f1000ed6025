//! The certificates that a core gets from its supervisor, which alone reads and judges the files.

use std::fmt;
use std::path::Path;
use std::sync::Arc;

use tokio::sync::watch;

use super::Contents;
use crate::TlsFiles;

/// The contents of the files that the supervisor has accepted last. All clones share them.
#[derive(Clone)]
pub struct SuppliedCertificates(Arc<watch::Sender<Contents>>);

impl SuppliedCertificates {
    pub(crate) fn new(contents: Contents) -> SuppliedCertificates {
        SuppliedCertificates(Arc::new(watch::Sender::new(contents)))
    }

    pub(crate) fn replace(&self, contents: Contents) {
        self.0.send_replace(contents);
    }

    pub(super) fn contents(&self) -> Contents {
        self.0.borrow().clone()
    }

    /// The content for one of the three paths in `files`, if they are supplied.
    #[must_use]
    pub fn content_of(files: &TlsFiles, path: &Path) -> Option<Vec<u8>> {
        let contents = files.supplied.as_ref()?.contents();
        let mut named = [&files.cert, &files.key, &files.ca].into_iter().zip(contents);
        named.find(|(name, _)| *name == path).map(|(_, content)| content)
    }
}

/// It holds a private key.
impl fmt::Debug for SuppliedCertificates {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SuppliedCertificates").finish_non_exhaustive()
    }
}
