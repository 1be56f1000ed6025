//! Tells the calls that can add pending entries from those that only reread or reassign them. A full disk serves the latter for longer,
//! because the entries of a crashed consumer must be claimed before they are acknowledged.

use super::parse::ReadOptions;
use super::*;
use crate::table::Growth;

fn delivery_if(adds_pending: bool) -> Growth {
    if adds_pending { Growth::Delivery } else { Growth::Nothing }
}

pub(super) fn xreadgroup(arguments: &Arguments) -> Growth {
    let options = ReadOptions::parse(arguments, true, true);
    delivery_if(options.is_ok_and(|options| options.streams.iter().any(|(_, id)| *id == b">")))
}

pub(super) fn xclaim(arguments: &Arguments) -> Growth {
    delivery_if(claim::has_flag(arguments, "force"))
}

pub(super) fn xnack(arguments: &Arguments) -> Growth {
    delivery_if(!nack::forced_ids(arguments).is_empty())
}
