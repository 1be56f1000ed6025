//! Nodes on real sockets and files, in threads of the test process.

mod cluster;
mod common;
mod one_node;
