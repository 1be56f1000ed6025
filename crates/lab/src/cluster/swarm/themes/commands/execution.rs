//! What was seen of one execution of a command, and the checks that need nothing else.

use std::fmt;
use std::rc::Rc;

use keypact_checker::internal::Content;
use keypact_resp::Value;
use keypact_simulator::Violation;

use super::forms::Case;
use super::keys::{Key, KeyState};
use super::ways::Way;
use crate::clients::require;
use crate::exemptions::Exemption;
use crate::node::disk::WALL_START_MS;

/// Every duration in the forms is a multiple of this, and a seed takes less than half of it.
const TIME_UNIT_MS: u64 = 1_000_000;
/// The times that the forms give as such begin here, after all that they give as durations.
const ABSOLUTE_FROM_MS: u64 = 1_800_000_000_000;

pub(super) struct Execution {
    pub(super) case: Rc<Case>,
    pub(super) way: Way,
    pub(super) keys: Vec<Key>,
    pub(super) before: Vec<KeyState>,
    /// Those to all commands of the way.
    pub(super) replies: Vec<Value>,
    pub(super) after: Vec<KeyState>,
}

impl fmt::Display for Execution {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Execution { case, way, keys, before, replies, after } = self;
        write!(f, "{:?} got {replies:?}, and turned {before:?} into {after:?}", way.commands(case, keys))
    }
}

/// Removes the moment of the execution from the times that count from it.
fn timeless(mut state: KeyState) -> KeyState {
    let round = |time_ms: &mut u64| {
        // A clock that is behind can put a time just before a whole unit, so this rounds to the nearest one.
        let shifted_ms = time_ms.saturating_add(TIME_UNIT_MS / 2);
        if shifted_ms >= WALL_START_MS && *time_ms < ABSOLUTE_FROM_MS {
            *time_ms = shifted_ms - (shifted_ms - WALL_START_MS) % TIME_UNIT_MS;
        }
    };
    let (content, deadline_ms) = state.as_mut()?;
    deadline_ms.iter_mut().for_each(round);
    match content {
        Content::Hash(fields) => fields.values_mut().flat_map(|(_, deadline_ms)| deadline_ms).for_each(round),
        Content::Stream(stream) => {
            let pending = stream.groups.values_mut().flat_map(|group| group.pending.values_mut());
            pending.for_each(|entry| round(&mut entry.delivered_ms));
        }
        _ => {}
    }
    state
}

impl Execution {
    pub(super) fn require(
        &self,
        holds: bool,
        property: &'static str,
        detail: impl FnOnce() -> String,
    ) -> Result<(), Violation> {
        require(holds, property, || format!("{}: {self}", detail()))
    }

    pub(super) fn has_failed(&self) -> bool {
        matches!(self.way.reply(&self.replies), Value::Error(_))
    }

    pub(super) fn has_changed(&self, index: usize) -> bool {
        self.before[index] != self.after[index]
    }

    fn may_write(&self, index: usize) -> bool {
        self.keys[index].role.may_change() && !self.has_failed()
    }

    /// Whether nothing can have written to the key, not even the value that it had.
    pub(super) fn is_untouched(&self, index: usize) -> bool {
        let was_renamed = self.way.waits && index == 0;
        !(self.may_write(index) || self.keys[index].has_expired || was_renamed)
    }

    pub(super) fn check_sources(&self) -> Result<(), Violation> {
        for index in 0..self.keys.len() {
            let holds = self.may_write(index) || !self.has_changed(index);
            self.require(holds, "only-writes-change", || format!("key {index} has changed"))?;
        }
        Ok(())
    }

    /// A reply without the names of the keys, and without what the form leaves open.
    fn describe(&self, reply: &Value, is_from_script: bool) -> String {
        let describe = |part| self.describe(part, is_from_script);
        let mut parts: Vec<String> = match reply {
            // A Lua table ends at its first nil.
            Value::Array(parts) | Value::Set(parts) => {
                parts.iter().take_while(|part| !is_from_script || !part.is_null()).map(describe).collect()
            }
            Value::Map(pairs) => {
                pairs.iter().map(|(name, value)| describe(name) + &describe(value)).collect()
            }
            Value::Integer(0..) if self.case.has_trait("timed") => return "a number".to_owned(),
            Value::Bulk(_) | Value::Double(_) if self.case.has_trait("random") => {
                return "a value".to_owned();
            }
            _ => {
                let rename = |text: String, key: &Key| text.replace(&key.name, &format!("@{}", key.position));
                return self.keys.iter().fold(format!("{reply:?}"), rename);
            }
        };
        let is_array = matches!(reply, Value::Array(_));
        if !is_array || self.case.has_trait("unordered") {
            parts.sort();
        }
        if is_array { format!("[{}]", parts.join(", ")) } else { format!("{{{}}}", parts.join(", ")) }
    }

    /// Checks the replies to a repeat under the same token.
    pub(super) fn check_repeat(&self, replies: &[Value]) -> Result<(), Violation> {
        // A script runs once, at the leader, and all replicas store its reply.
        let asks_replica =
            matches!(self.case.name, "object|idletime" | "object|freq") && self.way.call.is_none();
        let shapes = |replies: &[Value]| Vec::from_iter(replies.iter().map(|it| self.describe(it, false)));
        let holds = replies == self.replies
            || Exemption::RepeatedAccessFigure
                .applies(asks_replica && shapes(replies) == shapes(&self.replies));
        self.require(holds, "once-is-once", || format!("a repeat got {replies:?}"))
    }

    /// Compares it with the plain execution of the same case.
    pub(super) fn check_twin(&self, twin: &Execution) -> Result<(), Violation> {
        // Both replies are cut as a script would cut them, although only this one may come from a script.
        let is_from_script = self.way.call.is_some();
        let [own, other] = [self, twin]
            .map(|execution| execution.describe(execution.way.reply(&execution.replies), is_from_script));
        self.require(own == other, "same-in-every-way", || format!("{twin}, but the reply differs here"))?;
        let [own, other] = [self, twin].map(|execution| execution.after.iter().cloned().map(timeless));
        let holds = self.case.has_trait("random") || own.eq(other);
        self.require(holds, "same-in-every-way", || format!("{twin}, but the effect differs here"))
    }
}
