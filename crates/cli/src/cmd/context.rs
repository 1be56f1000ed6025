//! `keypact context`: saved connections to clusters.

use clap::{Args, Subcommand};
use serde_json::{Value as Json, json};

use super::keyspace::render;
use crate::connect::{ConnectionFlags, Contexts, Profile, overriding_variable};
use crate::failure::Failure;
use crate::output::{note, say, say_json};

const AFTER: &str = "\
Examples:
  KEYPACT_PASSWORD=... keypact context set prod --host db1 --user admin --cacert ca.crt
  keypact context use prod
  keypact status
  keypact status --context staging

The first of these chooses a command's cluster: --context or --config; --host, --port or --endpoints; KEYPACT_CONTEXT or \
KEYPACT_ENDPOINTS; the current context; 127.0.0.1:7001.
Contexts are kept in ~/.config/keypact/contexts.toml, or in the file that KEYPACT_CONTEXTS_FILE names. Only you can read it.";

const SET_AFTER: &str = "\
Examples:
  KEYPACT_PASSWORD=... keypact context set prod --endpoints db1:7001,db2:7001 --user admin
  keypact context set local --config keypact-data/node-1/keypact.toml
  keypact context set prod --context prod --cacert new-ca.crt      changes only this setting

Saves the connection options and their variables, including the password. Certificates, keys and --config are saved as paths. The cluster need not be running.";

const NAME_BYTES_MAX: usize = 253;

/// Save connections to clusters, and choose the one that commands use
#[derive(Args)]
#[command(after_help = AFTER)]
pub(crate) struct Context {
    #[command(subcommand)]
    action: Action,
    /// Print JSON
    #[arg(long, global = true)]
    json: bool,
}

#[derive(Subcommand)]
enum Action {
    /// Save a connection, in place of any with the same name
    #[command(after_help = SET_AFTER)]
    Set {
        /// The context
        #[arg(value_parser = parse_name)]
        name: String,
        #[command(flatten)]
        connection: Box<ConnectionFlags>,
    },
    /// Choose the context of the commands that name no cluster
    #[command(after_help = "Examples:\n  keypact context use prod\n  keypact context use --none")]
    Use {
        /// The context
        #[arg(required_unless_present = "none")]
        name: Option<String>,
        /// Use no context, so that commands go to 127.0.0.1:7001 again
        #[arg(long, conflicts_with = "name")]
        none: bool,
    },
    /// List the contexts, without their passwords
    #[command(after_help = "Example:\n  keypact context list --json")]
    List,
    /// Forget a context and its password
    #[command(after_help = "Example:\n  keypact context delete staging")]
    Delete {
        /// The context
        name: String,
    },
}

fn parse_name(text: &str) -> Result<String, String> {
    let is_allowed = |c: char| c.is_alphanumeric() || "-_.@:/".contains(c);
    if text.starts_with(char::is_alphanumeric) && text.chars().all(is_allowed) && text.len() <= NAME_BYTES_MAX
    {
        return Ok(text.to_owned());
    }
    Err(format!(
        "a name begins with a letter or digit, may also contain - _ . @ : and /, and has at most {NAME_BYTES_MAX} bytes"
    ))
}

impl Context {
    pub(crate) fn run(self) -> Result<(), Failure> {
        match &self.action {
            Action::Set { name, connection } => self.set(name, connection.to_profile()?),
            Action::Use { name, .. } => self.select(name.as_deref()),
            Action::List => self.list(),
            Action::Delete { name } => self.delete(name),
        }
    }

    fn set(&self, name: &str, profile: Profile) -> Result<(), Failure> {
        Contexts::update(|contexts| {
            contexts.saved.insert(name.to_owned(), profile);
            Ok(())
        })?;
        self.report(Some(name), "saved")
    }

    fn select(&self, name: Option<&str>) -> Result<(), Failure> {
        Contexts::update(|contexts| {
            if let Some(name) = name {
                contexts.find(name)?;
            }
            contexts.current = name.map(str::to_owned);
            Ok(())
        })?;
        warn_of_override();
        self.report(name, "selected")
    }

    fn delete(&self, name: &str) -> Result<(), Failure> {
        Contexts::update(|contexts| {
            contexts.find(name)?;
            contexts.saved.remove(name);
            contexts.current.take_if(|current| current == name);
            Ok(())
        })?;
        self.report(Some(name), "deleted")
    }

    fn list(&self) -> Result<(), Failure> {
        let contexts = Contexts::load()?;
        let rows = contexts.saved.keys().map(|name| row(&contexts, name)).collect::<Result<Vec<_>, _>>()?;
        warn_of_override();
        if self.json {
            return say_json(&rows);
        }
        if rows.is_empty() {
            say("no contexts are saved; see `keypact context set --help`");
        } else {
            let columns = ["name", "current", "endpoints", "user", "has_password", "tls"];
            say(render::rows_with(&columns, &["config"], &rows));
        }
        Ok(())
    }

    fn report(&self, name: Option<&str>, result: &str) -> Result<(), Failure> {
        match name {
            _ if self.json => return say_json(&json!({ "context": name, "result": result })),
            Some(name) => say(format!("context {} {result}", name.escape_debug())),
            None => say(format!("no context {result}")),
        }
        Ok(())
    }
}

fn row(contexts: &Contexts, name: &str) -> Result<Json, Failure> {
    let saved = contexts.find(name)?;
    // A node's file that is gone must not hide the other contexts.
    let profile = saved.clone().completed().unwrap_or_else(|failure| {
        note(format!("warning: context {name:?}: {}", failure.text));
        saved
    });
    let [config, cacert, cert, key] = [&profile.config, &profile.cacert, &profile.cert, &profile.key]
        .map(|path| path.as_ref().map(|path| path.to_string_lossy()));
    Ok(json!({
        "name": name,
        "current": contexts.current.as_deref() == Some(name),
        "endpoints": profile.endpoints,
        "user": profile.user_name(),
        "has_password": profile.has_password(),
        "tls": profile.uses_tls() || profile.endpoints.iter().any(|endpoint| endpoint.starts_with("rediss://")),
        "cacert": cacert,
        "cert": cert,
        "key": key,
        "config": config,
    }))
}

fn warn_of_override() {
    if let Some(variable) = overriding_variable() {
        note(format!("warning: {variable} is set, so commands in this shell ignore the current context"));
    }
}
