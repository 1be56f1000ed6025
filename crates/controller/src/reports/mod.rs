//! What nodes tell each other about their replicas and their clients.

pub(crate) mod background;
pub(crate) mod builds;
pub(crate) mod survey;
