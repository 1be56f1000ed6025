//! The command table: one row per command and subcommand, as data. It feeds parsing, routing, dispatch and `COMMAND`.
//!
//! A command's number is what stands in the log and on the wire; a number is never given to another command.

pub(crate) mod across;
mod family;
pub(crate) mod keys;
pub(crate) mod owner;
pub(crate) mod prelude;

use core::ops::BitOr;

use keypact_resp::{Arguments, Value};

use crate::arguments::Reply;
use crate::command::bookkeeping::Bookkeeping;
use crate::command::context::{View, Write};
use crate::command::cost::Cost;
use crate::command::reach::Reach;
use crate::convergent::commands::rule::Rule;
use crate::values::Kind;
use across::Across;
pub use family::{Family, Support};
use keys::Movable;

/// Every command that a client can name.
pub static TABLE: &[Spec] = ROWS.split_at(all_rows().1).0;
static ROWS: [Spec; row_count()] = all_rows().0;

/// The highest id of a partition command at cluster version 1.
const LAST_VERSION_1_ID: u16 = 59;
/// Partition commands that cluster version 3 adds are numbered from here.
pub(crate) const FIRST_VERSION_3_ID: u16 = 1_536;
/// All commands that cluster version 4 adds are numbered from here, the node's own too.
pub(crate) const FIRST_VERSION_4_ID: u16 = 2_048;
/// All commands that cluster version 5 adds are numbered from here.
pub(crate) const FIRST_VERSION_5_ID: u16 = 3_072;
/// All commands that cluster version 6 adds are numbered from here.
pub(crate) const FIRST_VERSION_6_ID: u16 = 3_584;

/// The number of a command in the table, in the log and on the wire.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct CommandId(pub u16);

/// Properties of a command, as bits.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Flags(u32);

impl Flags {
    /// None of them.
    pub const NONE: Flags = Flags(0);
    /// Changes data: goes through the log.
    pub const WRITE: Flags = Flags(1);
    /// Reads data only.
    pub const READONLY: Flags = Flags(1 << 1);
    /// May need more memory: refused before it is proposed when there is none.
    pub const DENYOOM: Flags = Flags(1 << 2);
    /// For operators.
    pub const ADMIN: Flags = Flags(1 << 3);
    /// Not within scripts.
    pub const NOSCRIPT: Flags = Flags(1 << 4);
    /// Answered while the node still loads.
    pub const LOADING: Flags = Flags(1 << 5);
    /// Answered by a node that can't vouch for its data.
    pub const STALE: Flags = Flags(1 << 6);
    /// Constant or logarithmic time.
    pub const FAST: Flags = Flags(1 << 7);
    /// Allowed before the client has authenticated.
    pub const NO_AUTH: Flags = Flags(1 << 8);
    /// Allowed while a script blocks everyone else.
    pub const ALLOW_BUSY: Flags = Flags(1 << 9);
    /// In category `@dangerous`: slow or destructive over the whole keyspace, or telling of the machine.
    pub const DANGEROUS: Flags = Flags(1 << 10);
    /// Has no key but concerns every partition of the keyspace.
    pub const KEYSPACE: Flags = Flags(1 << 11);
    /// Has subcommands.
    pub const CONTAINER: Flags = Flags(1 << 12);
    /// May wait for data. A partition only ever makes one non-blocking attempt.
    pub const BLOCKING: Flags = Flags(1 << 13);
    /// Part of publish/subscribe.
    pub const PUBSUB: Flags = Flags(1 << 14);
    /// Refused inside `MULTI`.
    pub const NO_MULTI: Flags = Flags(1 << 15);
    /// Not a write itself, but may cause one.
    pub const MAY_REPLICATE: Flags = Flags(1 << 16);
    /// Not shown by `MONITOR`.
    pub const SKIP_MONITOR: Flags = Flags(1 << 17);
    /// Not recorded in the slow log.
    pub const SKIP_SLOWLOG: Flags = Flags(1 << 18);
    /// Takes keys, but is valid without any.
    pub const NO_MANDATORY_KEYS: Flags = Flags(1 << 19);

    /// Whether all of `other` are set.
    #[inline]
    pub const fn contains(self, other: Flags) -> bool {
        self.0 & other.0 == other.0
    }

    /// Both together.
    pub const fn and(self, other: Flags) -> Flags {
        Flags(self.0 | other.0)
    }
}

impl BitOr for Flags {
    type Output = Flags;

    fn bitor(self, other: Flags) -> Flags {
        self.and(other)
    }
}

