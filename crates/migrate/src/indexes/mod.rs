//! Copies the definitions of search indexes and their aliases between running servers. The target derives the contents from its keys.
//!
//! No command on an index is replayed. After any sign of a change, a tool [reads](listing) the source's definitions, and makes the
//! target's [equal](mirror). What cannot be copied gets a warning, and fails nothing.

mod info;
mod listing;
pub(crate) mod logged;
mod mirror;

use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use keypact_node::internal::sorted::SortedMap;
use serde::{Deserialize, Serialize};

pub(crate) use self::mirror::{Copied, Mirror};
use crate::host::Instant;
use crate::import::task::Complaints;
use crate::link::{Link, is_permanent};
use crate::server::Server;
use crate::target::quoted;

/// How long a single copy waits for a side that does not answer.
const PATIENCE: Duration = Duration::from_secs(30);

/// Indexes and aliases share the names of a database.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Name {
    database: u64,
    bytes: Vec<u8>,
}

#[derive(Clone, PartialEq)]
pub(crate) enum Definition {
    /// The arguments of its `FT.CREATE`, after the name.
    Index(Vec<Vec<u8>>),
    /// The name of its index.
    Alias(Vec<u8>),
    /// An index exists, but its definition is unknown for this reason.
    Unreadable(String),
}

impl Definition {
    fn label(&self, name: &Name) -> String {
        let kind = if matches!(self, Definition::Alias(_)) { "alias" } else { "index" };
        format!("{kind} {} of database {}", quoted(&name.bytes), name.database)
    }
}

pub(crate) type Definitions = SortedMap<Name, Definition>;

/// Whether the reply to `INFO search` shows an index.
pub(crate) fn exist(info: &[u8]) -> bool {
    let mut counts =
        info.split(|byte| *byte == b'\n').filter_map(|line| line.strip_prefix(b"search_number_of_indexes:"));
    counts.any(|count| !count.starts_with(b"0"))
}

/// Gives the target those of the source's indexes and aliases that it lacks.
pub(crate) fn copy(source: &Server, target: &Server) -> io::Result<()> {
    let mut mirror = Mirror::new(target.database);
    let mut copied = Copied::default();
    let mut source = Link::new(source, None);
    let mut target = Link::new(target, None);
    let Some(wanted) = patiently("source", || mirror.read(&mut source, None))? else { return Ok(()) };
    let plan = patiently("target", || mirror.plan(&wanted, &mut target, &mut copied))?;
    patiently("target", || mirror.apply(&plan, &mut target, &mut copied))
}

fn patiently<T>(side: &str, mut attempt: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    let mut complaints = Complaints::default();
    let began = Instant::now();
    loop {
        match attempt() {
            Err(error) if !is_permanent(&error) && began.elapsed() < PATIENCE => {
                complaints.pause(side, &error)
            }
            result => return result,
        }
    }
}

/// Names that may be aliases. Redis cannot list its aliases, but `FT.INFO` resolves one.
pub(crate) type PossibleAliases = BTreeSet<Vec<u8>>;
