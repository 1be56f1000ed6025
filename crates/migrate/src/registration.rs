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
const UNAVAILABLE: &str = "cannot fence earlier runs, which needs the catalog, and until all nodes are upgraded also every \
                           partition of the copied databases (see `keypact status`)";

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    /// It takes over from earlier runs.
    Follower,
    /// Several single copies may fill a database together, so they stop no process.
    Copy,
}

pub(crate) struct Registration {
    /// A database's number, or `*`.
    destination: String,
    role: Role,
    /// A follower's own number, or the one that a copy found at its start. It stops once the target has a higher one.
    run: u64,
    may_be_registered: bool,
    ticket: u64,
    /// How often the outcome of a command was unknown, and how many of those times precede a completed fence.
    doubts: AtomicU64,
    fenced_doubts: AtomicU64,
    /// A node with an earlier epoch does not know which partitions a fence has left for later.
    least_epoch: AtomicU64,
}

impl Registration {
    /// Fences earlier runs. `None` if the target is Redis, a cluster below version 5, or denies the commands to this user.
    ///
    /// `check` fails if this run may not take over. No other run registers between its last call and the fence.
    pub(crate) fn make(
        target: &Server,
        database: Option<u64>,
        role: Role,
        mut check: impl FnMut() -> io::Result<()>,
    ) -> io::Result<Option<Arc<Self>>> {
        let mut registration = Registration {
            destination: database.map_or("*".to_owned(), |database| database.to_string()),
            role,
            run: 0,
            may_be_registered: false,
            ticket: host::random()? >> 1,
            doubts: AtomicU64::new(0),
            fenced_doubts: AtomicU64::new(0),
            least_epoch: AtomicU64::new(0),
        };
        let mut link = Link::new(target, None);
        let mut complaints = Complaints::default();
        let began = Instant::now();
        loop {
            match registration.try_register(&mut link, &mut check) {
                Ok(None) => return Ok(Some(Arc::new(registration))),
                Ok(Some(refusal)) => {
                    warn_of(&refusal);
                    return Ok(None);
                }
                Err(error) if is_permanent(&error) => return Err(error),
                Err(error) if began.elapsed() >= PATIENCE => {
                    return Err(io::Error::other(format!("{UNAVAILABLE}: {error}")));
                }
                Err(error) => complaints.pause("target", &error),
            }
        }
    }

    /// Returns the target's refusal, if there is one.
    fn try_register(
        &mut self,
        link: &mut Link,
        check: &mut dyn FnMut() -> io::Result<()>,
    ) -> io::Result<Option<String>> {
        // With a new number, a run that is registered already could take over from its own successor.
        let is_repeat = self.may_be_registered;
        if !is_repeat {
            let current = link.call(&[b"FOLLOWER", b"ATTACH", self.destination.as_bytes()])?;
            let Some(last) = integer(field(&current, "run")).map(i64::unsigned_abs) else {
                return Ok(Some(error_in(&current).unwrap_or_default()));
            };
            // Another tool's fence would make this connection refuse ours.
            link.disconnect();
            self.run = last + u64::from(self.role == Role::Follower);
            if last > 0 && NodeBug::ImportOvertakesKilledRun.is_planted() {
                return Ok(None);
            }
            check()?;
        }
        self.may_be_registered = true;
        let reply = link.call(&as_bytes(&self.fence_command()))?;
        self.least_epoch.fetch_max(integer(&reply).map_or(0, i64::unsigned_abs), SeqCst);
        match error_in(&reply) {
            Some(error) if error.starts_with("NOPERM") => Ok(Some(error)),
            Some(error) if is_repeat => Err(refused(error)),
            // The node's catalog was behind, or another run has just started.
            Some(error) => {
                self.may_be_registered = false;
                Err(io::Error::other(error))
            }
            None => Ok(None),
        }
    }

    fn fence_command(&self) -> Vec<String> {
        let mut words = ["FOLLOWER", "FENCE", &self.destination].map(str::to_owned).to_vec();
        if self.role == Role::Follower {
            words.extend([self.run.to_string(), self.ticket.to_string()]);
        }
        words
    }

    /// Records that a command may still take effect, so that the next connection fences it first.
    pub(crate) fn doubt(&self) {
        // A later fence would make up for the one that this injected bug omits at the start.
        let never_fences = self.run > 1 && NodeBug::ImportOvertakesKilledRun.is_planted();
        if !never_fences && !NodeBug::ImportResendsUnfenced.is_planted() {
            self.doubts.fetch_add(1, SeqCst);
        }
    }

    /// Prepares a new connection. The error is permanent if a later run has taken over.
    pub(crate) fn attach(&self, peer: &mut Peer) -> io::Result<()> {
        let doubts = self.doubts.load(SeqCst);
        if self.fenced_doubts.load(SeqCst) < doubts {
            peer.set_timeout(PATIENCE)?;
            let reply = peer.call(&as_bytes(&self.fence_command()))?.map_err(refused)?;
            self.least_epoch.fetch_max(number(&reply.concat()).unwrap_or(0), SeqCst);
            self.fenced_doubts.fetch_max(doubts, SeqCst);
        }
        let fields = peer.call(&[b"FOLLOWER", b"ATTACH", self.destination.as_bytes()])?.map_err(refused)?;
        let value_of = |name: &[u8]| {
            let pair = fields.as_chunks::<2>().0.iter().find(|pair| pair[0] == name);
            pair.and_then(|pair| number::<u64>(&pair[1])).ok_or_else(unexpected)
        };
        if self.run < value_of(b"run")? && !NodeBug::SupersededRunContinues.is_planted() {
            return Err(superseded());
        }
        if value_of(b"epoch")? < self.least_epoch.load(SeqCst) {
            return Err(io::Error::other("the node has not learned of this run's fence yet"));
        }
        Ok(())
    }
}

fn warn_of(refusal: &str) {
    let reason = match refusal.split(' ').next() {
        Some("NOPERM") => "the target's user lacks +follower",
        Some("UNSUPPORTED") => "not all of the target's nodes are upgraded",
        _ => return,
    };
    note(format!("warning: {reason}, so a stalled node could apply old writes late"));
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
