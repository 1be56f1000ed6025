//! This module implements `XADD` and `XTRIM`, which share their trimming options. By default, trimming with `~` removes
//! whole units of 100 entries: of a new stream's 250 entries, `MAXLEN ~ 120` removes 100 and leaves 150.

use super::delete::Policy;
use super::references::{References, Removal};
use super::*;
use crate::command::reach::Target;
use crate::containers::packed;
use crate::values::stream::value::producers::{EXPIRED_PER_RECORD, Message};

/// `~` trims in units of this many entries, the size of a node in Redis.
pub(super) const TRIM_UNIT: usize = 100;
const DEFAULT_TRIM_LIMIT: usize = 100 * TRIM_UNIT;
/// Trimming that removes more separate ranges has no reach, because each may need two runs.
const REACHED_RANGES_MAX: usize = 32;

#[derive(Clone, Copy)]
enum Threshold {
    MaxLen(usize),
    MinId(Id),
}

impl Threshold {
    /// How many of the present entries are beyond it, once the stream has so many `further` ones.
    fn beyond(self, stream: &Collection<'_>, further: usize) -> usize {
        match self {
            Threshold::MaxLen(len) => (stream.len() + further).saturating_sub(len),
            Threshold::MinId(id) => stream.count_before(id),
        }
    }
}

#[derive(Clone, Copy, Default, PartialEq)]
enum NewId {
    #[default]
    Automatic,
    /// `milliseconds-*`, as the least id of that millisecond.
    NextIn(Id),
    Exact(Id),
}

#[derive(Default)]
struct Options<'a> {
    threshold: Option<Threshold>,
    approximate: bool,
    limit: Option<usize>,
    must_exist: bool,
    id: NewId,
    policy: Option<Policy>,
    /// The producer of `IDMP` or `IDMPAUTO`, and the message's name unless its content stands for that.
    producer: Option<(&'a [u8], Option<&'a [u8]>)>,
}

/// Whether an `XADD` or `XTRIM` has an option of Redis 8.
pub(super) fn has_newer_option(arguments: &Arguments) -> bool {
    let mut words = Words::new(arguments, 2);
    while let Some(word) = words.next() {
        if is_any(word, &["maxlen", "minid", "limit"]) {
            words.flags(["=", "~"]);
            words.next();
        } else if !is(word, "nomkstream") {
            return is_any(word, &Policy::NAMES) || is_any(word, &["idmp", "idmpauto"]);
        }
    }
    false
}

