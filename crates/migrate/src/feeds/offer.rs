//! The offer to turn on the feeds that a follower needs.

use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use super::{Error, Keyspace, Source};
use crate::failure::Failure;
use crate::host;
use crate::link::{bytes, field, items, text};
use crate::output::note;

pub const DEFAULT_SIZE: &str = "64mb";
const CHANGE_POLL: Duration = Duration::from_millis(250);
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
        let list = |source: &mut Source| {
            source.patiently(Source::keyspaces).map(|all| all.into_iter().filter(&wanted).collect::<Vec<_>>())
        };
        let keyspaces = list(source)?;
        let standing = StandingOffer { size: self.size.clone(), known: names(&keyspaces) };
        if keyspaces.iter().all(Keyspace::has_feed) {
            return Ok((!keyspaces.is_empty()).then_some(standing));
        }
        let gossip = source.patiently(gossip_keyspaces)?.unwrap_or_default();
        let without_feed = keyspaces.iter().filter(|row| !row.has_feed()).map(|row| &row.name);
        let (unable, able): (Vec<&String>, Vec<&String>) =
            without_feed.partition(|name| gossip.contains(name));
        for name in unable {
            note(format!(
                "warning: keyspace {name} uses gossip, which cannot have a feed, so its keys are {CONSEQUENCE}"
            ));
        }
        let accepted = match &self.size {
            Some(size) => Some(size.as_str()),
            None => ask(&able)?.then_some(DEFAULT_SIZE),
        };
        for name in able {
            let Some(size) = accepted else {
                note(format!(
                    "warning: keyspace {name} has no feed, so its keys are {CONSEQUENCE}. \
                     To turn it on, pass --enable-feed, or run: KEYSPACE ALTER {name} FEED {DEFAULT_SIZE}"
                ));
                continue;
            };
            let failed = |error| Failure::cannot(format!("cannot turn on the feed of {name}: {error}"));
            enable_feed_after_change(source, name, size).map_err(failed)?;
            note(format!("turned on the feed of {name}, with {size} per partition"));
        }
        Ok(list(source)?.iter().any(Keyspace::has_feed).then_some(standing))
    }
}

/// Applies `--enable-feed` to keyspaces that appear later. The cluster does that itself only for a named reader of all keyspaces.
#[derive(Clone)]
pub(crate) struct StandingOffer {
    size: Option<String>,
    /// A feed that an operator turns off in one of these stays off.
    known: BTreeSet<String>,
}

impl StandingOffer {
    /// Whether the keyspace has appeared since the last offer. A copy that finds such a keyspace without a feed must begin again.
    pub(crate) fn has_missed(&self, name: &str) -> bool {
        !self.known.contains(name)
    }

    /// Call this before a new copy of all keys. A keyspace that gets no feed is named, and then copied periodically.
    pub(crate) fn make(
        &mut self,
        source: &mut Source,
        wanted: impl Fn(&Keyspace) -> bool,
    ) -> Result<(), Error> {
        let keyspaces: Vec<Keyspace> = source.keyspaces()?.into_iter().filter(wanted).collect();
        for Keyspace { name, .. } in
            keyspaces.iter().filter(|row| !row.has_feed() && self.has_missed(&row.name))
        {
            let warning = format!("warning: keyspace {name} has no feed, so its keys are {CONSEQUENCE}");
            match &self.size {
                Some(size) if !gossip_keyspaces(source)?.unwrap_or_default().contains(name) => {
                    match enable_feed(source, name, size) {
                        Ok(()) => note(format!("turned on the feed of {name}, with {size} per partition")),
                        Err(error) => note(format!("{warning}. It cannot be turned on: {error}")),
                    }
                }
                _ => note(warning),
            }
        }
        self.known = names(&keyspaces);
        Ok(())
    }
}

fn names(keyspaces: &[Keyspace]) -> BTreeSet<String> {
    keyspaces.iter().map(|row| row.name.clone()).collect()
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

/// A feed cannot begin while its keyspace is being altered or split, so this waits for that to end.
fn enable_feed_after_change(source: &mut Source, name: &str, size: &str) -> Result<(), Error> {
    let mut has_reported = false;
    loop {
        match enable_feed(source, name, size) {
            Err(Error::Refused(reply)) if reply.message.contains(" is in progress") => {
                if !std::mem::replace(&mut has_reported, true) {
                    note(format!(
                        "waiting for a change of {name} to end before its feed is turned on; see KEYSPACE MOVES"
                    ));
                }
                host::thread::sleep(CHANGE_POLL);
            }
            result => return result,
        }
    }
}

/// Returns once the node that answers lists the feed.
fn enable_feed(source: &mut Source, name: &str, size: &str) -> Result<(), Error> {
    let alter = [b"KEYSPACE", b"ALTER".as_slice(), name.as_bytes(), b"FEED", size.as_bytes()];
    source.patiently(|source| source.call(&alter))?;
    source.patiently(|source| {
        let is_listed = source.keyspaces()?.iter().any(|row| row.name == name && row.has_feed());
        is_listed.then_some(()).ok_or(Error::Unavailable(io::Error::other("the feed has not started")))
    })
}
