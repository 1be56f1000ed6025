//! The crate's integration tests, linked as one binary.

#[cfg(feature = "chain")]
mod chain_scripts;
#[cfg(all(feature = "chain", feature = "leader-follower"))]
mod formats;
#[cfg(feature = "gossip")]
mod gossip_laws;
#[cfg(feature = "gossip")]
mod gossip_scripts;
#[cfg(feature = "leader-follower")]
mod leader_follower_scripts;
