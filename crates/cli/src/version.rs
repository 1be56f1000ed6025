//! What the binary says about its own build.

use crate::output::note;

/// What `--version` prints after the program's name. The number stays its second word.
pub(crate) const VERSION: &str = if cfg!(unoptimized) {
    concat!(env!("CARGO_PKG_VERSION"), " (unoptimized; for an optimized build, use `cargo run --release`)")
} else {
    env!("CARGO_PKG_VERSION")
};

/// Warns the user of a command whose speed would misrepresent Keypact.
pub(crate) fn note_if_unoptimized(command: &str) {
    if cfg!(unoptimized) {
        note(format!(
            "This build is unoptimized, and takes about ten times the CPU time per command.\n\
             For an optimized one, run: cargo run --release -- {command}"
        ));
    }
}
