//! The offer to turn on the feeds that a follower needs.

use std::time::Duration;

use keypact_node::internal::sorted::SortedMap;

use super::{Error, Keyspace, Source};
use crate::failure::Failure;
use crate::host::{self, Instant};
use crate::link::{bytes, field, items, text};
use crate::output::note;

pub const DEFAULT_SIZE: &str = "64mb";
const CHANGE_POLL: Duration = Duration::from_millis(250);
const OFFER_INTERVAL: Duration = Duration::from_secs(2);
/// What happens to the keys of a keyspace without a feed.
const CONSEQUENCE: &str = "only copied periodically";

/// How a follower treats the keyspaces without a feed.
#[derive(Clone)]
pub struct FeedOffer {
    /// The size with which their feeds are turned on. With `None`, the user is asked.
    pub size: Option<String>,
    /// The period of the copies of those that get none. With zero, they are copied only at the start and the end.
    pub copy_every: Duration,
}

impl FeedOffer {
    /// Names the `wanted` keyspaces that have no feed, and turns it on if the flag or the user says so.
    /// Returns the offer for later keyspaces, or `None` if no wanted keyspace has a feed afterwards.
    ///
    /// Call this before watching for signals, so that Ctrl-C ends the prompt.
    pub(crate) fn make(
        &self,
        source: &mut Source,
        wanted: impl Fn(&Keyspace) -> bool,
    ) -> Result<Option<StandingOffer>, Failure> {
        let mut standing = StandingOffer {
            size: self.size.clone(),
            settled: SortedMap::new(),
            without_feed: SortedMap::new(),
            made_at: Instant::now(),
        };
        if self.size.is_none() {
            let mut keyspaces = source.patiently(Source::keyspaces)?;
            keyspaces.retain(&wanted);
            let gossip = source.patiently(|source| gossip_among(source, &keyspaces))?;
            let able = keyspaces.iter().filter(|row| !row.has_feed() && !gossip.contains(&row.name));
            let names: Vec<&String> = able.map(|row| &row.name).collect();
            standing.size = ask(&names)?.then(|| DEFAULT_SIZE.to_owned());
        }
        loop {
            source.patiently(|source| standing.make(source, &wanted))?;
            for (name, obstacle) in &standing.without_feed {
                if let Obstacle::Refused(error) = obstacle {
                    return Err(Failure::cannot(format!("cannot turn on the feed of {name}: {error}")));
                }
            }
            if standing.without_feed.values().all(|obstacle| *obstacle != Obstacle::Changing) {
                break;
            }
            host::thread::sleep(CHANGE_POLL);
        }
        // The user's answer does not cover later keyspaces.
        standing.size.clone_from(&self.size);
        Ok((!standing.settled.is_empty()).then_some(standing))
    }
}

/// Why a keyspace has no feed after an offer.
#[derive(Clone, PartialEq, Eq)]
enum Obstacle {
    Gossip,
    NotAccepted,
    /// An operator has turned its feed off.
    TurnedOff,
    /// A feed cannot begin while its keyspace is being altered or split.
    Changing,
    Refused(String),
}

impl Obstacle {
    fn describe(&self, name: &str) -> String {
        let warning = format!("warning: keyspace {name} has no feed, so its keys are {CONSEQUENCE}");
        match self {
            Obstacle::Gossip => format!(
                "warning: keyspace {name} uses gossip, which cannot have a feed, so its keys are {CONSEQUENCE}"
            ),
            Obstacle::NotAccepted => format!(
                "{warning}. To turn it on, pass --enable-feed, or run: KEYSPACE ALTER {name} FEED {DEFAULT_SIZE}"
            ),
            Obstacle::TurnedOff => warning,
            Obstacle::Changing => format!(
                "waiting for a change of {name} to end before its feed is turned on; see KEYSPACE MOVES"
            ),
            Obstacle::Refused(error) => format!("{warning}. It cannot be turned on: {error}"),
        }
    }
}

/// Applies `--enable-feed` for as long as the follower runs. The cluster does that itself only for a named reader of all keyspaces.
///
/// A keyspace is offered a feed until it has been seen with one, so it does not matter what happens between two offers.
#[derive(Clone)]
pub(crate) struct StandingOffer {
    size: Option<String>,
    /// The names and ids of those that have had a feed. If an operator turns it off, it stays off.
    settled: SortedMap<String, Option<i64>>,
    /// The result of the last offer.
    without_feed: SortedMap<String, Obstacle>,
    made_at: Instant,
}

impl StandingOffer {
    /// Whether the last offer does not explain why the keyspace has no feed. A copy that finds such a keyspace must begin again.
    pub(crate) fn has_missed(&self, name: &str) -> bool {
        !self.without_feed.contains_key(name)
    }

