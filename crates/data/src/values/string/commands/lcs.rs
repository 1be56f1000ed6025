//! `LCS` finds the longest common subsequence of two strings: that of `ohmytext` and `mynewtext` is `mytext`.
//!
//! It fills the usual dynamic programming table row by row, but keeps only one row of lengths. One bit per cell records
//! which string to step back in, which is enough to trace the subsequence from the end.

use crate::table::prelude::*;

/// The greatest product of the two lengths, which bounds time and memory.
const MAX_CELLS: usize = 1 << 27;

/// The positions in `a` and `b` of each byte of the subsequence, last first. Keeps one bit per cell of the table.
fn align(a: &[u8], b: &[u8]) -> Vec<[usize; 2]> {
    let (mut lengths, mut skips_a) = (vec![0u16; b.len()], vec![0u8; (a.len() * b.len()).div_ceil(8)]);
    let mut cell = 0;
    for byte in a {
        let (mut diagonal, mut left) = (0, 0);
        for (above, other) in lengths.iter_mut().zip(b) {
            skips_a[cell / 8] |= u8::from(*above > left) << (cell % 8);
            left = if byte == other { diagonal + 1 } else { left.max(*above) };
            diagonal = core::mem::replace(above, left);
            cell += 1;
        }
    }
    let (mut i, mut j, mut found) = (a.len(), b.len(), Vec::new());
    while i > 0 && j > 0 {
        let cell = (i - 1) * b.len() + j - 1;
        if a[i - 1] == b[j - 1] {
            (i, j) = (i - 1, j - 1);
            found.push([i, j]);
        } else if skips_a[cell / 8] >> (cell % 8) & 1 == 1 {
            i -= 1;
        } else {
            j -= 1;
        }
    }
    found
}

pub(super) fn lcs(view: &View<'_>, arguments: &Arguments) -> Reply {
    let text = |index| {
        view.text(argument(arguments, index))
            .map_err(|_| error("The specified keys must contain string values"))
    };
    let (a, b) = (text(1)?, text(2)?);
    let (mut words, mut given, mut min_len) = (Words::new(arguments, 3), [false; 3], 0);
    while !words.is_empty() {
        match ["idx", "len", "withmatchlen"].iter().position(|name| words.flag(name)) {
            Some(flag) => given[flag] = true,
            None => min_len = integer_or_error(words.option("minmatchlen").ok_or(SYNTAX)?)?.max(0) as usize,
        }
    }
    let [indexes, only_len, with_len] = given;
    require(!(indexes && only_len), "If you want both the length and indexes, please just use IDX.")?;
    require(
        a.len().saturating_mul(b.len()) <= MAX_CELLS,
        "Insufficient memory, transient memory for LCS exceeds proto-max-bulk-len",
    )?;
    view.allowance.spend_ns(2 * a.len() * b.len())?;
    crate::account::meter::charge(a.len() * b.len() / 8 + a.len() + 3 * b.len());
    let a = a.whole();
    let found = align(&a, &b.whole());
    if only_len {
        return Ok(number(found.len()));
    }
    if !indexes {
        return Ok(Value::bulk(found.iter().rev().map(|[i, _]| a[*i]).collect::<Vec<_>>()));
    }
    let runs = found.chunk_by(|later, earlier| *later == earlier.map(|position| position + 1));
    let matches = runs.filter(|run| run.len() >= min_len).map(|run| {
        let spans = run[0].map(|last| array([number(last + 1 - run.len()), number(last)]));
        array(spans.into_iter().chain(with_len.then(|| number(run.len()))))
    });
    Ok(named([("matches", array(matches)), ("len", number(found.len()))]))
}

pub(super) fn cost(meter: &Meter<'_>) -> Estimate {
    const CELL: f64 = 2.0;
    let [a, b] = [1, 2].map(|index| meter.argument(index));
    let [a, b] = [a, b].map(|key| meter.text_len(key) as f64 + meter.written_ns(key) / BYTE);
    let is_refused = a * b > MAX_CELLS as f64 && meter.command.keys().all(|key| meter.written_ns(key) == 0.0);
    Ok(if is_refused { 0.0 } else { (a * b).min(MAX_CELLS as f64) * CELL + (a + b) * CELL })
}
