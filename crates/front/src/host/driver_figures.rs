//! The figures that only the driver can measure.

use keypact_node::internal::health::CertificateEnds;

use crate::statistics::histogram::Log2;

#[derive(Clone, Debug, Default)]
pub struct DriverFigures {
    pub process_id: u32,
    /// For a core, this is its supervisor.
    pub parent_process_id: u32,
    /// Whether Linux-only calls are avoided.
    pub is_portable: bool,
    pub log: LogFigures,
    pub durable_lsn: u64,
    pub links: LinkFigures,
    pub connected_peers: usize,
    /// The bytes that wait to be sent to peers.
    pub peer_queue_bytes: usize,
    pub scrubs: ScrubFigures,
    pub longest_turn: LongestTurn,
    pub is_defragmenting: bool,
    pub defragmentation_passes: u64,
    /// When the node's certificate expires, in Unix seconds.
    pub certificate_expiry: Option<u64>,
    /// The same for the authority that has signed it.
    pub authority_expiry: Option<u64>,
}

impl DriverFigures {
    pub(crate) fn certificate_ends(&self) -> CertificateEnds {
        CertificateEnds { own: self.certificate_expiry, authority: self.authority_expiry }
    }
}

/// What the scrubs have found since the start.
#[derive(Clone, Debug, Default)]
pub struct ScrubFigures {
    pub passes: u64,
    pub bytes: u64,
    /// The names of the files that have yet to be repaired.
    pub damaged: Vec<String>,
    pub repaired: u64,
}

/// How the log has fared: sizes of batches in bytes, and times of write and sync in microseconds.
#[derive(Clone, Debug, Default)]
pub struct LogFigures {
    pub batch_bytes: Log2,
    pub sync_us: Log2,
    pub bytes: u64,
}

/// Totals over all connections.
#[derive(Clone, Debug, Default)]
pub struct LinkFigures {
    pub messages_out: u64,
    /// A batch of messages is one frame.
    pub frames_out: u64,
    pub bytes_out: u64,
    pub messages_in: u64,
    pub bytes_in: u64,
    /// The part of `bytes_out` that was compressed, with probes, and what it became.
    pub compression_input_bytes: u64,
    pub compression_output_bytes: u64,
    pub dropped_unconnected: u64,
    pub dropped_full: u64,
    pub dropped_long: u64,
    pub connects: u64,
    pub disconnects: u64,
    /// Rejected connections, by reason.
    pub cuts: Vec<(&'static str, u64)>,
}

/// The longest turn since the node started or its statistics were reset. The two figures may come from different turns.
#[derive(Clone, Copy, Debug, Default)]
pub struct LongestTurn {
    pub wall_ns: u64,
    /// Leaves out the time for which the system ran other threads.
    pub cpu_ns: u64,
}
