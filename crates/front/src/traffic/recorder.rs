//! Turns commands into counts. A command with one key usually costs a hash of its prefix and one addition.

use keypact_data::internal::usage::{Options, has_one_key, key_patterns, tag};
use keypact_data::script::Called;
use keypact_data::table::{MAX_IDS, TABLE};
use keypact_data::{Command, Family, Flags, Place, Spec, once};

use super::indexes::IndexPrefixes;
use super::scope::{DATABASES, Scope};
use super::table::Table;
use super::usage::{self, Features, SPANS_ALL, SPANS_NOTHING, Source, Use, spanning, spans};

/// The keys of one command that are looked at. With more, it counts as possible for every prefix.
const KEYS_MAX: usize = 1 << 16;
/// Likewise, the distinct prefixes of a command or transaction, and those that a connection has written since its last `WAIT`.
const SCOPES_MAX: usize = 1_024;
const WRITTEN_SCOPES_MAX: usize = 16;
/// The arguments of a sampled command that are looked at.
pub(super) const SAMPLED_ARGUMENTS_MAX: usize = 64;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Role {
    Ignored,
    /// Its only key is argument 1.
    OneKey,
    /// Any other command on data.
    Keys,
    /// It concerns keys that it does not list: `SORT`, `MOVE`, `COPY` and `KEYRANGE`.
    Indirect,
    /// It may read the keys of an index.
    Search,
    Once,
    Exec,
    Discard,
    Unwatch,
    Select,
    Wait,
}

/// What is known about a command from its row.
#[derive(Clone, Copy)]
struct Traits {
    role: Role,
    source: Source,
    features: Features,
    /// See [`Options::start`].
    options_start: u8,
    /// Of a call without options.
    signature: u32,
}

impl Traits {
    const IGNORED: Traits = Traits {
        role: Role::Ignored,
        source: Source::Read,
        features: 0,
        options_start: u8::MAX,
        signature: 0,
    };

    fn of(spec: &Spec) -> Traits {
        let is_script = spec.family() == Family::Scripting && spec.has_keys();
        let role = match spec.name {
            "once" => Role::Once,
            "exec" => Role::Exec,
            "discard" => Role::Discard,
            "unwatch" => Role::Unwatch,
            "select" => Role::Select,
            "wait" | "waitaof" => Role::Wait,
            "sort" | "sort_ro" | "move" | "copy" | "keyrange" => Role::Indirect,
            name if name == "watch" || is_script => Role::Keys,
            _ if spec.family() == Family::Search && !spec.has_keys() => Role::Search,
            _ if spec.place() != Place::Partition => Role::Ignored,
            _ if has_one_key(spec) => Role::OneKey,
            _ => Role::Keys,
        };
        let features = match spec.name {
            "watch" => usage::WATCH,
            "setex" | "psetex" => usage::DEADLINE,
            name if name.ends_with("expire") || name.ends_with("expireat") => usage::DEADLINE,
            _ if is_script => usage::SCRIPT,
            _ if spec.flags.contains(Flags::BLOCKING) && spec.family() != Family::Stream => usage::BLOCKING,
            _ => 0,
        };
        let source = match role {
            Role::Once | Role::Exec => Source::Envelope,
            _ if is_script && spec.name.ends_with("_ro") => Source::Read,
            _ if is_script || spec.is_write() => Source::Write,
            _ => Source::Read,
        };
        let features = if role == Role::Wait { 0 } else { features };
        let options_start = Options::start(spec).map_or(u8::MAX, |at| at as u8);
        let signature = Use { id: spec.id.0, source, options: 0, features, count: 1 }.signature() as u32;
        Traits { role, source, features, options_start, signature }
    }

    #[inline]
    fn to_use(self, id: u16, options: Options) -> Use {
        let implied = |mask, feature| if options.intersects(mask) { feature } else { 0 };
        let features = self.features
            | implied(Options::DEADLINE, usage::DEADLINE)
            | implied(Options::CONDITION, usage::CONDITION)
            | implied(Options::BLOCK, usage::BLOCKING);
        Use { id, source: self.source, options: options.0, features, count: 1 }
    }

    #[inline(always)]
    fn has_options(&self, command: &Command) -> bool {
        self.options_start != u8::MAX && usize::from(self.options_start) < command.arguments().len()
    }

    #[inline]
    fn use_of(self, command: &Command) -> Use {
        let options = self.has_options(command).then(|| Options::of(command, self.options_start.into()));
        self.to_use(command.id().0, options.unwrap_or_default())
    }
}

