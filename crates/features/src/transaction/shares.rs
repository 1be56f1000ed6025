//! `ATOMICITY partition`: each partition's share of a request is one ordinary entry, and nothing is locked.
//!
//! If a partition turns its share away because keys have moved, and others have applied theirs, that share becomes a request of its own.

use keypact_catalog::Feature;
use keypact_data::internal::whole_batch;
use keypact_data::transaction::{Program, Request};
use keypact_data::{Command, entry, once, script};
use keypact_protocol::GroupId;
use keypact_resp::Value;
use keypact_router::Services;
use keypact_shared::errors;
use keypact_shared::ids::SessionId;
use keypact_support::sorted::SortedMap;

use super::driver::Ending;
use super::plan::{Plan, covers_keyspace};

/// A submitted share's tag is its driver's number, followed by this many bits of its position.
pub(super) const POSITION_BITS: u32 = 16;

/// A share that must be planned again, with the tag for its reply.
pub(super) type Remainder = (u64, Request);

struct Share {
    group: GroupId,
    database: u8,
    commands: Vec<Command>,
    /// Until it is submitted.
    entry: Option<Command>,
    is_remainder: bool,
}

pub(super) struct Shares {
    program: Program,
    order: Vec<GroupId>,
    /// Ordered by group, except that the share with the watch or the token is first, and runs before the others.
    shares: Vec<Share>,
    replies: SortedMap<GroupId, std::vec::IntoIter<Value>>,
    failure: Option<Value>,
    /// The positions of the shares whose keys have moved.
    rejected: Vec<usize>,
    /// Whether a share means the same in any partition that has its keys.
    is_movable: bool,
    is_single: bool,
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
        let mut order = Vec::new();
        let mut commands = SortedMap::<GroupId, Vec<Command>>::new();
        for (group, command) in program.advance(Vec::new()) {
            order.push(group);
            commands.entry(group).or_default().push(command);
        }
        let mut shares = Vec::new();
        let mut first_wave = claims.len();
        let catalog = cx.catalog();
        for (group, claim) in claims {
            let commands = commands.remove(&group).unwrap_or_default();
            let build = match commands.iter().any(script::is_call) {
                true => script::transaction,
                false if catalog.supports(Feature::MeteredRequests) => whole_batch,
                false => entry::batch,
            };
            let mut share = build(claim.watches.first().copied(), &commands);
            if let Some(token) = &request.token {
                // Each partition records the token, so that a repeat applies only the missing shares.
                share = once::wrap(token, &share);
            }
            let keyspace = catalog.group(group).and_then(|group| catalog.keyspace(group.keyspace));
            let database = keyspace.map_or(0, |keyspace| catalog.databases().number_of(keyspace));
            shares.push(Share { group, database, commands, entry: Some(share), is_remainder: false });
            if claim.token.is_some() || !claim.watches.is_empty() {
                shares.rotate_right(1);
                first_wave = 1;
            }
        }
        let mut shares = Shares {
            program,
            order,
            shares,
            replies: SortedMap::new(),
            failure: None,
            rejected: Vec::new(),
            is_movable: request.token.is_none() && !covers_keyspace(request),
            is_single: request.is_single,
            awaited: 0,
            driver,
        };
        shares.submit(cx, first_wave);
        shares
    }

    fn submit(&mut self, cx: &mut Services<'_>, count: usize) {
        for (position, share) in (0..).zip(&mut self.shares[..count]) {
            if let Some(entry) = share.entry.take() {
                cx.submit(share.group, self.driver << POSITION_BITS | position, entry);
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
        remainders: &mut Vec<Remainder>,
    ) -> Option<Ending> {
        let position = (tag % (1 << POSITION_BITS)) as usize;
        let Share { group, is_remainder, .. } = self.shares[position];
        self.awaited -= 1;
        match reply {
            reply if is_remainder && self.is_single && !matches!(reply, Value::Error(_)) => {
                self.replies.insert(group, vec![reply].into_iter());
            }
            Value::Array(replies) => {
                self.replies.insert(group, replies.into_iter());
                // A remainder's driver has recorded its writes.
                let position = (!is_remainder).then(|| cx.last_submitted_write(group)).flatten();
                cx.client(session).note_write(group, position);
            }
            failure if self.is_movable && !is_remainder && entry::is_wrong_partition(&failure) => {
                self.rejected.push(position)
            }
            failure if self.failure.is_none() || errors::has_code(&failure, "UNCERTAIN") => {
                self.failure = Some(failure)
            }
            _ => {}
        }
        if self.awaited == 0 && self.failure.is_none() {
            if self.replies.is_empty() {
                return Some(Ending::Failed);
            }
            self.submit(cx, self.shares.len());
            self.take_remainders(remainders);
        }
        (self.awaited == 0).then(|| self.ending())
    }

    fn take_remainders(&mut self, remainders: &mut Vec<Remainder>) {
        for position in self.rejected.drain(..) {
            let share = &mut self.shares[position];
            let mut request = Request::default();
            request.commands.extend(share.commands.drain(..).map(|command| (share.database, command)));
            request.is_single = self.is_single;
            share.is_remainder = true;
            remainders.push((self.driver << POSITION_BITS | position as u64, request));
            self.awaited += 1;
        }
    }

    /// When a partition that has yet to apply its share last showed progress.
    pub(super) fn progress_ns(&self, cx: &Services<'_>) -> u64 {
        let awaited = self
            .shares
            .iter()
            .filter(|share| share.entry.is_none() && !self.replies.contains_key(&share.group));
        awaited.map(|share| cx.progress(share.group).leader_ns).max().unwrap_or(0)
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
                debug_assert!(
                    self.rejected.is_empty() && self.shares.iter().all(|share| share.entry.is_none()),
                    "a request commits only once every share was submitted and none remains rejected"
                );
                let next_reply =
                    |group| self.replies.get_mut(group).and_then(Iterator::next).unwrap_or(Value::Null);
                self.program.advance(self.order.iter().map(next_reply).collect());
                Ending::Committed(self.program.take_reply().expect("independent commands take one round"))
            }
        }
    }
}