impl<'a> Options<'a> {
    /// Parses the options. For `XADD`, parsing stops after the id.
    fn parse(words: &mut Words<'a>, is_add: bool, revised: bool) -> Result<Options<'a>, ErrorReply> {
        let mut options = Options::default();
        while !words.is_empty() {
            let by_length = words.keyword("maxlen", 1);
            if by_length || words.keyword("minid", 1) {
                options.parse_threshold(words, by_length)?;
            } else if words.keyword("limit", 1) {
                options.limit = Some(
                    usize::try_from(words.integer()?)
                        .map_err(|_| error("The LIMIT argument must be >= 0."))?,
                );
            } else if revised
                && options.policy.is_none()
                && let Some(policy) = Policy::take(words)
            {
                options.policy = Some(policy);
            } else if !is_add {
                return Err(SYNTAX);
            } else if revised && words.keyword("idmp", 2) {
                options.set_producer(words.value()?, words.next())?;
            } else if revised && words.keyword("idmpauto", 1) {
                options.set_producer(words.value()?, None)?;
            } else if words.flag("nomkstream") {
                options.must_exist = true;
            } else {
                options.id = match words.value()? {
                    b"*" => NewId::Automatic,
                    [milliseconds @ .., b'-', b'*'] => NewId::NextIn(parse::id_part(milliseconds)? << 64),
                    text => NewId::Exact(strict_id(text)?),
                };
                break;
            }
        }
        require(
            options.producer.is_none() || options.id == NewId::Automatic,
            "syntax error, IDMP/IDMPAUTO can be used only with auto-generated IDs",
        )?;
        let trims = options.threshold.is_some();
        require(
            trims || options.limit.unwrap_or(0) == 0,
            "syntax error, LIMIT cannot be used without specifying a trimming strategy",
        )?;
        require(trims || is_add, "syntax error, XTRIM must be called with a trimming strategy")?;
        require(
            options.approximate || options.limit.is_none(),
            "syntax error, LIMIT cannot be used without the special ~ option",
        )?;
        Ok(options)
    }

    fn set_producer(&mut self, producer: &'a [u8], name: Option<&'a [u8]>) -> Result<(), ErrorReply> {
        require(self.producer.is_none(), "syntax error, IDMP/IDMPAUTO specified multiple times")?;
        self.producer = Some((producer, name));
        let Some(name) = name else {
            return require(!producer.is_empty(), "syntax error, IDMPAUTO requires a non-empty producer ID");
        };
        require(!producer.is_empty(), "syntax error, IDMP requires a non-empty producer ID")?;
        require(!name.is_empty(), "syntax error, IDMP requires a non-empty idempotent ID")
    }

    fn parse_threshold(&mut self, words: &mut Words<'_>, by_length: bool) -> Result<(), ErrorReply> {
        require(
            self.threshold.is_none(),
            "syntax error, MAXLEN and MINID options at the same time are not compatible",
        )?;
        self.approximate = !words.keyword("=", 1) && words.keyword("~", 1);
        self.threshold = Some(match by_length {
            true => Threshold::MaxLen(
                usize::try_from(words.integer()?).map_err(|_| error("The MAXLEN argument must be >= 0."))?,
            ),
            false => Threshold::MinId(strict_id(words.value()?)?),
        });
        Ok(())
    }

    /// The number of entries that trimming removes, unless `ACKED` spares some.
    fn excess(&self, stream: &Collection<'_>) -> usize {
        self.threshold.map_or(0, |threshold| self.limited(threshold.beyond(stream, 0), stream, 0))
    }

    /// How many of `excess` entries `~` lets trimming remove, once the stream has so many `further` ones.
    fn limited(&self, mut excess: usize, stream: &Collection<'_>, further: usize) -> usize {
        if self.approximate {
            excess = excess.min(self.limit.map_or(DEFAULT_TRIM_LIMIT, zero_is_all));
            if excess < stream.len() + further && self.policy.unwrap_or_default() == Policy::KeepReferences {
                // Units are counted from the first entry ever added.
                let gone = stream.header().added.saturating_sub(stream.len() as u64) % TRIM_UNIT as u64;
                excess = excess.saturating_sub((gone as usize + excess) % TRIM_UNIT);
            }
        }
        excess
    }

    /// Returns the number of entries removed.
    fn trim(&self, stream: &mut Collection<'_>) -> usize {
        let excess = self.excess(stream);
        let policy = self.policy.unwrap_or_default();
        if excess == 0 || policy == Policy::KeepReferences {
            stream.remove(0..excess);
            return excess;
        }
        let references = References::of(stream, policy);
        let removal = self.plan(stream, &references, excess, usize::MAX).expect("the plan has no limit");
        references.remove(stream, &removal.pending);
        removal.ranges.iter().rev().for_each(|ranks| stream.remove(ranks.clone()));
        removal.ranges.iter().map(Range::len).sum()
    }

    /// What `DELREF` or `ACKED` makes of `excess` entries. Returns `None` if that depends on more than `visited_max` pending entries.
    fn plan(
        &self,
        stream: &Collection<'_>,
        references: &References,
        excess: usize,
        visited_max: usize,
    ) -> Option<Removal> {
        match self.policy {
            Some(Policy::OnlyAcknowledged) => {
                references.first_acknowledged(stream, excess, self.candidates(stream), visited_max)
            }
            _ => references.first_entries(stream, excess, visited_max),
        }
    }

    /// The [plan](Options::plan), if it depends on few pending entries.
    fn quick_plan(&self, stream: &Collection<'_>, excess: usize) -> Option<Removal> {
        let visited_max = reach::VISITED_MAX / stream.group_count().max(1);
        if visited_max == 0 {
            return None;
        }
        self.plan(stream, &References::of(stream, self.policy.unwrap_or_default()), excess, visited_max)
    }

    /// Whether trimming passes over many pending ids, once the stream has so many `further` entries.
    fn visits_many_pending(&self, stream: &Collection<'_>, further: usize) -> bool {
        let Some(threshold) = self.threshold else { return false };
        if stream.total_pending() <= reach::VISITED_MAX {
            return false;
        }
        let excess = self.limited(threshold.beyond(stream, further), stream, further);
        excess > 0 && self.quick_plan(stream, excess).is_none()
    }

    /// Touches what it takes to trim `excess` entries. Returns false if that cannot be known quickly.
    fn touch_trimmed(&self, target: &Target<'_>, excess: usize) -> bool {
        let stream = target.collection;
        let policy = self.policy.unwrap_or_default();
        if excess == 0 || policy == Policy::KeepReferences {
            target.items().touch_removal(0..excess);
            return true;
        }
        let Some(Removal { ranges, .. }) = self.quick_plan(stream, excess) else { return false };
        // A feed finds entries that were not the first ones by bisection, which can lead anywhere.
        let leaves_gap = ranges.last().is_some_and(|last| last.start > 0);
        if ranges.len() > REACHED_RANGES_MAX || (target.has_feed && leaves_gap) {
            return false;
        }
        ranges.into_iter().for_each(|ranks| target.items().touch_removal(ranks));
        true
    }

    /// How many of the first entries the threshold allows `ACKED` to choose from.
    fn candidates(&self, stream: &Collection<'_>) -> usize {
        match self.threshold {
            Some(Threshold::MinId(id)) => stream.count_before(id),
            _ => stream.len(),
        }
    }
}

fn next_id(wanted: NewId, last: Id, unix_ms: u64) -> Result<Id, ErrorReply> {
    require(last < Id::MAX, "The stream has exhausted the last possible ID, unable to add more items")?;
    let id = match wanted {
        NewId::Automatic => (Id::from(unix_ms) << 64).max(last + 1),
        NewId::NextIn(least) => (last + 1).clamp(least, least | Id::from(u64::MAX)),
        NewId::Exact(id) => id,
    };
    require(id > last, "The ID specified in XADD is equal or smaller than the target stream top item")?;
    Ok(id)
}

/// The id that the message got before. A repeat is counted, and has no other effect.
fn earlier_copy(
    write: &mut Write<'_>,
    key: &[u8],
    message: Message,
    unix_ms: u64,
) -> Result<Option<Id>, ErrorReply> {
    write.edit_stream(key, None, "", |stream| {
        let id = stream.recorded_id(message, unix_ms);
        if id.is_some() {
            stream.update_deduplication(|state| state.duplicates += 1);
        }
        Ok(id)
    })
}

pub(super) fn xadd(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    let (key, mut words) = (argument(arguments, 1), Words::new(arguments, 2));
    let options = Options::parse(&mut words, true, write.revised)?;
    if words.is_empty() || !words.left().is_multiple_of(2) {
        return Err(wrong_arity("xadd"));
    }
    require(options.id != NewId::Exact(0), "The ID specified in XADD must be greater than 0-0")?;
    if options.must_exist && !write.exists(key) {
        return Ok(Value::Null);
    }
    let mut fields = Vec::new();
    while let Some(field) = words.pair() {
        packed::push(&mut fields, field);
    }
    let unix_ms = write.view().unix_ms(write.stamp_ms);
    let message = options.producer.map(|(producer, name)| match name {
        Some(name) => Message::named(producer, name),
        None => Message::of_content(producer, Reader(&fields)),
    });
    if let Some(message) = message
        && let Some(id) = earlier_copy(write, key, message, unix_ms)?
    {
        return Ok(id_reply(id));
    }
    let add = |stream: &mut Collection<'_>| {
        let header = stream.header();
        let id = next_id(options.id, header.last, unix_ms)?;
        stream.insert(stream.len(), (&id.to_be_bytes(), &fields));
        stream.set_header(Header { last: id, added: header.added.saturating_add(1), ..header });
        if let Some(message) = message {
            stream.record_message(message, id, unix_ms);
        }
        Ok((id, options.trim(stream)))
    };
    // Comparing the versions would copy the pages that change.
    let (id, trimmed) = match options.policy.unwrap_or_default() {
        Policy::KeepReferences => {
            write.edit_described(key, Kind::Stream, "xadd", add, |edit, (id, trimmed)| {
                edit.entry(*id, &fields);
                if *trimmed > 0 {
                    edit.trim_stream();
                }
            })
        }
        _ => write.edit_stream(key, None, "xadd", add),
    }?;
    if trimmed > 0 {
        write.store.notify(Class::Stream, "xtrim", key);
    }
    Ok(id_reply(id))
}

