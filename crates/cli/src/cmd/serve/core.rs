//! The process of one core, which a [supervisor](super::supervisor) has started.

use std::str::FromStr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use keypact_server::Identity;
use keypact_server::internal::SupervisorLink;
use keypact_server::join::Token;

use super::join;
use super::supervisor::adopt_supervisor_name;
use crate::config::{Config, remembered};
use crate::failure::Failure;
use crate::probe::{Answer, Asking};

/// The exit code of a core that has accepted a client's `SHUTDOWN`, which ends the whole service.
pub(super) const EXIT_SHUTDOWN: u8 = 10;
/// The exit code of a surplus core that the cluster has drained and removed.
pub(super) const EXIT_RETIRED: u8 = 11;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
const REMOVAL_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Which core of how many this process is.
#[derive(Clone, Copy)]
pub(super) struct Slot {
    pub(super) number: u8,
    pub(super) count: u8,
}

impl FromStr for Slot {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Slot, &'static str> {
        let parse = |number: &str| crate::config::parse_cores(number).ok();
        let slot = |(number, count)| Some(Slot { number: parse(number)?, count: parse(count)? });
        text.split_once('/').and_then(slot).ok_or("expected NUMBER/COUNT")
    }
}

/// Takes the service's settings from the supervisor. This process ends with it, because its successor needs the ports and the directory.
pub(super) fn attach() -> Result<Option<SupervisorLink>, Failure> {
    adopt_supervisor_name();
    // This also ends a process that is suspended. It fails only for an invalid signal.
    #[cfg(target_os = "linux")]
    let _ = rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL));
    let on_close: fn() = || std::process::exit(1);
    let attached = SupervisorLink::attach(on_close)
        .map_err(|error| Failure::cannot(format!("cannot get the settings from the supervisor: {error}")))?;
    let Some((link, files)) = attached else {
        super::watch_stdin(on_close)?;
        return Ok(None);
    };
    remembered::start_with(files);
    Ok(Some(link))
}

/// Waits until the first core has created or joined the cluster. Returns `None` if this process was stopped first.
pub(super) fn await_first_core(config: &Config, is_stopped: &AtomicBool) -> Option<Identity> {
    while !is_stopped.load(Ordering::Relaxed) {
        // The first core reports any damage to that file.
        if let Ok(Some(identity)) = keypact_server::peek_identity(&config.settings.folder) {
            return Some(identity);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    None
}

/// Prepares a new core to join through the first, and waits until the catalog would recognize it as a core. Returns false if this
/// process was stopped first.
pub(super) fn await_admission(
    config: &mut Config,
    first: &Identity,
    slot: Slot,
    is_stopped: &AtomicBool,
) -> Result<bool, Failure> {
    config.options.join_token = Some(Token::of_member(first, &config.options));
    // The service runs without this core meanwhile, so there is no reason to give up.
    config.first_start.join_timeout_ms = u64::MAX;
    let asking = join::asking_as_operator(config, first)?;
    let mut logged = String::new();
    while !is_stopped.load(Ordering::Relaxed) {
        let reason = match asking.ask(&config.first_start.join[0]) {
            Ok(answer) if answer.core(first.node).is_some_and(|core| core.count == slot.count) => {
                return Ok(true);
            }
            Ok(answer) => answer.not_ready.unwrap_or_else(|| {
                "the catalog has yet to record the cores; that needs a quorum, and all nodes upgraded"
                    .to_owned()
            }),
            Err(error) => format!("core 1 does not answer: {error}"),
        };
        if reason != logged {
            tracing::info!(reason, "waiting to join");
            logged = reason;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(false)
}

/// Ends this surplus core once the first core reports its removal. A core that was down at that moment never learns of it by itself,
/// because its peers refuse it.
pub(super) fn watch_for_removal(config: &Config, own: &Identity) -> Result<(), Failure> {
    let asking = join::asking_as_operator(config, own)?.observing();
    let first_address = config.first_start.join[0].clone();
    let (node, incarnation) = (own.node, own.incarnation);
    let watch = move || {
        loop {
            std::thread::sleep(REMOVAL_POLL_INTERVAL);
            if asking.ask(&first_address).is_ok_and(|first| has_left(&asking, &first, node, incarnation)) {
                std::process::exit(EXIT_RETIRED.into());
            }
        }
    };
    let started = std::thread::Builder::new().name("removal".to_owned()).spawn(watch);
    started.map(drop).map_err(|error| Failure::cannot(format!("cannot watch for a removal: {error}")))
}

/// Whether the node was removed, and no partition still needs its data or its vote. An operator may have removed it before it was drained.
fn has_left(asking: &Asking, first: &Answer, node: u64, incarnation: u64) -> bool {
    // A node that is still starting knows no keyspace.
    let Some(layout) = first.layout.as_ref().filter(|layout| layout.keyspaces.len() > 1) else {
        return false;
    };
    let holds_data = layout
        .partitions()
        .any(|(_, _, partition)| partition.active.contains(&node) || partition.leaving.contains(&node));
    let is_released =
        |answer: &Result<Answer, String>| answer.as_ref().is_ok_and(|it| !it.needs(node, incarnation));
    first.is_gone(node, incarnation) && !holds_data && asking.ask_cluster(first).values().all(is_released)
}