/// What a command can add to the data, which decides whether a full disk refuses it.
#[doc(hidden)]
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Growth {
    /// It deletes whole keys, and carries nothing but their names. Its size is never held against it.
    Deletion,
    /// It reads, removes, or sets an expiry time.
    Nothing,
    /// It moves an element to another key, or notes its delivery. A worker needs that before it can remove a job.
    Delivery,
    /// New keys, elements or longer values.
    Data,
}

/// Who carries a command out.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Place {
    /// The partition that owns its keys; all partitions if it has [`Flags::KEYSPACE`].
    Partition,
    /// The node or connection that received it.
    Node,
}

/// Where `COMMAND DOCS` lists a command.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Group {
    /// On strings.
    String,
    /// On keys of any type.
    Generic,
    /// On the node.
    Server,
    /// On the connection.
    Connection,
}

impl Group {
    /// Its name in `COMMAND DOCS`.
    pub fn name(self) -> &'static str {
        match self {
            Group::String => "string",
            Group::Generic => "generic",
            Group::Server => "server",
            Group::Connection => "connection",
        }
    }
}

/// Runs a command. Only this crate can name the functions behind it.
#[derive(Clone, Copy)]
pub(crate) enum Handler {
    Read(fn(&View<'_>, &Arguments) -> Reply),
    Mutate(fn(&mut Write<'_>, &Arguments) -> Reply),
    /// Not ours: the node's.
    Node,
}

/// One row of the table.
pub struct Spec {
    /// Its number.
    pub id: CommandId,
    /// Lower-case; a subcommand is `container|name`.
    pub name: &'static str,
    /// Number of arguments, the name included (and the container's, for a subcommand); negative: at least so many.
    pub arity: i16,
    /// Its properties.
    pub flags: Flags,
    /// Index of the first key among the arguments; 0: it has no keys.
    pub first_key: i16,
    /// Index of the last key; negative: counted from the end, -1 is the last argument.
    pub last_key: i16,
    /// From one key to the next.
    pub key_step: i16,
    /// What it does to its keys, as in the key specifications of `COMMAND INFO`.
    pub key_flags: &'static [&'static str],
    /// Its group.
    pub group: Group,
    /// The version of Redis that brought it (for our own commands, of Keypact).
    pub since: &'static str,
    /// Time it takes.
    pub complexity: &'static str,
    /// One sentence on what it does.
    pub summary: &'static str,
    /// Its arguments: `[optional]`, `one | other`, `repeated ...`; upper case is to be written as it stands.
    pub syntax: &'static str,
    /// Hints for clients, as in `COMMAND INFO`.
    pub tips: &'static [&'static str],
    pub(crate) handler: Handler,
    pub(crate) cost: Cost,
    pub(crate) family: Family,
    pub(crate) movable: Movable,
    /// Flags of the keys after the first, where they differ from `key_flags`.
    pub(crate) other_key_flags: &'static [&'static str],
    pub(crate) support: Support,
    /// Whether a call has an option that the command lacked when it was released.
    pub(crate) has_newer_option: Option<fn(&Arguments) -> bool>,
    /// Whether such a call is also an [extended](crate::command::revision) write.
    pub(crate) is_extensible: bool,
    pub(crate) in_gossip: Rule,
    pub(crate) across: Across,
    /// The index of the first argument that can be an option, if options decide which policies can serve the command.
    pub(crate) first_option: Option<u8>,
    /// The flags of a call's key, if they depend on its options.
    pub(crate) call_key_flags: Option<KeyFlags>,
    /// Whether `BY` and `GET` patterns can select keys that the command does not name.
    pub(crate) has_patterns: bool,
    /// Whether it marks its keys as used. A read that only reports on a key of any type does not.
    pub(crate) is_access: bool,
    /// Whether it can make a string that is longer than its arguments.
    pub(crate) grows_strings: bool,
    /// Whether its calls get the [version 5 mark](crate::command::revision).
    pub(crate) is_changed_in_version_5: bool,
    /// Whether a call looks at the values of its keys, and not only at their types and deadlines. If so, values on disk are loaded for it.
    pub(crate) uses_values: fn(&Arguments) -> bool,
    /// What a write uses of a collection that is partly on disk, if that can be known in advance.
    pub(crate) reach: Option<Reach>,
    /// What a write without [`Flags::DENYOOM`] adds to the parts of a collection that cannot leave memory.
    pub(crate) bookkeeping: Option<Bookkeeping>,
    /// Unless the row says otherwise, the calls that add data are those that the memory limit refuses.
    pub(crate) growth: fn(&Arguments) -> Growth,
}

type KeyFlags = fn(&Arguments) -> &'static [&'static str];

