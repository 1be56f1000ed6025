//! The tables `[timeouts]` and `[limits]`. One row per key gives its type, its destination and its description.

use serde::{Deserialize, Deserializer, de};

use super::Config;
use crate::input::{duration, size};

/// Bytes, as a number or as text such as `"64mb"`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Size(u64);

impl From<Size> for u64 {
    fn from(size: Size) -> u64 {
        size.0
    }
}

impl From<Size> for usize {
    fn from(size: Size) -> usize {
        usize::try_from(size.0).unwrap_or(usize::MAX)
    }
}

impl<'de> Deserialize<'de> for Size {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Size, D::Error> {
        let value = toml::Value::deserialize(deserializer)?;
        let bytes = size::parse(&value.as_str().map_or_else(|| value.to_string(), str::to_owned))
            .and_then(|bytes| i64::try_from(bytes).map(|_| bytes).map_err(|_| "it is too large".into()));
        bytes.map(Size).map_err(|reason| de::Error::custom(format!("{value} is not a size: {reason}")))
    }
}

/// Milliseconds, as a number or as text such as `"10s"`.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Milliseconds(u64);

impl From<Milliseconds> for u64 {
    fn from(duration: Milliseconds) -> u64 {
        duration.0
    }
}

impl<'de> Deserialize<'de> for Milliseconds {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Milliseconds, D::Error> {
        let ms = match toml::Value::deserialize(deserializer)? {
            toml::Value::String(text) if text.contains(|c: char| c.is_ascii_digit()) => {
                // TOML's integers end here, and sums of timeouts rely on that.
                duration::within(duration::MILLISECOND, 0..=i64::MAX as u64)(&text)
                    .map_err(|reason| format!("{text:?} is not a duration: {reason}"))
            }
            value => u64::deserialize(value).map_err(|error| error.message().to_owned()),
        };
        ms.map(Milliseconds).map_err(de::Error::custom)
    }
}

macro_rules! table {
    ($name:ident { $($key:ident: $kind:ty => $($place:ident).+, $about:literal;)* }) => {
        #[derive(Debug, Default, Deserialize)]
        #[serde(deny_unknown_fields)]
        pub(super) struct $name { $($key: Option<$kind>,)* }

        impl $name {
            pub(super) fn apply(&self, config: &mut Config) {
                $(if let Some(value) = self.$key { config.$($place).+.$key = value.into(); })*
            }

            /// Each key with its value in `config` and its description.
            pub(super) fn rows(config: &Config) -> Vec<(&'static str, String, &'static str)> {
                vec![$((stringify!($key), config.$($place).+.$key.to_string(), $about)),*]
            }
        }
    };
}

table! {
    TimeoutTable {
        heartbeat_ms: Milliseconds => settings.node, "Interval of a leader's heartbeats.";
        election_timeout_ms: Milliseconds => settings.node, "Silence after which a follower starts an election. Must be equal on all nodes.";
        election_jitter_ms: Milliseconds => settings.node, "Largest random addition to the election timeout.";
        drift_bound_ppm: u64 => settings.node, "Assumed bound on the drift between monotonic clocks. Leases are shortened by it.";
        clock_skew_bound_ms: Milliseconds => settings.node, "How far wall clocks may differ and still agree on the cluster's time.";
        disk_hang_ms: Milliseconds => settings.node, "A leader whose log write takes longer steps down, and then tolerates slower writes for a while.";
        hold_ms: Milliseconds => settings.node, "A command waits this long for a leader or for space in the log, and is then refused.";
        forward_timeout_ms: Milliseconds => settings.node, "A forwarded write without a reply or progress in this time is resent or answered with UNCERTAIN.";
        command_timeout_ms: Milliseconds => options, "Every command that does not block is answered within this time of its arrival or last progress.";
        handshake_ms: Milliseconds => settings.limits, "Limit on connecting to a peer, and on the handshake (times three with a region). DNS look-ups do not count.";
        peer_silence_ms: Milliseconds => options, "Both connections to a peer are reset when either is silent this long.";
        slow_node_ms: Milliseconds => options, "A node that alone keeps responding or syncing this late gives up its roles; 0 for never.";
        client_stall_ms: Milliseconds => options, "A client at output_bytes that neither reads nor sends for this long is disconnected.";
        script_time_limit_ms: Milliseconds => options, "How long a script may run; 0 for one minute.";
        scrub_interval_ms: Milliseconds => options, "Pause between two checks of the data files for damage.";
        join_timeout_ms: Milliseconds => first_start, "A new node exits if it could not join in this time.";
        handover_ms: Milliseconds => options, "How long a stopping node waits at most for clients to move to another node; 0 asks none to move.";
        drain_ms: Milliseconds => options, "How long a stopping node waits for commands in flight and for clients to read the replies.";
    }
}

