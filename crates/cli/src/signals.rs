//! Ctrl-C and its kin.

use std::future::pending;
use std::io::IsTerminal;
use std::thread;

use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::failure::Failure;

/// Calls `told` with the signal's name, on a thread of its own, for each SIGINT, SIGTERM and SIGHUP from now on; not for SIGHUP if this process was
/// started to ignore that, as by `nohup`. (A shell's background jobs are started to ignore SIGINT, too, but whoever sends it means it.)
///
/// # Errors
/// The system gives us no thread, or no signals.
pub(crate) fn watch(told: impl Fn(&'static str) + Send + 'static) -> Result<(), Failure> {
    let cannot = |error: std::io::Error| Failure::cannot(format!("cannot watch for signals: {error}"));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build().map_err(cannot)?;
    // Registered here, so that no signal is missed between this call's return and the thread's start.
    let status = std::fs::read_to_string("/proc/self/status");
    let (mut interrupt, mut terminate, mut hangup) = {
        let _guard = runtime.enter();
        let of = |kind| signal(kind).map_err(cannot);
        let hangup = SignalKind::hangup();
        // Without /proc, rely on `nohup` taking standard output away from the terminal.
        let minds = status
            .map_or(std::io::stdout().is_terminal(), |status| !is_ignored(&status, hangup.as_raw_value()));
        (of(SignalKind::interrupt())?, of(SignalKind::terminate())?, minds.then(|| of(hangup)).transpose()?)
    };
    let watching = async move {
        loop {
            let name = tokio::select! {
                Some(()) = interrupt.recv() => "SIGINT",
                Some(()) = terminate.recv() => "SIGTERM",
                Some(()) = unless_ignored(&mut hangup) => "SIGHUP",
                else => return,
            };
            told(name);
        }
    };
    thread::Builder::new()
        .name("signals".to_owned())
        .spawn(move || runtime.block_on(watching))
        .map_err(cannot)?;
    Ok(())
}

async fn unless_ignored(signal: &mut Option<Signal>) -> Option<()> {
    match signal {
        Some(signal) => signal.recv().await,
        None => pending().await,
    }
}

/// Whether a process with this `/proc/PID/status` ignores the signal of this number.
fn is_ignored(status: &str, number: i32) -> bool {
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let mask = mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).unwrap_or(0);
    assert!((1..=64).contains(&number), "signals are numbered from 1");
    mask >> (number - 1) & 1 == 1
}

#[cfg(test)]
mod tests {
    use super::is_ignored;

    #[test]
    fn what_nohup_says_is_read() {
        let status = "Name:\tx\nSigBlk:\t0000000000000002\nSigIgn:\t0000000000001001\n";
        assert_eq!([1, 2, 13, 15].map(|number| is_ignored(status, number)), [true, false, true, false]);
        assert!(!is_ignored("", 1));
    }
}
