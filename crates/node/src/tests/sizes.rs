//! Slow tests have two sizes. `cargo test` runs the small one, and `KEYPACT_FULL_TESTS=1 cargo test` the full one.

/// The value for the size that is running.
#[allow(clippy::disallowed_methods, reason = "the environment chooses the size of the tests")]
pub(crate) fn scale<T>(small: T, full: T) -> T {
    if std::env::var_os("KEYPACT_FULL_TESTS").is_some_and(|value| value == "1") { full } else { small }
}

/// All cases at the full size, and those at the given positions at the small one.
pub(crate) fn subset<T: Copy>(cases: &[T], positions: &[usize]) -> Vec<T> {
    scale(positions.iter().map(|at| cases[*at]).collect(), cases.to_vec())
}

/// Every pair at the full size. The small size has the fewest pairs in which every value of both lists occurs.
pub(crate) fn pairs<A: Copy, B: Copy>(firsts: &[A], seconds: &[B]) -> Vec<(A, B)> {
    let in_step = firsts.iter().copied().cycle().zip(seconds.iter().copied().cycle());
    let all = firsts.iter().flat_map(|first| seconds.iter().map(|second| (*first, *second)));
    scale(in_step.take(firsts.len().max(seconds.len())).collect(), all.collect())
}
