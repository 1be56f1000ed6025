//! Groups that span regions, on a network with delays that counts the bytes of deltas between regions.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use alloc::{format, vec};

use bytes::Bytes;
use keypact_protocol::{
    Context, Delivery, Gate, Input, Lsn, NodeId, Outlet, Protocol, Recover, Reply, RequestId, SnapshotChunk,
    SnapshotRead,
};

use super::super::links::Links;
use super::super::{Body, Config, Gossip, Link, Message, Record, Timer, View};
use super::{GROUP, Set, encoded, nodes};

const MS: u64 = 1_000_000;
/// One-way delays between regions.
const DELAYS_MS: [[u64; 4]; 4] = [[1, 40, 200, 10], [40, 1, 200, 50], [200, 200, 1, 200], [10, 50, 200, 1]];
/// Its members are edges.
const SITE: usize = 3;
const THREE_REGIONS: [usize; 9] = [0, 0, 0, 1, 1, 1, 2, 2, 2];

#[derive(Default)]
struct Io {
    logged: u64,
    sent: Vec<(NodeId, Message)>,
    timers: BTreeMap<Timer, u64>,
    acknowledged: usize,
}

impl Outlet<Gossip<Set>> for Io {
    fn append(&mut self, _: Record) -> Lsn {
        self.logged += 1;
        Lsn(self.logged)
    }
    fn send(&mut self, to: NodeId, message: Message) {
        self.sent.push((to, message));
    }
    fn deliver(&mut self, delivery: Delivery) {
        self.acknowledged += usize::from(delivery.request.is_some());
    }
    fn set_timer(&mut self, timer: Timer, at_ns: u64) {
        self.timers.insert(timer, at_ns);
    }
    fn cancel_timer(&mut self, timer: Timer) {
        self.timers.remove(&timer);
    }
    fn reply(&mut self, _: Reply) {}
    fn checkpoint(&mut self, _: Bytes) {}
    fn drop_log_before(&mut self, _: Lsn) {}
    fn snapshot_out(&mut self, _: SnapshotRead) {}
    fn snapshot_in(&mut self, _: SnapshotChunk) {}
}

/// Replicas are named by their position.
#[derive(Default)]
struct Network {
    regions: Vec<usize>,
    replicas: Vec<(Gossip<Set>, Gate<Gossip<Set>>, Io)>,
    cut_off: Vec<usize>,
    now_ms: u64,
    /// By time of arrival.
    in_flight: BTreeMap<u64, Vec<(usize, usize, Message)>>,
    written_bytes: usize,
    /// The bytes of deltas that arrived from one region in another.
    crossed: BTreeMap<(usize, usize), usize>,
}

fn links(regions: &[usize], own: usize, cut_off: &[usize]) -> Vec<Link> {
    let link = |(at, &region): (usize, &usize)| Link {
        node: NodeId(at as u64 + 1),
        region,
        is_edge: region == SITE,
        is_up: cut_off.contains(&at) == cut_off.contains(&own),
        is_full: false,
        round_trip_ns: 2 * DELAYS_MS[regions[own]][region] * MS,
    };
    regions.iter().enumerate().map(link).collect()
}

impl Network {
    fn new(regions: &[usize], acks: usize) -> Network {
        let (mut network, ids) =
            (Network { regions: regions.to_vec(), ..Network::default() }, nodes(regions.len() as u64));
        for (at, id) in ids.iter().enumerate() {
            let config = Config { acks, report_ms: 0, ..Config::new(*id, GROUP, View::of_founders(&ids)) };
            let replica = Gossip::begin(config, None, id.0).unwrap().finish();
            network.replicas.push((replica, Gate::new(Lsn::ZERO), Io::default()));
            network.input(at, Input::Start);
        }
        network.detect_failures();
        network.run(500);
        network
    }

    fn detect_failures(&mut self) {
        for (at, (replica, ..)) in self.replicas.iter_mut().enumerate() {
            replica.set_links(links(&self.regions, at, &self.cut_off));
        }
    }

    fn now(&self) -> Context {
        Context { now_ns: self.now_ms * MS, wall_ms: self.now_ms }
    }

    fn input(&mut self, at: usize, input: Input<Gossip<Set>>) {
        let (now, (replica, gate, io)) = (self.now(), &mut self.replicas[at]);
        replica.handle(input, now, &mut gate.sink(io));
        replica.flush(now, &mut gate.sink(io));
        replica.assert_invariants();
        gate.release(Lsn(io.logged), io);
        for (to, message) in io.sent.drain(..) {
            let to = to.0 as usize - 1;
            let regions = (self.regions[at], self.regions[to]);
            if self.cut_off.contains(&at) != self.cut_off.contains(&to) {
                continue;
            }
            let bytes = match &message.body {
                Body::Deltas { deltas, .. } => deltas.iter().map(Bytes::len).sum(),
                Body::Part { delta, .. } => delta.len(),
                _ => 0,
            };
            if bytes > 0 && regions.0 != regions.1 {
                *self.crossed.entry(regions).or_default() += bytes;
            }
            self.in_flight
                .entry(self.now_ms + DELAYS_MS[regions.0][regions.1])
                .or_default()
                .push((at, to, message));
        }
    }

