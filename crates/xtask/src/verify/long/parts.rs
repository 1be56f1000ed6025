//! The parts of the long run: which units each has, and which files touch it.

use super::subjects::SUBJECTS;
use crate::process::Failure;
use crate::verify::unit::Unit;

/// A part should take at most this long on two cores, without the builds that it shares with others.
pub(super) const PART_MINUTES: f64 = 20.0;

/// Related units, which are dealt to one or more parts.
pub(super) struct Subject {
    pub(super) name: &'static str,
    pub(super) about: &'static str,
    pub(super) parts: usize,
    /// Prefixes of the names of its units, separated by spaces. A unit belongs to the subject with the longest prefix of its name.
    pub(super) units: &'static str,
    /// Prefixes of the paths that touch it, separated by spaces. A file of end-to-end tests also touches the subject of its long tests.
    pub(super) paths: &'static str,
}

impl Subject {
    /// The subject that a unit of this name belongs to.
    fn of(unit: &str) -> Option<&'static Subject> {
        let prefixes =
            SUBJECTS.iter().flat_map(|subject| subject.units.split(' ').map(move |it| (it, subject)));
        let matching = prefixes.filter(|(prefix, _)| unit.starts_with(prefix));
        matching.max_by_key(|(prefix, _)| prefix.len()).map(|(_, subject)| subject)
    }

    pub(super) fn has_step(&self, step: &str) -> bool {
        self.units.split(' ').any(|prefix| prefix.split('/').next() == Some(step))
    }

    /// Whether its parts differ only in their seeds, so that any one of them samples a change.
    pub(super) fn is_sampled(&self) -> bool {
        ["seeds", "plants", "determinism"].iter().any(|step| self.has_step(step))
    }

    pub(super) fn is_touched_by(&self, path: &str) -> bool {
        let tests = path.strip_prefix("tests/").filter(|tests| tests.starts_with("e2e/test_"));
        let has_tests = tests.and_then(Subject::of).is_some_and(|subject| subject.name == self.name);
        has_tests || self.paths.split_whitespace().any(|prefix| path.starts_with(prefix))
    }
}

/// One of a subject's parts.
#[derive(Clone, Copy)]
pub(super) struct Part {
    pub(super) subject: &'static Subject,
    /// From 0.
    pub(super) index: usize,
}

impl Part {
    pub(super) fn all() -> impl Iterator<Item = Part> {
        SUBJECTS.iter().flat_map(|subject| (0..subject.parts).map(move |index| Part { subject, index }))
    }

    pub(super) fn name(self) -> String {
        match self.subject.parts {
            1 => self.subject.name.to_string(),
            _ => format!("{}-{}", self.subject.name, self.index + 1),
        }
    }

    /// This part's share of `units`. Every part of a subject has its sums, so that whichever runs last judges them.
    ///
    /// # Errors
    ///
    /// If any of `units` belongs to no subject, because it would never run.
    pub(super) fn select<'a>(self, units: impl Iterator<Item = &'a Unit>) -> Result<Vec<&'a Unit>, Failure> {
        let mut own = Vec::new();
        for unit in units {
            let subject = Subject::of(&unit.name);
            let subject = subject.ok_or_else(|| Failure::found(format!("{} is in no part", unit.name)))?;
            if subject.name == self.subject.name {
                own.push(unit);
            }
        }
        let (sums, checks): (Vec<&Unit>, Vec<&Unit>) = own.into_iter().partition(|unit| unit.is_sum());
        Ok(checks.into_iter().skip(self.index).step_by(self.subject.parts).chain(sums).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::process::Task;
    use crate::repository::{Package, Repository};
    use crate::verify::{STEPS, Units};

    fn unit(name: &str) -> Unit {
        Unit::new(name, |_| Ok(String::new()))
    }

    #[test]
    fn every_unit_is_in_exactly_one_part() {
        let prefixes = SUBJECTS.iter().flat_map(|subject| subject.units.split(' '));
        let names = prefixes.flat_map(|prefix| (0..7).map(move |number| format!("{prefix}#{number}")));
        let units: Vec<Unit> = names.map(|name| unit(&name)).collect();
        let selected = Part::all().flat_map(|part| part.select(units.iter()).unwrap());
        let mut selected: Vec<&str> = selected.map(|unit| unit.name.as_str()).collect();
        let mut all: Vec<&str> = units.iter().map(|unit| unit.name.as_str()).collect();
        selected.sort_unstable();
        all.sort_unstable();
        assert_eq!(selected, all);
        assert!(Part::all().next().unwrap().select([unit("unknown/a")].iter()).is_err());
    }

    #[test]
    fn every_step_that_can_have_long_units_is_in_a_subject() {
        for step in STEPS.iter().filter(|step| !matches!(step.units, Units::One(_))) {
            assert!(SUBJECTS.iter().any(|subject| subject.has_step(step.name)), "{}", step.name);
        }
    }

    #[test]
    fn an_internal_crate_touches_what_its_library_touches() {
        let repository = Repository::find().unwrap();
        let first_page = |package: &Package| repository.shown(&package.folder().join("src/lib.rs"));
        for library in repository.published() {
            let touched = SUBJECTS.iter().filter(|subject| subject.is_touched_by(&first_page(library)));
            for subject in touched {
                for part in repository.parts_of(library) {
                    assert!(subject.is_touched_by(&first_page(part)), "{}: {}", subject.name, part.name);
                }
            }
        }
    }

    /// After a move, a stale prefix would silently stop selecting its part.
    #[test]
    fn every_prefix_names_a_file() {
        let repository = Repository::find().unwrap();
        let files = Task::new(&repository, "git").arguments([
            "ls-files",
            "--cached",
            "--others",
            "--exclude-standard",
        ]);
        let files = files.output().unwrap();
        for subject in SUBJECTS {
            let tests = subject.units.split(' ').filter(|prefix| prefix.starts_with("e2e/test_"));
            let paths = subject.paths.split_whitespace().map(str::to_string);
            for prefix in paths.chain(tests.map(|prefix| format!("tests/{prefix}"))) {
                assert!(files.lines().any(|file| file.starts_with(&prefix)), "{}: {prefix}", subject.name);
            }
        }
    }
}