/// The keys of a command or transaction.
#[derive(Default, Debug)]
struct Span {
    /// Sorted.
    scopes: Vec<Scope>,
    /// The hash of the first key's tag.
    tag: Option<u64>,
    crosses_tags: bool,
    is_truncated: bool,
}

impl Span {
    fn clear(&mut self) {
        self.scopes.clear();
        self.tag = None;
        self.crosses_tags = false;
        self.is_truncated = false;
    }

    fn add_scope(&mut self, scope: Scope) {
        match self.scopes.binary_search(&scope) {
            Ok(_) => {}
            Err(at) if self.scopes.len() < SCOPES_MAX => self.scopes.insert(at, scope),
            Err(_) => self.is_truncated = true,
        }
    }

    /// Adds the scope of a key or prefix, which may get an entry in the table.
    fn add_key(&mut self, table: &mut Table, database: u8, key: &[u8]) {
        let (scope, _) = table.resolve_key(database, key);
        self.add_scope(scope);
    }

    fn add_tag(&mut self, tag: u64) {
        match self.tag {
            Some(first) => self.crosses_tags |= first != tag,
            None => self.tag = Some(tag),
        }
    }

    /// Starts over with a command's keys. Returns the first one's scope and entry, and their number. The tag is left out unless `keeps_tag`.
    fn gather(
        &mut self,
        command: &Command,
        database: u8,
        table: &mut Table,
        keeps_tag: bool,
    ) -> (Option<(Scope, Option<usize>)>, usize) {
        self.clear();
        let mut keys = command.keys();
        let Some(first_key) = keys.next() else { return (None, 0) };
        let (first_scope, first_entry) = table.resolve_key(database, first_key);
        self.scopes.push(first_scope);
        let mut last = first_scope;
        let mut count = 1;
        let mut first_tag = None;
        keys.take(KEYS_MAX).for_each(|key| {
            let scope = table.scope_of_key(database, key);
            if scope != last {
                last = scope;
                table.entry_of(scope, key);
                self.add_scope(scope);
            }
            if !self.crosses_tags {
                let first_tag = *first_tag.get_or_insert_with(|| tag(first_key));
                self.crosses_tags = tag(key) != first_tag;
            }
            count += 1;
        });
        self.is_truncated |= count > KEYS_MAX;
        self.tag = keeps_tag.then(|| table.hash(tag(first_key)));
        (Some((first_scope, first_entry)), count)
    }

    fn add(&mut self, other: &Span) {
        for &scope in &other.scopes {
            self.add_scope(scope);
        }
        if let Some(tag) = other.tag {
            self.add_tag(tag);
        }
        self.crosses_tags |= other.crosses_tags;
        self.is_truncated |= other.is_truncated;
    }

    /// `feature` with the variants that apply. Keys that were not looked at may cross anything.
    fn features(&self, feature: Features) -> Features {
        spanning(feature, self.crosses_tags || self.is_truncated, self.crosses_prefixes())
    }

    fn crosses_prefixes(&self) -> bool {
        self.scopes.len() > 1 || self.is_truncated
    }

    /// The same for the command itself, which `has_several` keys or not.
    fn spans(&self, has_several: bool) -> u32 {
        spans(has_several, self.crosses_tags || self.is_truncated, self.crosses_prefixes())
    }

    fn count(&self, table: &mut Table, used: Use) {
        table.count_all(&self.scopes, used);
        if self.is_truncated {
            table.count_anywhere(used);
        }
    }
}

/// What a connection's later commands refer to.
#[derive(Default, Debug)]
pub(crate) struct Trail {
    /// The watched and queued keys, for `EXEC`.
    transaction: Span,
    /// The database that a queued `SELECT` has chosen.
    database: Option<u8>,
    /// For `WAIT`.
    written: Span,
}

impl Trail {
    #[inline(always)]
    fn add_written(&mut self, scope: Scope) {
        let written = &mut self.written;
        if !written.is_truncated && !written.scopes.iter().any(|known| known.0 == scope.0) {
            written.add_scope(scope);
            written.is_truncated = written.scopes.len() > WRITTEN_SCOPES_MAX;
        }
    }

    /// The transaction was discarded.
    pub(crate) fn end_transaction(&mut self) {
        self.transaction.clear();
        self.database = None;
    }
}

/// A sampled read, whose reply gives a value's size.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sample {
    scope: Scope,
    weight: u64,
}

pub(crate) struct Profiler {
    pub(crate) is_on: bool,
    pub(crate) table: Table,
    pub(super) claims_revision: Option<((u64, u64), u64)>,
    pub(super) indexes: IndexPrefixes,
    /// By command id.
    traits: Box<[Traits; MAX_IDS]>,
    /// The current command's keys; kept for its capacity.
    span: Span,
}

