//! Links that delay frames and keep their order, as TCP does over a long distance.

use std::collections::BTreeMap;

use bytes::Bytes;
use keypact_support::units::MS;

/// What Linux adds to the round trip for its retransmission timeout.
const RETRANSMISSION_NS: u64 = 200 * MS;

/// A sender, a receiver and an encoded frame.
type Sent = (u64, u64, Bytes);

pub(super) struct Wan {
    pub(super) round_trip_ms: Box<dyn Fn(u64, u64) -> u64>,
    /// Adds 20 % jitter and 1 % loss. A loss stalls the link for a retransmission timeout, which doubles if that is lost too.
    pub(super) is_rough: bool,
    random: u64,
    /// By link, when its last packet left and when it arrives. Frames that leave together share a packet.
    last_ns: BTreeMap<(u64, u64), (u64, u64)>,
    in_flight: BTreeMap<u64, Vec<Sent>>,
}

impl Wan {
    pub(super) fn new(round_trip_ms: impl Fn(u64, u64) -> u64 + 'static) -> Wan {
        Wan {
            round_trip_ms: Box::new(round_trip_ms),
            is_rough: false,
            random: 1,
            last_ns: BTreeMap::new(),
            in_flight: BTreeMap::new(),
        }
    }

    fn draw(&mut self, below: u64) -> u64 {
        self.random = self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (self.random >> 33) % below
    }

    fn delay_ns(&mut self, from: u64, to: u64) -> u64 {
        let round_trip_ns = (self.round_trip_ms)(from, to) * MS;
        if !self.is_rough || round_trip_ns == 0 {
            return round_trip_ns / 2;
        }
        let mut delay_ns = round_trip_ns / 200 * (80 + self.draw(41));
        for backoff in [1, 2] {
            if self.draw(100) > 0 {
                break;
            }
            delay_ns += backoff * (round_trip_ns + RETRANSMISSION_NS);
        }
        delay_ns
    }

    pub(super) fn send(&mut self, (from, to, bytes): Sent, now_ns: u64) {
        let (sent_ns, mut due_ns) = self.last_ns.get(&(from, to)).copied().unwrap_or_default();
        if sent_ns != now_ns {
            due_ns = due_ns.max(now_ns + self.delay_ns(from, to));
            self.last_ns.insert((from, to), (now_ns, due_ns));
        }
        self.in_flight.entry(due_ns).or_default().push((from, to, bytes));
    }

    pub(super) fn next_arrival_ns(&self) -> Option<u64> {
        self.in_flight.keys().next().copied()
    }

    pub(super) fn take_arrived(&mut self, now_ns: u64) -> Vec<Sent> {
        let arrived = self.in_flight.first_entry().filter(|next| *next.key() <= now_ns);
        arrived.map(|next| next.remove()).unwrap_or_default()
    }
}
