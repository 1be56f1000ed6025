//! Random selection by rank, for `SPOP`, `SRANDMEMBER`, `HRANDFIELD` and `ZRANDMEMBER`.

use std::collections::BTreeSet;

use super::*;
use crate::command::context::{ELEMENT_BYTES, REPLY_TOO_LARGE};

/// Parses `[count [keyword]]` after the key. Returns the count and whether the keyword was given.
pub(crate) fn parse_count(arguments: &Arguments, keyword: &str) -> Result<(Option<i64>, bool), ErrorReply> {
    let mut words = Words::new(arguments, 2);
    let (count, paired) = (words.next().map(symmetric).transpose()?, words.flag(keyword));
    words.finish()?;
    require(!paired || count.is_some_and(|count| count.abs() <= i64::MAX / 2), "value is out of range")?;
    Ok((count, paired))
}

/// Up to `count` different ranks below `len`, ascending (Floyd's sampling algorithm). Many are kept in a bitmap.
pub(crate) fn distinct(view: &View<'_>, len: usize, count: usize) -> Vec<usize> {
    if count >= len {
        return (0..len).collect();
    }
    if count <= 8 {
        let mut ranks = Vec::with_capacity(count);
        for last in len - count..len {
            let drawn = view.draw(last + 1);
            match ranks.binary_search(&drawn) {
                Ok(_) => ranks.push(last),
                Err(at) => ranks.insert(at, drawn),
            }
        }
        return ranks;
    }
    if count >= len / 256 {
        let mut chosen = vec![0u64; len.div_ceil(64)];
        for last in len - count..len {
            let drawn = view.draw(last + 1);
            let rank = if chosen[drawn / 64] >> (drawn % 64) & 1 == 0 { drawn } else { last };
            chosen[rank / 64] |= 1 << (rank % 64);
        }
        let mut ranks = Vec::with_capacity(count);
        for (index, mut word) in chosen.into_iter().enumerate() {
            while word != 0 {
                ranks.push(index * 64 + word.trailing_zeros() as usize);
                word &= word - 1;
            }
        }
        return ranks;
    }
    let mut chosen = BTreeSet::new();
    for last in len - count..len {
        if !chosen.insert(view.draw(last + 1)) {
            chosen.insert(last);
        }
    }
    chosen.into_iter().collect()
}

/// Ranks for a client's count: different ones if it is positive, independent ones if it is negative.
pub(crate) fn ranks(
    view: &View<'_>,
    collection: &Collection<'_>,
    count: i64,
) -> Result<Vec<usize>, ErrorReply> {
    let (len, wanted) = (collection.len(), count.unsigned_abs());
    if count >= 0 || len == 0 {
        return Ok(distinct(view, len, wanted as usize));
    }
    if !view.may_build(wanted.saturating_mul(2 * ELEMENT_BYTES + (collection.memory_bytes() / len) as u64)) {
        return Err(REPLY_TOO_LARGE);
    }
    Ok((0..wanted).map(|_| view.draw(len)).collect())
}

/// `SRANDMEMBER`, `HRANDFIELD` or `ZRANDMEMBER`.
pub(crate) fn cost(meter: &Meter<'_>, kind: Kind) -> Estimate {
    let count = meter.arguments.get(2).map_or(Ok(1), symmetric)?;
    let wanted = count.unsigned_abs() as usize;
    if meter.is_few(wanted) {
        return Ok(0.0);
    }
    let collection = meter.first(kind)?;
    let picked = if count < 0 { wanted } else { wanted.min(collection.len()) };
    let paired_ns = if meter.arguments.len() > 3 { SCORE } else { 0.0 };
    Ok(cost::sample_ns(&collection, picked, TREE_READ + paired_ns))
}
