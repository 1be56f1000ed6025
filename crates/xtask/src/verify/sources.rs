//! Fingerprints of the working tree, by which an earlier result is recognized as current.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};

use super::long::HISTORY_FILE;
use crate::binary::Choice;
use crate::budget::RECORD_FILE;
use crate::process::{Failure, Task};
use crate::repository::Repository;

/// The crates that no library scenario runs, and neither does it run their internal crates. Any other crate, including a new one, counts
/// as an input.
const NODE_CRATES: [&str; 15] = [
    "resp", "data", "search", "node", "front", "console", "storage", "server", "client", "blocking",
    "backup", "migrate", "driver", "etcd", "cli",
];
/// The one file of those crates that every simulation runs.
const SIM_COMMAND: &str = "crates/cli/src/cmd/sim.rs";

/// What a unit's result depends on, besides the compiler.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Inputs {
    /// The pattern libraries, the simulator, the checker, the lab, and these tasks with the gate's seeds.
    Libraries,
    /// All crates, without the checked-in seeds and instruction counts.
    Crates,
    /// Every file, and the choice of the server's binary.
    Server,
    /// Every file, and the commit.
    Repository,
}

impl Inputs {
    fn includes(self, path: &str, node_parts: &[String]) -> bool {
        // A long run writes this file between its parts.
        if path == HISTORY_FILE {
            return false;
        }
        let Some(in_crates) = path.strip_prefix("crates/") else {
            let configures_build = path.starts_with("Cargo.") || path.starts_with(".cargo/");
            return configures_build || matches!(self, Inputs::Server | Inputs::Repository);
        };
        match self {
            Inputs::Libraries | Inputs::Crates if path == RECORD_FILE => false,
            Inputs::Libraries => {
                let name = in_crates.split('/').next().unwrap_or_default();
                let is_of_node = NODE_CRATES.contains(&name) || node_parts.iter().any(|part| part == name);
                path == SIM_COMMAND || !is_of_node
            }
            Inputs::Crates => !in_crates.starts_with("xtask/seeds/"),
            Inputs::Server | Inputs::Repository => true,
        }
    }
}

/// The working tree at one moment, including uncommitted changes and untracked files that are not ignored.
#[derive(Clone, Default)]
pub(super) struct Sources {
    /// Git's hash of each file's contents.
    files: BTreeMap<String, String>,
    /// The directories of the internal crates of `NODE_CRATES`.
    node_parts: Vec<String>,
    commit: String,
    compiler: String,
    /// The hash of a binary that was given, since it may come from other sources.
    given_binary: Option<String>,
    serves_test_binary: bool,
}

impl Sources {
    pub(super) fn read(repository: &Repository, choice: &Choice) -> Result<Sources, Failure> {
        let git = |arguments: &[&str]| Task::new(repository, "git").arguments(arguments);
        // Each entry is `MODE HASH STAGE<tab>PATH`.
        let index = git(&["ls-files", "-z", "--stage"]).output()?;
        let entries = index.split('\0').filter_map(|entry| {
            let (fields, path) = entry.split_once('\t')?;
            Some((path.to_string(), fields.split(' ').nth(1)?.to_string()))
        });
        let mut files: BTreeMap<String, String> = entries.collect();
        let changed = git(&["ls-files", "-z", "--modified", "--others", "--exclude-standard"]).output()?;
        let (present, deleted): (Vec<&str>, Vec<&str>) =
            changed.split_terminator('\0').partition(|path| repository.root.join(path).is_file());
        for path in deleted {
            files.remove(path);
        }
        for paths in present.chunks(500) {
            let hashes = git(&["hash-object", "--"]).arguments(paths).output()?;
            files
                .extend(paths.iter().zip(hashes.lines()).map(|(path, hash)| (path.to_string(), hash.into())));
        }
        let hash_of = |binary| git(&["hash-object", "--no-filters", "--"]).argument(binary).output();
        let node_parts = repository.with_parts(&NODE_CRATES).filter(|package| package.part_of().is_some());
        Ok(Sources {
            files,
            node_parts: node_parts.map(|package| package.bare_name().to_string()).collect(),
            commit: git(&["rev-parse", "HEAD"]).output()?,
            compiler: repository.compiler()?,
            given_binary: choice.binary.as_ref().map(hash_of).transpose()?,
            serves_test_binary: choice.test_binary,
        })
    }

