//! The names of variables: those that Keypact reads, those of other programs, and the nearest right one to a wrong one.

use std::cell::LazyCell;

use clap::builder::StyledStr;
use keypact_data::glob;
use keypact_node::internal::sorted::SortedSet;
use strsim::{jaro_winkler, osa_distance};

use crate::{config, redis_config};

const PRODUCT: &str = "KEYPACT";
const PREFIX: &str = "KEYPACT_";
/// From this Jaro-Winkler similarity on, a name is worth suggesting.
const SIMILARITY_MIN: f64 = 0.88;

/// What Kubernetes and Docker's links set for a service whose name begins with `keypact`, as patterns of names and values.
const LINKS: [(&str, &str); 7] = [
    ("*_SERVICE_HOST", "*"),
    ("*_SERVICE_PORT", "*"),
    ("*_SERVICE_PORT_*", "*"),
    ("*_PORT", "*p://*"),
    ("*_PORT_[0-9]*_*P*", "*"),
    ("*_ENV_*", "*"),
    ("*_NAME", "/*"),
];

/// Patterns of the variables that Keypact's own builds and tests set, without the prefix.
const DEVELOPMENT: &str = "BIN *_BIN *_MATCH *_SEEDS CHAOS_* CI_* EXAMPLES FULL_TESTS FUZZ_* LONG_* PACKAGES PROFILE_* \
    REDIS_8 RELEASE_* RESIDENT_VALUE_BYTES SCREENSHOTS TARGET_DIR TEST_* XTASK";

pub(super) fn is_for_other_programs(name: &str, value: &str) -> bool {
    let matches = |pattern: &str, text: &str| glob::matches(pattern.as_bytes(), text.as_bytes());
    let Some(stem) = name.strip_prefix(PREFIX) else { return false };
    let is_link = LINKS.iter().any(|(names, values)| matches(names, name) && matches(values, value));
    is_link || DEVELOPMENT.split_ascii_whitespace().any(|pattern| matches(pattern, stem))
}

/// The name of a variable that begins with the product's name, or with a misspelling of it.
pub(super) struct Name {
    /// What follows that word, in upper case and with underscores.
    pub(super) stem: String,
    pub(super) has_exact_prefix: bool,
    /// Safe to print.
    pub(super) shown: String,
}

impl Name {
    pub(super) fn parse(given: &str) -> Option<Name> {
        // Some readers of environment files keep a byte order mark, white space or a shell's keyword as part of the name.
        let trimmed = given.trim_start_matches(|c: char| !c.is_ascii_alphanumeric());
        let trimmed = trimmed.strip_prefix("export ").unwrap_or(trimmed);
        let is_of_a_name = |c: char| c.is_alphanumeric() || "_-.".contains(c);
        let tail = trimmed.trim_start_matches(is_of_a_name);
        let proper = &trimmed[..trimmed.len() - tail.len()];
        let stem = without_product(&proper.to_ascii_uppercase().replace(['-', '.'], "_"))?;

        // After a wrong separator, as in `NAME: VALUE`, the rest may be a secret.
        let shown_bytes = given.len() - tail.len() + tail.chars().next().map_or(0, char::len_utf8);
        let shown = if proper == given { given.to_owned() } else { format!("{:?}", &given[..shown_bytes]) };
        Some(Name { stem, has_exact_prefix: proper.starts_with(PREFIX), shown })
    }
}

fn without_product(name: &str) -> Option<String> {
    let after_misspelling = || {
        let (first, rest) = name.split_once('_')?;
        (osa_distance(first, PRODUCT) <= 1).then_some(rest)
    };
    let rest = after_misspelling().or(name.strip_prefix("KEY_PACT")).or(name.strip_prefix(PRODUCT))?;
    Some(rest.trim_matches('_').to_owned())
}

pub(super) fn suggestion(stem: &str) -> String {
    format!("did you mean {PREFIX}{stem}?")
}

/// What the command line defines.
#[derive(Default)]
struct Definitions {
    /// The stems of all variables that a flag reads or a help text names.
    stems: SortedSet<String>,
    /// Each flag, after the name of the top-level command that has it.
    flags: SortedSet<(String, String)>,
}

impl Definitions {
    fn of_command_line() -> Definitions {
        let mut definitions = Definitions::default();
        for command in crate::command_line().get_subcommands() {
            definitions.add_command(command.get_name(), command);
        }
        definitions
    }

