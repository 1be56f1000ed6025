//! What a node that stands in for `redis-server` makes of its directives.
//!
//! Those that describe the process, such as `port` and `dir`, are read here. All others get the treatment that an import gives them.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

use keypact_data::EventClasses;
use keypact_node::Eviction;
use keypact_server::parse_bytes;

use super::arguments::Directives;
use super::files::{Directive, last};
use super::settings::{Treatment, number_of, title, treatment};
use super::{names, refusals, users};
use crate::config::Override;

/// Precedes the name of one of Keypact's own settings.
const OWN_PREFIX: &str = "keypact-";
const BAD_DIRECTIVE: &str = "Bad directive or wrong number of arguments";
const DEFAULT_SAVE_POINTS: [u64; 6] = [3_600, 1, 300, 100, 60, 10_000];
const SIGNAL_DIRECTIVES: [&str; 2] = ["shutdown-on-sigint", "shutdown-on-sigterm"];
const DATABASES: u32 = 16;
const CONNECTIONS_MAX: u64 = 65_535;
const VALUE_BYTES_MAX: u64 = 512 << 20;

/// Where a server keeps its data, relative to its working directory.
#[derive(Clone)]
pub(crate) struct Persistence {
    pub(crate) dump_name: PathBuf,
    pub(crate) append_directory: PathBuf,
    pub(crate) append_name: PathBuf,
    pub(crate) is_append_only: bool,
    /// Pairs of seconds and changes.
    save_points: Vec<u64>,
    /// Whether Redis would save at a signal even without save points.
    saves_at_signal: bool,
}

impl Persistence {
    /// Whether Redis would keep data without being asked for a save.
    pub(crate) fn is_on(&self) -> bool {
        self.is_append_only || self.saves_at_signal || !self.save_points.is_empty()
    }

    /// How long after its start Redis may first have written data by itself.
    pub(crate) fn first_write_seconds(&self) -> u64 {
        let first_save = self.save_points.iter().step_by(2).min().copied();
        if self.is_append_only { 0 } else { first_save.unwrap_or(u64::MAX) }
    }
}

pub(crate) struct Startup {
    /// Each `dir` is relative to the one before it.
    pub(crate) directory: PathBuf,
    pub(crate) port: u16,
    pub(crate) tls_port: u16,
    /// The values of `bind`.
    pub(crate) hosts: Vec<String>,
    pub(crate) is_protected: bool,
    pub(crate) daemonizes: bool,
    pub(crate) notifies_systemd: bool,
    pub(crate) pid_file: Option<PathBuf>,
    pub(crate) log_file: Option<PathBuf>,
    /// As a filter of `tracing`.
    pub(crate) log_level: &'static str,
    pub(crate) persistence: Persistence,
    /// The node's settings, which take precedence over its variables.
    pub(crate) settings: Vec<Override>,
    pub(crate) notifications: String,
    /// The name and the rules of each user. The first is `default`.
    pub(crate) users: Vec<Vec<Vec<u8>>>,
    pub(crate) has_acl_file: bool,
    /// The value of `requirepass`.
    pub(crate) password: Option<String>,
    /// The names of the directives without effect, by the reason.
    ignored: BTreeMap<&'static str, Vec<String>>,
    /// The values for the setting `parameters`.
    parameters: BTreeMap<String, String>,
}

