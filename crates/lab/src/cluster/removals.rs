//! Keys that are set once and then deleted or left to expire. A key that is gone must never return, and no other may vanish.
//! Some are hashes that expire with their only field.

use keypact_resp::Value;
use keypact_simulator::{Random, Violation};

/// Of one keyspace. The audit reads each deleted one.
const KEYS_MAX: usize = 12;

#[derive(Clone, Copy, Debug)]
pub(super) enum Step {
    Set,
    Delete,
    Read { must_be_gone: bool },
}

#[derive(Debug, Default)]
pub(super) struct Removal {
    pub(super) key: String,
    pub(super) expires: bool,
    /// The deadline is that of a field.
    pub(super) is_hash: bool,
    is_set: bool,
    /// It has an expiry time, or a `DEL` was sent.
    may_be_gone: bool,
    /// A reply has shown that it is gone.
    pub(super) is_gone: bool,
    /// A `DEL` has removed it, which even gossip must make permanent.
    pub(super) is_deleted: bool,
}

/// A random step, with the index of its key and its command.
pub(super) fn draw(
    keyspace: &str,
    has_field_expiry: bool,
    removals: &mut Vec<Removal>,
    random: &mut Random,
) -> Option<(usize, Step, String)> {
    let at = random.index(KEYS_MAX.min(removals.len() + 1));
    let Some(removal) = removals.get_mut(at) else {
        // These sort between the other keys, so splits move them too, and have a number for `ORDER integer`.
        let key = format!("{keyspace}:k{}:{at}", at % 4);
        let expires = random.chance(500_000);
        let expiry = if expires { format!("PX {}", random.between(1, 1_500)) } else { String::new() };
        let is_hash = expires && has_field_expiry && at % 2 == 1;
        let command = if is_hash {
            format!("HSETEX {key} {expiry} FIELDS 1 f v")
        } else {
            format!("SET {key} v {expiry}")
        };
        removals.push(Removal { key, expires, is_hash, may_be_gone: expires, ..Removal::default() });
        return Some((at, Step::Set, command));
    };
    if !removal.is_set {
        return None;
    }
    if !removal.expires && random.chance(400_000) {
        removal.may_be_gone = true;
        return Some((at, Step::Delete, format!("DEL {}", removal.key)));
    }
    let key = &removal.key;
    let command = if removal.is_hash {
        match random.index(3) {
            0 => format!("EXISTS {key}"),
            1 => format!("HLEN {key}"),
            _ => format!("HEXISTS {key} f"),
        }
    } else {
        format!("EXISTS {key}")
    };
    Some((at, Step::Read { must_be_gone: removal.is_gone }, command))
}

impl Removal {
    /// The error is a violation only where the keyspace is linearizable.
    pub(super) fn answered(&mut self, step: Step, reply: &Value) -> Result<(), Violation> {
        match (step, reply) {
            (_, Value::Error(_)) | (Step::Read { must_be_gone: false }, Value::Integer(1)) => {}
            (Step::Set, _) => self.is_set = true,
            (Step::Delete, Value::Integer(1)) if !self.is_deleted => {
                self.is_gone = true;
                self.is_deleted = true;
            }
            (_, Value::Integer(0)) if self.may_be_gone => self.is_gone = true,
            _ => {
                return Err(Violation::new(
                    "removal-is-final",
                    format!("unexpected reply {reply:?} to {step:?} of {self:?}"),
                ));
            }
        }
        Ok(())
    }
}
