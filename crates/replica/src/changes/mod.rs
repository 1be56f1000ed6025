//! Reports the changes of a replica to those who follow them: change feeds and tracking clients.

pub(crate) mod change_feed;
pub(crate) mod tracking;
