//! The order of a long run's units, and their division into shards.

use std::cmp::Reverse;
use std::str::FromStr;

/// One of several disjoint parts of a long run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Shard {
    /// From 1 to `count`.
    number: usize,
    count: usize,
}

impl FromStr for Shard {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Shard, Self::Err> {
        let numbers = text.split_once('/').and_then(|(i, n)| Some((i.parse().ok()?, n.parse().ok()?)));
        match numbers {
            Some((number, count)) if (1..=count).contains(&number) => Ok(Shard { number, count }),
            _ => Err("expected I/N, with I from 1 to N"),
        }
    }
}

impl Shard {
    /// Whether the shard has a step's unit number `unit`. The step's number spreads the steps that have only one unit.
    pub(super) fn has(self, step: usize, unit: usize) -> bool {
        (step + unit) % self.count == self.number - 1
    }
}

/// Merges lists so that every prefix of the result has about the same fraction of each. Ties go to the longer list.
pub(super) fn interleave<T>(lists: Vec<Vec<T>>) -> Vec<T> {
    let mut keyed = Vec::new();
    for list in lists {
        let length = list.len() as u64;
        keyed.extend((0..).zip(list).map(|(index, item)| (((index << 32) / length, Reverse(length)), item)));
    }
    keyed.sort_by_key(|(key, _): &((u64, Reverse<u64>), T)| *key);
    keyed.into_iter().map(|(_, item)| item).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shard_is_a_number_of_a_count() {
        assert_eq!("2/3".parse(), Ok(Shard { number: 2, count: 3 }));
        for text in ["0/3", "4/3", "0/0", "1", "1/", "a/b", "-1/2"] {
            assert!(text.parse::<Shard>().is_err(), "{text}");
        }
    }

    #[test]
    fn every_unit_is_in_exactly_one_shard() {
        for count in 1..6 {
            for (step, unit) in (0..7).flat_map(|step| (0..7).map(move |unit| (step, unit))) {
                let shards = (1..=count).filter(|&number| Shard { number, count }.has(step, unit));
                assert_eq!(shards.count(), 1, "unit {unit} of step {step}, in {count} shards");
            }
        }
    }

    #[test]
    fn lists_advance_in_proportion() {
        let lists = ["x", "", "ab", "123456"].map(|list| list.chars().collect()).to_vec();
        assert_eq!(interleave::<char>(lists).into_iter().collect::<String>(), "1ax234b56");
    }
}
