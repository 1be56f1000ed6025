//! Script effects that are too large for one entry. Consecutive entries stage them in parts, and one more applies them all.
//!
//! ```text
//! stream   for each write: length u32, the encoded command
//! part     evaluation id, offset u64 | a piece of the stream, cut anywhere
//! commit   evaluation id, stream length u64, the report of the evaluation
//! id       base index u64, stamp u64, seed u64
//! ```
//! Staging changes no key and does not advance the partition's time, so the effects find the state that they were evaluated against.
//! Any other entry discards the parts, which is how those of a failed leader are freed. These entries need cluster version 3.

use std::collections::VecDeque;

use bytes::{Buf, Bytes};
use keypact_protocol::Bug;
use keypact_resp::{Arguments, Value};

use super::refusals::{Replay, Report};
use super::{MALFORMED, STALE, can_evaluate, skipped};
use crate::arguments::{Reply, argument};
use crate::command::Command;
use crate::command::context::Write;
use crate::command::cost::{Estimate, Meter};
use crate::commands::internal::{STAGE, STAGED_EFFECTS};
use crate::containers::{join, u64_at};

pub(super) const ID_BYTES: usize = 24;
const LENGTH_BYTES: usize = 4;

/// The parts that a partition holds.
#[derive(Default)]
pub(crate) struct Staged {
    pub(crate) id: [u8; ID_BYTES],
    pub(crate) parts: VecDeque<Bytes>,
    pub(crate) bytes: u64,
}

impl Staged {
    /// Adds a part of this evaluation. `None` if the id is malformed.
    pub(crate) fn push(&mut self, id: &[u8], part: Bytes) -> Option<()> {
        self.id = id.try_into().ok()?;
        self.bytes += part.len() as u64;
        self.parts.push_back(part);
        Some(())
    }

    /// Whether it holds the stream of the header's evaluation exactly up to the header's offset.
    fn ends_at(&self, header: &[u8]) -> bool {
        (header.starts_with(&self.id) && self.bytes == u64_at(header, ID_BYTES))
            || Bug::StagedPartsUnchecked.is_planted()
    }

    /// Removes the next bytes of the stream. Parts are freed as they are used up, and only a write that spans two is copied.
    fn take(&mut self, length: usize) -> Option<Bytes> {
        self.bytes = self.bytes.checked_sub(length as u64)?;
        let mut joined = Vec::new();
        while joined.len() < length {
            let part = self.parts.front_mut()?;
            let piece = part.split_to(part.len().min(length - joined.len()));
            self.parts.pop_front_if(|part| part.is_empty());
            if piece.len() == length {
                return Some(piece);
            }
            joined.reserve_exact(length - joined.len());
            joined.extend_from_slice(&piece);
        }
        Some(joined.into())
    }

    fn next_write(&mut self) -> Option<Command> {
        let length = self.take(LENGTH_BYTES)?.get_u32_le() as usize;
        Command::decode(self.take(length)?).ok().filter(can_evaluate)
    }
}

/// The entries that stage `writes` in parts of `part_bytes`, and the entry that applies them. Each command of `unencoded` takes
/// the place of the write at its position.
pub(crate) fn split(
    id: [u64; 3],
    report: Report,
    writes: Vec<Bytes>,
    unencoded: Vec<(usize, Command)>,
    part_bytes: usize,
) -> (Vec<Command>, Command) {
    assert!(part_bytes > 0, "a part holds something");
    let header =
        |offset: usize| join(&[id.map(u64::to_be_bytes).as_flattened(), &(offset as u64).to_be_bytes()]);
    let (mut parts, mut piece, mut offset) = (Vec::new(), Vec::with_capacity(part_bytes), 0);
    let mut close = |piece: &mut Vec<u8>| {
        parts.push(Command::internal(STAGE, &[&header(offset), piece]));
        offset += piece.len();
        piece.clear();
    };
    let mut put = |mut rest: &[u8]| {
        while !rest.is_empty() {
            let (fitting, others) = rest.split_at(rest.len().min(part_bytes - piece.len()));
            piece.extend_from_slice(fitting);
            rest = others;
            if piece.len() == part_bytes {
                close(&mut piece);
            }
        }
    };
    let mut unencoded = unencoded.into_iter().peekable();
    for (position, write) in writes.into_iter().enumerate() {
        if let Some((_, command)) = unencoded.next_if(|(at, _)| *at == position) {
            put(&(command.encoded_len() as u32).to_le_bytes());
            command.emit(&mut put);
        } else {
            put(&(write.len() as u32).to_le_bytes());
            put(&write);
        }
    }
    if !piece.is_empty() {
        close(&mut piece);
    }
    let commit = join(&[&header(offset), &report.encode()]);
    (parts, Command::internal(STAGED_EFFECTS, &[&commit]))
}

