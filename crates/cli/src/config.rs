//! A node's settings, from its TOML file, the environment and flags. An error names the line, variable or flag.

mod access;
mod keys;
mod numbers;
mod overrides;
pub(crate) mod remembered;
mod template;
mod unix_socket;

use std::net::Ipv6Addr;
use std::path::{Path, PathBuf};

pub(crate) use keypact_migrate::server::trim_secret;
use keypact_node::internal::CORES_MAX;
use keypact_node::internal::OwnPort;
use keypact_node::{Eviction, Location, Policy, Reads};
use keypact_server::{Bind, Options, Settings, TlsFiles};
use serde::{Deserialize, Deserializer, de};

pub(crate) use self::access::Access;
use self::numbers::{LimitTable, Milliseconds, Size, TimeoutTable};
pub(crate) use self::overrides::{Flags, Override};
pub(crate) use self::template::Template;
use crate::failure::Failure;
use crate::output::note;

/// The file's name in a node's directory.
pub(crate) const FILE_NAME: &str = "keypact.toml";
/// The variable that goes before `password` and `password_file`.
pub(crate) const PASSWORD_VARIABLE: &str = "KEYPACT_PASSWORD";
/// The user that commands log in as. It is no setting of a node.
pub(crate) const USER_VARIABLE: &str = "KEYPACT_USER";
/// The nodes that commands connect to. It is no setting of a node.
pub(crate) const ENDPOINTS_VARIABLE: &str = "KEYPACT_ENDPOINTS";

/// Longest password, bytes.
const PASSWORD_BYTES_MAX: usize = 512;
/// Longest zone or host label, bytes.
const LABEL_BYTES_MAX: usize = 253;

/// The settings as written. Paths are relative to the file.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct File {
    id: Option<u64>,
    dir: Option<PathBuf>,
    #[serde(deserialize_with = "address")]
    advertise: Option<String>,
    #[serde(deserialize_with = "addresses")]
    join: Vec<String>,
    bootstrap: bool,
    rejoin_if_damaged: bool,
    #[serde(deserialize_with = "label")]
    name: String,
    #[serde(deserialize_with = "secret")]
    join_token: Option<String>,
    join_token_file: Option<PathBuf>,
    #[serde(deserialize_with = "listen_address")]
    resp: Option<String>,
    #[serde(deserialize_with = "listen_address")]
    peer: Option<String>,
    #[serde(deserialize_with = "listen_address")]
    http: Option<String>,
    unixsocket: Option<PathBuf>,
    #[serde(deserialize_with = "unix_socket::mode")]
    unixsocketperm: u16,
    #[serde(deserialize_with = "secret")]
    password: Option<String>,
    password_file: Option<PathBuf>,
    tls_cert: Option<PathBuf>,
    tls_key: Option<PathBuf>,
    tls_ca: Option<PathBuf>,
    tls_client_auth: bool,
    #[serde(deserialize_with = "reads")]
    reads: Option<Reads>,
    #[serde(deserialize_with = "region")]
    region: String,
    edge: bool,
    gateway: bool,
    region_compression: Option<bool>,
    simulated_rtt_ms: Milliseconds,
    #[serde(deserialize_with = "label")]
    zone: String,
    #[serde(deserialize_with = "label")]
    host: String,
    maxmemory: Option<Size>,
    #[serde(deserialize_with = "eviction")]
    maxmemory_policy: Option<Eviction>,
    disk_reserve: Option<Size>,
    #[serde(deserialize_with = "cores")]
    cores: Option<u8>,
    io_threads: Option<usize>,
    own_ports: Option<bool>,
    local_scans: bool,
    standalone: bool,
    replica_roles: bool,
    handover_node_redis: bool,
    #[serde(deserialize_with = "names")]
    sentinel_names: Option<Vec<String>>,
    #[serde(deserialize_with = "listen_address")]
    sentinel: Option<String>,
    #[serde(deserialize_with = "secret")]
    sentinel_password: Option<String>,
    sentinel_password_file: Option<PathBuf>,
    #[serde(deserialize_with = "address")]
    sentinel_announce: Option<String>,
    #[serde(deserialize_with = "address")]
    sentinel_announce_resp: Option<String>,
    cluster_clients: bool,
    #[serde(deserialize_with = "parsed")]
    parameters: Option<keypact_server::Parameters>,
    #[serde(deserialize_with = "parsed")]
    default_keyspace: Option<Policy>,
    #[serde(deserialize_with = "parsed")]
    catalog: Option<keypact_etcd::Config>,
    catalog_user: Option<String>,
    #[serde(deserialize_with = "secret")]
    catalog_password: Option<String>,
    catalog_password_file: Option<PathBuf>,
    catalog_ca: Option<PathBuf>,
    catalog_cert: Option<PathBuf>,
    catalog_key: Option<PathBuf>,
    timeouts: TimeoutTable,
    limits: LimitTable,
}

