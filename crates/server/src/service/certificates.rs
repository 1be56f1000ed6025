//! The certificates that a core gets from its supervisor, which alone reads and judges the files.

use std::fmt;
use std::sync::Arc;

use tokio::sync::watch;

/// The contents of the certificate, key and CA files.
pub(crate) type Contents = [Vec<u8>; 3];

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

    pub(crate) fn contents(&self) -> Contents {
        self.0.borrow().clone()
    }
}

/// It holds a private key.
impl fmt::Debug for SuppliedCertificates {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SuppliedCertificates").finish_non_exhaustive()
    }
}