impl Spec {
    /// Records a difference from Redis.
    pub(crate) const fn differs(self, difference: &'static str) -> Spec {
        Spec { support: Support::Different(difference), ..self }
    }

    /// Records options that a released command has gained. A call that passes `test` is [revised](crate::command::revision),
    /// and the handler must accept these options only then.
    pub(crate) const fn newer_options(self, test: fn(&Arguments) -> bool) -> Spec {
        Spec { has_newer_option: Some(test), ..self }
    }

    /// Records input that a released write accepts from cluster version 4 on. A call that passes `test` is revised and
    /// [extended](crate::command::revision), and the handler must accept that input only then.
    pub(crate) const fn extended_by(self, test: fn(&Arguments) -> bool) -> Spec {
        Spec { is_extensible: true, ..self.newer_options(test) }
    }

    /// Sets the flags of the keys after the first.
    pub(crate) const fn other_keys(self, other_key_flags: &'static [&'static str]) -> Spec {
        Spec { other_key_flags, ..self }
    }

    /// States how the command runs when its keys are in several partitions.
    pub(crate) const fn across(self, across: Across) -> Spec {
        Spec { across, ..self }
    }

    /// Makes traffic profiles record the command's options, from this argument on.
    pub(crate) const fn options_from(self, index: u8) -> Spec {
        Spec { first_option: Some(index), ..self }
    }

    /// Derives the flags of the command's key from a call's options.
    pub(crate) const fn key_flags_by(self, flags: KeyFlags) -> Spec {
        Spec { call_key_flags: Some(flags), ..self }
    }

    /// Marks a command that can make a string which is longer than its arguments.
    pub(crate) const fn growing_strings(self) -> Spec {
        Spec { grows_strings: true, ..self }
    }

    /// Marks a released command that behaves differently from cluster version 5 on. That includes each one that can take far more memory
    /// or time than the size of its arguments and its data, and so needs an [allowance](crate::command::allowance).
    pub(crate) const fn changed_in_version_5(self) -> Spec {
        Spec { is_changed_in_version_5: true, ..self }
    }

    /// Marks a command that never looks at the values of its keys.
    pub(crate) const fn ignoring_values(self) -> Spec {
        self.using_values_if(|_| false)
    }

    /// Marks a command whose options decide that.
    pub(crate) const fn using_values_if(self, uses_values: fn(&Arguments) -> bool) -> Spec {
        Spec { uses_values, ..self }
    }

    /// States what a write uses of a collection that is partly on disk.
    pub(crate) const fn reaching(self, reach: Reach) -> Spec {
        Spec { reach: Some(reach), ..self }
    }

    /// States what a write adds to the parts of a collection that cannot leave memory.
    pub(crate) const fn with_bookkeeping(self, bookkeeping: Bookkeeping) -> Spec {
        Spec { bookkeeping: Some(bookkeeping), ..self }
    }

    /// Marks a command that only deletes keys.
    pub(crate) const fn deleting_keys(self) -> Spec {
        self.growth_by(|_| Growth::Deletion)
    }

    /// Marks a command with which a worker takes a job without removing it.
    pub(crate) const fn taking_jobs(self) -> Spec {
        self.growth_by(|_| Growth::Delivery)
    }

    /// Marks a write that Redis allows at the memory limit, but that frees nothing and can need much space on disk.
    pub(crate) const fn adding_data(self) -> Spec {
        self.growth_by(|_| Growth::Data)
    }

    /// Marks a command whose options decide what it adds.
    pub(crate) const fn growth_by(self, growth: fn(&Arguments) -> Growth) -> Spec {
        Spec { growth, ..self }
    }

    /// Marks a command that takes `BY` and `GET` patterns.
    pub(crate) const fn with_patterns(self) -> Spec {
        Spec { has_patterns: true, ..self }
    }

    /// Marks a read of any type that counts as a use of its keys.
    pub(crate) const fn counts_as_access(self) -> Spec {
        Spec { is_access: true, ..self }
    }

    /// How the command runs when its keys are in several partitions.
    #[doc(hidden)]
    pub fn across_partitions(&self) -> Across {
        self.across
    }

    /// Whether `BY` and `GET` patterns can select keys that the command does not name.
    #[doc(hidden)]
    pub fn has_patterns(&self) -> bool {
        self.has_patterns
    }

    /// If the command's type has another format in Redis, the reason why an import cannot repeat the command.
    #[doc(hidden)]
    pub fn foreign_format(&self) -> Option<&'static str> {
        let mut modules = Kind::ALL.iter().filter_map(|kind| kind.spec().rdb.module.as_ref());
        modules.find(|module| module.family == self.family).map(|module| module.foreign_reason)
    }

    /// The command's family; finer than [`Spec::group`].
    #[inline]
    pub fn family(&self) -> Family {
        self.family
    }

    /// How the command compares with Redis in Raft, chain and leader-follower keyspaces.
    pub fn support(&self) -> Support {
        self.support
    }

    /// The cluster version from which the command may be logged or forwarded; 1 for the node's own commands that are numbered
    /// below 2048.
    #[inline]
    pub fn min_cluster_version(&self) -> u32 {
        match self.id.0 {
            ..=LAST_VERSION_1_ID => 1,
            FIRST_VERSION_6_ID.. => 6,
            FIRST_VERSION_5_ID.. => 5,
            FIRST_VERSION_4_ID.. => 4,
            _ if self.place() == Place::Node => 1,
            FIRST_VERSION_3_ID.. => 3,
            _ => 2,
        }
    }

    /// Whether the command takes keys, at fixed positions or not.
    #[inline]
    pub fn has_keys(&self) -> bool {
        self.first_key != 0 || self.movable != Movable::None
    }

    /// Whether it goes through the log.
    #[inline]
    pub fn is_write(&self) -> bool {
        self.flags.contains(Flags::WRITE)
    }

    /// Who carries it out.
    #[inline]
    pub fn place(&self) -> Place {
        match self.handler {
            Handler::Node => Place::Node,
            Handler::Read(_) | Handler::Mutate(_) => Place::Partition,
        }
    }

    /// Whether it may have `count` arguments, the name included.
    #[inline]
    pub fn takes(&self, count: usize) -> bool {
        let arity = usize::from(self.arity.unsigned_abs());
        if self.arity < 0 { count >= arity } else { count == arity }
    }

    /// The container's name, if this is a subcommand.
    pub fn container(&self) -> Option<&'static str> {
        self.name.split_once('|').map(|(container, _)| container)
    }

    /// Indices of the fixed-position keys in a call with `count` arguments. [`crate::Command::key_indices`] finds all keys.
    #[inline]
    pub fn key_indices(&self, count: usize) -> core::iter::StepBy<core::ops::Range<usize>> {
        if self.first_key == 0 {
            return (0..0).step_by(1);
        }
        let end = match self.last_key {
            last @ 0.. => last as usize + 1,
            last => (count + 1).saturating_sub(usize::from(last.unsigned_abs())),
        };
        (self.first_key as usize..end.min(count)).step_by(self.key_step as usize)
    }

    /// `container|name` rows below this one.
    pub fn subcommands(&'static self) -> impl Iterator<Item = &'static Spec> {
        TABLE.iter().filter(|row| row.container() == Some(self.name))
    }

    /// Whether it runs on every partition of the keyspace.
    pub fn is_keyspace_wide(&self) -> bool {
        self.flags.contains(Flags::KEYSPACE)
    }
}

