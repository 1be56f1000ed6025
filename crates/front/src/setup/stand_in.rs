//! The parameters that only a node has that stands in for `redis-server`.

use std::collections::BTreeMap;

use keypact_resp::ErrorReply;

const PROTECTED_MODE: &str = "protected-mode";
const APPEND_ONLY: &str = "appendonly";
const SAVE: &str = "save";

/// What a client of another host is told in protected mode. Libraries recognize the first words.
pub const PROTECTED_MODE_REFUSAL: ErrorReply = ErrorReply::fixed(
    "DENIED",
    "Redis is running in protected mode, as Keypact does in its place: \
    the default user has no password, so only clients on the loopback interface or the Unix socket are accepted. \
    Start the server with --requirepass PASSWORD, or with the variable KEYPACT_PASSWORD. \
    If everyone who can reach it may use it, start it with --protected-mode no, or with KEYPACT_PROTECTED_MODE=no.",
);

pub struct StandInParameters {
    /// The directives that describe the process, with their values.
    values: BTreeMap<String, String>,
    /// Whether the data outlives the process. Such a node syncs every write, whatever `save` and `appendonly` say.
    is_persistent: bool,
    has_changed_persistence: bool,
}

impl StandInParameters {
    pub fn new(values: BTreeMap<String, String>, is_persistent: bool) -> StandInParameters {
        StandInParameters { values, is_persistent, has_changed_persistence: false }
    }

    pub fn is_protected(&self) -> bool {
        self.values.get(PROTECTED_MODE).is_some_and(|value| value == "yes")
    }

    pub(crate) fn has_changed_persistence(&self) -> bool {
        self.has_changed_persistence
    }

    pub(crate) fn values(&self) -> &BTreeMap<String, String> {
        &self.values
    }

    /// Checks a new value, and returns it as it is to be shown. `None` if the parameter is not one of those that can change.
    pub(crate) fn check(&self, name: &str, value: &str) -> Option<Result<String, &'static str>> {
        let value = value.to_ascii_lowercase();
        let is_switch = matches!(value.as_str(), "yes" | "no");
        let numbers: Result<Vec<u64>, _> = value.split_whitespace().map(str::parse).collect();
        Some(match name {
            PROTECTED_MODE | APPEND_ONLY if !is_switch => Err("argument must be 'yes' or 'no'"),
            SAVE if !numbers.is_ok_and(|numbers| numbers.len().is_multiple_of(2)) => {
                Err("Invalid save parameters")
            }
            APPEND_ONLY | SAVE if !self.is_persistent && !matches!(value.as_str(), "no" | "") => {
                Err("this server was started without persistence; use SAVE, and restart it with persistence")
            }
            PROTECTED_MODE | APPEND_ONLY | SAVE => Ok(value),
            _ => return None,
        })
    }

    /// Takes a value that [`StandInParameters::check`] has returned.
    pub(crate) fn set(&mut self, name: String, value: String) {
        self.has_changed_persistence |= name != PROTECTED_MODE;
        self.values.insert(name, value);
    }
}
