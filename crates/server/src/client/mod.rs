//! The clients' sockets: accepting, reading, writing, TLS and closing. The front end decides what the bytes mean.

mod socket;
pub(crate) mod sockets;
mod tasks;

pub(crate) use sockets::ClientSockets;