impl Profiler {
    pub(crate) fn new(seed: u64, now_ns: u64) -> Profiler {
        let mut traits = Box::new([Traits::IGNORED; MAX_IDS]);
        for spec in TABLE.iter() {
            traits[usize::from(spec.id.0)] = Traits::of(spec);
        }
        Profiler {
            is_on: true,
            table: Table::new(seed, now_ns),
            claims_revision: None,
            indexes: IndexPrefixes::default(),
            traits,
            span: Span::default(),
        }
    }

    /// Counts a client's command. `is_queued` means that the connection is inside `MULTI`.
    #[inline(always)]
    pub(crate) fn record(
        &mut self,
        command: &Command,
        database: u8,
        is_queued: bool,
        trail: &mut Trail,
    ) -> Option<Sample> {
        let traits = &self.traits[usize::from(command.id().0)];
        if traits.role != Role::OneKey || is_queued {
            return self.record_other(command, *traits, database, is_queued, trail);
        }
        let scope = self.table.scope_of_key(database, command.argument(1).unwrap_or_default());
        if traits.source == Source::Write {
            trail.add_written(scope);
        }
        if !traits.has_options(command) && self.table.count_again(scope, traits.signature.into()) {
            return None;
        }
        self.record_one_key(command, database, scope)
    }

    #[inline(never)]
    fn record_one_key(&mut self, command: &Command, database: u8, scope: Scope) -> Option<Sample> {
        let entry = self.table.entry_of(scope, command.argument(1).unwrap_or_default());
        let used = self.traits[usize::from(command.id().0)].use_of(command);
        self.table.count((scope, entry), used, false);
        let weight = self.table.next_sample(entry)?;
        self.sample(command, database, Sample { scope, weight })
    }

    #[inline(never)]
    fn record_other(
        &mut self,
        command: &Command,
        traits: Traits,
        database: u8,
        is_queued: bool,
        trail: &mut Trail,
    ) -> Option<Sample> {
        let database = if is_queued { trail.database.unwrap_or(database) } else { database };
        match (traits.role, is_queued) {
            (Role::OneKey | Role::Keys | Role::Indirect, _) => {
                return self.record_keys(command, traits, database, is_queued, trail);
            }
            (Role::Search, _) => {
                self.span.clear();
                for prefix in self.indexes.read_by(command, database).take(SCOPES_MAX) {
                    self.span.add_key(&mut self.table, database, prefix);
                }
                let used = Use { options: SPANS_NOTHING, ..traits.use_of(command) };
                self.span.count(&mut self.table, used);
            }
            (Role::Once, _) => {
                let inner = once::inner(command)?;
                let inner_traits = self.traits[usize::from(inner.id().0)];
                let sample = self.record_keys(&inner, inner_traits, database, is_queued, trail);
                // The span still has the keys of the inner command.
                self.span.count(&mut self.table, traits.use_of(command));
                return sample;
            }
            (Role::Exec, true) => {
                let features = trail.transaction.features(usage::TRANSACTION);
                trail.transaction.count(&mut self.table, Use { features, ..traits.use_of(command) });
                trail.end_transaction();
            }
            (Role::Discard, true) | (Role::Unwatch, false) => trail.end_transaction(),
            (Role::Select, true) => trail.database = command.selected_database().ok().or(trail.database),
            (Role::Wait, _) => {
                trail.written.count(&mut self.table, traits.use_of(command));
                trail.written.clear();
            }
            _ => {}
        }
        None
    }

