//! Finds out whether a transaction has committed, after its coordinator and its participants have lost their leaders.
//!
//! One participant stores a *marker* together with the transaction's writes. If no report arrives, the driver logs an entry there that needs
//! one of the transaction's locks. That entry follows the outcome in the log, or else prevents the participant's vote. It returns whether the
//! marker exists, and the driver then acknowledges the transaction or runs it again.
//!
//! A marker is the record of a resent command, so it expires like one. Its stream is a *slot*, which one driver has at a time. Each marker
//! releases the earlier one of its slot, so a partition keeps no more of them than transactions run at once.

use bytes::Bytes;
use keypact_catalog::Feature;
use keypact_data::once::{self, Token};
use keypact_protocol::GroupId;
use keypact_resp::Value;
use keypact_router::{RETENTION_MARGIN_MS, Services};
use keypact_support::plant::NodeBug;
use keypact_support::units::MS;

use super::barriers::entry_behind;
use super::message::AttemptId;
use super::plan::Plan;
use super::shares::POSITION_BITS;

/// The slots of one node's drivers.
#[derive(Default)]
pub(super) struct Slots {
    count: u64,
    free: Vec<u64>,
}

impl Slots {
    pub(super) fn take(&mut self) -> u64 {
        self.free.pop().unwrap_or_else(|| {
            self.count += 1;
            self.count
        })
    }

    pub(super) fn release(&mut self, slot: u64) {
        self.free.push(slot);
    }
}

pub(super) struct Marker {
    group: GroupId,
    /// One of the transaction's keys there, if it has any.
    key: Option<Bytes>,
    token: Token,
    /// The marker is written later than this, if at all.
    earliest_ns: u64,
    is_asked: bool,
}

/// What a look-up has found.
pub(super) enum Finding {
    Committed,
    Aborted,
    /// The partition has given the keys away, or the marker may have expired.
    Unknown,
}

impl Marker {
    /// Has one partition of the plan store a marker. It must be one that no failover can roll back.
    pub(super) fn add_to(plan: &mut Plan, id: AttemptId, slot: u64, cx: &Services<'_>) -> Option<Marker> {
        let catalog = cx.catalog();
        let is_durable = |group| catalog.group(group).is_some_and(|it| it.policy.supports_transactions());
        let mut claims = plan.claims.iter_mut().filter(|_| catalog.supports(Feature::Trailers));
        let (group, claim) = claims.find(|(group, claim)| claim.token.is_none() && is_durable(**group))?;
        // Slots count down, so that they are apart from the connections in the streams of envelopes.
        let stream = [id.boot_id, !slot, id.node.0];
        // A driver keeps its slot from its start, so the positions of a slot only rise.
        let position = id.driver << u16::BITS | u64::from(id.attempt);
        let retention_ms = cx.options().command_timeout_ms + RETENTION_MARGIN_MS;
        let token = Token::in_stream(stream, position, position, retention_ms, false);
        claim.token = Some(token.clone());
        let key = claim.keys.first().map(|lock| lock.key.clone());
        Some(Marker { group: *group, key, token, earliest_ns: cx.now_ns(), is_asked: false })
    }

    /// Notes that the commit begins, however long the evaluation took.
    pub(super) fn begin_commit(&mut self, now_ns: u64) {
        self.earliest_ns = now_ns;
    }

    /// When the look-up's partition last showed progress.
    pub(super) fn progress_ns(&self, cx: &Services<'_>) -> u64 {
        cx.progress(self.group).leader_jobs_ns
    }

    /// Logs the look-up, unless one is in flight.
    pub(super) fn look_up(&mut self, cx: &mut Services<'_>, driver: u64) {
        if !self.is_asked {
            self.is_asked = true;
            cx.submit(
                self.group,
                driver << POSITION_BITS,
                once::wrap(&self.token, &entry_behind(self.key.as_ref())),
            );
        }
    }

    /// Takes the reply to the look-up. Returns `None` if it must be repeated.
    pub(super) fn replied(&mut self, cx: &Services<'_>, reply: &Value) -> Option<Finding> {
        self.is_asked = false;
        let kept_until_ns =
            self.earliest_ns + (cx.options().command_timeout_ms + RETENTION_MARGIN_MS / 2) * MS;
        match reply {
            _ if reply.is_ok() && !NodeBug::CommitMarkerIgnored.is_planted() => Some(Finding::Committed),
            Value::Error(_) if !keypact_data::entry::is_wrong_partition(reply) => None,
            Value::Error(_) => Some(Finding::Unknown),
            _ if cx.now_ns() > kept_until_ns => Some(Finding::Unknown),
            _ => Some(Finding::Aborted),
        }
    }
}
