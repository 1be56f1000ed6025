//! The users as this node knows them.

pub(crate) mod databases;
pub(crate) mod delegation;
pub mod permissions;
pub mod viewer;

use std::sync::{Arc, LazyLock};

use bytes::Bytes;
use keypact_data::Command;
use keypact_data::acl::{DEFAULT_USER, DatabaseSet, PasswordHash, User};
use keypact_node::Node;
use keypact_node::internal::sorted::SortedMap;
use sha2::{Digest, Sha256};

use crate::text::hex;

/// The user with which a cluster's own tools log in.
pub const OPERATOR: &str = "keypact-operator";

pub(crate) fn hash(password: &[u8]) -> PasswordHash {
    hex(&Sha256::digest(password)).as_bytes().try_into().expect("SHA-256 has 64 hexadecimal digits")
}

#[derive(Debug)]
pub struct Account {
    pub name: Bytes,
    pub user: User,
    /// Stands for the name in the scheduler, and is the same at all nodes.
    pub(crate) id: u64,
}

impl Account {
    pub fn new(name: Bytes, user: User) -> Account {
        let digest = Sha256::digest(&name);
        let id = u64::from_be_bytes(*digest.first_chunk().expect("SHA-256 has 32 bytes"));
        Account { name, user, id }
    }

    /// An account that may do and see nothing.
    pub fn nobody() -> Arc<Account> {
        Arc::new(Account::new(Bytes::new(), User::default()))
    }

    pub(crate) fn is_operator(&self) -> bool {
        self.name == OPERATOR
    }

    /// Whether some command could read the key, in whichever database it is.
    pub fn may_read(&self, key: &[u8]) -> bool {
        self.may_read_in(DatabaseSet::ALL, key)
    }

    /// Whether some command could read the key in these databases. No pattern matches the empty key, not even `*`.
    pub fn may_read_in(&self, databases: DatabaseSet, key: &[u8]) -> bool {
        let permissions = self.user.permissions();
        permissions.is_unrestricted() || permissions.allows_reading_in(databases, key)
    }

    /// Whether one of its selectors is restricted to some databases.
    pub(super) fn has_database_rules(&self) -> bool {
        self.user.permissions().selectors().any(|selector| selector.database_rule().is_some())
    }

    pub fn may_read_metrics(&self) -> bool {
        static METRICS: LazyLock<Command> =
            LazyLock::new(|| Command::from_parts(&[b"METRICS"]).expect("it is in the table"));
        self.user.permissions().check(&METRICS, b"").is_ok()
    }
}

/// Whether a node has learned its cluster's users. Until it has, `default` is as the node's own settings describe it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Knowledge {
    /// The node is new, and its catalog does not list it yet.
    Joining,
    /// The node is a founder with an empty catalog. The cluster may be new, or may have run without this node.
    Unfounded,
    /// The users may still be out of date, unless the node holds a lease on the catalog.
    Known,
}

/// An immutable snapshot, shared with the HTTP thread.
#[derive(Clone)]
pub struct Users {
    /// Always contains the default user.
    accounts: SortedMap<Bytes, Arc<Account>>,
    /// See [`Identity::operator_password`].
    operator: Option<Arc<Account>>,
    /// The password in the node's settings.
    pub(crate) configured: Option<PasswordHash>,
    /// That password without the byte order mark, line ending or spaces that files and variables tend to add.
    trimmed: Option<PasswordHash>,
    /// Whether the catalog holds any user.
    pub are_stored: bool,
    pub knowledge: Knowledge,
}

impl Users {
    pub fn new(password: Option<&str>, operator_password: Option<String>) -> Users {
        let operator = operator_password.map(|password| {
            let user = User::initial_default().at_node(Some(hash(password.as_bytes())));
            Arc::new(Account::new(OPERATOR.into(), user))
        });
        let configured = password.map(|password| hash(password.as_bytes()));
        let trimmed = password
            .map(|password| password.trim_matches(|c: char| c.is_whitespace() || c == '\u{feff}'))
            .filter(|trimmed| !trimmed.is_empty())
            .map(|trimmed| hash(trimmed.as_bytes()));
        let mut users = Users {
            accounts: SortedMap::new(),
            operator,
            configured,
            trimmed,
            are_stored: false,
            knowledge: Knowledge::Known,
        };
        users.insert(DEFAULT_USER, User::initial_default());
        users
    }

    /// The snapshot of the node's current catalog. O(users).
    pub(super) fn reloaded(&self, node: &Node, knowledge: Knowledge) -> Users {
        let mut users = Users { accounts: SortedMap::new(), are_stored: false, knowledge, ..self.clone() };
        users.insert(DEFAULT_USER, User::initial_default());
        for (name, user) in node.users() {
            users.insert(name, user);
            users.are_stored = true;
        }
        users
    }

    fn insert(&mut self, name: &[u8], user: User) {
        let name = Bytes::copy_from_slice(name);
        let account = Account::new(name.clone(), user.at_node(self.configured));
        self.accounts.insert(name, Arc::new(account));
    }

    /// By name, without the operator.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Arc<Account>> {
        self.accounts.values()
    }

    pub(crate) fn get(&self, name: &[u8]) -> Option<&Arc<Account>> {
        match &self.operator {
            Some(operator) if operator.name == name => Some(operator),
            _ => self.accounts.get(name),
        }
    }

    /// The account of a client that has not authenticated.
    pub fn anonymous(&self) -> Option<Arc<Account>> {
        self.get(DEFAULT_USER).filter(|account| account.user.is_open()).cloned()
    }

    pub(crate) fn has_operator(&self) -> bool {
        self.operator.is_some()
    }

    /// Whether this is the password in the node's settings.
    pub(crate) fn is_configured(&self, password: &[u8]) -> bool {
        [self.configured, self.trimmed].contains(&Some(hash(password)))
    }

    /// Whether an accepted login shows anything. At a joining node, it must rest on a password that the catalog does not hold.
    pub fn can_vouch_for(&self, account: &Account) -> bool {
        let is_local = account.is_operator() || (account.name == DEFAULT_USER && !account.user.is_open());
        is_local || self.knowledge != Knowledge::Joining
    }

    pub fn authenticate(&self, name: &[u8], password: &[u8]) -> Option<Arc<Account>> {
        // Hashed first, so that an unknown user takes as long as a wrong password.
        let given = hash(password);
        // The trimmed form of the node's password stands for the configured one.
        let is_trimmed = name == DEFAULT_USER && self.trimmed == Some(given);
        let untrimmed = if is_trimmed { self.configured } else { None };
        let account = self.get(name)?;
        let is_accepted =
            account.user.accepts(&given) || untrimmed.is_some_and(|hash| account.user.accepts(&hash));
        is_accepted.then(|| Arc::clone(account))
    }
}
