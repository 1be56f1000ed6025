//! The rule that detects a data directory that has lost records it once announced.
//!
//! A log position alone is not enough: an older copy can write new records until it has passed the position
//! that its peers remember. So a position is qualified by the boot in which it was announced, and a directory
//! lists where each of its boots began.

use keypact_protocol::Bug;

use crate::layout::{decode_words, encode_words};

/// The number of recent boots that a directory remembers.
pub(super) const BOOTS_MAX: usize = 64;

/// One start of a node on its directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Boot {
    /// The boot's sequence number, starting at 1.
    pub(super) number: u64,
    /// A random id, so that two copies of a directory differ from their next start on.
    pub(super) id: u64,
    /// The last LSN that recovery found at this boot.
    pub(super) start_lsn: u64,
}

/// The last log position that a node announced, with its boot. The default, with boot number 0, means that
/// the node was never seen.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Mark {
    pub(super) incarnation: u64,
    pub(super) boot_number: u64,
    pub(super) boot_id: u64,
    pub(super) lsn: u64,
}

impl Mark {
    pub(super) fn words(self) -> [u64; 4] {
        [self.incarnation, self.boot_number, self.boot_id, self.lsn]
    }

    pub(super) fn from_words([incarnation, boot_number, boot_id, lsn]: [u64; 4]) -> Mark {
        Mark { incarnation, boot_number, boot_id, lsn }
    }
}

/// A directory's latest boots, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct History {
    pub(super) incarnation: u64,
    pub(super) boots: Vec<Boot>,
}

impl History {
    /// Records a new boot, evicting the oldest if there are already [`BOOTS_MAX`].
    pub(super) fn push(&mut self, id: u64, start_lsn: u64) {
        let number = self.boots.last().map_or(1, |boot| boot.number.saturating_add(1));
        if self.boots.len() == BOOTS_MAX {
            self.boots.remove(0);
        }
        self.boots.push(Boot { number, id, start_lsn });
    }

    /// Whether this directory, now synced up to `synced`, still has every record that `mark` says it
    /// announced.
    pub(super) fn contains(&self, mark: Mark, synced: u64) -> bool {
        // Cluster membership, not this check, decides which incarnation is valid.
        if mark.boot_number == 0 || mark.incarnation != self.incarnation {
            return true;
        }
        let next = self.boots.iter().find(|boot| boot.number > mark.boot_number);
        let is_ancestor = match self.boots.iter().find(|boot| boot.number == mark.boot_number) {
            Some(boot) => boot.id == mark.boot_id,
            None => next.is_some(),
        };
        let end_lsn = next.map_or(synced, |boot| boot.start_lsn);
        is_ancestor && (mark.lsn <= end_lsn || Bug::WitnessComparesOnlyBoots.is_planted())
    }

    pub(super) fn words(&self) -> impl Iterator<Item = u64> {
        let boots = self.boots.iter().flat_map(|boot| [boot.number, boot.id, boot.start_lsn]);
        [self.incarnation, self.boots.len() as u64].into_iter().chain(boots)
    }

    /// Decodes a history from the start of `words`, and returns it with the remaining words.
    pub(super) fn take(words: &[u64]) -> Option<(History, &[u64])> {
        let (&[incarnation, count], words) = words.split_first_chunk()?;
        let count = usize::try_from(count).ok().filter(|count| *count <= BOOTS_MAX)?;
        let (boots, rest) = words.split_at_checked(3 * count)?;
        let boots = boots.as_chunks().0.iter().map(|&[number, id, start_lsn]| Boot { number, id, start_lsn });
        Some((History { incarnation, boots: boots.collect() }, rest))
    }
}

/// The handshake that two nodes exchange when they connect.
#[derive(Debug)]
pub(super) struct Greeting {
    pub(super) synced: u64,
    /// The receiver's last position, as the sender remembers it.
    pub(super) receiver: Mark,
    pub(super) history: History,
}

impl Greeting {
    pub(super) fn encode(&self) -> Vec<u8> {
        encode_words([self.synced].into_iter().chain(self.receiver.words()).chain(self.history.words()))
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<Greeting> {
        let words = decode_words(bytes)?;
        let (&synced, words) = words.split_first()?;
        let (&receiver, words) = words.split_first_chunk()?;
        let (history, rest) = History::take(words)?;
        rest.is_empty().then_some(Greeting { synced, receiver: Mark::from_words(receiver), history })
    }
}
