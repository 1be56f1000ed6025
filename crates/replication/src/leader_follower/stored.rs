//! The stored encoding of a [`Succession`]: one record with everything except the seal reports of a failover
//! in progress, which are requested again.

use alloc::vec::Vec;

use bytes::Bytes;
use keypact_log::{Entry, Position};
use keypact_protocol::{DecodeError, NodeId, Wire};
use serde::{Deserialize, Serialize};

use super::MEMBERS_MAX;
use super::succession::{
    Extent, Leadership, Loss, REPLACED_MAX, Replaced, Sealing, Succession, SuccessionConfig,
};
use crate::shared::codec::COUNT_MAX;

#[derive(Serialize, Deserialize)]
struct Stored {
    members: Vec<u64>,
    acks: u64,
    first: (u64, u64),
    allowance: u64,
    limits: (u64, u64),
    history: Vec<StoredLeadership>,
    sealing: Option<u64>,
    /// Member, token, epoch.
    replaced: Vec<(u64, u64, u64)>,
    losses: Vec<StoredLoss>,
    losses_forgotten: u64,
}

#[derive(Serialize, Deserialize)]
struct StoredLeadership {
    epoch: u64,
    leader: u64,
    after: (u64, u64),
    allowed: u64,
    forced: bool,
}

#[derive(Serialize, Deserialize)]
struct StoredLoss {
    member: u64,
    epoch: u64,
    after: u64,
    extent: StoredExtent,
    answered: bool,
    withdrawn: bool,
}

#[derive(Serialize, Deserialize)]
enum StoredExtent {
    /// The last position, and the listed entries' bytes concatenated.
    Known((u64, u64), Vec<u8>),
    Unknown(u64, u64),
}

const fn pair(position: Position) -> (u64, u64) {
    (position.index, position.term)
}

const fn position((index, term): (u64, u64)) -> Position {
    Position { index, term }
}

fn store_loss(loss: &Loss) -> StoredLoss {
    let extent = match &loss.extent {
        Extent::Known { last, listed } => {
            assert!(last.index > loss.after, "a loss ends after it starts");
            let mut bytes = Vec::new();
            for entry in listed {
                bytes.extend_from_slice(entry.bytes());
            }
            StoredExtent::Known(pair(*last), bytes)
        }
        Extent::Unknown { led, at_most } => StoredExtent::Unknown(*led, *at_most),
    };
    let Loss { member, epoch, after, answered, withdrawn, .. } = *loss;
    StoredLoss { member: member.0, epoch, after, extent, answered, withdrawn }
}

fn take_loss(stored: StoredLoss) -> Result<Loss, DecodeError> {
    let extent = match stored.extent {
        StoredExtent::Known(last, bytes) => {
            if last.0 < stored.after || last.0 > COUNT_MAX {
                return Err(DecodeError::new("a loss that ends after it starts"));
            }
            let (mut rest, mut listed) = (Bytes::from(bytes), Vec::new());
            while !rest.is_empty() {
                listed.push(Entry::take(&mut rest)?);
            }
            assert!(rest.is_empty(), "all stored entries were decoded");
            Extent::Known { last: position(last), listed }
        }
        StoredExtent::Unknown(led, at_most) => Extent::Unknown { led, at_most },
    };
    let StoredLoss { member, epoch, after, answered, withdrawn, .. } = stored;
    Ok(Loss { member: NodeId(member), epoch, after, extent, answered, withdrawn })
}

/// The floor and the learners.
fn take_suffixes(bytes: &[u8]) -> Option<((u64, u64), Vec<NodeId>)> {
    let (floor, rest) =
        if bytes.is_empty() { ((0, 0), bytes) } else { postcard::take_from_bytes(bytes).ok()? };
    let learners: Vec<u64> = if rest.is_empty() { Vec::new() } else { postcard::from_bytes(rest).ok()? };
    Some((floor, learners.into_iter().map(NodeId).collect()))
}