/// A configuration that was read.
#[derive(Debug)]
pub(crate) struct Config {
    /// The node's id, to be compared with the data directory's.
    pub(crate) id: Option<u64>,
    /// How many nodes the service runs. The other fields are those of the whole service.
    pub(crate) cores: u8,
    pub(crate) settings: Settings,
    pub(crate) options: Options,
    pub(crate) first_start: FirstStart,
    /// The files that hold this node's passwords, token and keys.
    pub(crate) secret_files: Vec<PathBuf>,
    /// The variables that were not applied, because they were exported for the commands.
    pub(crate) ignored_variables: Vec<String>,
}

/// How a node with an empty data directory gets into a cluster.
#[derive(Debug, Default)]
pub(crate) struct FirstStart {
    pub(crate) advertise: Option<String>,
    pub(crate) join: Vec<String>,
    pub(crate) bootstrap: bool,
    pub(crate) rejoin_if_damaged: bool,
    pub(crate) name: String,
    pub(crate) join_timeout_ms: u64,
}

impl Config {
    fn new(directory: PathBuf) -> Config {
        let first_start = FirstStart { join_timeout_ms: 60_000, ..FirstStart::default() };
        Config {
            id: None,
            cores: 1,
            settings: Settings::new(directory),
            options: Options::default(),
            first_start,
            secret_files: Vec::new(),
            ignored_variables: Vec::new(),
        }
    }
}

/// The variables of all settings.
pub(crate) fn variables() -> impl Iterator<Item = String> {
    keys::all().map(|key| key.variable())
}

/// The variables that a supervisor must not pass on to its nodes.
pub(crate) fn per_node_variables() -> impl Iterator<Item = String> {
    keys::all().filter(keys::Key::is_per_node).map(|key| key.variable())
}

/// Reads a node's file, or the one in its directory, with the variables that all nodes of a local cluster share.
pub(crate) fn load(path: &Path) -> Result<Config, Failure> {
    load_with(Some(path), &overrides::environment(keys::all().filter(|key| !key.is_per_node()))?)
}

/// Reads the settings, and the secrets in the files that they name.
pub(crate) fn load_with(path: Option<&Path>, overrides: &[Override]) -> Result<Config, Failure> {
    let Some(path) = path else { return parse(Path::new(""), "", overrides) };
    let path = file_at(path);
    parse(&path, &remembered::read(&path).map_err(Failure::cannot)?, overrides)
}

/// A node's directory stands for the file in it.
fn file_at(path: &Path) -> PathBuf {
    if path.is_dir() { path.join(FILE_NAME) } else { path.to_owned() }
}

/// The settings of a node without a file. The caller sets the data directory.
pub(crate) fn from_environment() -> Result<Config, Failure> {
    parse(Path::new(""), "dir = '.'", &overrides::environment(keys::all().filter(|key| !key.is_per_node()))?)
}

/// The password that the environment gives.
pub(crate) fn password_from_environment() -> Result<Option<String>, Failure> {
    let (file, _) = merge(
        Path::new(""),
        "",
        &overrides::environment(keys::all().filter(|key| key.name.starts_with("password")))?,
    )?;
    read_secret(Path::new(""), "password", &file.password, &file.password_file).map_err(Failure::cannot)
}

/// The etcd that these flags or their variables name, and the keys that say so in a node's file.
pub(crate) fn catalog_from(
    flags: &Flags<false>,
) -> Result<(Option<keypact_etcd::Config>, toml::Table), Failure> {
    let (file, keys) = merge(Path::new(""), "", &flags.with_environment()?)?;
    Ok((file.etcd(Path::new("")).map_err(Failure::cannot)?, keys))
}

