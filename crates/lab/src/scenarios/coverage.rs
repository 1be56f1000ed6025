//! Lists of coverage counters.

use keypact_simulator::Counters;

/// Counters that start at 0, so that a report lists them even if nothing reaches them.
pub(super) fn zeroed(names: &[&'static str]) -> Counters {
    let mut counters = Counters::default();
    for name in names {
        counters.add(name, 0);
    }
    counters
}

/// Joins two lists of names at compile time.
pub(super) const fn concat<const N: usize>(
    first: &[&'static str],
    second: &[&'static str],
) -> [&'static str; N] {
    assert!(N == first.len() + second.len(), "the result has one place for each name");
    let mut all = [""; N];
    let mut at = 0;
    while at < N {
        all[at] = if at < first.len() { first[at] } else { second[at - first.len()] };
        at += 1;
    }
    all
}
