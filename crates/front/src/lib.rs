//! The front end of a node: everything between a client's bytes and the node's commands, without I/O.
//!
//! A `Front` owns the node. It decides the order of replies, permissions, flow control and how a node stops, and it answers the
//! server commands. Its *driver*, the server or the simulator, provides the rest through three traits:
//!
//! | trait | provides |
//! |---|---|
//! | `Platform` | clocks, random bytes, and the process's use of resources |
//! | `Transport` | the stream of bytes of one connection |
//! | `Driver` | the log, files, links to peers and worker threads |
//!
//! The modules form layers without a cycle, listed here from the top.
//!
//! | module | job |
//! |---|---|
//! | `dispatch` | `Front`: the phases of a batch, who answers a command, and the planned stop |
//! | `monitoring`, `figures` | the console's samples and reports; `INFO`, metrics and the status |
//! | `commands` | `CLIENT`, `CONFIG`, `ACL`, `SAVE` and the other server commands |
//! | `intake` | reading and writing within a batch's budget, and the memory of all clients |
//! | `access`, `health`, `sentinel`, `handover`, `profile` | permissions; readiness and disk space; discovery; moving clients; gathering profiles |
//! | `cores` | what the cores of one service share: memory, parameters, readiness and figures |
//! | `setup`, `host` | the settings; the node together with its clients and its driver |
//! | `connection` | each connection's input, output and order of replies, and the registry of them all |
//! | `statistics`, `traffic`, `users` | counters and slow logs; this node's traffic profile; accounts |
//! | `platform`, `disk`, `regions`, `text` | small shared types and functions |
//!
//! This crate serves Keypact's own binary, and is outside the compatibility promise.

#[doc(hidden)]
pub mod access;
#[doc(hidden)]
pub mod address;
#[doc(hidden)]
pub mod commands;
#[doc(hidden)]
pub mod connection;
#[doc(hidden)]
pub mod cores;
#[doc(hidden)]
pub mod disk;
#[doc(hidden)]
pub mod dispatch;
#[doc(hidden)]
pub mod figures;
#[doc(hidden)]
pub mod handover;
mod health;
#[doc(hidden)]
pub mod host;
#[doc(hidden)]
pub mod intake;
#[doc(hidden)]
pub mod monitoring;
#[doc(hidden)]
pub mod platform;
#[doc(hidden)]
pub mod profile;
#[doc(hidden)]
pub mod regions;
mod sentinel;
#[doc(hidden)]
pub mod setup;
#[doc(hidden)]
pub mod statistics;
#[doc(hidden)]
pub mod text;
mod traffic;
#[doc(hidden)]
pub mod users;