/// Names the cause of an error where the parser's message does not.
fn hint(line: &str, message: &str) -> String {
    if message.starts_with("invalid type: string") && message.ends_with("expected usize") {
        return "; write a number, without quotes".to_owned();
    }
    let unknown = unknown_key(message);
    // A line of redis.conf has no equals sign after the name.
    let directive = line
        .trim()
        .split_once([' ', '\t'])
        .filter(|(name, value)| !name.contains('=') && !value.trim_start().starts_with('='));
    let name = unknown.or(directive.map(|(name, _)| name)).unwrap_or_default();
    let respelled = name.to_ascii_lowercase().replace('-', "_");
    match keys::all().find(|key| key.name == respelled) {
        Some(key) if unknown == Some(key.name) => match key.table {
            None => "; this key belongs above the first [table]".to_owned(),
            Some(table) => format!("; this key belongs in [{table}]"),
        },
        Some(key) => format!("; write `{} = ...`", key.name),
        None => match crate::redis_config::counterpart(name) {
            Some(advice) => format!("; if this is a setting of Redis: {advice}"),
            None => character_hint(line).to_owned(),
        },
    }
}

/// The key that the parser's message calls unknown.
pub(crate) fn unknown_key(message: &str) -> Option<&str> {
    message.strip_prefix("unknown field `")?.split('`').next()
}

/// Names a character in a line of TOML that is easily typed or pasted by mistake.
pub(crate) fn character_hint(line: &str) -> &'static str {
    if line.contains(['\u{2018}', '\u{2019}', '\u{201c}', '\u{201d}', '\u{201e}']) {
        "; the line has typographic quotes: use straight ones"
    } else if line.contains(['\u{a0}', '\u{200b}', '\u{feff}']) {
        "; the line has a non-breaking or zero-width space"
    } else if line.contains('\\') {
        "; put text with backslashes in single quotes"
    } else {
        ""
    }
}

fn merge(path: &Path, text: &str, overrides: &[Override]) -> Result<(File, toml::Table), Failure> {
    crate::invocation::learn_toml(text);
    unix_socket::check_notation(text)
        .map_err(|reason| Failure::cannot(format!("{}: {reason}", path.display())))?;
    let located = |error: toml::de::Error| {
        let (line, column) = place(text, error.span().map_or(0, |span| span.start));
        let message = error.message().lines().collect::<Vec<_>>().join(" ");
        let hint = hint(text.lines().nth(line - 1).unwrap_or_default(), &message);
        let message = message.split(", expected one of `id`").next().unwrap_or_default();
        Failure::cannot(format!("{}:{line}:{column}: {message}{hint}", path.display()))
    };
    let (mut file, mut table) =
        (toml::from_str(text).map_err(located)?, toml::from_str(text).map_err(located)?);
    for setting in overrides {
        file = setting.apply(&mut table)?;
    }
    Ok((file, table))
}

fn parse(path: &Path, text: &str, overrides: &[Override]) -> Result<Config, Failure> {
    let (_, written) = merge(path, text, &[])?;
    let (ignored, applied): (Vec<_>, Vec<_>) =
        overrides.iter().cloned().partition(|setting| setting.is_only_for_commands(&written, overrides));
    let (file, _) = merge(path, text, &applied)?;
    let mut config = file.into_config(path.parent().unwrap_or(path)).map_err(|reason| match applied[..] {
        [] if !text.is_empty() => Failure::cannot(format!("{}: {reason}", path.display())),
        _ => Failure::cannot(reason),
    })?;
    config.ignored_variables = ignored.into_iter().map(|setting| setting.source).collect();
    // Also a secret that a flag or variable overrides.
    if keys::all().any(|key| key.kind == keys::Kind::Secret && written.contains_key(key.name)) {
        config.secret_files.push(path.to_owned());
    }
    Ok(config)
}

