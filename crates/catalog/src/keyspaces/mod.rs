//! Keyspaces and their groups, and how a database and a key lead to one of those.

pub(crate) mod databases;
pub(crate) mod descriptor;
pub(crate) mod group_set;
pub(crate) mod relocation;
pub(crate) mod routes;
pub(crate) mod system;