impl core::fmt::Debug for Spec {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        f.write_str(self.name)
    }
}

/// Slots of the name index: a power of two, several times the number of rows, so that probes are short.
const NAME_SLOTS: usize = 2048;
/// One above the highest number that a command may have.
pub const MAX_IDS: usize = 4096;
const EMPTY: u16 = u16::MAX;

/// Row by name, open addressing; and row by number. Built by the compiler.
static BY_NAME: [u16; NAME_SLOTS] = index_by_name();
static BY_ID: [u16; MAX_IDS] = index_by_id();

/// Spreads names over the slots. Folding a letter's case is one bit; other bytes may collide, and are compared anyway.
#[inline]
const fn name_slot(name: &[u8]) -> usize {
    let length = name.len();
    if length == 0 {
        return 0;
    }
    let first = (name[0] | 0x20) as usize;
    let middle = (name[length / 2] | 0x20) as usize;
    let before_last = (name[length.saturating_sub(2)] | 0x20) as usize;
    let last = (name[length - 1] | 0x20) as usize;
    (first * 31 + middle * 131 + before_last * 211 + last * 17 + length * 71) % NAME_SLOTS
}

/// The rows of the `index`th module that has any.
const fn module_rows(index: usize) -> Option<&'static [Spec]> {
    use crate::{commands, values};
    match index.checked_sub(values::ROWS.len()) {
        None => Some(values::ROWS[index]),
        Some(index) if index < commands::ROWS.len() => Some(commands::ROWS[index]),
        Some(_) => None,
    }
}

