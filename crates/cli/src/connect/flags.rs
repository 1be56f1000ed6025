//! The connection flags, and their precedence over variables and saved contexts.
//!
//! The first of these that is given chooses the cluster:
//!
//! 1. `--context` or `--config`;
//! 2. `--host`, `--port` or `--endpoints`;
//! 3. `KEYPACT_CONTEXT` or `KEYPACT_ENDPOINTS`;
//! 4. the current context.
//!
//! A context that does not choose the cluster contributes nothing, so its password cannot reach another one.

use std::env::{self, VarError};
use std::io::{self, IsTerminal};
use std::path::{Path, PathBuf};

use clap::Args;

use super::endpoints::Endpoints;
use super::profile::read_password;
use super::{Contexts, Profile};
use crate::address;
use crate::config::{ENDPOINTS_VARIABLE, PASSWORD_VARIABLE, USER_VARIABLE, resolve};
use crate::failure::Failure;
use crate::output::note;
use crate::variables::{self, Protection};

const CONTEXT_VARIABLE: &str = "KEYPACT_CONTEXT";
const DEFAULT_HOST: &str = "127.0.0.1";
const DEFAULT_PORT: u16 = 7001;
const HEADING: &str = "Connection";

// The variables are not left to clap, because a flag overrides a context and a variable does not.
#[derive(Args, Clone)]
pub(crate) struct ConnectionFlags {
    /// A connection saved by `keypact context set` [default: the current one, unless an address is given] [env: KEYPACT_CONTEXT]
    #[arg(long, value_name = "NAME", conflicts_with = "node_config", help_heading = HEADING)]
    context: Option<String>,
    /// Take the address, login and TLS files from a node's keypact.toml and data directory
    #[arg(long = "config", value_name = "FILE", help_heading = HEADING)]
    node_config: Option<PathBuf>,
    /// Client port of any node [default: 7001]
    #[arg(long, help_heading = HEADING)]
    port: Option<u16>,
    /// Host of that node [default: 127.0.0.1]
    #[arg(long, value_parser = address::host, help_heading = HEADING)]
    host: Option<String>,
    /// Nodes to try in order, as host:port,host:port; --host and --port take precedence [env: KEYPACT_ENDPOINTS]
    #[arg(long, alias = "endpoint", value_name = "LIST", value_parser = Endpoints::parse, help_heading = HEADING)]
    endpoints: Vec<Endpoints>,
    /// ACL user [default: default] [env: KEYPACT_USER]
    #[arg(long, help_heading = HEADING)]
    user: Option<String>,
    /// Password; prefer the variable, which other local users cannot see [env: KEYPACT_PASSWORD]
    #[arg(long, help_heading = HEADING)]
    password: Option<String>,
    /// A file that holds the password
    #[arg(long, value_name = "FILE", conflicts_with = "password", help_heading = HEADING)]
    password_file: Option<PathBuf>,
    /// Connect with TLS; implied by --cacert, --cert and rediss:// endpoints
    #[arg(long, help_heading = HEADING)]
    tls: bool,
    /// CA certificates to trust, or the node's own certificate, PEM [default: the system's] [env: KEYPACT_TLS_CA]
    #[arg(long, alias = "tls-ca", value_name = "FILE", help_heading = HEADING)]
    cacert: Option<PathBuf>,
    /// Client certificate, PEM, for nodes that require one [env: KEYPACT_TLS_CERT]
    #[arg(long, alias = "tls-cert", value_name = "FILE", help_heading = HEADING)]
    cert: Option<PathBuf>,
    /// Private key of the client certificate, PEM [env: KEYPACT_TLS_KEY]
    #[arg(long, alias = "tls-key", value_name = "FILE", help_heading = HEADING)]
    key: Option<PathBuf>,
}

/// The connection that a command has chosen.
pub(super) struct Choice {
    /// It has at least one endpoint.
    pub(super) profile: Profile,
    /// The context that it comes from.
    pub(super) context: Option<String>,
    /// The host and port whose adjacent ports may be tried. A list of endpoints, a context and a node's file allow none.
    pub(super) near: Option<(String, u16)>,
}

impl ConnectionFlags {
    pub(super) fn has_port(&self) -> bool {
        self.port.is_some()
    }