impl Startup {
    /// `is_protected` is the default of `protected-mode`. An error names the directive's place, and never its value.
    pub(crate) fn new(Directives(directives): &Directives, is_protected: bool) -> Result<Startup, String> {
        let mut startup = Startup::with_defaults(is_protected);
        let located = |directive: &Directive, problem| {
            format!("{}: '{}': {problem}", directive.place(), shown_name(directive))
        };
        // The files of TLS are often named in a configuration that has it turned off.
        let has_tls = last(directives, "tls-port").is_some_and(|port| port.value() != "0");
        let is_relevant =
            |line: &&Directive| has_tls || !line.name.starts_with("tls-") || !names::is_known(&line.name);
        for directive in directives.iter().filter(is_relevant) {
            let is_in_effect =
                std::ptr::eq(directive, last(directives, &directive.name).unwrap_or(directive));
            if let Some(reason) = refusals::reason(directive, is_in_effect) {
                return Err(located(directive, format!("Keypact cannot stand in with it: {reason}")));
            }
            startup.take(directive).map_err(|problem| located(directive, problem))?;
        }
        if has_tls {
            startup.complete_tls(directives)?;
        }
        if !startup.parameters.is_empty() {
            let pairs: Vec<_> =
                startup.parameters.iter().map(|(name, value)| format!("{name}={value}")).collect();
            startup.settings.extend(Override::named("parameters", "the configuration", pairs.join(",")));
        }
        startup.persistence.saves_at_signal =
            SIGNAL_DIRECTIVES.into_iter().filter_map(|name| last(directives, name)).any(asks_for_save);
        startup.users = users::at_start(directives)?;
        startup.has_acl_file = last(directives, "aclfile").is_some_and(|file| !file.value().is_empty());
        startup.password = last(directives, "requirepass").map(Directive::value).filter(|it| !it.is_empty());
        Ok(startup)
    }

    fn with_defaults(is_protected: bool) -> Startup {
        Startup {
            directory: PathBuf::from("."),
            port: 6379,
            tls_port: 0,
            hosts: vec!["*".to_owned(), "-::*".to_owned()],
            is_protected,
            daemonizes: false,
            notifies_systemd: false,
            pid_file: None,
            log_file: None,
            log_level: "info",
            persistence: Persistence {
                dump_name: "dump.rdb".into(),
                append_directory: "appendonlydir".into(),
                append_name: "appendonly.aof".into(),
                is_append_only: false,
                save_points: DEFAULT_SAVE_POINTS.to_vec(),
                saves_at_signal: false,
            },
            settings: Vec::new(),
            notifications: String::new(),
            users: Vec::new(),
            has_acl_file: false,
            password: None,
            ignored: BTreeMap::new(),
            parameters: BTreeMap::new(),
        }
    }

    fn take(&mut self, directive: &Directive) -> Result<(), String> {
        if let Some(name) = directive.name.strip_prefix(OWN_PREFIX) {
            only(directive)?;
            return self.set(&name.replace('-', "_"), directive, directive.value());
        }
        if !directive.is_well_formed() || !names::is_known(&directive.name) {
            return Err(BAD_DIRECTIVE.to_owned());
        }
        let persistence = &mut self.persistence;
        match directive.name.as_str() {
            "dir" => self.directory.push(path(directive)?.ok_or("the path is empty")?),
            "port" => self.port = port(directive)?,
            "tls-port" => self.tls_port = port(directive)?,
            "bind" => self.hosts = directive.value().split_whitespace().map(str::to_owned).collect(),
            "protected-mode" => self.is_protected = switch(directive)?,
            "daemonize" => self.daemonizes = switch(directive)?,
            "supervised" => {
                let choices = [("no", false), ("upstart", false), ("systemd", true), ("auto", true)];
                self.notifies_systemd = choice(directive, &choices)?;
            }
            "pidfile" => self.pid_file = path(directive)?,
            "logfile" => self.log_file = path(directive)?,
            "loglevel" => self.log_level = log_level(directive)?,
            "dbfilename" => persistence.dump_name = file_name(directive)?,
            "appenddirname" => persistence.append_directory = file_name(directive)?,
            "appendfilename" => persistence.append_name = file_name(directive)?,
            "appendonly" => persistence.is_append_only = switch(directive)?,
            "save" => persistence.save_points = save_points(directive, &persistence.save_points)?,
            "databases" if positive(directive)? == DATABASES => {}
            name if SIGNAL_DIRECTIVES.contains(&name) && asks_for_save(directive) => {}
            // `complete_tls` reads it.
            "tls-auth-clients" => {}
            _ => return self.translate(directive),
        }
        Ok(())
    }