pub(super) fn xtrim(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    let options = Options::parse(&mut Words::new(arguments, 2), false, write.revised)?;
    write.edit_stream(argument(arguments, 1), None, "xtrim", |stream| Ok(number(options.trim(stream))))
}

/// Only the last run, and those in which a trimmed range begins or ends, are changed.
pub(super) fn reach(target: &Target<'_>, is_add: bool) -> bool {
    let mut words = Words::new(target.arguments(), 2);
    let Ok(options) = Options::parse(&mut words, is_add, target.command.is_revised()) else { return true };
    let stream = target.collection;
    let further = usize::from(is_add);
    let touch_border =
        |beyond: usize| options.touch_trimmed(target, options.limited(beyond, stream, further));
    let touch_borders = |threshold: Threshold| {
        let beyond = threshold.beyond(stream, further);
        // If all entries are below `MINID`, the new one may be too.
        touch_border(beyond) && (beyond != stream.len() || touch_border(beyond + further))
    };
    target.items().touch(stream.end(further, true)) && options.threshold.is_none_or(touch_borders)
}

pub(super) fn cost(meter: &Meter<'_>, is_add: bool) -> Estimate {
    if meter.argument(2) == b"*" {
        return Ok(TREE_WRITE);
    }
    let options = Options::parse(&mut Words::new(meter.arguments, 2), is_add, meter.command.is_revised())?;
    let stream = meter.first(Kind::Stream)?;
    let (excess, policy) = (options.excess(&stream), options.policy.unwrap_or_default());
    // The ids of deleted entries stay pending, so the stream's length does not bound how many are passed over.
    let has_long_walk =
        policy != Policy::KeepReferences && options.visits_many_pending(&stream, usize::from(is_add));
    let walk_ns = if has_long_walk { stream.total_pending() as f64 * TREE_READ } else { 0.0 };
    // `ACKED` passes over pending entries, and removes the others one run at a time.
    let (visited, removal_ns) = match policy {
        Policy::OnlyAcknowledged => {
            ((excess + stream.total_pending()).min(stream.len()), excess as f64 * TREE_READ)
        }
        _ => (excess, 0.0),
    };
    let record_ns = options.producer.map_or(0.0, |_| (EXPIRED_PER_RECORD + 2) as f64 * DELIVERY);
    Ok(TREE_WRITE
        + record_ns
        + walk_ns
        + removal_ns
        + policy.cost_ns(&stream, visited)
        + stream.bytes_in(0..excess) as f64 * FREED_BYTE)
}
