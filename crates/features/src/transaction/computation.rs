//! The driver's work between two rounds: decoding the replies, computing the commands' results, and building the next round.
//!
//! It owns its inputs, so it runs the same on the main thread and in a job.

use bytes::Bytes;
use keypact_data::internal::account::meter;
use keypact_data::once::{self, Token};
use keypact_data::transaction::{Program, Step};
use keypact_protocol::GroupId;
use keypact_resp::{ErrorReply, Value};
use keypact_support::sorted::SortedMap;

use super::message::Replies;

/// The estimate for decoding or encoding one byte of replies.
const CODEC_NS_PER_BYTE: u64 = 2;
/// The size assumed for an element of a reply.
const ELEMENT_BYTES: usize = 16;

/// Where the client's reply is stored under its token.
#[derive(Clone)]
pub(super) struct TokenRecord {
    pub(super) token: Token,
    pub(super) keys: Vec<(GroupId, Bytes)>,
    pub(super) room_bytes: usize,
}

pub(super) struct Computation {
    pub(super) program: Program,
    /// The group of each step of the last round.
    pub(super) order: Vec<GroupId>,
    pub(super) replies: SortedMap<GroupId, Replies>,
    pub(super) record: Option<TokenRecord>,
}

pub(super) struct Computed {
    pub(super) program: Program,
    pub(super) steps: Vec<Step>,
    /// The client's reply, once it is known.
    pub(super) reply: Option<Value>,
    /// A command was refused for resources, so the transaction ends with this error and applies nothing.
    pub(super) refusal: Option<ErrorReply>,
}

/// O(1), so nested elements count by their number only.
fn approximate_bytes(reply: &Value) -> usize {
    match reply {
        Value::Bulk(bytes) => bytes.len(),
        Value::Array(elements) | Value::Set(elements) => elements.len() * ELEMENT_BYTES,
        Value::Map(pairs) => 2 * pairs.len() * ELEMENT_BYTES,
        _ => ELEMENT_BYTES,
    }
}

impl Computation {
    pub(super) fn cost_ns(&self) -> u64 {
        let mut bytes = 0;
        let mut encoded_bytes = 0;
        for replies in self.replies.values() {
            match replies {
                Replies::Encoded(encoded) => encoded_bytes += encoded.len() as u64,
                Replies::Decoded(Value::Array(each)) => {
                    bytes += each.iter().map(approximate_bytes).sum::<usize>() as u64
                }
                Replies::Decoded(_) => {}
            }
        }
        let total_bytes = bytes + encoded_bytes;
        let recorded_bytes = if self.record.is_some() { total_bytes } else { 0 };
        (encoded_bytes + recorded_bytes) * CODEC_NS_PER_BYTE + self.program.advance_cost_ns(total_bytes)
    }

    /// `None` if a partition's replies are malformed.
    pub(super) fn run(self) -> Option<Computed> {
        let Computation { mut program, order, replies, record } = self;
        let decoded =
            replies.into_iter().map(|(group, replies)| Some((group, replies.into_values()?.into_iter())));
        let mut replies: SortedMap<_, _> = decoded.collect::<Option<_>>()?;
        let next_reply = |group| replies.get_mut(group).and_then(Iterator::next).unwrap_or(Value::Null);
        let mut steps = program.advance(order.iter().map(next_reply).collect());
        let reply = program.take_reply();
        if let (Some(reply), Some(TokenRecord { token, keys, room_bytes })) = (&reply, record) {
            steps.extend(
                keys.iter().map(|(group, key)| (*group, once::record(room_bytes, &token, key, reply))),
            );
        }
        Some(Computed { refusal: program.refusal().cloned(), program, steps, reply })
    }

    fn duplicate(&self) -> Computation {
        Computation {
            program: self.program.duplicate(),
            order: self.order.clone(),
            replies: self.replies.clone(),
            record: self.record.clone(),
        }
    }

    /// The work of a metered job. Only a computation that may multiply its input has to be undone, and so needs a copy of that.
    pub(super) fn into_attempt(self) -> impl FnMut() -> Option<Option<Computed>> + Send {
        let mut computation = Some(self);
        move || {
            let Some(kept) = computation.as_ref().filter(|it| it.program.may_multiply()) else {
                return computation.take().map(Computation::run);
            };
            let computed = meter::command(|| kept.duplicate().run()).unwrap_or_else(|refusal| {
                Some(Computed {
                    program: Program::default(),
                    steps: Vec::new(),
                    reply: None,
                    refusal: Some(refusal),
                })
            });
            (!meter::is_contended()).then_some(computed)
        }
    }
}