pub(crate) fn apply_part(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    let header = argument(arguments, 1);
    let mut staged = match u64_at(header, ID_BYTES) {
        0 if Bug::StagedPartsUnchecked.is_planted() => write.store.staged.take().unwrap_or_default(),
        0 => Box::default(),
        _ => write.store.staged.take().filter(|staged| staged.ends_at(header)).ok_or(STALE)?,
    };
    header.get(..ID_BYTES).and_then(|id| staged.push(id, arguments.slice(2))).ok_or(MALFORMED)?;
    write.store.staged = Some(staged);
    Ok(Value::ok())
}

pub(crate) fn apply_all(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    let header = argument(arguments, 1);
    let mut staged = write.store.staged.take().filter(|staged| staged.ends_at(header)).ok_or(STALE)?;
    if skipped::is_marked(header) {
        return skipped::apply(write, core::iter::from_fn(|| staged.next_write()));
    }
    let [base_index, stamp_ms, seed] = [0, 8, 16].map(|offset| u64_at(header, offset));
    if base_index >= write.index || write.store.changed_index > Some(base_index) {
        return Err(STALE);
    }
    let mut replay = Replay::new(write, header, ID_BYTES + size_of::<u64>());
    let mut number = 0;
    while staged.bytes > 0 {
        let command = staged.next_write().ok_or(MALFORMED)?;
        write.store.local.staged_write = Some(command.arguments().buffer.clone());
        replay
            .repeat(&mut Write::new(write.store, write.index, stamp_ms, seed.wrapping_add(number)), &command);
        write.store.local.staged_write = None;
        number += 1;
    }
    Ok(Value::ok())
}

/// The writes are not decoded, and any one of them may be long.
pub(crate) fn cost(meter: &Meter<'_>) -> Estimate {
    const LEAST_NS: f64 = 10e6;
    const BYTE_NS: f64 = 10.0;
    Ok(meter.store.staged.as_ref().map_or(0.0, |staged| LEAST_NS + staged.bytes as f64 * BYTE_NS))
}

#[cfg(test)]
mod tests {
    use crate::{Command, Loader, Partition, entry};

    use super::*;

    fn command(text: &str) -> Command {
        Command::from_parts(&text.split(' ').map(str::as_bytes).collect::<Vec<_>>()).unwrap()
    }

    /// A partition with a key that expires at 50, and the staged effects of writes evaluated at 10.
    fn evaluated(part_bytes: usize) -> (Partition, Vec<Command>, Command) {
        let mut partition = Partition::new([1; 16]);
        partition.apply(1, 10, 0, &command("set soon 1 pxat 50"));
        partition.begin_evaluation(10, 7);
        for text in ["rpush list a b c", "persist soon", "sadd set x y z", "spop set", "set k 0123456789"] {
            partition.evaluate(&command(text));
        }
        let (parts, last) = partition.end_evaluation_in_parts(part_bytes);
        (partition, parts, last.unwrap())
    }

    fn restarted(mut partition: Partition) -> Partition {
        let mut loader = Loader::new();
        partition.begin_snapshot();
        while let Some(chunk) = partition.next_chunk(64) {
            loader.chunk(chunk).unwrap();
        }
        loader.finish().unwrap()
    }

    #[test]
    fn parts_of_any_size_have_the_effect_of_one_entry_also_through_snapshots() {
        let (mut whole, none, effects) = evaluated(usize::MAX);
        assert!(none.is_empty() && whole.apply(2, 100, 0, &effects).is_ok());
        for part_bytes in 1..100 {
            let (mut partition, parts, last) = evaluated(part_bytes);
            let before = partition.state_hash();
            for (part, index) in parts.iter().zip(2..) {
                assert!(partition.apply(index, 100, 0, part).is_ok());
                partition = restarted(partition);
                assert_eq!((partition.state_hash(), partition.applied_stamp_ms()), (before, 10));
            }
            assert!(parts.len() > 1 && partition.apply(1_000, 100, 0, &last).is_ok());
            assert_eq!((partition.state_hash(), partition.storage().staged_bytes()), (whole.state_hash(), 0));
        }
    }

    #[test]
    fn nothing_is_applied_if_a_part_is_missing_repeated_or_interrupted() {
        let (_, parts, last) = evaluated(40);
        let foreign = split(
            [1, 10, 8],
            Report::default(),
            vec![command("set k 0123456789").to_bytes(); 9],
            Vec::new(),
            40,
        )
        .0;
        let (read, rest) = (command("del absent"), &parts[2..]);
        let cases: [&[&Command]; 4] = [
            &[&parts[0]],
            &[&parts[0], &parts[1], &parts[1]],
            &[&parts[0], &read, &parts[1]],
            &[&foreign[0], &parts[1]],
        ];
        for start in cases {
            let (mut partition, ..) = evaluated(40);
            let before = partition.state_hash();
            start
                .iter()
                .copied()
                .chain(rest)
                .zip(2..)
                .for_each(|(each, at)| _ = partition.apply(at, 10, 0, each));
            assert!(entry::is_stale(&partition.apply(99, 10, 0, &last)));
            assert_eq!((partition.state_hash(), partition.storage().staged_bytes()), (before, 0));
        }
    }
}
