//! The clients' sockets: reading, writing, TLS and closing. The front end decides what the bytes mean.

pub(crate) mod socket;
pub(crate) mod sockets;

pub(crate) use sockets::ClientSockets;