impl File {
    /// `base` is the directory that paths are relative to.
    fn into_config(self, base: &Path) -> Result<Config, String> {
        let directory = self
            .dir
            .as_ref()
            .ok_or("no data directory is set: pass --dir, or --config with a file that has `dir`")?;
        let mut config = Config::new(resolve(base, directory));
        config.cores = self.cores()?;
        let Config { id, settings, options, first_start, secret_files, .. } = &mut config;
        let named = [
            &self.password_file,
            &self.join_token_file,
            &self.catalog_password_file,
            &self.sentinel_password_file,
            &self.tls_key,
            &self.catalog_key,
        ];
        secret_files.extend(named.into_iter().flatten().map(|path| resolve(base, path)));
        *id = self.id;
        settings.password = read_secret(base, "password", &self.password, &self.password_file)?;
        options.join_token = read_secret(base, "join_token", &self.join_token, &self.join_token_file)?
            .map(|text| text.parse())
            .transpose()?;
        (options.location, options.gateway) = (self.location()?, self.gateway);
        options.tls = self.tls(base)?;
        options.etcd = self.etcd(base)?;
        options.unix_socket = unix_socket::of(base, self.unixsocket.as_deref(), self.unixsocketperm);
        settings.bind = Bind { resp: self.resp, peer: self.peer, http: self.http, listeners: None };
        settings.node.reads = self.reads.unwrap_or(settings.node.reads);
        options.region_compression = self.region_compression.unwrap_or(options.region_compression);
        options.simulated_rtt_ms = self.simulated_rtt_ms.into();
        options.maxmemory_bytes = self.maxmemory.map_or(0, u64::from);
        options.maxmemory_policy = self.maxmemory_policy.unwrap_or(options.maxmemory_policy);
        options.disk_reserve_bytes = self.disk_reserve.map(u64::from);
        (options.io_threads, options.local_scans) = (self.io_threads, self.local_scans);
        (options.standalone, options.replica_roles) = (self.standalone, self.replica_roles);
        options.handover_node_redis = self.handover_node_redis;
        let sentinel = &mut options.sentinel;
        sentinel.password =
            read_secret(base, "sentinel_password", &self.sentinel_password, &self.sentinel_password_file)?;
        (sentinel.address, sentinel.announced_address) = (self.sentinel, self.sentinel_announce);
        sentinel.announced_client_address = self.sentinel_announce_resp;
        sentinel.names = self.sentinel_names.unwrap_or_else(|| sentinel.names.clone());
        options.cluster_clients = self.cluster_clients;
        options.parameters = self.parameters.unwrap_or_default();
        options.default_policy = self.default_keyspace;
        *first_start = FirstStart {
            advertise: self.advertise,
            join: self.join,
            bootstrap: self.bootstrap,
            rejoin_if_damaged: self.rejoin_if_damaged,
            name: self.name,
            ..*first_start
        };
        self.timeouts.apply(&mut config);
        self.limits.apply(&mut config);
        config.options.has_fixed_transfer_rates = self.limits.has_transfer_rate();
        // A lower limit also lowers what the log and the frames must have room for.
        config.settings.node.value_limit_bytes =
            config.settings.node.value_limit_bytes.min(config.options.value_limit_bytes);
        if !self.timeouts.has_command_timeout() {
            config.options.command_timeout_ms = config.settings.default_command_timeout_ms();
        }
        Ok(config)
    }

