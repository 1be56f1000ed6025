//! The one table of conditions. The status, the console, the metrics, the alert rules and the runbooks all come from it.
//!
//! A [`Kind`] is what alerts and scripts match. It has a severity, a delay and a runbook. A [`Case`] is one way in which a kind arises,
//! and has the [templates](super::template) of its message. To add a kind, add its row, and let a node send a [`Report`](super::Report).

mod rows;

use serde::{Serialize, Serializer};

pub use rows::{Case, Kind};

/// Ordered from the worst.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// Commands are refused.
    Critical,
    /// Redundancy is reduced.
    Degraded,
    /// Worth attention, but the cluster counts as healthy.
    Warning,
}

impl Severity {
    pub fn name(self) -> &'static str {
        match self {
            Severity::Critical => "critical",
            Severity::Degraded => "degraded",
            Severity::Warning => "warning",
        }
    }
}

/// What the table says about a kind.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Runbook {
    /// Stable, because alerts and scripts match it.
    pub kind: &'static str,
    pub severity: Severity,
    /// How long a condition must last to raise its alert. The status shows it at once.
    pub delay_seconds: u64,
    pub meaning: &'static str,
    pub steps: &'static [Step],
}

/// One step of a runbook. The text is Markdown, with links relative to `docs/operate`.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Step {
    pub text: &'static str,
    /// A line for the shell, in which upper-case words are placeholders.
    pub command: Option<&'static str>,
}

impl Step {
    pub const fn advice(text: &'static str) -> Step {
        Step { text, command: None }
    }

    pub const fn command(text: &'static str, command: &'static str) -> Step {
        Step { text, command: Some(command) }
    }
}

/// The templates of a case's message.
#[derive(Clone, Copy, Debug)]
pub(super) struct Wording {
    pub(super) problem: &'static str,
    pub(super) advice: &'static str,
    pub(super) next: Next,
}

/// The template of the next command, and where to type it.
#[derive(Clone, Copy, Debug)]
pub(super) enum Next {
    Anywhere(&'static str),
    /// On the host of the first node that the condition concerns.
    OnHost(&'static str),
    /// No single command fits, so the next one prints the runbook.
    Runbook,
}

impl Kind {
    pub fn name(self) -> &'static str {
        self.runbook().kind
    }

    pub fn from_name(name: &str) -> Option<Kind> {
        Kind::ALL.iter().copied().find(|kind| kind.name() == name)
    }

    pub fn severity(self) -> Severity {
        self.runbook().severity
    }
}

impl Serialize for Kind {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.name())
    }
}

impl Case {
    pub(super) fn from_name(name: &str) -> Option<Case> {
        Case::ALL.iter().copied().find(|case| case.name() == name)
    }
}

macro_rules! conditions {
    ($(
        $kind:ident $name:literal, $severity:ident, alert after $minutes:literal min {
            meaning: $meaning:literal,
            runbook: $steps:expr,
            $($case:ident { problem: $problem:literal, advice: $advice:literal, next: $next:expr $(,)? })+
        }
    )*) => {
        /// Ordered by severity, and then so that causes come before their effects.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
        pub enum Kind {
            $($kind,)*
        }

        impl Kind {
            pub const ALL: &[Kind] = &[$(Kind::$kind,)*];

            pub fn runbook(self) -> &'static Runbook {
                const ROWS: &[Runbook] = &[$(Runbook {
                    kind: $name,
                    severity: Severity::$severity,
                    delay_seconds: 60 * $minutes,
                    meaning: $meaning,
                    steps: &$steps,
                },)*];
                &ROWS[self as usize]
            }
        }

        /// One way in which a kind of condition arises.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
        pub enum Case {
            $($($case,)+)*
        }

        impl Case {
            pub const ALL: &[Case] = &[$($(Case::$case,)+)*];

            /// Nodes send this name to each other, so a released case keeps it.
            pub fn name(self) -> &'static str {
                match self {
                    $($(Case::$case => stringify!($case),)+)*
                }
            }

            pub fn kind(self) -> Kind {
                match self {
                    $($(Case::$case => Kind::$kind,)+)*
                }
            }

            pub(in crate::health) fn wording(self) -> &'static Wording {
                const ROWS: &[Wording] =
                    &[$($(Wording { problem: $problem, advice: $advice, next: $next },)+)*];
                &ROWS[self as usize]
            }
        }
    };
}

use conditions;
