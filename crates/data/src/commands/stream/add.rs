//! `XADD` and `XTRIM`.

use super::*;
use crate::types::packed;

/// `~` trims in units of this many entries, the size of a node in Redis.
pub(super) const TRIM_UNIT: usize = 100;
const DEFAULT_TRIM_LIMIT: usize = 100 * TRIM_UNIT;

#[derive(Clone, Copy)]
enum Threshold {
    MaxLen(usize),
    MinId(Id),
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
struct Options {
    threshold: Option<Threshold>,
    approximate: bool,
    limit: Option<usize>,
    must_exist: bool,
    id: NewId,
}

impl Options {
    /// For `XADD`, stops after the id.
    fn parse(words: &mut Words<'_>, is_add: bool) -> Result<Options, ErrorReply> {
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
            } else if !is_add {
                return Err(SYNTAX);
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

    /// The number of entries that trimming removes.
    fn excess(&self, stream: &Collection<'_>) -> usize {
        let mut excess = match self.threshold {
            None => return 0,
            Some(Threshold::MaxLen(len)) => stream.len().saturating_sub(len),
            Some(Threshold::MinId(id)) => stream.entry_ranks(id, Id::MAX).start,
        };
        if self.approximate {
            excess = excess.min(self.limit.map_or(DEFAULT_TRIM_LIMIT, zero_is_all));
            if excess < stream.len() {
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
        stream.remove(0..excess);
        excess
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

pub(super) fn xadd(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    let (key, mut words) = (argument(arguments, 1), Words::new(arguments, 2));
    let options = Options::parse(&mut words, true)?;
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
    let (id, trimmed) = write.edit(key, Kind::Stream, "xadd", |stream| {
        let header = stream.header();
        let id = next_id(options.id, header.last, unix_ms)?;
        stream.insert(stream.len(), (&id.to_be_bytes(), &fields));
        stream.set_header(Header { last: id, added: header.added.saturating_add(1), ..header });
        Ok((id, options.trim(stream)))
    })?;
    if trimmed > 0 {
        write.store.notify(Class::Stream, "xtrim", key);
    }
    Ok(id_reply(id))
}

pub(super) fn xtrim(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    let options = Options::parse(&mut Words::new(arguments, 2), false)?;
    write.edit(argument(arguments, 1), Kind::Stream, "xtrim", |stream| Ok(number(options.trim(stream))))
}

pub(super) fn cost(meter: &Meter<'_>, is_add: bool) -> Estimate {
    if meter.argument(2) == b"*" {
        return Ok(TREE_WRITE);
    }
    let options = Options::parse(&mut Words::new(meter.arguments, 2), is_add)?;
    let stream = meter.first(Kind::Stream)?;
    Ok(TREE_WRITE + stream.bytes_in(0..options.excess(&stream)) as f64 * FREED_BYTE)
}