    fn cores(&self) -> Result<u8, &'static str> {
        match self.cores {
            Some(2..) if self.edge || self.gateway => {
                Err("a gateway or an edge node uses one core: remove `cores`")
            }
            cores => Ok(cores.unwrap_or(1)),
        }
    }

    fn location(&self) -> Result<Location, &'static str> {
        if self.edge && self.region.is_empty() {
            return Err("edge needs a region, which names the site");
        }
        let own_port = match self.own_ports {
            None => OwnPort::Unset,
            Some(false) => OwnPort::Refused,
            Some(true) => OwnPort::Wanted,
        };
        let location = Location::new(&self.zone, &self.host).with_region(&self.region).with_edge(self.edge);
        Ok(location.with_own_port(own_port))
    }

    fn tls(&self, base: &Path) -> Result<Option<TlsFiles>, String> {
        match (&self.tls_cert, &self.tls_key, &self.tls_ca) {
            (None, None, None) if !self.tls_client_auth => Ok(None),
            (Some(cert), Some(key), Some(ca)) => {
                let mut files = TlsFiles::new(resolve(base, cert), resolve(base, key), resolve(base, ca));
                files.client_auth = self.tls_client_auth;
                Ok(Some(files))
            }
            _ => Err("TLS needs all of tls_cert, tls_key and tls_ca; also check the KEYPACT_TLS_* variables"
                .to_owned()),
        }
    }

    fn etcd(&self, base: &Path) -> Result<Option<keypact_etcd::Config>, String> {
        let password =
            read_secret(base, "catalog_password", &self.catalog_password, &self.catalog_password_file)?;
        let [ca, cert, key] = [&self.catalog_ca, &self.catalog_cert, &self.catalog_key]
            .map(|path| path.as_ref().map(|path| resolve(base, path)));
        if self.catalog_user.is_some() != password.is_some() {
            return Err("catalog_user and catalog_password must be given together".to_owned());
        }
        if cert.is_some() != key.is_some() {
            return Err("catalog_cert and catalog_key must be given together".to_owned());
        }
        let Some(mut etcd) = self.catalog.clone() else {
            let is_unused = password.is_some() || ca.is_some() || cert.is_some();
            return if is_unused {
                Err("the catalog_* settings need `catalog`".to_owned())
            } else {
                Ok(None)
            };
        };
        (etcd.login, etcd.ca, etcd.identity) = (self.catalog_user.clone().zip(password), ca, cert.zip(key));
        if etcd.lacks_ca() { Err("TLS to etcd needs catalog_ca".to_owned()) } else { Ok(Some(etcd)) }
    }
}

/// A path as written in a file in the directory `base`. It may begin with `~/`.
pub(crate) fn resolve(base: &Path, path: &Path) -> PathBuf {
    match (path.strip_prefix("~"), std::env::home_dir()) {
        (Ok(rest), Some(home)) => home.join(rest),
        _ => base.join(path),
    }
}

/// The value of setting `key`, or the content of the file that `key_file` names.
pub(crate) fn read_secret(
    base: &Path,
    key: &str,
    value: &Option<String>,
    file: &Option<PathBuf>,
) -> Result<Option<String>, String> {
    let (secret, source) = match (value, file) {
        (None, None) => return Ok(None),
        (Some(_), Some(_)) => return Err(format!("{key} and {key}_file are both set: remove one")),
        (Some(value), None) => (value.clone(), format!("{key} (or KEYPACT_{})", key.to_ascii_uppercase())),
        (None, Some(file)) => {
            let path = resolve(base, file);
            let given = file.to_string_lossy();
            if crate::invocation::is_no_file(&given, base) {
                keypact_migrate::secrets::learn(key, &given);
            }
            let text =
                remembered::read(&path).map_err(|error| format!("cannot read the {key} file: {error}"))?;
            let secret = trim_secret(&text);
            if secret.contains('\n') || secret.trim() != secret {
                let doubt = format!(
                    "the {key} file {} has several lines, or white space around the {key}",
                    path.display()
                );
                // The first release accepts such a password.
                if key != "password" {
                    return Err(doubt);
                }
                if secret.trim().contains('\n') {
                    note(format!("warning: {doubt}; clients must send all lines"));
                }
            }
            (secret.to_owned(), format!("the {key} in {}", path.display()))
        }
    };
    if trim_secret(&secret).is_empty() || secret.len() > PASSWORD_BYTES_MAX {
        return Err(format!("{source} must have 1 to {PASSWORD_BYTES_MAX} bytes"));
    }
    keypact_migrate::secrets::learn(key, &secret);
    Ok(Some(secret))
}

/// Line and column (in characters) of a byte offset, both from 1.
pub(crate) fn place(text: &str, offset: usize) -> (usize, usize) {
    let before = text.get(..offset).unwrap_or(text);
    let line_start = before.rfind('\n').map_or(0, |newline| newline + 1);
    (before.matches('\n').count() + 1, before[line_start..].chars().count() + 1)
}

fn address<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<String>, D::Error> {
    normalize_address(&String::deserialize(deserializer)?).map(Some).map_err(de::Error::custom)
}

