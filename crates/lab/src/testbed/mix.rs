//! A workload with the shape of an application's traffic.
//!
//! The simulator charges all commands alike, so `GET` and `SET` stand for every read and write of one key.

use keypact_simulator::Random;

use super::workload::{KEYS, fill_with, key};
use super::{Client, Cluster, Result};
use crate::report::rounded;

/// The shares are of all requests, from 0 to 1.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Mix {
    /// Scripts that write one key.
    pub(crate) scripts: f64,
    /// Reads of two keys with different tags.
    pub(crate) spanning_reads: f64,
    /// Atomic writes of two such keys.
    pub(crate) spanning_writes: f64,
    /// Of the requests with one key, those for the hottest.
    pub(crate) hot_key: f64,
    pub(crate) value_bytes: usize,
    /// The weight of each node among the clients.
    pub(crate) clients: [u64; 7],
}

impl Mix {
    /// Every request of a run is kept in memory.
    pub(crate) const VALUE_BYTES_MAX: usize = 4 << 10;

    pub(crate) fn describe(&self, read_share: f64) -> String {
        let percent = |share: f64| rounded((share * 1e3).round() / 10.0);
        let busiest = self.clients[0] as f64 / self.clients.iter().sum::<u64>().max(1) as f64;
        format!(
            "as profiled: {} % reads, {} % scripts, {} % across tags, {} % on one key, {} % at one node, {}-byte values",
            percent(read_share),
            percent(self.scripts),
            percent((self.spanning_reads + self.spanning_writes).min(1.0)),
            percent(self.hot_key),
            percent(busiest),
            self.value_bytes
        )
    }

    /// Gives every key a value of the mix's size.
    pub(crate) fn fill(&self, cluster: &mut dyn Cluster) -> Result<()> {
        let value = "x".repeat(self.value_bytes);
        let writes: Vec<String> = (0..KEYS).map(|index| format!("SET {} {value}", key(index))).collect();
        fill_with(cluster, &writes.join(";"))
    }

    /// `count` clients. The node that gets the first weight is `nodes[rotation]`.
    pub(crate) fn clients(
        self,
        nodes: &[u64],
        rotation: usize,
        count: usize,
        read_share: f64,
    ) -> Vec<Client> {
        let client = |index: usize| {
            let rank = self.rank_of_node(index, count);
            let mut random = Random::new((rotation * count + index) as u64);
            // Steps of the golden ratio give nearly the exact shares even in a short run.
            let mut draw = index as f64 / count as f64;
            Client::new("mixed", nodes[(rank + rotation) % nodes.len()], move |_| {
                draw = (draw + 0.618_033_988_749_895).fract();
                self.request(draw, read_share, &mut random)
            })
        };
        (0..count).map(client).collect()
    }

    /// The position among the weights of the node that client `index` of `count` uses. Without weights, clients take the nodes in turn.
    fn rank_of_node(&self, index: usize, count: usize) -> usize {
        let total: u64 = self.clients.iter().sum();
        // Each client stands at the middle of its equal part of the total weight.
        let position = total * (2 * index as u64 + 1) / (2 * count as u64);
        let mut end = 0;
        for (rank, weight) in self.clients.iter().enumerate() {
            end += weight;
            if position < end {
                return rank;
            }
        }
        index
    }

    /// Reads take the draws below `read_share`. Each kind of request has its own part of the reads or of the writes.
    fn request(&self, draw: f64, read_share: f64, random: &mut Random) -> String {
        let one = key(random.below(KEYS));
        let other = key(random.below(KEYS));
        let single = if random.chance((self.hot_key * 1e6) as u32) { key(0) } else { one.clone() };
        let value = "x".repeat(self.value_bytes);
        match draw - read_share {
            ..0.0 if draw < self.spanning_reads => format!("MGET {one} {other}"),
            ..0.0 => format!("GET {single}"),
            write if write < self.spanning_writes => format!("MSET {one} {value} {other} {value}"),
            write if write < self.spanning_writes + self.scripts => {
                format!("EVAL redis.call('SET',KEYS[1],ARGV[1]) 1 {single} {value}")
            }
            _ => format!("SET {single} {value}"),
        }
    }
}
