//! The time of a server. The clock of a tool's own machine may be wrong, so it decides nothing.

use std::io;
use std::time::Duration;

use crate::host::Instant;
use crate::link::{info_field, number, permanent};
use crate::peer::Peer;

/// A reading of a server's clock, which the monotonic clock continues. It is behind by up to a round trip.
#[derive(Clone, Copy)]
pub(crate) struct Clock {
    unix_ms: i64,
    read_at: Instant,
}

/// The Unix time in the reply to `INFO server`, which Redis has since 6.2.
pub(crate) fn time_in(info: &str) -> Option<i64> {
    Some(info_field(info, "server_time_usec")?.parse::<i64>().ok()? / 1_000)
}

pub(crate) fn unknown_time() -> io::Error {
    permanent("the server does not tell its time, from which times to live count; allow its user to run TIME")
}

impl Clock {
    /// `None` if the server does not tell its time to this user.
    pub(crate) fn read(peer: &mut Peer) -> io::Result<Option<Clock>> {
        // In Keypact, `TIME` gives the cluster's time, and `INFO` only that of one machine.
        let unix_ms = if let [seconds, micros] = &peer.call(&[b"TIME"])?.unwrap_or_default()[..]
            && let Some((seconds, micros)) = number::<u32>(seconds).zip(number::<u32>(micros))
        {
            Some(i64::from(seconds) * 1_000 + i64::from(micros) / 1_000)
        } else {
            let info = peer.call(&[b"INFO", b"server"])?.unwrap_or_default().concat();
            time_in(&String::from_utf8_lossy(&info))
        };
        Ok(unix_ms.map(|unix_ms| Clock { unix_ms, read_at: Instant::now() }))
    }

    pub(crate) fn age(self) -> Duration {
        self.read_at.elapsed()
    }

    /// The server's Unix time.
    pub(crate) fn now_ms(self) -> i64 {
        self.unix_ms + self.age().as_millis() as i64
    }

    /// The same time, as if it had just been read.
    pub(crate) fn renewed(self) -> Clock {
        Clock { unix_ms: self.now_ms(), read_at: Instant::now() }
    }
}