    fn run(&mut self, ms: u64) {
        for _ in 0..ms {
            self.now_ms += 1;
            for (from, to, message) in self.in_flight.remove(&self.now_ms).unwrap_or_default() {
                self.input(to, Input::Message { from: NodeId(from as u64 + 1), message });
            }
            for at in 0..self.replicas.len() {
                let due =
                    self.replicas[at].2.timers.extract_if(.., |_, at_ns| *at_ns <= self.now_ms * MS).next();
                if let Some((timer, _)) = due {
                    self.input(at, Input::Timer(timer));
                }
            }
        }
    }

    /// Adds an element every 20 ms, at the writers in turn.
    fn write(&mut self, writers: &[usize], count: usize) {
        for &at in writers.iter().cycle().take(count) {
            let (now, (replica, gate, io)) = (self.now(), &mut self.replicas[at]);
            let executed =
                replica.execute(Some(RequestId(now.wall_ms)), now, &mut gate.sink(io), |set, writer| {
                    let delta = set.add(format!("{:100}", now.wall_ms).into(), writer.replica);
                    (encoded(&delta).len(), delta)
                });
            self.written_bytes += executed.unwrap().0;
            self.input(at, Input::Durable(Lsn::ZERO));
            self.run(20);
        }
    }

    fn assert_connected_have(&self, count: usize) {
        for (at, (replica, ..)) in
            self.replicas.iter().enumerate().filter(|(at, _)| !self.cut_off.contains(at))
        {
            assert_eq!(replica.state().len(), count, "at {at} without {:?}", self.cut_off);
        }
    }

    fn assert_crossed_once(&mut self, links: &[(usize, usize)]) {
        self.run(5_000);
        assert_eq!(self.crossed, links.iter().map(|link| (*link, self.written_bytes)).collect());
    }
}

#[test]
fn a_change_crosses_each_long_link_once() {
    for acks in [0, 4] {
        let mut network = Network::new(&THREE_REGIONS, acks);
        network.write(&[0, 1, 2], 150);
        network.run(200);
        network.assert_connected_have(150);
        network.assert_crossed_once(&[(0, 1), (0, 2)]);
    }
}

#[test]
fn an_edge_sends_a_change_only_to_the_nearest_region() {
    let mut network = Network::new(&[0, 0, 1, 1, 2, 2, SITE, SITE], 0);
    network.write(&[6, 7], 100);
    network.run(200);
    network.assert_connected_have(100);
    network.assert_crossed_once(&[(SITE, 0), (0, 1), (0, 2)]);
}

#[test]
fn a_region_converges_without_its_relay_whether_or_not_the_failure_is_detected() {
    for down in 6..9 {
        let mut network = Network::new(&THREE_REGIONS, 0);
        network.cut_off = vec![down];
        network.write(&[0, 4], 20);
        network.run(8_000);
        network.assert_connected_have(20);
        network.detect_failures();
        network.write(&[0, 4], 20);
        network.run(200);
        network.assert_connected_have(40);
    }
}

#[test]
fn a_region_that_was_cut_off_is_repaired_once() {
    let mut network = Network::new(&[0, 0, 0, 2, 2, 2], 0);
    network.cut_off = vec![3, 4, 5];
    network.write(&[0, 1, 2], 100);
    network.run(3_000);
    network.cut_off.clear();
    network.assert_crossed_once(&[(0, 2)]);
    network.assert_connected_have(100);
}

#[test]
fn the_nearest_replicas_acknowledge() {
    for (acks, round_trip_ms) in [(2, 20), (5, 81), (6, 400)] {
        let mut network = Network::new(&THREE_REGIONS, acks);
        network.write(&[0], 1);
        assert_eq!(network.replicas[0].2.acknowledged, usize::from(acks == 2));
        network.run(round_trip_ms - 20);
        assert_eq!(network.replicas[0].2.acknowledged, 1, "ACKS {acks}");
    }
}

#[test]
fn a_group_of_128_converges_with_few_digests_a_round() {
    let regions: Vec<usize> = THREE_REGIONS.into_iter().chain([SITE; 119]).collect();
    let mut network = Network::new(&regions, 0);
    network.cut_off = (100..128).collect();
    network.detect_failures();
    network.write(&[0, 50, 127], 6);
    network.run(300);
    network.assert_connected_have(4);
    network.cut_off.clear();
    network.detect_failures();
    network.run(3_000);
    network.assert_connected_have(6);
    let links = Links::new(NodeId(1), GROUP, links(&regions, 0, &[])).unwrap();
    let rounds: Vec<_> = (0..40).map(|round| links.digest_recipients(round)).collect();
    assert!(rounds.iter().all(|peers| peers.len() == 8));
    assert!(nodes(128)[1..].iter().all(|peer| rounds.iter().any(|peers| peers.contains(peer))));
}