impl TimeoutTable {
    pub(super) fn has_command_timeout(&self) -> bool {
        self.command_timeout_ms.is_some()
    }
}

table! {
    LimitTable {
        connections: usize => settings.limits, "Client connections. A node lowers it to what its open files allow, and to at most 65535.";
        value_limit_bytes: Size => options, "Largest value of a write; at most 512 MiB. Other arguments have at most 16 MiB.";
        in_flight: usize => settings.limits, "Commands of one connection that run at a time. Further commands wait.";
        in_flight_bytes: Size => settings.limits, "Bytes of one connection's running commands.";
        all_in_flight_bytes: Size => settings.limits, "Bytes of all running commands. Above it, each connection runs one at a time.";
        input_bytes: Size => options, "A client whose waiting commands exceed this is disconnected.";
        output_bytes: Size => settings.limits, "With this much unread output, a client's commands wait until it reads.";
        output_bytes_max: Size => settings.limits, "With more unread output, client_stall_ms is at most 10 s.";
        subscriber_output_bytes: Size => options, "A subscriber or monitor with more unread output is disconnected.";
        session_limit: usize => settings.node, "Commands of one connection that a node queues; at least in_flight.";
        workers: usize => options, "Long commands and scripts that run at a time; at most 64. 0 for the number of cores, but at least 4.";
        keys_at_once: usize => settings.node, "Keys that KEYS examines in one turn of the event loop.";
        checkpoint_after_bytes: Size => settings.node, "A group is checkpointed when its log has grown by this, and by the size of its data.";
        tail_limit_bytes: Size => settings.node, "Log that a group keeps in memory. It is shortened at a quarter; near the limit writes wait.";
        checkpoint_bytes_per_second: Size => settings.limits, "Write rate of checkpoints and received snapshots, unless the log is filling up.";
        move_bytes_per_second: Size => options, "Rate at which a node sends snapshots to replicas that are being added.";
        scrub_bytes_per_second: Size => options, "Rate at which the data files are read to find damage; 0 turns that off.";
        once_max_bytes: Size => options, "Size of each partition's table of ONCE tokens.";
        feed_disk_bytes: Size => options, "Disk space for changes that named readers of feeds have yet to read; 0 keeps none.";
        segment_bytes: Size => settings.limits, "Size of one log file.";
        log_bytes: Size => settings.limits, "Above this size of all log files, the groups with the oldest records are checkpointed. The default grows with the data.";
        control_bytes: Size => settings.limits, "Send queue to one peer for votes and heartbeats.";
        bulk_bytes: Size => settings.limits, "Send queue to one peer for entries and snapshots. Replies may use 16 times as much.";
        frame_bytes: Size => settings.limits, "Largest message between peers. Must be equal on all nodes.";
        handshakes: usize => settings.limits, "Incoming peer handshakes at a time.";
    }
}

impl LimitTable {
    pub(super) fn has_transfer_rate(&self) -> bool {
        self.move_bytes_per_second.is_some() || self.checkpoint_bytes_per_second.is_some()
    }
}
