//! The figures that a core contributes to the `INFO` of its host, and the rules by which they are merged.

use keypact_data::table::{self, CommandId, Spec};
use keypact_node::internal::sorted::{SortedMap, SortedSet};
use serde::{Deserialize, Serialize};

use crate::statistics::{CommandCounts, Measure};

/// How a figure of the host follows from those of its cores.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Merge {
    /// The connection's core knows the host's value, or derives it from other figures of the host.
    Same,
    /// The sum over the cores that run.
    Sum,
    Maximum,
    Minimum,
    /// The highest value that the sum has had.
    Peak,
    /// A counter: the sum over all processes of the service, including those that have ended.
    Total,
    /// A counter that `CONFIG RESETSTAT` leaves alone.
    LastingTotal,
}

/// The name of a figure. Variants are encoded by position: only append.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(crate) enum Key {
    Field(String),
    /// A field whose rule is [`Merge::LastingTotal`].
    Lasting(String),
    /// The error replies with this code.
    Error(String),
    /// A count of the command with this id.
    Command(u16, Measure),
}

impl Key {
    pub(crate) fn of_field(name: &str, merge: Merge) -> Key {
        match merge {
            Merge::LastingTotal => Key::Lasting(name.to_owned()),
            _ => Key::Field(name.to_owned()),
        }
    }
}

/// Numbers by their names. One that is missing is 0.
#[derive(Clone, Default, PartialEq, Debug, Serialize, Deserialize)]
pub(crate) struct Totals(SortedMap<Key, u64>);

impl Totals {
    pub(crate) fn get(&self, key: &Key) -> u64 {
        self.0.get(key).copied().unwrap_or(0)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&Key, u64)> {
        self.0.iter().map(|(key, number)| (key, *number))
    }

    pub(crate) fn add(&mut self, key: Key, number: u64) {
        if number > 0 {
            let total = self.0.entry(key).or_default();
            *total = total.saturating_add(number);
        }
    }

    pub(super) fn add_all(&mut self, other: &Totals) {
        other.iter().for_each(|(key, number)| self.add(key.clone(), number));
    }

    /// Makes each number at least as high as that of `floor`.
    pub(super) fn raise_to(&mut self, floor: &Totals) {
        for (key, number) in floor.iter() {
            if number > self.get(key) {
                self.0.insert(key.clone(), number);
            }
        }
    }

    /// Drops what `CONFIG RESETSTAT` resets.
    pub(super) fn reset(&mut self) {
        self.0.retain(|key, _| matches!(key, Key::Lasting(_)));
    }

    /// The counts of the commands that were used.
    pub(crate) fn commands(&self) -> Vec<(&'static Spec, CommandCounts)> {
        let mut commands = SortedMap::<u16, CommandCounts>::new();
        for (key, number) in self.iter() {
            if let Key::Command(id, measure) = key {
                commands.entry(*id).or_default().add(*measure, number);
            }
        }
        commands.into_iter().filter_map(|(id, counts)| Some((table::by_id(CommandId(id))?, counts))).collect()
    }
}

/// The figures that describe the present. They count only while their core runs.
#[derive(Clone, Default, Debug, Serialize, Deserialize)]
pub(crate) struct Gauges {
    numbers: SortedMap<String, (Merge, u64)>,
    /// For a figure that counts names, such as channels, their hashes. A name that several cores have counts once.
    names: SortedMap<String, Vec<u64>>,
}

/// The figures of one core at one moment.
#[derive(Default)]
pub(crate) struct Sheet {
    pub(crate) counters: Totals,
    pub(super) gauges: Gauges,
}

impl Sheet {
    pub(crate) fn record(&mut self, name: &str, merge: Merge, number: u64) {
        match merge {
            Merge::Same => {}
            Merge::Total | Merge::LastingTotal => self.counters.add(Key::of_field(name, merge), number),
            Merge::Sum | Merge::Maximum | Merge::Minimum | Merge::Peak => {
                self.gauges.numbers.insert(name.to_owned(), (merge, number));
            }
        }
    }

    pub(crate) fn record_names(&mut self, name: &str, hashes: Vec<u64>) {
        self.gauges.names.insert(name.to_owned(), hashes);
    }
}

/// The gauges of several cores, merged.
#[derive(Default)]
pub(super) struct MergedGauges {
    pub(super) numbers: SortedMap<String, u64>,
    /// Those whose rule is [`Merge::Peak`].
    pub(super) peaks: Totals,
}

impl MergedGauges {
    pub(super) fn of<'a>(cores: impl Iterator<Item = &'a Gauges>) -> MergedGauges {
        let mut merged = MergedGauges::default();
        let mut names = SortedMap::<&str, SortedSet<u64>>::new();
        for gauges in cores {
            for (name, &(merge, number)) in &gauges.numbers {
                merged.add(name, merge, number);
            }
            for (name, hashes) in &gauges.names {
                names.entry(name).or_default().extend(hashes.iter().copied());
            }
        }
        for (name, hashes) in names {
            merged.add(name, Merge::Sum, hashes.len() as u64);
        }
        merged
    }

    fn add(&mut self, name: &str, merge: Merge, number: u64) {
        if merge == Merge::Peak {
            return self.peaks.add(Key::of_field(name, merge), number);
        }
        let merged = match (self.numbers.get(name), merge) {
            (None, _) => number,
            (Some(others), Merge::Maximum) => number.max(*others),
            (Some(others), Merge::Minimum) => number.min(*others),
            (Some(others), _) => number.saturating_add(*others),
        };
        self.numbers.insert(name.to_owned(), merged);
    }
}
