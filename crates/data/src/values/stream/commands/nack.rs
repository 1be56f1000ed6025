//! `XNACK` releases pending entries, so that any consumer can claim them at once.

use super::*;
use crate::command::reach::Target;

#[derive(Clone, Copy)]
enum Deliveries {
    /// `SILENT`: the last delivery does not count.
    Decrement,
    /// `FAIL`: the delivery count stays the same.
    Keep,
    /// `FATAL`, or any mode with `RETRYCOUNT`: the delivery count is set to this value.
    Set(u64),
}

struct Release {
    deliveries: Deliveries,
    /// Whether to also release entries of the stream that are not pending.
    force: bool,
    ids: Vec<Id>,
}

fn parse(arguments: &Arguments) -> Result<Release, ErrorReply> {
    let modes = [
        ("silent", Deliveries::Decrement),
        ("fail", Deliveries::Keep),
        ("fatal", Deliveries::Set(MAX_DELIVERIES)),
    ];
    let mode = modes.into_iter().find(|(name, _)| is(argument(arguments, 3), name));
    let mut deliveries = mode.ok_or(error("mode must be SILENT, FAIL, or FATAL"))?.1;
    let (mut words, mut force, mut ids) = (Words::new(arguments, 4), false, None);
    while !words.is_empty() {
        if let Some(text) = words.option("ids") {
            let count = at_least(text, 1, "numids must be a positive integer")?;
            require(count <= words.left(), "number of IDs doesn't match numids")?;
            ids = Some(words.index..words.index + count);
            words.index += count;
        } else if words.flag("force") {
            force = true;
        } else if words.keyword("retrycount", 1) {
            let count = u64::try_from(words.integer()?);
            deliveries = Deliveries::Set(count.map_err(|_| error("Invalid RETRYCOUNT value, must be >= 0"))?);
        } else {
            return Err(ErrorReply::err(format!("Unrecognized XNACK option '{}'", quoted(words.value()?))));
        }
    }
    let ids = parse::ids_at(arguments, ids.ok_or(error("syntax error, expected IDS keyword"))?)?;
    Ok(Release { deliveries, force, ids })
}

pub(super) fn xnack(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    let (group, release) = (named_group(&write.view(), arguments)?, parse(arguments)?);
    write.edit_stream(argument(arguments, 1), Some(argument(arguments, 2)), "", |stream| {
        let mut released = 0usize;
        for id in release.ids {
            let is_forced = release.force && stream.entry_rank(id).is_some();
            let deliveries = |before: Option<u64>| {
                before.or(is_forced.then_some(0)).map(|before| match release.deliveries {
                    Deliveries::Decrement => before.saturating_sub(1),
                    Deliveries::Keep => before,
                    Deliveries::Set(count) => count,
                })
            };
            released += usize::from(stream.release_if(group, id, deliveries));
        }
        Ok(number(released))
    })
}

/// The ids that become pending if their entries exist.
pub(super) fn forced_ids(arguments: &Arguments) -> Vec<Id> {
    parse(arguments).ok().filter(|release| release.force).map_or_else(Vec::new, |release| release.ids)
}

pub(super) fn reach(target: &Target<'_>) -> bool {
    if target.has_few_arguments() {
        reach::touch_ids(target, forced_ids(target.arguments()));
    }
    target.has_few_arguments()
}

pub(super) fn cost(meter: &Meter<'_>) -> Estimate {
    let stream = meter.first(Kind::Stream)?;
    Ok(stream.group(meter.argument(2)).map_or(0.0, |group| idle_list_ns(&stream, group)))
}
