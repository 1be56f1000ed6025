//! Gives a running node the data, users and parameters of its configuration, before any client can reach it.
//!
//! A node stores its users and some parameters, while Redis reads them anew at each start. So a restart resets them.

use std::path::Path;
use std::time::Duration;

use keypact_client::{Connection, Timeouts, Value};
use keypact_data::acl::DEFAULT_USER;
use keypact_migrate::copy::{self, Source};
use keypact_migrate::server::{Credentials, Server};
use keypact_server::Identity;
use sha2::{Digest, Sha256};

use super::store::Store;
use crate::output::counted;
use crate::redis_config::Startup;

/// The first reply waits for the node's recovery.
const TIMEOUTS: Timeouts = Timeouts { connect: Duration::from_secs(10), answer: Duration::from_secs(86_400) };
/// The node itself holds a command for some seconds while it has no leader.
const TRIES: usize = 20;
const RETRY_PAUSE: Duration = Duration::from_millis(20);

pub(super) struct Preparation {
    /// The port that only this process can use.
    pub(super) address: String,
    pub(super) operator_password: String,
    pub(super) maxmemory_bytes: u64,
    pub(super) eviction: &'static str,
}

impl Preparation {
    pub(super) fn run(&self, startup: &Startup, store: &Store) -> Result<(), String> {
        let mut node = self.connect()?;
        if let Some(path) = &store.source {
            // As in Redis, the limit applies only once everything is loaded.
            configure(&mut node, "maxmemory", "0")?;
            self.load(path)?;
            node = self.connect()?;
            configure(&mut node, "maxmemory", &self.maxmemory_bytes.to_string())?;
        }
        if !store.is_new {
            configure(&mut node, "maxmemory-policy", self.eviction)?;
        }
        if !store.is_new || !startup.notifications.is_empty() {
            configure(&mut node, "notify-keyspace-events", &startup.notifications)?;
        }
        set_users(&mut node, startup, store)?;
        call(&mut node, &[b"CONFIG", b"RESETSTAT"])?;
        store.finish_loading().map_err(|error| format!("cannot write to the data directory: {error}"))
    }

    fn credentials(&self) -> Credentials {
        let user = Some(Identity::OPERATOR.to_owned());
        Credentials { user, password: Some(self.operator_password.clone()), tls: None }
    }

    /// Returns once the node executes commands.
    fn connect(&self) -> Result<Connection, String> {
        let opened = self.credentials().open(&self.address, TIMEOUTS);
        let mut node = opened.map_err(|error| format!("cannot prepare the node: {error}"))?;
        let mut result = call(&mut node, &[b"EXISTS", b""]);
        for _ in 0..TRIES {
            if result.is_ok() {
                break;
            }
            std::thread::sleep(RETRY_PAUSE);
            result = call(&mut node, &[b"EXISTS", b""]);
        }
        result.map(|_| node)
    }

    fn load(&self, path: &Path) -> Result<(), String> {
        let shown = path.display();
        tracing::info!("loading {shown}");
        let target = Server::new(vec![self.address.clone()], self.credentials(), None);
        let report = copy::copy(&Source::File(path.to_owned()), target, false, &[]);
        let report = report.map_err(|failure| {
            // The importer's advice is for its own command line.
            let problem =
                failure.text.split("; the copy is incomplete").next().unwrap_or_default().to_owned();
            format!("cannot load {shown}: {problem}")
        })?;
        if report.failed > 0 {
            return Err(format!(
                "cannot load {} of {shown}; to do without them, move the file away, start again, and run \
                 `keypact import --allow-missing` on it",
                counted(report.failed, "key")
            ));
        }
        tracing::info!(keys = report.keys, "DB loaded from {shown}");
        Ok(())
    }
}

/// With an ACL file, the stored users stand for what `ACL SAVE` would have written to it. They last until the file changes.
fn set_users(node: &mut Connection, startup: &Startup, store: &Store) -> Result<(), String> {
    let failed = |error| format!("cannot record the users: {error}");
    let digest = if startup.has_acl_file { digest(&startup.users) } else { String::new() };
    let is_recorded = store.has_users(&digest).map_err(failed)?;
    if startup.has_acl_file && is_recorded {
        return Ok(());
    }
    let Value::Array(stored) = call(node, &[b"ACL", b"USERS"])? else {
        return Err("ACL USERS has given no list".to_owned());
    };
    let is_defined = |name: &[u8]| name == DEFAULT_USER || startup.users.iter().any(|user| user[0] == name);
    for name in stored.iter().filter_map(Value::as_bytes).filter(|name| !is_defined(name)) {
        call(node, &[b"ACL", b"DELUSER", name])?;
    }
    let is_needed = |user: &&Vec<Vec<u8>>| !store.is_new || !crate::redis_config::is_initial_user(user);
    for user in startup.users.iter().filter(is_needed) {
        let mut command: Vec<&[u8]> = vec![b"ACL", b"SETUSER"];
        command.extend(user.iter().map(Vec::as_slice));
        call(node, &command)?;
    }
    if is_recorded { Ok(()) } else { store.record_users(digest).map_err(failed) }
}

fn digest(users: &[Vec<Vec<u8>>]) -> String {
    let lines: Vec<Vec<u8>> = users.iter().map(|user| user.join(&b' ')).collect();
    Sha256::digest(lines.join(&b'\n')).iter().map(|byte| format!("{byte:02x}")).collect()
}

fn configure(node: &mut Connection, name: &str, value: &str) -> Result<(), String> {
    call(node, &[b"CONFIG", b"SET", name.as_bytes(), value.as_bytes()]).map(drop)
}

fn call(node: &mut Connection, command: &[&[u8]]) -> Result<Value, String> {
    let problem = match node.call(command) {
        Ok(Value::Error(error)) => error.to_string(),
        Ok(value) => return Ok(value),
        Err(error) => error.to_string(),
    };
    Err(format!("cannot prepare the node: {}: {problem}", command[0].escape_ascii()))
}
