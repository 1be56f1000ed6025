//! Removes operations that cannot affect the verdict, before the search.
//!
//! **Vacuous operations.** A completed operation that is possible in every state and writes nothing, such as
//! a read of unknown result, fits anywhere. A read-only operation of unknown outcome is never needed.
//!
//! **Invisible writes.** Let w be an operation of unknown outcome that produces the state v whenever it
//! changes anything. It can be removed if every other operation on the key is a blind write, or is completed
//! and impossible in v, or is unknown and has no effect in v.
//!
//! Proof: take a linearization with w. The operations after w, up to the next blind write or the end, run in
//! v. None of them can be completed, and the unknown ones have no effect and can be dropped. So w is followed
//! by a blind write or by nothing, and removing it changes no other operation's input. Conversely, a
//! linearization without w is also one of the full history, because unknown operations are optional.
//!
//! Two operations that produce the same state get the same decision, since after either one the other is a
//! blind write or has no effect. One removal can enable others, so pruning repeats to a fixed point.
//!
//! For a register, this removes an unknown write whose value is never read or expected, provided that no
//! compare-and-set failed: a failure is possible in v, so w might be what explains it.

use std::collections::HashMap;

use crate::model::{Footprint, Model};
use crate::search::{FixedState, Span};

/// Returns the ascending indexes of the operations that can affect the verdict. Each pass takes O(n * u), for
/// u distinct effects of unknown operations.
pub(crate) fn relevant_operations<M: Model>(model: &M, spans: &[Span<M::Op>]) -> Vec<usize> {
    let mut kept: Vec<usize> = (0..spans.len()).filter(|&index| !is_idle(model, &spans[index])).collect();
    loop {
        let mut verdicts: HashMap<M::State, bool, FixedState> = HashMap::default();
        let mut invisible = |index: usize| {
            let span = &spans[index];
            span.returned.is_none()
                && model.leaves(&span.op).is_some_and(|left| {
                    *verdicts
                        .entry(left)
                        .or_insert_with_key(|left| is_invisible(model, spans, &kept, index, left))
                })
        };
        // Removing them together is safe: a condition on all other operations still holds for a subset.
        let rest: Vec<usize> = kept.iter().copied().filter(|&index| !invisible(index)).collect();
        if rest.len() == kept.len() {
            return kept;
        }
        kept = rest;
    }
}

fn is_idle<M: Model>(model: &M, span: &Span<M::Op>) -> bool {
    match span.returned {
        None => model.read_only(&span.op),
        Some(_) => model.footprint(&span.op) == Footprint::Values { needs: None, writes: None },
    }
}

fn is_invisible<M: Model>(
    model: &M,
    spans: &[Span<M::Op>],
    kept: &[usize],
    index: usize,
    left: &M::State,
) -> bool {
    kept.iter().filter(|&&other| other != index).all(|&other| {
        let span = &spans[other];
        model.overwrites(&span.op)
            || match (span.returned, model.step(left, &span.op)) {
                (_, None) => true,
                (None, Some(next)) => next == *left,
                (Some(_), Some(_)) => false,
            }
    })
}