    fn translate(&mut self, directive: &Directive) -> Result<(), String> {
        let (name, value) = (directive.name.as_str(), directive.value());
        match treatment(name) {
            Some(Treatment::Users) if name == "user" => {}
            Some(Treatment::Users) => only(directive).map(drop)?,
            Some(Treatment::Cluster) if name == "maxmemory-policy" => {
                let policy = Eviction::from_name(&value.to_ascii_lowercase()).ok_or("unknown policy")?;
                self.set("maxmemory_policy", directive, policy.name().to_owned())?;
            }
            Some(Treatment::Cluster) => {
                EventClasses::parse(value.as_bytes()).ok_or("Invalid event class character")?;
                self.notifications = value;
            }
            Some(Treatment::EachNode) => self.set_number(directive)?,
            Some(Treatment::Setting { key: "value_limit_bytes", .. }) => {
                let bytes = parse_bytes(&value).ok_or("argument must be a memory value")?;
                if bytes > VALUE_BYTES_MAX {
                    self.ignore(directive, "a value has at most 512 MiB");
                }
                self.set("value_limit_bytes", directive, bytes.min(VALUE_BYTES_MAX).to_string())?;
            }
            Some(Treatment::Setting { key, .. }) if only(directive)?.is_empty() => {
                self.settings.retain(|setting| setting.name() != key);
            }
            Some(Treatment::Setting { key, .. }) => self.set(key, directive, value)?,
            Some(Treatment::Manual(reason) | Treatment::Ignored(reason)) => self.ignore(directive, reason),
            None => self.ignore(directive, "Keypact has no such setting"),
        }
        Ok(())
    }

    fn set_number(&mut self, directive: &Directive) -> Result<(), String> {
        match directive.name.as_str() {
            "maxmemory" => self.set("maxmemory", directive, number_of(directive)?),
            "maxclients" => {
                let clients = u64::from(positive(directive)?).min(CONNECTIONS_MAX);
                self.set("connections", directive, clients.to_string())
            }
            _ => {
                self.parameters.insert(title(directive), number_of(directive)?);
                Ok(())
            }
        }
    }

    fn set(&mut self, key: &str, directive: &Directive, value: String) -> Result<(), String> {
        let source = format!("{}: '{}'", directive.place(), directive.name);
        self.settings.push(Override::named(key, &source, value).ok_or("Keypact has no such setting")?);
        Ok(())
    }

    fn ignore(&mut self, directive: &Directive, reason: &'static str) {
        let names = self.ignored.entry(reason).or_default();
        if !names.contains(&directive.name) {
            names.push(directive.name.clone());
        }
    }

    /// Redis requires certificates from clients by default, and needs no authority if it does not.
    fn complete_tls(&mut self, directives: &[Directive]) -> Result<(), String> {
        let certificate = last(directives, "tls-cert-file").ok_or("'tls-port' needs 'tls-cert-file'")?;
        let choices = [("yes", true), ("no", false), ("optional", false)];
        let requires_certificates = match last(directives, "tls-auth-clients") {
            Some(line) => choice(line, &choices).map_err(|problem| format!("{}: {problem}", line.place()))?,
            None => true,
        };
        if last(directives, "tls-ca-cert-file").is_none() {
            if requires_certificates {
                return Err("'tls-port' needs 'tls-ca-cert-file', or 'tls-auth-clients no'".to_owned());
            }
            self.set("tls_ca", certificate, certificate.value())?;
        }
        self.set("tls_client_auth", certificate, requires_certificates.to_string())
    }

    /// One line for each reason why directives have no effect.
    pub(crate) fn warnings(&self) -> Vec<String> {
        self.ignored
            .iter()
            .map(|(reason, names)| format!("ignoring {}: {reason}", names.join(", ")))
            .collect()
    }

