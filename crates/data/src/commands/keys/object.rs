//! `OBJECT` and `MEMORY USAGE`. Neither counts as an access to the key.

use super::*;
use crate::store::{contents, eviction};
use crate::{Command, CommandId, EvictionPolicy};

const IDLETIME: CommandId = CommandId(238);
const FREQ: CommandId = CommandId(239);
const POLICY_NOTE: &str = "Please note that when switching between policies at runtime LRU and LFU data will take some time to adjust.";

fn inspect(view: &View<'_>, arguments: &Arguments, describe: &dyn Fn(&Slot) -> Reply) -> Reply {
    view.peek(argument(arguments, 2)).map_or(Ok(Value::Null), describe)
}

pub(super) fn encoding(view: &View<'_>, arguments: &Arguments) -> Reply {
    inspect(view, arguments, &|slot| Ok(Value::bulk((slot.kind().spec().encoding)(slot, view.revised))))
}

pub(super) fn refcount(view: &View<'_>, arguments: &Arguments) -> Reply {
    inspect(view, arguments, &|_| Ok(Value::Integer(1)))
}

/// What `OBJECT IDLETIME` or `OBJECT FREQ` asks for. Each replica has its own figure, since it knows only the reads that it has served.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AccessFigure {
    /// The seconds since the last access.
    IdleTime,
    /// The logarithmic counter of accesses.
    Frequency,
}

impl AccessFigure {
    /// `None` for any other command. The key is argument 2.
    #[inline(always)]
    pub fn asked_by(command: &Command) -> Option<AccessFigure> {
        match command.id() {
            IDLETIME => Some(AccessFigure::IdleTime),
            FREQ => Some(AccessFigure::Frequency),
            _ => None,
        }
    }

    /// Of two replicas' figures, the one that shows more use.
    pub fn hotter(self, one: i64, other: i64) -> i64 {
        match self {
            AccessFigure::IdleTime => one.min(other),
            AccessFigure::Frequency => one.max(other),
        }
    }

    /// The reply for a key with this access information.
    pub(crate) fn of(self, access: u32, policy: EvictionPolicy, now_ms: u64) -> Reply {
        let figure = match (self, policy.is_lfu()) {
            (AccessFigure::IdleTime, false) => eviction::idle_seconds(access, now_ms),
            (AccessFigure::IdleTime, true) => return Err(policy_error("selected, idle time")),
            (AccessFigure::Frequency, true) => eviction::frequency(access, now_ms),
            (AccessFigure::Frequency, false) => return Err(policy_error("not selected, access frequency")),
        };
        Ok(Value::Integer(figure.into()))
    }

    fn read(self, view: &View<'_>, arguments: &Arguments) -> Reply {
        let local = &view.store.local;
        inspect(view, arguments, &|slot| self.of(slot.access(), local.policy, local.access_ms.get()))
    }
}

pub(super) fn idletime(view: &View<'_>, arguments: &Arguments) -> Reply {
    AccessFigure::IdleTime.read(view, arguments)
}

pub(super) fn freq(view: &View<'_>, arguments: &Arguments) -> Reply {
    AccessFigure::Frequency.read(view, arguments)
}

fn policy_error(detail: &str) -> ErrorReply {
    ErrorReply::err(format!("An LFU maxmemory policy is {detail} not tracked. {POLICY_NOTE}"))
}

pub(super) fn memory_usage(view: &View<'_>, arguments: &Arguments) -> Reply {
    let mut words = Words::new(arguments, 3);
    while words.keyword("samples", 1) {
        if words.integer()? < 0 {
            return Err(SYNTAX);
        }
    }
    words.finish()?;
    inspect(view, arguments, &|slot| Ok(unsigned(contents::entry_bytes(slot))))
}
