//! What joins the processes of a service that has several cores (`docs/decisions/0156`).
//!
//! ```text
//! supervisor                                               each core
//! Dispatcher ── CoreLink ── settings, notices ──▶          SupervisorLink
//!                        ◀── heartbeats ──
//!                        ── queue of accepted sockets ──▶
//! ```
//! Both ends are the same executable, so the messages have no version.

mod certificates;
mod core_link;
mod passing;
mod supervisor_link;

use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};

pub(crate) use self::certificates::Contents;
pub use self::certificates::SuppliedCertificates;
pub(crate) use self::core_link::CoreLink;
pub(crate) use self::passing::Accepted;
pub use self::supervisor_link::SupervisorLink;

pub(crate) const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(250);

/// A core sends this byte among its heartbeats once it has accepted a client's `SHUTDOWN`.
const SHUTDOWN: u8 = u8::MAX;

/// The settings file and the files of secrets, each with the text that it had when the service started.
pub type SettingsFiles = Vec<(PathBuf, String)>;

/// What a core is doing. A heartbeat is this one byte, so a lost one is made up for by the next.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Stage {
    /// It is joining, recovering, repairing itself or finishing its log. That takes as long as the disk and the peers need.
    OutsideEventLoop,
    /// Its event loop runs, but it takes no clients of the host.
    Running,
    TakingClients,
    /// It is stopping and has answered its clients. It serves its siblings until [`Notice::Release`].
    Drained,
    /// It takes clients only if no core is at [`Stage::TakingClients`], because it has yet to hear from its siblings.
    LastResort,
}

impl Stage {
    fn from_byte(byte: u8) -> Stage {
        let mut running =
            [Stage::Running, Stage::TakingClients, Stage::Drained, Stage::LastResort].into_iter();
        running.find(|stage| *stage as u8 == byte).unwrap_or(Stage::OutsideEventLoop)
    }
}

/// The supervisor's first message to a core. Each later one is a [`Notice`].
#[derive(Serialize, Deserialize)]
pub(crate) struct Startup {
    /// The paths are bytes, because they need not be UTF-8.
    pub(crate) files: Vec<(Vec<u8>, String)>,
    pub(crate) certificates: Option<Contents>,
}

#[derive(Serialize, Deserialize)]
pub(crate) enum Notice {
    /// They have been renewed.
    Certificates(Contents),
    /// The drained core may end.
    Release,
}