    /// What `CONFIG GET` reports of the directives that describe the process. Call it in the working directory.
    pub(crate) fn shown(&self) -> BTreeMap<String, String> {
        let Persistence { dump_name, append_directory, append_name, is_append_only, save_points, .. } =
            &self.persistence;
        let word = |is_on: bool| if is_on { "yes" } else { "no" }.to_owned();
        let text = |path: &PathBuf| path.display().to_string();
        let save_points: Vec<_> = save_points.iter().map(u64::to_string).collect();
        let values = [
            ("dir", text(&std::env::current_dir().unwrap_or_default())),
            ("port", self.port.to_string()),
            ("tls-port", self.tls_port.to_string()),
            ("bind", self.hosts.join(" ")),
            ("protected-mode", word(self.is_protected)),
            ("daemonize", word(self.daemonizes)),
            ("pidfile", self.pid_file.as_ref().map(text).unwrap_or_default()),
            ("logfile", self.log_file.as_ref().map(text).unwrap_or_default()),
            ("dbfilename", text(dump_name)),
            ("appenddirname", text(append_directory)),
            ("appendfilename", text(append_name)),
            ("appendonly", word(*is_append_only)),
            ("save", save_points.join(" ")),
        ];
        values.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
    }
}

/// An unknown word without a value may be part of a password.
fn shown_name(directive: &Directive) -> &str {
    if names::is_known(&directive.name) { &directive.name } else { directive.title() }
}

fn only(directive: &Directive) -> Result<&[u8], &'static str> {
    match &directive.arguments[..] {
        [value] => Ok(value),
        _ => Err("wrong number of arguments"),
    }
}

fn choice<T: Copy>(directive: &Directive, choices: &[(&str, T)]) -> Result<T, String> {
    let value = only(directive)?;
    let chosen = choices.iter().find(|(word, _)| value.eq_ignore_ascii_case(word.as_bytes()));
    chosen.map(|(_, meaning)| *meaning).ok_or_else(|| {
        let words: Vec<_> = choices.iter().map(|(word, _)| *word).collect();
        format!("argument must be one of: {}", words.join(", "))
    })
}

fn asks_for_save(directive: &Directive) -> bool {
    directive.value().split_whitespace().any(|word| word.eq_ignore_ascii_case("save"))
}

fn switch(directive: &Directive) -> Result<bool, String> {
    choice(directive, &[("yes", true), ("no", false)])
}

/// Keypact's `debug` is for its developers, and fixtures often ask for Redis's without reading the output.
fn log_level(directive: &Directive) -> Result<&'static str, String> {
    let levels =
        [("debug", "info"), ("verbose", "info"), ("notice", "info"), ("warning", "warn"), ("nothing", "off")];
    choice(directive, &levels)
}

fn port(directive: &Directive) -> Result<u16, &'static str> {
    directive.value().parse().map_err(|_| "argument must be between 0 and 65535 inclusive")
}

fn positive(directive: &Directive) -> Result<u32, &'static str> {
    directive.value().parse().ok().filter(|number| *number > 0).ok_or("argument must be a positive integer")
}

/// `None` if the value is empty.
fn path(directive: &Directive) -> Result<Option<PathBuf>, &'static str> {
    let value = only(directive)?;
    Ok((!value.is_empty()).then(|| OsStr::from_bytes(value).into()))
}

fn file_name(directive: &Directive) -> Result<PathBuf, &'static str> {
    let is_name = |path: &PathBuf| path.file_name() == Some(path.as_os_str());
    path(directive)?.filter(is_name).ok_or("argument must be a file name, not a path")
}

/// A line adds to the earlier lines, but replaces the defaults. An empty value removes all.
fn save_points(directive: &Directive, earlier: &[u64]) -> Result<Vec<u64>, &'static str> {
    let numbers: Result<Vec<u64>, _> = directive.value().split_whitespace().map(str::parse).collect();
    let numbers = numbers.ok().filter(|it| it.len().is_multiple_of(2)).ok_or("Invalid save parameters")?;
    let replaces = numbers.is_empty() || earlier == DEFAULT_SAVE_POINTS;
    Ok(if replaces { numbers } else { [earlier, &numbers].concat() })
}