    pub(super) fn choose(&self) -> Result<Choice, Failure> {
        let context = self.context_name()?;
        let mut profile = self.merged(context.as_deref())?.completed()?;
        self.check_variables(&profile, context.is_some())?;
        let mut near = None;
        if context.is_some() || self.node_config.is_some() {
            profile = with_exported_login(profile)?;
        } else if self.has_host_or_port() || profile.endpoints.is_empty() {
            let (host, port) = self.host_and_port();
            profile.endpoints = vec![format!("{host}:{port}")];
            near = Some((host.to_owned(), port));
        }
        if profile.password.is_none() {
            variables::check_anonymous_login()?;
        }
        if let Some(name) = &context
            && self.context.is_none()
            && io::stderr().is_terminal()
        {
            note(format!("using context {name:?}"));
        }
        Ok(Choice { profile, context, near })
    }

    /// What `keypact context set` saves. The current context has no part in it, and a node's secrets stay in the node's files.
    pub(crate) fn to_profile(&self) -> Result<Profile, Failure> {
        let profile = self.merged(self.context.as_deref())?.with_absolute_paths()?;
        if profile.endpoints.is_empty() && profile.config.is_none() {
            return Err(Failure::cannot("name the cluster with --endpoints, --host, --port or --config"));
        }
        let completed = profile.clone().completed()?;
        self.check_variables(&completed, self.context.is_some())?;
        if completed.password.is_none() {
            variables::check_anonymous_login()?;
        }
        completed.credentials()?;
        Ok(profile)
    }

    /// Refuses to go on without the TLS that a stray variable asks for, wherever the right variable would have applied.
    fn check_variables(&self, profile: &Profile, has_context: bool) -> Result<(), Failure> {
        if has_context || self.node_config.is_some() {
            return Ok(());
        }
        if profile.endpoints.is_empty() {
            variables::check_default_address()?;
        }
        if profile.uses_tls() { Ok(()) } else { variables::allow_without(Protection::Tls) }
    }

    fn has_host_or_port(&self) -> bool {
        self.host.is_some() || self.port.is_some()
    }

    fn host_and_port(&self) -> (&str, u16) {
        (self.host.as_deref().unwrap_or(DEFAULT_HOST), self.port.unwrap_or(DEFAULT_PORT))
    }

    fn context_name(&self) -> Result<Option<String>, Failure> {
        let has_address = self.has_host_or_port() || !self.endpoints.is_empty();
        if self.context.is_some() || self.node_config.is_some() || has_address {
            return Ok(self.context.clone());
        }
        match (variable(CONTEXT_VARIABLE)?, variable(ENDPOINTS_VARIABLE)?) {
            (None, None) => Contexts::load()?.current_name(),
            (Some(name), Some(_)) if !name.is_empty() => Err(Failure::cannot(format!(
                "both {CONTEXT_VARIABLE} and {ENDPOINTS_VARIABLE} name a cluster: unset one, or pass --context"
            ))),
            (name, _) => Ok(name.filter(|name| !name.is_empty())),
        }
    }

    /// The flags, on top of the context or else of the variables.
    fn merged(&self, context: Option<&str>) -> Result<Profile, Failure> {
        let mut given = self.given()?;
        if context.is_none() && given.config.is_none() {
            return Ok(given.or(self.exported()?));
        }
        if given.user.is_some() && given.password.is_none() {
            given.password = exported_login()?.password;
        }
        let Some(name) = context else { return Ok(given) };
        let contexts = Contexts::load()?;
        let mut saved = contexts.usable(name, &given)?;
        if !given.endpoints.is_empty() {
            given.endpoints = self.select(name, &saved.clone().completed()?.endpoints)?;
        }
        if given.user.is_some() && given.user_name() != saved.user_name() {
            saved.password = None;
            saved.password_file = None;
        }
        Ok(given.or(saved))
    }

