//! Warns while other machines can log in to this node without a password.
//!
//! A node that listens beyond loopback needs a password to start, but users are cluster-wide: `ACL SETUSER`,
//! `CONFIG SET requirepass` or a restore through any node can lift it.

use std::net::SocketAddr;

use crate::users::Users;

/// How many users a warning names.
const NAMED_MAX: usize = 8;

#[derive(Default)]
pub struct Exposure {
    /// A client or HTTP address of this node that is not loopback.
    address: Option<SocketAddr>,
    /// The users of the last warning.
    open: Vec<String>,
}

impl Exposure {
    pub fn new(mut addresses: impl Iterator<Item = SocketAddr>, users: &Users) -> Exposure {
        let address = addresses.find(|address| !address.ip().is_loopback());
        let mut exposure = Exposure { address, open: Vec::new() };
        exposure.review(users);
        exposure
    }

    /// Whether other machines can log in as some user without a password.
    pub(crate) fn is_open(&self) -> bool {
        !self.open.is_empty()
    }

    /// Logs any change in the users that need no password.
    pub(super) fn review(&mut self, users: &Users) {
        let Some(address) = self.address else { return };
        let open = users.iter().filter(|account| account.user.is_open());
        let open: Vec<String> = open.map(|account| account.name.escape_ascii().to_string()).collect();
        if open == self.open {
            return;
        }
        if open.is_empty() {
            tracing::info!(%address, "every user needs a password again");
        } else {
            tracing::warn!(
                %address,
                users = open[..open.len().min(NAMED_MAX)].join(","),
                count = open.len(),
                "NO PASSWORD: anyone who can reach this node can log in as these users; \
                 close them with ACL SETUSER NAME >PASSWORD, or ACL SETUSER default configpass"
            );
        }
        self.open = open;
    }
}
