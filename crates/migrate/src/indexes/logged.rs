//! What the search modules write to files and replication streams.

use keypact_data::rdb::decode::{SEARCH_INDEXES, SPELLING_DICTIONARIES};
use keypact_node::internal::sorted::SortedSet;
use keypact_resp::Arguments;

use crate::output::note;
use crate::target::quoted;
use crate::writer::Writer;

const NAMES_MAX: usize = 4_096;

/// A command whose first argument is no key.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Logged {
    Define,
    Drop,
    AddAlias,
    DeleteAlias,
    Synonyms,
    Dictionary,
    /// The nodes of a cluster exchange definitions in a format of their own.
    Internal,
}

impl Logged {
    /// Redis logs variants of its commands, such as `_FT._CREATEIFNX`.
    pub(crate) fn of(name: &[u8]) -> Option<Logged> {
        let (family, rest) = name.strip_prefix(b"_").unwrap_or(name).split_at_checked(3)?;
        if !family.eq_ignore_ascii_case(b"ft.") {
            return None;
        }
        let verb = rest.strip_prefix(b"_").unwrap_or(rest).to_ascii_lowercase();
        let verbs = [
            ("create", Logged::Define),
            ("alter", Logged::Define),
            ("drop", Logged::Drop),
            ("aliasadd", Logged::AddAlias),
            ("aliasupdate", Logged::AddAlias),
            ("aliasdel", Logged::DeleteAlias),
            ("synupdate", Logged::Synonyms),
            ("dictadd", Logged::Dictionary),
            ("dictdel", Logged::Dictionary),
            ("restore", Logged::Internal),
            ("internal_update", Logged::Internal),
        ];
        verbs.iter().find(|(start, _)| verb.starts_with(start.as_bytes())).map(|found| found.1)
    }

    /// What the command has created.
    pub(crate) fn subject(self, name: &[u8]) -> String {
        let kind = match self {
            Logged::Define | Logged::Drop => "index",
            Logged::AddAlias | Logged::DeleteAlias => "alias",
            Logged::Synonyms => "the synonyms of index",
            Logged::Dictionary => "spelling dictionary",
            Logged::Internal => return "the indexes from other nodes".to_owned(),
        };
        format!("{kind} {}", quoted(name))
    }
}

/// Whether the command drops an index together with keys that it does not name. Current servers log a `DEL` for each instead.
pub(crate) fn deletes_documents(command: &Arguments) -> bool {
    let name = command.get(0).unwrap_or_default();
    Logged::of(name) == Some(Logged::Drop)
        && match command.get(2) {
            Some(option) => option.eq_ignore_ascii_case(b"dd"),
            None => name.to_ascii_lowercase().ends_with(b".drop"),
        }
}

/// Whether this reason for skipping a module's record concerns only search.
pub(crate) fn is_search_data(reason: &str) -> bool {
    [SEARCH_INDEXES, SPELLING_DICTIONARIES].contains(&reason)
}

/// Reports the module data of a file. Any other than that of search makes the copy incomplete.
pub(crate) fn report_module_data(reason: &str, writer: &mut Writer) {
    if is_search_data(reason) {
        note(format!("warning: {reason}"))
    } else {
        writer.omit("module data", reason)
    }
}

/// What the search commands of an append-only file have created.
#[derive(Default)]
pub(crate) struct Omissions {
    subjects: SortedSet<String>,
    has_unknown_deletions: bool,
}

impl Omissions {
    /// Returns whether the command is one of those.
    pub(crate) fn take(&mut self, command: &Arguments) -> bool {
        let Some(logged) = command.get(0).and_then(Logged::of) else { return false };
        let subject = logged.subject(command.get(1).unwrap_or_default());
        if matches!(logged, Logged::Drop | Logged::DeleteAlias) {
            self.subjects.remove(&subject);
        } else if self.subjects.len() < NAMES_MAX {
            self.subjects.insert(subject);
        }
        self.has_unknown_deletions |= deletes_documents(command);
        true
    }

    pub(crate) fn report(&self, writer: &mut Writer) {
        if !self.subjects.is_empty() {
            let subjects = Vec::from_iter(self.subjects.iter().map(String::as_str)).join(", ");
            note(format!("warning: {SEARCH_INDEXES}. This one has {subjects}"));
        }
        if self.has_unknown_deletions {
            writer.omit(
                "a command of the append-only file",
                "it deletes the documents of an index without naming them",
            );
        }
    }
}