    /// O(keys), up to [`KEYS_MAX`].
    fn record_keys(
        &mut self,
        command: &Command,
        traits: Traits,
        database: u8,
        is_queued: bool,
        trail: &mut Trail,
    ) -> Option<Sample> {
        let table = &mut self.table;
        let span = &mut self.span;
        // Only `EXEC` compares tags across commands.
        let keeps_tag = is_queued || traits.features & usage::WATCH != 0;
        let (first, count) = span.gather(command, database, table, keeps_tag);
        let is_indirect = traits.role == Role::Indirect && add_indirect(command, database, table, span);
        if span.scopes.is_empty() {
            span.add_scope(table.scope_of_key(database, b""));
        }
        let mut used = traits.use_of(command);
        let has_several = count > 1 || is_indirect;
        // Inside `MULTI` nothing blocks, so such a command only adds its keys to those of the transaction.
        let may_block = used.features & usage::BLOCKING != 0;
        used.options |= if is_queued && may_block { SPANS_NOTHING } else { span.spans(has_several) };
        if used.features & usage::SCRIPT != 0 {
            used.features |= span.features(usage::SCRIPT);
        } else if has_several && used.features & usage::WATCH == 0 {
            used.features |= span.features(usage::MULTI_KEY);
        }
        // Inside `MULTI` these need a database with one partition, like a script that declares no keys.
        if is_queued && matches!(command.spec().name, "keys" | "scan" | "randomkey") {
            used.features |= spanning(usage::UNDECLARED, true, true);
            used.options |= SPANS_ALL;
            for pattern in key_patterns(command).iter() {
                span.add_key(table, database, pattern);
            }
        }
        span.count(table, used);
        if is_queued || used.features & usage::WATCH != 0 {
            trail.transaction.add(span);
            trail.transaction.crosses_tags |= command.spec().is_keyspace_wide();
        }
        if traits.source == Source::Write {
            for &scope in &span.scopes {
                trail.add_written(scope);
            }
        }
        let (scope, entry) = first?;
        let weight = table.next_sample(entry)?;
        let sample = self.sample(command, database, Sample { scope, weight });
        // The reply to a queued command is `QUEUED`, which shows no size.
        if is_queued { None } else { sample }
    }

    #[cold]
    fn sample(&mut self, command: &Command, database: u8, sample: Sample) -> Option<Sample> {
        for key in command.keys().take(SAMPLED_ARGUMENTS_MAX) {
            self.table.sample_key(database, key, sample.weight);
        }
        let spec = command.spec();
        type_name(spec)?;
        if spec.flags.contains(Flags::DENYOOM) {
            let mut keys = command.key_indices().peekable();
            let others = (1..command.arguments().len().min(SAMPLED_ARGUMENTS_MAX))
                .filter(|at| keys.next_if_eq(at).is_none());
            let largest = others.filter_map(|at| command.argument(at)).map(<[u8]>::len).max()?;
            self.record_size(sample, largest);
        }
        spec.flags.contains(Flags::READONLY).then_some(sample)
    }

    /// Replies without text, such as numbers and nulls, have size 0 and do not count.
    pub(crate) fn record_size(&mut self, sample: Sample, bytes: usize) {
        if bytes > 0 {
            self.table.sample_size(sample.scope, bytes, sample.weight);
        }
    }

    /// Counts a command that a script ran on this node.
    pub(crate) fn record_called(&mut self, call: &Called) {
        let span = &mut self.span;
        let undeclared = call.usage.undeclared;
        span.clear();
        for prefix in call.usage.prefixes() {
            span.add_key(&mut self.table, call.database, prefix);
        }
        span.is_truncated |= call.usage.is_truncated;
        let mut used = self.traits[usize::from(call.id.0)].to_use(call.id.0, call.usage.options);
        // Nothing blocks inside a script.
        used.features &= !usage::BLOCKING;
        if undeclared.key {
            used.features |= spanning(usage::UNDECLARED, undeclared.tag, undeclared.prefix);
            used.options |= spans(true, undeclared.tag, undeclared.prefix);
        }
        used.source = Source::Script;
        used.count = 1 + u64::from(call.repeats);
        span.count(&mut self.table, used);
    }
}

/// Adds what a command of [`Role::Indirect`] concerns beside its keys. Returns whether that makes it a command on several keys.
fn add_indirect(command: &Command, database: u8, table: &mut Table, span: &mut Span) -> bool {
    let argument = |at| command.argument(at).unwrap_or_default();
    let database_at = |at| {
        let number: u8 = str::from_utf8(argument(at)).ok()?.parse().ok()?;
        (usize::from(number) < DATABASES).then_some(number)
    };
    match command.spec().name {
        "move" => {
            let Some(target) = database_at(2) else { return false };
            span.add_key(table, target, argument(1));
            true
        }
        "copy" => {
            let options = (3..=4).filter(|at| argument(*at).eq_ignore_ascii_case(b"DB"));
            let Some(target) = options.map(|at| at + 1).find_map(database_at) else { return false };
            span.add_key(table, target, argument(2));
            true
        }
        "keyrange" => {
            if let Some(scope) = table.keyspace_scope(argument(1)) {
                span.add_scope(scope);
            }
            false
        }
        _ => {
            let patterns = command.sort_prefixes();
            for pattern in patterns.iter() {
                span.add_key(table, database, pattern);
            }
            span.crosses_tags |= !patterns.is_empty();
            !patterns.is_empty()
        }
    }
}

/// The type of value that a command works on, if it works on one type only.
pub(super) fn type_name(spec: &Spec) -> Option<&'static str> {
    match spec.family() {
        Family::SortedSet => Some("zset"),
        family => family.type_category().map(|_| family.name()),
    }
}
