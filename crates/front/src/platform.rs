//! The only source of time and randomness in this crate.

use std::time::Duration;

use keypact_protocol::Context;

use crate::text::hex;

/// Resources that this process uses.
#[derive(Clone, Copy, Debug)]
pub struct ProcessUsage {
    pub resident_bytes: u64,
    pub user_seconds: f64,
    pub system_seconds: f64,
}

/// What the operating system provides, or the simulator in its place.
pub trait Platform {
    /// Monotonic nanoseconds. The clock may advance within a batch, whose phases have budgets of time.
    fn now_ns(&self) -> u64;

    /// The time since the Unix epoch.
    fn wall(&self) -> Duration;

    /// Fills `bytes` unpredictably. They may become a password.
    fn fill_random(&self, bytes: &mut [u8]);

    /// `None` where the system does not report it.
    fn usage(&self) -> Option<ProcessUsage>;

    /// Unix milliseconds.
    fn wall_ms(&self) -> u64 {
        u64::try_from(self.wall().as_millis()).unwrap_or(u64::MAX)
    }

    /// Both clocks. Sample them only after the inputs that they apply to have arrived.
    fn context(&self) -> Context {
        // In this order, a stall between the two cannot make the wall clock seem ahead.
        let wall_ms = self.wall_ms();
        Context { now_ns: self.now_ns(), wall_ms }
    }

    fn random_number(&self) -> u64 {
        let mut bytes = [0; 8];
        self.fill_random(&mut bytes);
        u64::from_le_bytes(bytes)
    }

    /// This many random hexadecimal digits.
    fn random_hex(&self, digits: usize) -> String {
        let mut bytes = vec![0; digits.div_ceil(2)];
        self.fill_random(&mut bytes);
        hex(&bytes)[..digits].to_owned()
    }
}
