//! `ATOMICITY partition`: each partition's share of a request is one ordinary entry, and nothing is locked.

use std::collections::BTreeMap;

use keypact_data::transaction::{Program, Request};
use keypact_data::{Command, entry, once, script};
use keypact_protocol::GroupId;
use keypact_resp::Value;

use super::driver::Ending;
use super::plan::Plan;
use crate::services::Services;
use crate::{SessionId, errors};

/// A submitted share's tag is its driver's number, followed by this many bits of its position.
pub(super) const POSITION_BITS: u32 = 16;

pub(super) struct Shares {
    program: Program,
    order: Vec<GroupId>,
    /// Ordered by group, except that the share with the watch or the token is first, and runs before the others.
    shares: Vec<(GroupId, Option<Command>)>,
    replies: BTreeMap<GroupId, std::vec::IntoIter<Value>>,
    failure: Option<Value>,
    awaited: usize,
    driver: u64,
}

impl Shares {
    pub(super) fn start(
        cx: &mut Services<'_>,
        driver: u64,
        request: &Request,
        Plan { mut program, claims, .. }: Plan,
    ) -> Shares {
        let (mut order, mut commands) = (Vec::new(), BTreeMap::<GroupId, Vec<Command>>::new());
        for (group, command) in program.advance(Vec::new()) {
            order.push(group);
            commands.entry(group).or_default().push(command);
        }
        let (mut shares, mut first_wave) = (Vec::new(), claims.len());
        for (group, claim) in claims {
            let commands = commands.remove(&group).unwrap_or_default();
            let build = if commands.iter().any(script::is_call) { script::transaction } else { entry::batch };
            let mut share = build(claim.watches.first().copied(), &commands);
            if let Some(token) = &request.token {
                // Each partition records the token, so that a repeat applies only the missing shares.
                share = once::wrap(token, &share);
            }
            shares.push((group, Some(share)));
            if claim.token.is_some() || !claim.watches.is_empty() {
                shares.rotate_right(1);
                first_wave = 1;
            }
        }
        let mut shares =
            Shares { program, order, shares, replies: BTreeMap::new(), failure: None, awaited: 0, driver };
        shares.submit(cx, first_wave);
        shares
    }

    fn submit(&mut self, cx: &mut Services<'_>, count: usize) {
        for (position, (group, share)) in (0..).zip(&mut self.shares[..count]) {
            if let Some(share) = share.take() {
                cx.submit(*group, self.driver << POSITION_BITS | position, share);
                self.awaited += 1;
            }
        }
    }

    pub(super) fn replied(
        &mut self,
        cx: &mut Services<'_>,
        session: SessionId,
        tag: u64,
        reply: Value,
    ) -> Option<Ending> {
        let group = self.shares[(tag % (1 << POSITION_BITS)) as usize].0;
        self.awaited -= 1;
        match reply {
            Value::Array(replies) => {
                self.replies.insert(group, replies.into_iter());
                let position = cx.last_submitted_write(group);
                cx.note_write(session, group, position);
            }
            failure if self.failure.is_none() || errors::has_code(&failure, "UNCERTAIN") => {
                self.failure = Some(failure)
            }
            _ => {}
        }
        if self.awaited == 0 && self.failure.is_none() {
            self.submit(cx, self.shares.len());
        }
        (self.awaited == 0).then(|| self.ending())
    }

    /// When a partition that has yet to apply its share last showed progress.
    pub(super) fn progress_ns(&self, cx: &Services<'_>) -> u64 {
        let awaited = self
            .shares
            .iter()
            .filter(|(group, unsent)| unsent.is_none() && !self.replies.contains_key(group));
        awaited.map(|(group, _)| cx.progress_ns(*group)).max().unwrap_or(0)
    }

    fn ending(&mut self) -> Ending {
        match self.failure.take() {
            Some(Value::Error(error)) if !self.replies.is_empty() => {
                let text = format!(
                    "some partitions applied their share (ATOMICITY partition), but one replied: {error}"
                );
                Ending::Aborted(Value::error("UNCERTAIN", text))
            }
            Some(failure) if entry::is_wrong_partition(&failure) => Ending::Failed,
            Some(failure) => Ending::Aborted(failure),
            None => {
                let next_reply =
                    |group| self.replies.get_mut(group).and_then(Iterator::next).unwrap_or(Value::Null);
                self.program.advance(self.order.iter().map(next_reply).collect());
                Ending::Committed(self.program.take_reply().expect("independent commands take one round"))
            }
        }
    }
}
