//! The setting `simulated_rtt_ms`: holds received bytes back, as a long link would, without limiting them to one read per delay.

use std::collections::VecDeque;
use std::io;
use std::time::Duration;

use bytes::BytesMut;
use keypact_node::Node;
use keypact_protocol::NodeId;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::time::{Instant, sleep_until};

use crate::options::Options;

/// The most bytes in transit, like a TCP window.
const WINDOW_BYTES: usize = 8 << 20;
const READ_BYTES: usize = 64 << 10;

pub(crate) struct Delayed<R> {
    source: R,
    held: BytesMut,
    /// The results of the reads that filled `held`, and when each is due.
    reads: VecDeque<(Instant, io::Result<usize>)>,
}

impl<R: AsyncRead + Unpin> Delayed<R> {
    pub(crate) fn new(source: R) -> Delayed<R> {
        Delayed { source, held: BytesMut::new(), reads: VecDeque::new() }
    }

    /// Like `read_buf`. The end of the stream and errors are delayed too.
    pub(crate) async fn read(&mut self, into: &mut BytesMut, delay: Duration) -> io::Result<usize> {
        if delay.is_zero() && self.reads.is_empty() {
            return self.source.read_buf(into).await;
        }
        loop {
            let now = Instant::now();
            if let Some((_, result)) = self.reads.pop_front_if(|(due, _)| *due <= now) {
                return result.inspect(|bytes| into.extend_from_slice(&self.held.split_to(*bytes)));
            }
            let due = self.reads.front().map(|(due, _)| *due);
            let is_open = self.reads.back().is_none_or(|(_, result)| matches!(result, Ok(1..)));
            let has_room = self.held.len() < WINDOW_BYTES;
            self.held.reserve(READ_BYTES);
            tokio::select! {
                () = sleep_until(due.unwrap_or(now)), if due.is_some() => {}
                result = self.source.read_buf(&mut self.held), if is_open && has_room => {
                    self.reads.push_back((Instant::now() + delay, result));
                }
            }
        }
    }
}

/// A peer counts as distant until its region is known, so that timeouts are never derived from a link that is about to slow down.
#[inline]
pub(crate) fn simulated_delay(node: &Node, options: &Options, peer: NodeId) -> Duration {
    let rtt_ms = options.simulated_rtt_ms;
    if rtt_ms == 0 || node.members().region_of(peer) == options.location.region() {
        return Duration::ZERO;
    }
    Duration::from_millis(rtt_ms) / 2
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn more_than_a_window_arrives_late_in_order_and_before_the_end() {
        let sent = b"0123456".repeat(WINDOW_BYTES / 2);
        let (mut delayed, mut received) = (Delayed::new(&sent[..]), BytesMut::new());
        let (began, delay) = (Instant::now(), Duration::from_millis(20));
        crate::testing::runtime().block_on(async {
            while delayed.read(&mut received, delay).await.unwrap() > 0 {
                assert!(began.elapsed() >= delay);
            }
        });
        assert!(received == sent);
    }
}
