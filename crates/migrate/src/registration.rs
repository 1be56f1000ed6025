//! Registers a tool that writes to Keypact, so that no write that it or an earlier run has given up on can land later.
//!
//! Every connection attaches to the target's current epoch, and a fence ends that epoch. A run fences at its start, and again before
//! it reconnects if it has lost track of a command. `docs/decisions/0128` gives the reasons.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::time::Duration;

use keypact_node::internal::NodeBug;

use crate::host::{self, Instant};
use crate::import::task::Complaints;
use crate::link::{Link, error_in, field, integer, is_permanent, number, permanent};
use crate::output::note;
use crate::peer::{Peer, unexpected};
use crate::server::Server;

/// How long a registration is tried, and how long the reply to a fence may take.
const PATIENCE: Duration = Duration::from_secs(30);
/// Part of the target's refusal of a run's number, and of the error of that run.
const TAKEN_OVER: &str = "has taken over";

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    /// It takes over from earlier runs, and stops once a later one has.
    Follower,
    /// Several single copies may fill a database together, so they stop no process.
    Copy,
}

pub(crate) struct Registration {
    /// A database's number, or `*`.
    destination: String,
    /// Only a follower has one.
    run: Option<u64>,
    ticket: u64,
    /// How often the outcome of a command was unknown, and how many of those times precede a completed fence.
    doubts: AtomicU64,
    fenced_doubts: AtomicU64,
}

impl Registration {
    /// Fences earlier runs. `None` if the target is Redis, a cluster below version 5, or denies the commands to this user.
    pub(crate) fn make(target: &Server, database: Option<u64>, role: Role) -> io::Result<Option<Arc<Self>>> {
        let mut registration = Registration {
            destination: database.map_or("*".to_owned(), |database| database.to_string()),
            run: None,
            ticket: host::random()? >> 1,
            doubts: AtomicU64::new(0),
            fenced_doubts: AtomicU64::new(0),
        };
        let mut link = Link::new(target, None);
        let mut complaints = Complaints::default();
        let began = Instant::now();
        loop {
            match registration.try_register(&mut link, role) {
                Ok(None) => return Ok(Some(Arc::new(registration))),
                Ok(Some(refusal)) => {
                    if refusal.starts_with("NOPERM") {
                        note(
                            "warning: the target's user lacks +follower, so a stalled node could apply old writes late",
                        );
                    }
                    return Ok(None);
                }
                Err(error) if is_permanent(&error) || began.elapsed() >= PATIENCE => return Err(error),
                Err(error) => complaints.pause("target", &error),
            }
        }
    }

    /// Returns the target's refusal, if there is one.
    fn try_register(&mut self, link: &mut Link, role: Role) -> io::Result<Option<String>> {
        let current = link.call(&[b"FOLLOWER", b"ATTACH", self.destination.as_bytes()])?;
        let Some(last) = integer(field(&current, "run")).map(i64::unsigned_abs) else {
            return Ok(Some(error_in(&current).unwrap_or_default()));
        };
        if last > 0 && NodeBug::ImportOvertakesKilledRun.is_planted() {
            return Ok(None);
        }
        self.run = (role == Role::Follower).then_some(last + 1);
        match error_in(&link.call(&as_bytes(&self.fence_command()))?) {
            // The node's catalog was behind, or another run has just started.
            Some(error) if !error.starts_with("NOPERM") => {
                link.disconnect();
                Err(io::Error::other(error))
            }
            refusal => Ok(refusal),
        }
    }

    fn fence_command(&self) -> Vec<String> {
        let mut words = ["FOLLOWER", "FENCE", &self.destination].map(str::to_owned).to_vec();
        if let Some(run) = self.run {
            words.extend([run.to_string(), self.ticket.to_string()]);
        }
        words
    }

    /// Records that a command may still take effect, so that the next connection fences it first.
    pub(crate) fn doubt(&self) {
        if !NodeBug::ImportResendsUnfenced.is_planted() {
            self.doubts.fetch_add(1, SeqCst);
        }
    }

    /// Prepares a new connection. The error is permanent if a later run has taken over.
    pub(crate) fn attach(&self, peer: &mut Peer) -> io::Result<()> {
        let doubts = self.doubts.load(SeqCst);
        if self.fenced_doubts.load(SeqCst) < doubts {
            peer.set_timeout(PATIENCE)?;
            peer.call(&as_bytes(&self.fence_command()))?.map_err(refused)?;
            self.fenced_doubts.fetch_max(doubts, SeqCst);
        }
        let fields = peer.call(&[b"FOLLOWER", b"ATTACH", self.destination.as_bytes()])?.map_err(refused)?;
        let registered = fields.chunks_exact(2).find(|pair| pair[0] == b"run");
        let registered: u64 = registered.and_then(|pair| number(&pair[1])).ok_or_else(unexpected)?;
        if self.run.is_some_and(|own| own < registered) && !NodeBug::SupersededRunContinues.is_planted() {
            return Err(superseded());
        }
        Ok(())
    }
}

fn as_bytes(words: &[String]) -> Vec<&[u8]> {
    words.iter().map(String::as_bytes).collect()
}

fn superseded() -> io::Error {
    permanent(format!("another import, export or promotion {TAKEN_OVER} the target"))
}

fn refused(error: String) -> io::Error {
    if error.contains(TAKEN_OVER) {
        superseded()
    } else if error.starts_with("NOPERM") {
        permanent(error)
    } else {
        io::Error::other(error)
    }
}