    /// Those of a context's endpoints that the flags name. Any other address may belong to another cluster.
    fn select(&self, context: &str, saved: &[String]) -> Result<Vec<String>, Failure> {
        let is_named = |endpoint: &&String| {
            address::parse(endpoint).is_ok_and(|(host, port)| {
                self.host.as_ref().is_none_or(|named| *named == host)
                    && self.port.is_none_or(|named| named == port)
            })
        };
        let selected = match self.has_host_or_port() {
            true => saved.iter().filter(is_named).cloned().collect(),
            false => self.addresses(),
        };
        if selected.is_empty() || selected.iter().any(|endpoint| !saved.contains(endpoint)) {
            return Err(Failure::cannot(format!(
                "context {context:?} is only for {}: name one of those, or leave out --context",
                saved.join(", ").escape_debug()
            )));
        }
        Ok(selected)
    }

    /// The nodes that the flags name, if any.
    fn addresses(&self) -> Vec<String> {
        let (host, port) = self.host_and_port();
        match self.has_host_or_port() {
            true => vec![format!("{host}:{port}")],
            false => self.endpoints.iter().flat_map(|list| list.addresses.clone()).collect(),
        }
    }

    /// What the flags alone say.
    fn given(&self) -> Result<Profile, Failure> {
        let from_file = self.password_file.as_deref().map(read_password).transpose()?.flatten();
        Ok(Profile {
            config: self.node_config.clone(),
            endpoints: self.addresses(),
            user: self.user.clone(),
            password: self.password.clone().or(from_file),
            password_file: None,
            tls: self.tls || self.endpoints.iter().any(|list| list.needs_tls),
            cacert: self.cacert.clone(),
            cert: self.cert.clone(),
            key: self.key.clone(),
        })
    }

    /// What the variables say. `--endpoints` replaces its variable entirely, including a `rediss://` in it.
    fn exported(&self) -> Result<Profile, Failure> {
        let list = match variable(ENDPOINTS_VARIABLE)?.filter(|_| self.endpoints.is_empty()) {
            Some(text) => Endpoints::parse(&text)
                .map_err(|cause| Failure::cannot(format!("{ENDPOINTS_VARIABLE}: {cause}")))?,
            None => Endpoints::default(),
        };
        let path = |name: &str, flag: &Option<PathBuf>| match env::var_os(name) {
            // To take it as unset could turn TLS off.
            Some(path) if path.is_empty() && flag.is_none() => {
                Err(Failure::cannot(format!("{name} is empty")))
            }
            path => Ok(path.map(|path| resolve(Path::new(""), path.as_ref()))),
        };
        Ok(Profile {
            config: None,
            endpoints: list.addresses,
            user: variable(USER_VARIABLE)?,
            password: variable(PASSWORD_VARIABLE)?,
            password_file: None,
            tls: list.needs_tls,
            cacert: path("KEYPACT_TLS_CA", &self.cacert)?,
            cert: path("KEYPACT_TLS_CERT", &self.cert)?,
            key: path("KEYPACT_TLS_KEY", &self.key)?,
        })
    }
}

/// The variable that keeps the current context from being used, if one is set.
pub(crate) fn overriding_variable() -> Option<&'static str> {
    [CONTEXT_VARIABLE, ENDPOINTS_VARIABLE].into_iter().find(|name| env::var_os(name).is_some())
}

/// The login that the variables offer to a context or a node's file. Beside `KEYPACT_ENDPOINTS`, they are for that cluster only.
fn exported_login() -> Result<Profile, Failure> {
    if env::var_os(ENDPOINTS_VARIABLE).is_some() {
        return Ok(Profile::default());
    }
    Ok(Profile {
        user: variable(USER_VARIABLE)?,
        password: variable(PASSWORD_VARIABLE)?,
        ..Profile::default()
    })
}

/// Lets the variables supply a login or a password that was not saved.
fn with_exported_login(profile: Profile) -> Result<Profile, Failure> {
    let exported = exported_login()?;
    if profile.has_login() && exported.user.is_some() && exported.user_name() != profile.user_name() {
        note(format!("warning: {USER_VARIABLE} is ignored; logging in as {:?}", profile.user_name()));
        return Ok(profile);
    }
    Ok(profile.or(exported))
}

fn variable(name: &str) -> Result<Option<String>, Failure> {
    match env::var(name) {
        Ok(text) => Ok(Some(text)),
        Err(VarError::NotPresent) => Ok(None),
        Err(VarError::NotUnicode(_)) => Err(Failure::cannot(format!("{name} is not valid UTF-8"))),
    }
}
