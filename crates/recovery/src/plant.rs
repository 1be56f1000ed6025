//! Injected bugs (*plants*), which verify that the simulator's checks can find real mistakes.
//!
//! A build with the `plant` feature can enable one at a time. Without it, [`planted`] is `false` at compile
//! time and the bugs are compiled out.

macro_rules! plants {
    ($(($plant:ident, $name:literal, $scenario:literal, $about:literal),)*) => {
        /// A bug that can be injected into this crate.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        #[repr(u32)]
        pub enum Plant {
            $(#[doc = $about] $plant,)*
        }

        impl Plant {
            /// All injectable bugs, in a fixed order.
            pub const ALL: &[Plant] = &[$(Plant::$plant),*];

            /// Returns the bug's name for `keypact sim --plant`.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self {
                    $(Plant::$plant => $name,)*
                }
            }

            /// Returns the name of the simulator scenario that must detect the bug.
            #[must_use]
            pub const fn scenario(self) -> &'static str {
                match self {
                    $(Plant::$plant => $scenario,)*
                }
            }

            /// Returns a one-line description of the bug.
            #[must_use]
            pub const fn about(self) -> &'static str {
                match self {
                    $(Plant::$plant => $about,)*
                }
            }
        }
    };
}

plants! {
    (ResultAfterEffect, "result-after-effect", "idempotency", "the result of an operation is stored after its effect, not with it"),
    (FingerprintIgnored, "fingerprint-ignored", "idempotency", "a token reused for another operation returns the first operation's result"),
    (FalsyRunAgain, "falsy-run-again", "idempotency", "a nil, 0 or empty result counts as missing, so the operation runs again"),
    (ForgottenTakenForNew, "forgotten-taken-for-new", "idempotency", "an evicted token is treated as new"),
    (OverflowAtAttempt64, "overflow-at-attempt-64", "retry", "the delay wraps around after many attempts"),
    (BudgetNeverRefilled, "budget-never-refilled", "retry", "the retry budget is never refilled"),
    (UncertainWithoutToken, "uncertain-without-token", "retry", "an operation with an unknown outcome is retried without a token"),
    (HalfOpenAdmitsAll, "half-open-admits-all", "circuit-breaker", "a half-open breaker lets every call through"),
    (WindowNeverEvicts, "window-never-evicts", "circuit-breaker", "calls that have left the window still count in its rates"),
    (ProbeSuccessLeavesOpen, "probe-success-leaves-open", "circuit-breaker", "a breaker opens again although its probes succeeded"),
}

/// The enabled bug's index in [`Plant::ALL`] plus 1, or 0 if none is enabled.
#[cfg(feature = "plant")]
static ACTIVE: core::sync::atomic::AtomicU32 = core::sync::atomic::AtomicU32::new(0);

/// Returns whether `plant` is enabled. Always `false` without the `plant` feature.
#[must_use]
#[inline]
pub fn planted(plant: Plant) -> bool {
    #[cfg(feature = "plant")]
    return ACTIVE.load(core::sync::atomic::Ordering::Relaxed) == plant as u32 + 1;
    #[cfg(not(feature = "plant"))]
    {
        let _ = plant;
        false
    }
}

/// Enables `plant` for the whole process in place of any other bug. `None` disables injection.
#[cfg(feature = "plant")]
pub fn switch_on(plant: Option<Plant>) {
    ACTIVE.store(plant.map_or(0, |p| p as u32 + 1), core::sync::atomic::Ordering::Relaxed);
}
