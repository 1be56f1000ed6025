//! Who a node is: written once into its data directory, by [`init`].
//!
//! Invariant: a data directory without identity never forms or joins a cluster.

use std::path::Path;

use hmac::{Hmac, KeyInit, Mac};
use keypact_node::Member;
use keypact_storage::{FileDisk, Folder};
use serde::{Deserialize, Serialize};
use sha2::Sha256;

use crate::ServeError;
use crate::platform::random;

/// Who a node is, and which cluster it belongs to. Whoever reads it can join the cluster: it holds the secret.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// The cluster's id: random, made once.
    pub cluster_id: [u8; 16],
    /// The cluster's name, for people.
    pub cluster: String,
    /// This node's id, from 1.
    pub node: u64,
    /// Counts the data directories that this node has had.
    pub incarnation: u64,
    /// Key of the hash by which keys are put into buckets.
    pub hash_key: [u8; 16],
    /// What peers prove to each other that they know.
    pub secret: [u8; 32],
    /// All first members, this node among them; of a node that joins later: itself and those whom it asks to be let in.
    pub members: Vec<Member>,
    /// Whether it was not there when the cluster was formed: it has no vote before the cluster has let it in.
    #[serde(skip)]
    pub joins: bool,
}

/// What follows the identity of a node that joins. A program that does not know of such must not take it for a founder's.
const JOINS: u8 = 1;
/// The version of a joining node's new directory. Its cluster may be in the middle of an upgrade; the node raises the version when due.
const JOINING_VERSION: u32 = 2;

impl std::fmt::Debug for Identity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Identity")
            .field("cluster", &self.cluster)
            .field("node", &self.node)
            .field("incarnation", &self.incarnation)
            .field("members", &self.members)
            .finish_non_exhaustive()
    }
}

impl Identity {
    /// The built-in user that may do everything, and that ACL commands cannot change.
    pub const OPERATOR: &str = keypact_front::users::OPERATOR;

    /// The password of [`Identity::OPERATOR`]. It derives from the cluster's secret, with which one could already act
    /// as a node. `None` if the cluster has no secret.
    #[must_use]
    pub fn operator_password(&self) -> Option<String> {
        let mac = Hmac::<Sha256>::new_from_slice(&self.secret).ok().filter(|_| self.secret != [0; 32])?;
        Some(keypact_front::text::hex(&mac.chain_update(b"keypact operator 1").finalize().into_bytes()))
    }

    /// The cluster's id as `INFO` shows it, and as tools know it.
    #[doc(hidden)]
    #[must_use]
    pub fn public_cluster_id(&self) -> String {
        keypact_front::text::public_cluster_id(self.cluster_id)
    }

    /// The identities of a new cluster's nodes, one per member, with new random id, hash key and secret.
    #[must_use]
    pub fn of_new_cluster(name: &str, members: &[Member]) -> Vec<Identity> {
        let first = Identity {
            cluster_id: random::bytes(),
            cluster: name.to_owned(),
            node: 0,
            incarnation: 0,
            hash_key: random::bytes(),
            secret: random::bytes(),
            members: members.to_vec(),
            joins: false,
        };
        members.iter().map(|m| Identity { node: m.id, incarnation: m.incarnation, ..first.clone() }).collect()
    }

    /// The identity of a node that joins this one's cluster, and asks `contacts` to be let in.
    #[must_use]
    pub fn of_joining(&self, member: &Member, contacts: &[Member]) -> Identity {
        let others = contacts.iter().filter(|contact| contact.id != member.id);
        let members: Vec<Member> = others.chain([member]).cloned().collect();
        Identity { node: member.id, incarnation: member.incarnation, members, joins: true, ..self.clone() }
    }

    /// This node among the members.
    ///
    /// # Panics
    /// If it is not there, which is checked when an identity is read.
    #[must_use]
    pub fn me(&self) -> &Member {
        self.members.iter().find(|m| m.id == self.node).expect("checked when the identity was read")
    }

