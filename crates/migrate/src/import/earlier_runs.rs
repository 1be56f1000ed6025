//! Waits for the writes that a killed run has left at the target, if either run has no [registration](crate::registration).
//! That is so for a released tool, a cluster below version 5, and a user without `+follower`.
//!
//! Copies of whole keys are plain pipelines, which the journal does not fence. A node executes them after their client has gone, and
//! may first wait for a leader. They could then overwrite what the next run has copied. A node lists a connection until its commands
//! have ended, so a run waits until no connection has the name of its import, and then gives that name to its own.

use std::io;
use std::time::Duration;

use crate::host::{Instant, thread};
use crate::link::{Link, bytes, is_permanent, item, number, text};
use crate::output::note;
use crate::server::Server;

/// Assumed if the target does not report its own.
const DEFAULT_COMMAND_TIMEOUT_MS: u64 = 10_000;
/// A connection that outlasts this many command timeouts belongs to a process that still runs, or to a machine that has failed.
const LISTED_TIMEOUTS: u32 = 3;
const CLIENT_LIST: &[&[u8]] = &[b"CLIENT", b"LIST"];
const POLL: Duration = Duration::from_millis(100);

/// The name of an import's connections. Imports into different databases can run together.
pub(super) fn client_name(database: Option<u64>) -> String {
    format!("keypact-import-{}", database.unwrap_or(0))
}

/// Whether this reply to `CLIENT LIST` has a connection with that name.
fn lists_run(clients: &str, database: Option<u64>) -> bool {
    clients.contains(&format!(" name={} ", client_name(database)))
}

/// Waits until no node has a connection of an earlier run. A node that cannot be asked gets the command timeout.
pub(super) fn await_end(target: &Server, database: Option<u64>) -> io::Result<()> {
    let mut link = Link::new(target, None);
    let knows_nodes = link.discover_nodes()?;
    let setting = link.call(&[b"CONFIG", b"GET", b"keypact-command-timeout-ms"])?;
    let timeout =
        Duration::from_millis(number(bytes(item(&setting, 1))).unwrap_or(DEFAULT_COMMAND_TIMEOUT_MS));
    let (began, mut has_reported) = (Instant::now(), false);
    let wait_without_asking = |command: &str| {
        note(format!(
            "waiting {timeout:?} for the writes of an earlier run, because the target refuses {command}"
        ));
        thread::sleep(timeout.saturating_sub(began.elapsed()));
        Ok(())
    };
    if !knows_nodes {
        return wait_without_asking("CLUSTER NODES");
    }
    let server = link.server().clone();
    for address in &server.addresses {
        let mut node = Link::new(&server.at(address), None).with_timeout(timeout);
        loop {
            let list = link.relay(address, CLIENT_LIST).map_or_else(|| node.require(CLIENT_LIST), Ok);
            let is_listed = list.map(|list| lists_run(&text(&list), database));
            match is_listed {
                Ok(false) => break,
                Err(error) if is_permanent(&error) => return wait_without_asking("CLIENT LIST"),
                Err(_) if began.elapsed() >= timeout => break,
                Ok(true) if began.elapsed() >= timeout * LISTED_TIMEOUTS => {
                    note(format!(
                        "warning: another import is still connected to {}; if it is running, stop it",
                        address.escape_debug()
                    ));
                    break;
                }
                _ => {}
            }
            if !std::mem::replace(&mut has_reported, true) {
                note(format!(
                    "waiting, because {} may still execute writes of an earlier run",
                    address.escape_debug()
                ));
            }
            thread::sleep(POLL);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_run_into_the_same_database_is_awaited() {
        let clients = format!("id=1 name= db=0\nid=2 name={} db=12\n", client_name(Some(12)));
        assert_eq!(
            [None, Some(1), Some(12)].map(|database| lists_run(&clients, database)),
            [false, false, true]
        );
    }
}
