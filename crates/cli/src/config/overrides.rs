//! Settings from flags and environment variables: key `hold_ms` is also `--hold-ms` and `KEYPACT_HOLD_MS`.

use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches};
use toml::{Table, Value};

use super::keys::{self, Key, Kind};
use super::{ENDPOINTS_VARIABLE, File, USER_VARIABLE, trim_secret};
use crate::failure::Failure;

/// One setting that replaces the file's.
#[derive(Clone)]
pub(crate) struct Override {
    key: Key,
    /// The flag or variable, for error messages.
    pub(crate) source: String,
    text: String,
}

/// The flags of all settings, or only of the catalog's.
#[derive(Default)]
pub(crate) struct Flags<const ALL: bool>(Vec<Override>);

impl<const ALL: bool> Flags<ALL> {
    fn keys() -> impl Iterator<Item = Key> {
        keys::all().filter(|key| ALL || key.name.starts_with("catalog"))
    }

    /// The variables of these settings, then the flags, which take precedence.
    pub(crate) fn with_environment(&self) -> Result<Vec<Override>, Failure> {
        Ok([environment(Self::keys())?, self.0.clone()].concat())
    }
}

impl<const ALL: bool> Args for Flags<ALL> {
    fn augment_args(command: Command) -> Command {
        command.args(Self::keys().map(flag))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl<const ALL: bool> FromArgMatches for Flags<ALL> {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let given = Self::keys().filter_map(|key| {
            let values: Vec<String> = matches.get_many(key.name)?.cloned().collect();
            Some(Override::new(key, format!("--{}", key.flag()), values.join(",")))
        });
        Ok(Flags(given.collect()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        self.0.extend(Self::from_arg_matches(matches)?.0);
        Ok(())
    }
}

fn flag(key: Key) -> Arg {
    // clap wants a static name, and the command line is built once.
    let arg = Arg::new(key.name).long(&*key.flag().leak()).help(key.about.trim_end_matches('.'));
    let arg = match key.kind {
        Kind::Text(value_name) => arg.value_name(value_name),
        Kind::List => arg.value_name("HOST:PORT,..").action(ArgAction::Append),
        Kind::Secret => arg.value_name("SECRET").allow_hyphen_values(true),
        Kind::Path => arg.value_name("PATH"),
        Kind::Number => arg.value_name("N"),
        Kind::Switch => arg.value_name("BOOL").num_args(0..=1).default_missing_value("true"),
    };
    match key.name {
        _ if key.table.is_some() => arg.help_heading("Timeouts and limits").hide_short_help(true),
        name if name.starts_with("catalog") => arg.help_heading("Catalog in etcd"),
        name if name.starts_with("sentinel") => arg.help_heading("Sentinel clients"),
        "join_token" => arg.alias("token"),
        _ => arg,
    }
}

pub(super) fn environment(keys: impl Iterator<Item = Key>) -> Result<Vec<Override>, Failure> {
    let mut found = Vec::new();
    for key in keys {
        let name = key.variable();
        // An empty secret is an error: treating it as unset could turn authentication off.
        if let Some(value) =
            std::env::var_os(&name).filter(|value| !value.is_empty() || key.kind == Kind::Secret)
        {
            let text =
                value.into_string().map_err(|_| Failure::cannot(format!("{name} is not valid UTF-8")))?;
            found.push(Override::new(key, name, text));
        }
    }
    Ok(found)
}

/// Whether the environment shows that a variable, which nodes and commands both read, was exported for the commands.
fn is_exported_for_commands(key: Key) -> bool {
    let variable = |name| std::env::var_os(name).filter(|value| !value.is_empty());
    match key.name {
        // The password of `default` is the node's.
        "password" => variable(USER_VARIABLE).is_some_and(|user| user != "default"),
        "tls_cert" | "tls_key" | "tls_ca" => {
            variable(USER_VARIABLE).is_some() || variable(ENDPOINTS_VARIABLE).is_some()
        }
        _ => false,
    }
}

impl Override {
    /// Whether this is a variable of the commands that the node must ignore. `written` holds the keys of its file.
    ///
    /// A node's only password or certificate is never ignored, since that would turn authentication or TLS off.
    pub(super) fn is_only_for_commands(&self, written: &Table, all: &[Override]) -> bool {
        if self.source != self.key.variable() {
            return false;
        }
        let is_set =
            |name: &str| written.contains_key(name) || all.iter().any(|other| other.key.name == name);
        let name = self.key.name;
        let is_lone_authority = name == "tls_ca" && !is_set("tls_cert") && !is_set("tls_key");
        let has_own_value = written.contains_key(name) || is_set(&format!("{name}_file"));
        is_lone_authority || (has_own_value && is_exported_for_commands(self.key))
    }

    pub(super) fn new(key: Key, source: String, text: String) -> Override {
        Override { key, source, text }
    }

    /// `None` if no setting has this name.
    pub(crate) fn named(name: &str, source: &str, text: String) -> Option<Override> {
        let key = keys::all().find(|key| key.name == name)?;
        Some(Override::new(key, source.to_owned(), text))
    }

    pub(crate) fn name(&self) -> &'static str {
        self.key.name
    }

    fn value(&self) -> Value {
        let text = self.text.trim();
        match self.key.kind {
            Kind::Text(_) | Kind::List => text.into(),
            // Clients that are given the same variable send it unchanged.
            Kind::Secret if self.key.name == "password" => self.text.as_str().into(),
            Kind::Secret => trim_secret(&self.text).into(),
            Kind::Path if text.starts_with('~') => text.into(),
            Kind::Path => std::path::absolute(text)
                .map_or_else(|_| text.into(), |path| path.display().to_string().into()),
            Kind::Number => text.replace('_', "").parse().map_or_else(|_| text.into(), Value::Integer),
            Kind::Switch => match text.to_ascii_lowercase().as_str() {
                "true" | "yes" | "on" | "1" => true.into(),
                "false" | "no" | "off" | "0" => false.into(),
                _ => text.into(),
            },
        }
    }

    /// Puts the value into valid settings, and returns them as read.
    pub(super) fn apply(&self, settings: &mut Table) -> Result<File, Failure> {
        let Key { name, table, kind, .. } = self.key;
        if kind == Kind::Path && self.text.trim().is_empty() {
            return Err(Failure::cannot(format!("{}: the path is empty", self.source)));
        }
        // A secret and its file replace each other.
        settings.remove(&name.strip_suffix("_file").map_or_else(|| format!("{name}_file"), str::to_owned));
        let target = match table {
            Some(table) => settings.entry(table).or_insert_with(|| Table::new().into()).as_table_mut(),
            None => Some(&mut *settings),
        };
        target
            .ok_or_else(|| Failure::cannot("`timeouts` and `limits` must be tables"))?
            .insert(name.to_owned(), self.value());
        settings
            .clone()
            .try_into()
            .map_err(|error| Failure::cannot(format!("{}: {}", self.source, error.message())))
    }
}
