//! Names a client's user to another node, which then runs a command for it.
//!
//! The catalog's users are the same at all nodes, but each node has its own setting `password`. A client that one node has let in must not
//! gain access to a node that would have refused it.

use std::sync::Arc;

use keypact_data::acl::{DEFAULT_USER, PasswordHash};
use keypact_resp::ErrorReply;
use serde::{Deserialize, Serialize};

use super::{Account, Users};

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Delegation {
    name: Vec<u8>,
    /// Tells the user from a later one of the same name.
    generation: u64,
    proof: Proof,
}

/// What the user needs in order to log in at the client's node. Variants are encoded by position: only append.
#[derive(Clone, Serialize, Deserialize)]
enum Proof {
    Nothing,
    /// The password in that node's settings, as its hash.
    Configured(Vec<u8>),
    /// A password that all nodes share.
    Shared,
}

impl Users {
    /// The hash of the password in this node's settings, if the account accepts it.
    fn configured_password(&self, account: &Account) -> Option<PasswordHash> {
        let configured = self.configured.filter(|_| account.name == DEFAULT_USER)?;
        account.user.accepts(&configured).then(|| self.trimmed.unwrap_or(configured))
    }

    pub(crate) fn delegate(&self, account: &Account) -> Delegation {
        let proof = match self.configured_password(account) {
            _ if account.user.is_open() => Proof::Nothing,
            Some(hash) => Proof::Configured(hash.to_vec()),
            None => Proof::Shared,
        };
        Delegation { name: account.name.to_vec(), generation: account.user.generation(), proof }
    }

    /// This node's account of the user, or the error that its login would get here.
    pub(crate) fn accept_delegation(&self, user: &Delegation) -> Result<Arc<Account>, ErrorReply> {
        let account = self.get(&user.name).filter(|account| account.user.generation() == user.generation);
        let account = account.ok_or(ErrorReply::fixed("TRYAGAIN", "the node does not know this user"))?;
        let accepts = |hash: PasswordHash| {
            account.user.accepts(&hash) || self.configured_password(account) == Some(hash)
        };
        match &user.proof {
            Proof::Nothing if !account.user.is_open() => {
                Err(ErrorReply::fixed("NOAUTH", "the node requires a password"))
            }
            Proof::Configured(hash) if !PasswordHash::try_from(hash.as_slice()).is_ok_and(accepts) => {
                Err(ErrorReply::fixed("WRONGPASS", "the node has another password"))
            }
            _ => Ok(Arc::clone(account)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_accepts_only_a_client_that_it_would_have_let_in() {
        let rows = [
            (None, None, None),
            (Some("a"), Some("a"), None),
            (Some("a\n"), Some("a"), None),
            (Some("a"), Some("a\n"), None),
            (Some("a"), None, None),
            (Some("a"), Some("b"), Some("WRONGPASS")),
            (None, Some("b"), Some("NOAUTH")),
        ];
        for (at_client, at_target, code) in rows {
            let origin = Users::new(at_client, None);
            let delegation = origin.delegate(origin.get(DEFAULT_USER).unwrap());
            let refusal = Users::new(at_target, None).accept_delegation(&delegation).err();
            assert_eq!(refusal.as_ref().map(|error| &*error.code), code, "{at_client:?} {at_target:?}");
        }
    }
}
