//! The budget of open files: clients must leave enough for the log, the checkpoints and the peers.

use keypact_front::connection::registry::CONNECTIONS_MAX;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Always reserved: log segments, handshakes, closing connections and the admin HTTP.
const RESERVED: usize = 256;
/// Requested in addition, for one checkpoint per group and two connections per peer.
const HEADROOM: usize = 16_384;
/// The front end has no numbers for more.
const CLIENTS_MAX: usize = CONNECTIONS_MAX - 1;

/// Raises the limit on open files as far as this many clients need and the system allows. Returns the limit.
pub(crate) fn raise_limit(clients: usize) -> usize {
    let before = getrlimit(Resource::Nofile);
    let mut wanted =
        ((clients.min(CLIENTS_MAX) + RESERVED + HEADROOM) as u64).min(before.maximum.unwrap_or(u64::MAX));
    // Some systems refuse values far below the hard limit that they report.
    while before.current.is_some_and(|current| current < wanted)
        && setrlimit(Resource::Nofile, Rlimit { current: Some(wanted), ..before }).is_err()
    {
        wanted = wanted * 3 / 4;
    }
    let files = getrlimit(Resource::Nofile).current.and_then(|files| usize::try_from(files).ok());
    let files = files.unwrap_or(usize::MAX);
    let allowed = clients_within(files);
    if allowed < clients {
        let reason = match allowed {
            CLIENTS_MAX => "a node takes no more connections",
            _ => "raise the limit on open files (ulimit -n)",
        };
        tracing::warn!(clients = allowed, configured = clients, "fewer clients than configured: {reason}");
    }
    files
}

/// How many clients fit into this many open files.
pub(crate) fn clients_within(files: usize) -> usize {
    files.saturating_sub(RESERVED).max(files / 4).clamp(1, CLIENTS_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_leave_files_to_the_node() {
        for (files, clients) in
            [(1_024, 768), (10_256, 10_000), (300, 75), (64, 16), (1, 1), (1 << 20, 65_535)]
        {
            assert_eq!(clients_within(files), clients, "of {files}");
        }
        assert!(raise_limit(10) >= 10 + RESERVED);
    }
}