    fn add_command(&mut self, top_level: &str, command: &clap::Command) {
        command.get_after_help().iter().for_each(|help| self.add_variables_in_help(help));
        for argument in command.get_arguments() {
            argument.get_env().iter().for_each(|name| self.add_variables_in(&name.to_string_lossy()));
            argument.get_help().iter().for_each(|help| self.add_variables_in_help(help));
            let flag = argument.get_long().filter(|_| !argument.is_hide_set());
            self.flags.extend(flag.map(|flag| (top_level.to_owned(), flag.to_owned())));
        }
        command.get_subcommands().for_each(|inner| self.add_command(top_level, inner));
    }

    /// Reads the text as it is stored. It has no styles, and stripping them would take longer than the rest of a command's start.
    fn add_variables_in_help(&mut self, help: &StyledStr) {
        self.add_variables_in(&help.ansi().to_string());
    }

    fn add_variables_in(&mut self, text: &str) {
        let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
        let stems = words.filter_map(|word| word.strip_prefix(PREFIX));
        self.stems.extend(stems.filter(|stem| !stem.is_empty() && !stem.ends_with('_')).map(str::to_owned));
    }
}

/// The variables that Keypact reads: one for each setting of a node, and those that the command line defines or documents.
pub(super) struct Vocabulary {
    /// The command that runs. Only its flags are suggested.
    command: String,
    /// The stems of the settings.
    settings: LazyCell<Vec<String>>,
    /// Most environments hold only settings, and a start should not pay for a second walk over all commands.
    definitions: LazyCell<Definitions>,
}

impl Vocabulary {
    pub(super) fn new(command: &str) -> Vocabulary {
        Vocabulary {
            command: command.to_owned(),
            settings: LazyCell::new(|| {
                config::variables().map(|name| name.replacen(PREFIX, "", 1)).collect()
            }),
            definitions: LazyCell::new(Definitions::of_command_line),
        }
    }

    pub(super) fn has(&self, name: &str) -> bool {
        name.strip_prefix(PREFIX).is_some_and(|stem| {
            self.settings.iter().any(|setting| setting == stem) || self.definitions.stems.contains(stem)
        })
    }

    fn stems(&self) -> impl Iterator<Item = &str> {
        self.settings.iter().chain(&self.definitions.stems).map(String::as_str)
    }

    /// The stem of the variable of which this name is evidently a misspelling.
    pub(super) fn correct(&self, name: &Name) -> Option<&str> {
        let distances = self.stems().filter_map(|stem| Some((slips(&name.stem, stem)?, stem)));
        distances.min().map(|(_, stem)| stem)
    }

    /// What may have been meant by a name that is no mere misspelling. `usual` is the stem that its meaning suggests.
    pub(super) fn advise(&self, name: &Name, usual: Option<&str>) -> Option<String> {
        let flag = name.stem.to_ascii_lowercase().replace('_', "-");
        if self.definitions.flags.contains(&(self.command.clone(), flag.clone())) {
            return Some(format!("did you mean the flag --{flag}?"));
        }
        let for_redis = || self.counterpart(&name.stem);
        usual.map(suggestion).or_else(for_redis).or_else(|| self.most_similar(&name.stem).map(suggestion))
    }

    /// The advice for a directive of Redis. Where that names a setting, its variable is the better advice.
    fn counterpart(&self, stem: &str) -> Option<String> {
        let advice = redis_config::counterpart(stem)?;
        let setting = advice.strip_prefix("set `").and_then(|rest| rest.split('`').next());
        Some(match setting.map(str::to_ascii_uppercase).filter(|stem| self.settings.contains(stem)) {
            Some(stem) => suggestion(&stem),
            None => format!("if this is a setting of Redis: {advice}"),
        })
    }

    /// Prefers a stem that only adds or omits words, as `JOIN_TOKEN` does for `TOKEN`.
    fn most_similar(&self, given: &str) -> Option<&str> {
        let includes =
            |whole: &str, part: &str| part.split('_').all(|word| whole.split('_').any(|it| it == word));
        let shares_words = |stem: &str| includes(stem, given) || includes(given, stem);
        let is_similar = |stem: &str| {
            (given.len() > 4 && stem.contains(given)) || jaro_winkler(given, stem) >= SIMILARITY_MIN
        };
        let candidates = self.stems().filter(|stem| shares_words(stem) || is_similar(stem));
        candidates.min_by_key(|stem| (!shares_words(stem), osa_distance(given, stem)))
    }
}

/// The number of typing errors that turn `right` into `given`, if there are few for its length. Underscores do not count.
pub(super) fn slips(given: &str, right: &str) -> Option<usize> {
    let allowed = (right.len() / 4).min(2);
    let distance = osa_distance(&given.replace('_', ""), &right.replace('_', ""));
    (distance <= allowed).then_some(distance)
}