    fn decode(bytes: &[u8]) -> Result<Identity, String> {
        let (identity, rest) =
            postcard::take_from_bytes::<Identity>(bytes).map_err(|_| "cannot decode it")?;
        let joins = match rest {
            [] => false,
            [JOINS] => true,
            _ => return Err(format!("{} bytes follow it", rest.len())),
        };
        let identity = Identity { joins, ..identity };
        let me = identity.members.iter().filter(|m| m.id == identity.node).count();
        if me != 1 {
            return Err(format!("node {} is {me} times among the members", identity.node));
        }
        Ok(identity)
    }
}

/// Makes a data directory a node's. Durable when it returns.
///
/// # Errors
/// [`ServeError::Storage`] if the data directory has an identity already, is in use, or can't be written.
pub fn init(folder: &Path, identity: &Identity) -> Result<(), ServeError> {
    let disk = FileDisk::open(folder)?;
    let mut opened = Folder::open(disk)?;
    let mut bytes = postcard::to_vec(identity).map_err(|e| ServeError::Identity {
        folder: folder.display().to_string(),
        what: format!("it can't be written: {e}"),
    })?;
    bytes.extend(identity.joins.then_some(JOINS));
    // The version of an existing node's directory is raised only with its cluster's consent.
    if opened.identity().is_none() {
        let version = if identity.joins { JOINING_VERSION } else { keypact_storage::DIRECTORY_VERSION };
        opened.raise_version(version)?;
    }
    opened.write_identity(&bytes)?;
    Ok(())
}

/// Who the node in a data directory is; `None` if [`init`] was never run there. Fails while a node is running on it.
///
/// # Errors
/// As [`crate::run`] for this data directory.
pub fn identity_of(folder: &Path) -> Result<Option<Identity>, ServeError> {
    if !folder.exists() {
        return Ok(None);
    }
    let opened = Folder::open(FileDisk::open(folder)?)?;
    read_identity(&opened, folder)
}

/// Who the node in a data directory is, while it may be running there; `None` if there is no data directory, or [`init`] was never run there.
///
/// # Errors
/// [`ServeError`] if it can't be read, or makes no sense.
pub fn peek_identity(folder: &Path) -> Result<Option<Identity>, ServeError> {
    let Some(bytes) = keypact_storage::peek_identity(folder)? else { return Ok(None) };
    Identity::decode(&bytes)
        .map(Some)
        .map_err(|what| ServeError::Identity { folder: folder.display().to_string(), what })
}

/// The identity in a data directory that is open already.
pub(crate) fn read_identity(
    opened: &Folder<FileDisk>,
    folder: &Path,
) -> Result<Option<Identity>, ServeError> {
    let Some(bytes) = opened.identity() else { return Ok(None) };
    Identity::decode(&bytes)
        .map(Some)
        .map_err(|what| ServeError::Identity { folder: folder.display().to_string(), what })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Guards a data directory's identity: with a part of it misread, a node could vote as another.
    #[test]
    fn an_identity_that_makes_no_sense_is_refused() {
        let member =
            |id| Member { id, incarnation: 1, resp: String::new(), peer: String::new(), http: String::new() };
        let identities = Identity::of_new_cluster("test", &[member(1), member(2)]);
        let bytes = |identity: &Identity| postcard::to_vec(identity).expect("it can be written");
        let good = bytes(&identities[1]);
        assert_eq!(Identity::decode(&good).expect("it is good"), identities[1]);
        let joining = Identity::decode(&[&good[..], &[JOINS]].concat()).expect("it is good");
        assert!(joining.joins);
        for rest in [&[0][..], &[2], &[JOINS, JOINS]] {
            let error = Identity::decode(&[&good[..], rest].concat()).expect_err("something follows");
            assert!(error.contains("follow it"), "{error}");
        }
        assert!(Identity::decode(&good[..good.len() - 1]).is_err(), "its end is missing");
        for (members, times) in [(vec![member(1)], "0 times"), (vec![member(2), member(2)], "2 times")] {
            let error = Identity::decode(&bytes(&Identity { members, ..identities[1].clone() }));
            let error = error.expect_err("a node is once among the members");
            assert!(error.contains(times), "{error}");
        }
    }
}
