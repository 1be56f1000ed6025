//! The last few measurements of a delay.

/// Their median ignores one outlier, such as a pause.
#[derive(Debug, Default)]
pub struct Samples {
    recent_ms: [u64; 3],
    last_ns: Option<u64>,
}

impl Samples {
    pub fn record(&mut self, sample_ms: u64, now_ns: u64) {
        self.recent_ms = [self.recent_ms[1], self.recent_ms[2], sample_ms];
        self.last_ns = Some(now_ns);
    }

    /// `None` unless a sample was taken at or after `since_ns`.
    pub fn median_ms(&self, since_ns: u64) -> Option<u64> {
        let [a, b, c] = self.recent_ms;
        self.last_ns.filter(|last_ns| *last_ns >= since_ns).map(|_| c.clamp(a.min(b), a.max(b)))
    }
}