const fn row_count() -> usize {
    let (mut count, mut module) = (0, 0);
    while let Some(rows) = module_rows(module) {
        count += rows.len();
        module += 1;
    }
    count
}

/// All rows with the internal ones last, and the number of the others.
const fn all_rows() -> ([Spec; row_count()], usize) {
    let mut rows = [const { Spec { ..crate::values::ROWS[0][0] } }; row_count()];
    let (mut front, mut back, mut module) = (0, rows.len(), 0);
    while let Some(mut rest) = module_rows(module) {
        while let [row, others @ ..] = rest {
            assert!(
                matches!(row.handler, Handler::Node) == matches!(row.cost, Cost::Node),
                "a row that a partition executes states its cost after its handler"
            );
            let has_one_key = row.first_key == row.last_key && matches!(row.movable, Movable::None);
            let runs_in_partition =
                !matches!(row.handler, Handler::Node) && !matches!(row.family, Family::Internal);
            assert!(
                has_one_key || !runs_in_partition || !matches!(row.across, Across::Unstated),
                "a row with several keys states how it runs across partitions"
            );
            if matches!(row.family, Family::Internal) || crate::commands::panics::has_row(row.id) {
                back -= 1;
                rows[back] = Spec { ..*row };
            } else {
                rows[front] = Spec { ..*row };
                front += 1;
            }
            rest = others;
        }
        module += 1;
    }
    (rows, front)
}

const fn index_by_name() -> [u16; NAME_SLOTS] {
    assert!(TABLE.len() < EMPTY as usize, "a row's index has 16 bits");
    let mut slots = [EMPTY; NAME_SLOTS];
    let mut row = 0;
    while row < TABLE.len() {
        let name = TABLE[row].name.as_bytes();
        if is_top_level(name) {
            let mut slot = name_slot(name);
            while slots[slot] != EMPTY {
                slot = (slot + 1) % NAME_SLOTS;
            }
            slots[slot] = row as u16;
        }
        row += 1;
    }
    slots
}

/// Whether a row's name is not that of a subcommand.
const fn is_top_level(mut name: &[u8]) -> bool {
    while let [byte, rest @ ..] = name {
        if *byte == b'|' {
            return false;
        }
        assert!(!byte.is_ascii_uppercase(), "a command's name is lower-case");
        name = rest;
    }
    true
}

const fn index_by_id() -> [u16; MAX_IDS] {
    let mut slots = [EMPTY; MAX_IDS];
    let mut row = 0;
    while row < ROWS.len() {
        let id = ROWS[row].id.0 as usize;
        assert!(slots[id] == EMPTY, "a number is given once");
        slots[id] = row as u16;
        row += 1;
    }
    slots
}

/// The row of this name, whatever its case; nothing is allocated. Subcommands are found by [`find_subcommand`].
#[inline]
pub fn find(name: &[u8]) -> Option<&'static Spec> {
    let mut slot = name_slot(name);
    // Ends: the index is mostly empty.
    loop {
        let row = TABLE.get(usize::from(BY_NAME[slot]))?;
        let own = row.name.as_bytes();
        if own.len() == name.len()
            && own.iter().zip(name).all(|(own, byte)| *own == byte.to_ascii_lowercase())
        {
            return Some(row);
        }
        slot = (slot + 1) % NAME_SLOTS;
    }
}

/// The row of this number.
#[inline]
pub fn by_id(id: CommandId) -> Option<&'static Spec> {
    ROWS.get(usize::from(*BY_ID.get(usize::from(id.0))?))
}

/// The row `container|name`, whatever the case. O(rows) if there is none.
pub fn find_subcommand(container: &str, name: &[u8]) -> Option<&'static Spec> {
    // Subcommands mostly follow their container, so the search starts there.
    let (earlier, later) = TABLE.split_at(BY_ID[usize::from(find(container.as_bytes())?.id.0)].into());
    later.iter().chain(earlier).filter(|row| row.name.len() == container.len() + 1 + name.len()).find(|row| {
        let own = row.name.strip_prefix(container).and_then(|rest| rest.strip_prefix('|'));
        own.is_some_and(|own| own.as_bytes().eq_ignore_ascii_case(name))
    })
}

/// What a handler gives back to be sent.
#[inline]
pub(crate) fn reply(result: Reply) -> Value {
    result.unwrap_or_else(Value::Error)
}

#[cfg(test)]
mod tests;