impl Wire for Succession {
    fn encode(&self, out: &mut Vec<u8>) {
        self.assert_invariants();
        let config = &self.config;
        let stored = Stored {
            members: config.members.iter().map(|member| member.0).collect(),
            acks: config.acks as u64,
            first: (config.epoch, config.leader.0),
            allowance: config.allowance,
            limits: (config.history_max as u64, config.losses_max as u64),
            history: self.history.iter().map(store_leadership).collect(),
            sealing: self.sealing.as_ref().map(|sealing| sealing.epoch),
            replaced: self.replaced.iter().map(|one| (one.node.0, one.token, one.epoch)).collect(),
            losses: self.losses.iter().map(store_loss).collect(),
            losses_forgotten: self.losses_forgotten,
        };
        postcard::to_extend(&stored, out).expect("a vector can grow");
        // Optional suffixes, so that records of groups that were never reconfigured keep their format.
        if self.floor != Position::default() || !self.learners.is_empty() {
            postcard::to_extend(&pair(self.floor), out).expect("a vector can grow");
        }
        if !self.learners.is_empty() {
            let learners: Vec<u64> = self.learners.iter().map(|learner| learner.0).collect();
            postcard::to_extend(&learners, out).expect("a vector can grow");
        }
    }

    fn decode(bytes: Bytes) -> Result<Succession, DecodeError> {
        let malformed = || DecodeError::new("a stored succession");
        let (stored, suffix): (Stored, _) = postcard::take_from_bytes(&bytes).map_err(|_| malformed())?;
        let (floor, learners) = take_suffixes(suffix).ok_or_else(malformed)?;
        let members: Vec<NodeId> = stored.members.into_iter().map(NodeId).collect();
        let (acks, (epoch, leader)) = (stored.acks as usize, stored.first);
        let (history_max, losses_max) = (stored.limits.0 as usize, stored.limits.1 as usize);
        let bounded = (1..=MEMBERS_MAX).contains(&members.len())
            && acks < members.iter().filter(|member| !learners.contains(member)).count();
        let fits = stored.history.len() <= history_max
            && stored.losses.len() <= losses_max
            && stored.replaced.len() <= REPLACED_MAX;
        if !bounded || !fits || history_max < 2 || losses_max == 0 || stored.history.is_empty() {
            return Err(DecodeError::new("a group within its limits"));
        }
        let config = SuccessionConfig {
            members,
            acks,
            epoch,
            leader: NodeId(leader),
            allowance: stored.allowance,
            history_max,
            losses_max,
        };
        let history: Vec<Leadership> = stored.history.into_iter().map(take_leadership).collect();
        let rises = |pair: &[Leadership]| pair[0].epoch < pair[1].epoch && pair[1].after.term < pair[1].epoch;
        let newest = history.last().map_or(0, |leadership| leadership.epoch);
        if !history.windows(2).all(rises) || stored.sealing.is_some_and(|epoch| epoch <= newest) {
            return Err(DecodeError::new("increasing epochs"));
        }
        let losses = stored.losses.into_iter().map(take_loss).collect::<Result<_, _>>()?;
        let sealing = stored.sealing.map(Sealing::begun);
        let replaced = stored.replaced.into_iter();
        let replaced = replaced.map(|(node, token, epoch)| Replaced { node: NodeId(node), token, epoch });
        let replaced = replaced.collect();
        let losses_forgotten = stored.losses_forgotten;
        let group = Succession {
            config,
            history,
            sealing,
            replaced,
            losses,
            losses_forgotten,
            floor: position(floor),
            learners,
            volatile_logs: false,
        };
        group.assert_invariants();
        assert!(
            group.sealing.as_ref().is_none_or(|sealing| sealing.heard() == 0),
            "seal reports are not stored"
        );
        Ok(group)
    }
}

fn store_leadership(of: &Leadership) -> StoredLeadership {
    let Leadership { epoch, leader, after, allowed, forced } = *of;
    assert!(after.term < epoch, "an epoch starts from an earlier epoch's log");
    StoredLeadership { epoch, leader: leader.0, after: pair(after), allowed, forced }
}

fn take_leadership(stored: StoredLeadership) -> Leadership {
    let StoredLeadership { epoch, leader, after, allowed, forced } = stored;
    Leadership { epoch, leader: NodeId(leader), after: position(after), allowed, forced }
}