    /// A hash of `inputs`, which is the same on every machine with the same compiler.
    pub(super) fn fingerprint(&self, inputs: Inputs) -> u64 {
        let mut hasher = DefaultHasher::new();
        self.compiler.hash(&mut hasher);
        let files = self.files.iter().filter(|(path, _)| inputs.includes(path, &self.node_parts));
        files.for_each(|file| file.hash(&mut hasher));
        match inputs {
            Inputs::Libraries | Inputs::Crates => self.given_binary.hash(&mut hasher),
            Inputs::Server => (&self.given_binary, self.serves_test_binary).hash(&mut hasher),
            Inputs::Repository => self.commit.hash(&mut hasher),
        }
        hasher.finish()
    }

    /// The first of a long run's seeds. It is new with every change to the code, and short enough to type.
    pub(super) fn fresh_seed(&self) -> u64 {
        self.fingerprint(Inputs::Crates) >> 32
    }
}

#[cfg(test)]
mod tests {
    use super::Inputs::{Crates, Libraries, Repository, Server};
    use super::*;
    use crate::verify::scratch::Scratch;

    fn changed(before: &Sources, after: &Sources) -> Vec<Inputs> {
        let differs = |inputs: &Inputs| before.fingerprint(*inputs) != after.fingerprint(*inputs);
        [Libraries, Crates, Server, Repository].into_iter().filter(differs).collect()
    }

    #[test]
    fn a_file_changes_only_the_fingerprints_that_depend_on_it() {
        let all = [Libraries, Crates, Server, Repository];
        let rows: [(&str, &[Inputs]); 11] = [
            (HISTORY_FILE, &[]),
            ("crates/log/src/lib.rs", &all),
            ("crates/new/src/lib.rs", &all),
            ("Cargo.lock", &all),
            (SIM_COMMAND, &all),
            ("crates/node/src/lib.rs", &[Crates, Server, Repository]),
            ("crates/catalog/src/lib.rs", &[Crates, Server, Repository]),
            ("crates/xtask/seeds/plants.txt", &[Libraries, Server, Repository]),
            (RECORD_FILE, &[Server, Repository]),
            ("tests/e2e/harness.py", &[Server, Repository]),
            ("README.md", &[Server, Repository]),
        ];
        let repository = crate::repository::Repository::find().unwrap();
        assert!(repository.root.join(SIM_COMMAND).is_file());
        let current = Sources::read(&repository, &Choice::default()).unwrap();
        let before = Sources { files: BTreeMap::new(), ..current };
        for (path, expected) in rows {
            let after = Sources { files: [(path.into(), "a".into())].into(), ..before.clone() };
            assert_eq!(changed(&before, &after), expected, "{path}");
        }
    }

    #[test]
    fn the_contents_count_whether_or_not_they_are_committed() {
        let scratch = Scratch::new();
        let read = || Sources::read(&scratch.repository, &Choice::default()).unwrap();
        let empty = read();
        scratch.write("crates/node/a.rs", "one");
        let untracked = read();
        assert_eq!(changed(&empty, &untracked), [Crates, Server, Repository]);
        scratch.commit();
        let committed = read();
        assert_eq!(changed(&untracked, &committed), [Repository]);
        scratch.write("crates/node/a.rs", "two");
        assert_eq!(changed(&committed, &read()), [Crates, Server, Repository]);
        assert_ne!(committed.fresh_seed(), read().fresh_seed());
        std::fs::remove_file(scratch.repository.root.join("crates/node/a.rs")).unwrap();
        assert_eq!(changed(&empty, &read()), [Repository]);
    }

    #[test]
    fn another_binary_makes_its_results_stale() {
        let scratch = Scratch::new();
        let read = |binary, test_binary| {
            Sources::read(&scratch.repository, &Choice { binary, test_binary }).unwrap()
        };
        let given = |contents| read(Some(scratch.write("target/keypact", contents)), false);
        assert_eq!(changed(&read(None, false), &read(None, true)), [Server]);
        assert_eq!(changed(&read(None, false), &given("one")), [Libraries, Crates, Server]);
        assert_eq!(changed(&given("one"), &given("two")), [Libraries, Crates, Server]);
    }
}