    /// For another cluster, whose keyspaces may have the same names and ids.
    pub(crate) fn forget_keyspaces(&mut self) {
        self.settled.clear();
        self.without_feed.clear();
    }

    /// Whether to repeat the offer between two copies. Any other keyspace that lacks a feed causes a new copy.
    pub(crate) fn is_due(&self) -> bool {
        self.size.is_some() && !self.without_feed.is_empty() && self.made_at.elapsed() >= OFFER_INTERVAL
    }

    /// Call this before a new copy of all keys, and when it is due. A keyspace that gets no feed is named, and copied periodically.
    pub(crate) fn make(
        &mut self,
        source: &mut Source,
        wanted: impl Fn(&Keyspace) -> bool,
    ) -> Result<(), Error> {
        let result = self.try_make(source, wanted);
        self.made_at = Instant::now();
        result
    }

    fn try_make(&mut self, source: &mut Source, wanted: impl Fn(&Keyspace) -> bool) -> Result<(), Error> {
        let mut keyspaces =
            if self.size.is_some() { source.latest_keyspaces()? } else { source.keyspaces()? };
        keyspaces.retain(wanted);
        self.settled.retain(|name, _| keyspaces.iter().any(|row| row.name == *name));
        self.without_feed.retain(|name, _| keyspaces.iter().any(|row| row.name == *name));
        let gossip = gossip_among(source, &keyspaces)?;
        for row in keyspaces {
            // During an upgrade, only some nodes report ids.
            let is_same = |id: &Option<i64>| id.zip(row.id).is_none_or(|(old, new)| old == new);
            let obstacle = match &self.size {
                _ if row.has_feed() => None,
                _ if gossip.contains(&row.name) => Some(Obstacle::Gossip),
                _ if self.settled.get(&row.name).is_some_and(is_same) => Some(Obstacle::TurnedOff),
                None => Some(Obstacle::NotAccepted),
                Some(size) => offer_feed(source, &row.name, size)?,
            };
            let previous = self.without_feed.remove(&row.name);
            let Some(obstacle) = obstacle else {
                self.settled.insert(row.name, row.id);
                continue;
            };
            if previous.as_ref() != Some(&obstacle) {
                note(obstacle.describe(&row.name));
            }
            self.without_feed.insert(row.name, obstacle);
        }
        Ok(())
    }
}

/// Asks whether to turn on the feeds of these keyspaces. Without a terminal the answer is no.
fn ask(names: &[&String]) -> Result<bool, Failure> {
    if names.is_empty() {
        return Ok(false);
    }
    let names: Vec<&str> = names.iter().map(|name| name.as_str()).collect();
    let question = [
        format!("These keyspaces have no feed, so their keys would be {CONSEQUENCE}: {}", names.join(", ")),
        format!(
            "Turn their feeds on? Each partition then keeps {DEFAULT_SIZE} of changes, in memory or on disk. [y/N]"
        ),
    ];
    let answer = host::prompt(&question).map_err(Failure::cannot)?.unwrap_or_default();
    Ok(["yes", "y"].iter().any(|word| answer.trim().eq_ignore_ascii_case(word)))
}

/// `None` if the user may not list keyspaces.
pub(crate) fn gossip_keyspaces(source: &mut Source) -> Result<Option<Vec<String>>, Error> {
    let list = match source.call(&[b"KEYSPACE", b"LIST"]) {
        Err(Error::Refused(_)) => return Ok(None),
        result => result?,
    };
    let rows = items(&list).iter().filter(|row| bytes(field(row, "replication")) == b"gossip");
    Ok(Some(rows.map(|row| text(field(row, "name"))).collect()))
}

/// Includes those of these keyspaces that are known to use gossip.
fn gossip_among(source: &mut Source, keyspaces: &[Keyspace]) -> Result<Vec<String>, Error> {
    if keyspaces.iter().all(Keyspace::has_feed) {
        return Ok(Vec::new());
    }
    Ok(gossip_keyspaces(source)?.unwrap_or_default())
}

/// Turns the feed on, or returns why it cannot.
fn offer_feed(source: &mut Source, name: &str, size: &str) -> Result<Option<Obstacle>, Error> {
    match source.call(&["KEYSPACE", "ALTER", name, "FEED", size].map(str::as_bytes)) {
        Ok(_) => {
            note(format!("turned on the feed of {name}, with {size} per partition"));
            Ok(None)
        }
        Err(Error::Refused(reply)) if reply.message.contains(" is in progress") => {
            Ok(Some(Obstacle::Changing))
        }
        Err(error @ Error::Refused(_)) => Ok(Some(Obstacle::Refused(error.to_string()))),
        Err(error) => Err(error),
    }
}
