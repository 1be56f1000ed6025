//! The names of those who give a node commands: client connections and the feature modules.

use serde::{Deserialize, Serialize};

/// A client connection. The driver never reuses an id within one boot. The 16 highest ids are reserved.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct SessionId(pub u64);

/// A feature. Frames encode it by position, so only append.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub enum Module {
    Session,
    Controller,
    Backup,
    Acl,
    Transactions,
    Feed,
    Search,
}

impl Module {
    /// The router's connection for the commands that the module submits.
    pub fn session(self) -> SessionId {
        SessionId(u64::MAX - self as u64)
    }
}