/// Also the numeric hosts that the system's resolver accepts, as in `:::7001` and `0:7001`.
fn listen_address<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<String>, D::Error> {
    let text = String::deserialize(deserializer)?;
    match text.rsplit_once(':').filter(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok()) {
        Some((host, port)) if host.parse::<Ipv6Addr>().is_ok() => Ok(Some(format!("[{host}]:{port}"))),
        Some((host, _)) if host.chars().all(|c| c.is_ascii_digit() || c == '.') => Ok(Some(text.clone())),
        _ => normalize_address(&text).map(Some).map_err(de::Error::custom),
    }
}

fn normalize_address(text: &str) -> Result<String, String> {
    let text = text.trim().strip_prefix("http://").map_or(text, |rest| rest.trim_end_matches('/'));
    let (host, port) = crate::address::parse(text)?;
    Ok(format!("{host}:{port}"))
}

/// The items of an array of addresses, or of one text with commas. They are not checked.
pub(crate) fn address_list<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<String>, D::Error> {
    let lists: Result<Vec<String>, _> = match toml::Value::deserialize(deserializer)? {
        toml::Value::String(list) => Ok(vec![list]),
        array => array.try_into(),
    };
    let lists = lists.map_err(|_| de::Error::custom("expected HOST:PORT, or a list of them"))?;
    Ok(lists.iter().flat_map(|list| crate::address::split_list(list)).map(str::to_owned).collect())
}

fn addresses<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<String>, D::Error> {
    address_list(deserializer)?
        .iter()
        .map(|item| {
            crate::address::parse(item)
                .map(|(host, port)| format!("{host}:{port}"))
                .map_err(de::Error::custom)
        })
        .collect()
}

/// An array, or one text with commas.
fn names<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Vec<String>>, D::Error> {
    match toml::Value::deserialize(deserializer)? {
        toml::Value::String(list) => Ok(Some(list.split(',').map(|name| name.trim().to_owned()).collect())),
        array => {
            array.try_into().map(Some).map_err(|_| de::Error::custom("expected a name, or a list of names"))
        }
    }
}

fn reads<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Reads>, D::Error> {
    let text = String::deserialize(deserializer)?;
    let wrong = || de::Error::custom(format!("{text:?}: reads are \"lease\", \"read-index\" or \"stale\""));
    Reads::from_name(&text.trim().to_ascii_lowercase()).map(Some).ok_or_else(wrong)
}

fn parsed<'de, D: Deserializer<'de>, T: std::str::FromStr<Err: std::fmt::Display>>(
    deserializer: D,
) -> Result<Option<T>, D::Error> {
    String::deserialize(deserializer)?.parse().map(Some).map_err(de::Error::custom)
}

fn eviction<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Eviction>, D::Error> {
    let name = String::deserialize(deserializer)?;
    let unknown = || format!("{name:?} is not an eviction policy; use one of {}", Eviction::NAMES.join(", "));
    Eviction::from_name(name.trim()).map(Some).ok_or_else(|| de::Error::custom(unknown()))
}

/// A number of cores from the command line.
pub(crate) fn parse_cores(text: &str) -> Result<u8, String> {
    let cores = text.trim().parse().ok().filter(|cores| (1..=CORES_MAX).contains(cores));
    cores.ok_or_else(|| format!("cores must be a number from 1 to {CORES_MAX}"))
}

fn cores<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<u8>, D::Error> {
    parse_cores(&toml::Value::deserialize(deserializer)?.to_string()).map(Some).map_err(de::Error::custom)
}

fn region<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    match String::deserialize(deserializer)?.trim() {
        "" => Ok(String::new()),
        name => crate::regions::parse_name(name).map_err(de::Error::custom),
    }
}

fn label<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    let text = String::deserialize(deserializer)?.trim().to_owned();
    match text.len() <= LABEL_BYTES_MAX && !text.contains(char::is_control) {
        true => Ok(text),
        false => Err(de::Error::custom(format!(
            "a name, zone or host is one line of at most {LABEL_BYTES_MAX} bytes"
        ))),
    }
}

/// The usual error for a wrong type would print the value.
fn secret<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<String>, D::Error> {
    String::deserialize(deserializer).map(Some).map_err(|_| de::Error::custom("put the password in quotes"))
}

#[cfg(test)]
mod tests;
