//! The scheduler in virtual time, in front of a model of a node: one thread that takes commands, one queue that commits them in order, and a
//! fixed delay for the network.

use std::collections::{BTreeMap, VecDeque};

use super::*;

const US: u64 = 1_000;
const SECOND: u64 = 1_000 * MS;
/// The time of a turn without commands.
const TURN_NS: u64 = 50 * US;

/// Connections that behave alike.
#[derive(Clone, Copy)]
struct Load {
    demand: Demand,
    /// The commands that each connection keeps unanswered.
    depth: u64,
    /// The thread's time for a command.
    cpu_ns: u64,
    /// The queue's time for a command. With 0 it is answered at once, and with `u64::MAX` never.
    commit_ns: u64,
}

fn writes(keyspace: u32, depth: u64) -> Load {
    let tenant = Tenant { keyspace, user: 0 };
    let demand = Demand { tenant, keyspace_rate: 0, user_rate: 0, weight: 1, may_shed: depth == 1 };
    Load { demand, depth, cpu_ns: 2 * US, commit_ns: 10 * US }
}

fn reads(keyspace: u32, depth: u64, cpu_ns: u64) -> Load {
    Load { cpu_ns, commit_ns: 0, ..writes(keyspace, depth) }
}

struct Connection {
    load: usize,
    /// When each command that has not started was sent.
    unstarted: VecDeque<u64>,
    /// It is among the readable connections, or in one of the scheduler's queues.
    is_listed: bool,
}

struct Running {
    connection: usize,
    ticket: Option<Ticket>,
    sent_ns: u64,
    started_ns: u64,
}

#[derive(Default)]
struct Outcome {
    latencies_ns: Vec<u64>,
    shed: u64,
}

impl Outcome {
    fn count(&self) -> u64 {
        self.latencies_ns.len() as u64
    }

    fn p99_ns(&self) -> u64 {
        let mut sorted = self.latencies_ns.clone();
        sorted.sort_unstable();
        sorted[sorted.len() * 99 / 100]
    }
}

#[derive(Default)]
struct Model {
    scheduler: Scheduler,
    now_ns: u64,
    delay_ns: u64,
    loads: Vec<Load>,
    outcomes: BTreeMap<usize, Outcome>,
    connections: Vec<Connection>,
    readable: Vec<usize>,
    /// When the queue will be empty, and its commands with the times of their replies.
    committed_ns: u64,
    running: VecDeque<(u64, Running)>,
    /// Otherwise a client sends another command after each reply.
    is_open_loop: bool,
}

impl Model {
    fn new(delay_ns: u64, loads: &[(usize, Load)]) -> Model {
        let mut model = Model { delay_ns, ..Model::default() };
        loads.iter().for_each(|(connections, load)| model.add(*connections, *load));
        model
    }

    fn add(&mut self, connections: usize, load: Load) {
        self.loads.push(load);
        (0..connections).for_each(|_| self.connect(self.loads.len() - 1));
    }

    fn connect(&mut self, load: usize) {
        self.connections.push(Connection { load, unstarted: VecDeque::new(), is_listed: false });
        (0..self.loads[load].depth).for_each(|_| self.send(self.connections.len() - 1));
    }

    fn send(&mut self, at: usize) {
        let connection = &mut self.connections[at];
        connection.unstarted.push_back(self.now_ns);
        if !core::mem::replace(&mut connection.is_listed, true) {
            self.readable.push(at);
        }
    }

    fn finish(&mut self, Running { connection, ticket, sent_ns, started_ns }: Running) {
        self.scheduler.complete(ticket.expect("it has a weight"), Some(self.now_ns - started_ns));
        let outcome = self.outcomes.entry(self.connections[connection].load).or_default();
        outcome.latencies_ns.push(self.now_ns - sent_ns);
    }

    /// Returns the number of replies, which the client gets at the end of the turn.
    fn serve(&mut self, at: usize) -> usize {
        let load = self.loads[self.connections[at].load];
        let mut replies = 0;
        while let Some(&sent_ns) = self.connections[at].unstarted.front() {
            let admitted = self.scheduler.admit(SessionId(at as u64), &load.demand, self.now_ns);
            if admitted.is_err_and(|denied| denied == Denied::Wait) {
                return replies;
            }
            self.connections[at].unstarted.pop_front();
            let Ok(ticket) = admitted else {
                self.outcomes.entry(self.connections[at].load).or_default().shed += 1;
                replies += 1;
                continue;
            };
            let running = Running { connection: at, ticket, sent_ns, started_ns: self.now_ns };
            self.now_ns += load.cpu_ns;
            if load.commit_ns == 0 {
                self.finish(running);
                replies += 1;
            } else if load.commit_ns < u64::MAX {
                self.committed_ns = self.committed_ns.max(self.now_ns) + load.commit_ns;
                self.running.push_back((self.committed_ns + self.delay_ns, running));
            }
        }
        self.connections[at].is_listed = false;
        replies
    }

    fn turn(&mut self) {
        let mut replies = Vec::new();
        self.scheduler.begin_turn(self.now_ns);
        while let Some(session) = self.scheduler.resume(self.now_ns) {
            replies.push((session.0 as usize, self.serve(session.0 as usize)));
        }
        for at in core::mem::take(&mut self.readable) {
            replies.push((at, self.serve(at)));
        }
        self.scheduler.end_turn(self.now_ns);
        self.now_ns += TURN_NS;
        while let Some((_, running)) = self.running.pop_front_if(|(at_ns, _)| *at_ns <= self.now_ns) {
            replies.push((running.connection, 1));
            self.finish(running);
        }
        if !self.is_open_loop {
            replies.into_iter().for_each(|(at, count)| (0..count).for_each(|_| self.send(at)));
        }
    }

    /// Runs for this long, and returns what each load has got meanwhile. Like a server, it sleeps while nothing asks for a turn.
    fn run(&mut self, duration_ns: u64) -> Vec<Outcome> {
        let end_ns = self.now_ns + duration_ns;
        while self.now_ns < end_ns {
            self.turn();
            if self.readable.is_empty() {
                let reply_ns = self.running.front().map_or(u64::MAX, |(at_ns, _)| *at_ns);
                self.now_ns = self.now_ns.max(self.scheduler.next_turn_ns().min(reply_ns).min(end_ns));
            }
        }
        (0..self.loads.len()).map(|load| self.outcomes.remove(&load).unwrap_or_default()).collect()
    }

    /// The outcomes of one second, after a warm-up.
    fn settled(mut self, warm_up_ns: u64) -> Vec<Outcome> {
        self.run(warm_up_ns);
        self.run(SECOND)
    }
}

#[test]
fn a_neighbour_keeps_its_latency_beside_a_flood_of_any_shape() {
    let floods = [(200, writes(1, 500)), (5_000, writes(1, 1)), (200, reads(1, 500, 10 * US))];
    for (connections, flood) in floods {
        let loads = [(connections, flood), (1, writes(2, 1)), (1, reads(3, 1, US))];
        let outcomes = Model::new(MS, &loads).settled(SECOND / 2);
        let [count, write_ns, read_ns] = [outcomes[0].count(), outcomes[1].p99_ns(), outcomes[2].p99_ns()];
        assert!(write_ns < 10 * MS && read_ns < 2 * MS, "{connections}: {write_ns} ns, {read_ns} ns");
        assert!(count > 90_000 && outcomes[0].shed == 0, "{connections}: the flood got {count}");
    }
}

#[test]
fn a_report_of_a_tenant_at_another_node_shortens_the_queue_until_it_expires() {
    let mut model = Model::new(MS, &[(200, writes(1, 500))]);
    let mut in_flight_after = |keyspace| {
        for _ in 0..4 {
            model.scheduler.receive_report(&[Tenant { keyspace, user: 0 }], model.now_ns);
            model.run(SECOND);
        }
        assert_eq!(model.scheduler.take_report(), [Tenant { keyspace: 1, user: 0 }]);
        model.running.len()
    };
    assert!(in_flight_after(2) < 1_000);
    assert!(in_flight_after(1) > 4_000);
}

#[test]
fn busy_tenants_get_equal_shares_whatever_their_connections_and_commands() {
    let mut other_user = writes(1, 1_000);
    other_user.demand.tenant.user = 7;
    for few in [writes(2, 1_000), other_user] {
        let outcomes = Model::new(MS, &[(200, writes(1, 100)), (1, few)]).settled(SECOND);
        let [many, few] = [outcomes[0].count(), outcomes[1].count()];
        assert!(many < 2 * few && few < 2 * many, "{many} and {few}");
    }
    let loads = [(200, reads(1, 100, 800 * US)), (2, reads(2, 500, 10 * US))];
    let outcomes = Model::new(0, &loads).settled(SECOND / 10);
    let [slow_ns, fast_ns] = [outcomes[0].count() * 800 * US, outcomes[1].count() * 10 * US];
    assert!(slow_ns.abs_diff(fast_ns) < SECOND / 10, "{slow_ns} ns and {fast_ns} ns");
}

#[test]
fn the_window_grows_to_the_full_throughput_of_a_distant_replica() {
    for (delay_ns, neighbours) in [(MS, 0), (30 * MS, 1), (200 * MS, 0), (200 * MS, 1)] {
        let mut model = Model::new(delay_ns, &[(100, writes(1, 1_000)), (neighbours, writes(2, 1))]);
        model.run(25 * delay_ns);
        let outcomes = model.run(4 * SECOND);
        assert!(outcomes[0].count() > 350_000, "{delay_ns} ns: {}", outcomes[0].count());
        assert!(neighbours == 0 || outcomes[1].p99_ns() < 3 * delay_ns, "{}", outcomes[1].p99_ns());
    }
}

#[test]
fn commands_that_are_stuck_do_not_hold_up_the_rest_of_their_tenant() {
    let stuck = Load { commit_ns: u64::MAX, ..writes(1, 1_000) };
    let mut model = Model::new(MS, &[(3, stuck), (1, writes(1, 1)), (1, writes(2, 1))]);
    let outcomes = model.run(SECOND);
    assert!(outcomes[1].latencies_ns.iter().all(|ns| *ns < 150 * MS) && outcomes[1].count() > 500);
}

#[test]
fn a_partition_without_a_leader_causes_no_shedding() {
    let stuck = Load { commit_ns: u64::MAX, ..writes(1, 1) };
    let mut model = Model::new(MS, &[(50_000, stuck), (1, writes(2, 1))]);
    assert_eq!(model.run(4 * SECOND)[0].shed, 0);
}

#[test]
fn a_quota_holds_for_all_connections_together_and_sheds_nothing() {
    for (keyspace_rate, user_rate, rate) in [(100, 0, 100), (0, 20_000, 20_000), (500, 50, 50), (1, 0, 1)] {
        let mut load = reads(1, 1, 2 * US);
        load.demand.keyspace_rate = keyspace_rate;
        load.demand.user_rate = user_rate;
        let mut model = Model::new(MS, &[(2_000, load)]);
        let burst = model.run(SECOND / 2)[0].count();
        assert!((rate..=rate * 3 / 2).contains(&burst), "{burst} at first, of {rate}");
        let outcome = model.run(4 * SECOND).remove(0);
        assert!(outcome.count().abs_diff(4 * rate) <= rate / 50 && outcome.shed == 0, "{rate}");
        assert!(model.scheduler.turn < 100 + 6 * 2_000.min(3 * rate), "the thread sleeps in between");

        model.loads[0].demand = writes(1, 1).demand;
        assert!(model.settled(SECOND)[0].count() > 90_000, "a quota of {rate} ends within a second");
    }
}

#[test]
fn the_tenants_of_one_quota_take_turns() {
    let limited = |keyspace| {
        let load = writes(keyspace, 10);
        Load { demand: Demand { user_rate: 100, ..load.demand }, ..load }
    };
    let outcomes = Model::new(MS, &[(100, limited(1)), (1, limited(2))]).settled(SECOND);
    assert!(outcomes.iter().all(|outcome| outcome.count().abs_diff(50) <= 1));
}

/// Sends this many commands a second, each on a connection of its own.
fn offer(model: &mut Model, rate: u64, seconds: u64) -> Outcome {
    let start_ns = model.now_ns;
    let mut sent = 0;
    while model.now_ns < start_ns + seconds * SECOND {
        while sent * SECOND <= (model.now_ns - start_ns) * rate {
            model.connect(0);
            sent += 1;
        }
        model.turn();
    }
    model.run(0).remove(0)
}

/// The thread or the queue serves 2,000 commands a second. A reply is useless after a second.
#[test]
fn at_five_times_capacity_commands_succeed_in_time_and_the_node_recovers_at_once() {
    let queued = Load { commit_ns: MS / 2, ..writes(1, 1) };
    for (load, follows_bulk_load) in [(reads(1, 1, MS / 2), false), (queued, false), (queued, true)] {
        let bulk_load = (usize::from(follows_bulk_load) * 100, writes(1, 1_000));
        let mut model = Model::new(0, &[(0, load), bulk_load]);
        model.run(SECOND);
        model.is_open_loop = true;
        model.run(2 * SECOND);
        assert_eq!(offer(&mut model, 1_800, 2).shed, 0);
        assert_eq!(offer(&mut model, 10_000, 1).shed, 0, "a burst is not shed");
        offer(&mut model, 10_000, 8);
        let overloaded = offer(&mut model, 10_000, 2);
        let in_time = overloaded.latencies_ns.iter().filter(|ns| **ns < SECOND).count();
        assert!(in_time > 3_600, "{follows_bulk_load}: {in_time} of {}", overloaded.count());
        offer(&mut model, 200, 2);
        let recovered = offer(&mut model, 1_800, 1);
        assert!(recovered.shed == 0 && recovered.p99_ns() < 10 * MS);
    }
}

/// With these commands, the usual floor of the window is a queue of 0.5 to 2.5 s.
#[test]
fn expensive_commands_succeed_in_time_at_five_times_capacity() {
    for (commit_ns, neighbours) in [(MS, 0), (8 * MS / 5, 0), (8 * MS / 5, 1), (4 * MS, 0)] {
        let load = Load { commit_ns, ..writes(1, 1) };
        let capacity = SECOND / commit_ns;
        let mut model = Model { is_open_loop: true, ..Model::new(0, &[(0, load)]) };
        let mut offer_for_a_second = |rate| {
            model.scheduler.receive_report(&[Tenant { keyspace: 2, user: 0 }][..neighbours], model.now_ns);
            offer(&mut model, rate, 1)
        };
        assert_eq!(offer_for_a_second(capacity / 2).shed, 0);
        let seconds: Vec<Outcome> = (0..20).map(|_| offer_for_a_second(5 * capacity)).collect();
        for (second, outcome) in seconds.iter().enumerate().skip(4) {
            let in_time = outcome.latencies_ns.iter().filter(|ns| **ns < SECOND).count() as u64;
            assert!(in_time > capacity * 9 / 10, "{commit_ns} ns: {in_time} in second {second}");
        }
        offer(&mut model, capacity / 10, 3);
        let recovered = offer(&mut model, capacity / 2, 1);
        assert!(recovered.shed == 0 && recovered.p99_ns() < 10 * MS);

        model.add(1, Load { commit_ns, ..writes(1, 1_000) });
        model.run(5 * MS);
        assert!(model.running.len() > 990, "a whole pipeline is admitted again");
    }
}

#[test]
fn many_connections_to_a_distant_replica_are_neither_slowed_nor_shed() {
    for (connections, delay_ns) in [(600, 300 * MS), (2_000, 300 * MS), (700, 450 * MS)] {
        let mut model = Model::new(delay_ns, &[(connections, writes(1, 1))]);
        let [start, later] = [5, 30].map(|seconds| model.run(seconds * SECOND).remove(0));
        let most = connections as u64 * 30 * SECOND / delay_ns;
        assert_eq!(start.shed + later.shed, 0, "{connections} connections");
        assert!(later.count() > most * 9 / 10, "{connections} connections: {} of {most}", later.count());
    }
}

#[test]
fn a_few_slow_replies_among_many_fast_ones_do_not_lower_the_floor() {
    let mut window = Window::new(Mode::Sole);
    for now_ms in 0..2_000 {
        window.advance(Mode::Sole, now_ms * MS);
        let rounds: Vec<u32> = (0..600).map(|_| window.begin(1)).collect();
        assert!(!window.is_full(), "after {now_ms} ms");
        window.advance(Mode::Sole, now_ms * MS);
        rounds[1..].iter().for_each(|round| window.end(*round, 1, Some(MS)));
        window.end(rounds[0], 1, Some(if now_ms % 100 == 0 { 300 * MS } else { MS }));
        let round = window.begin(600);
        window.advance(Mode::Sole, now_ms * MS);
        window.end(round, 600, Some(MS));
    }
}

#[test]
fn a_stall_does_not_shrink_the_window_below_the_usual_floor() {
    let mut model = Model::new(20 * MS, &[(2_000, writes(1, 1))]);
    model.run(SECOND);
    model.committed_ns += 2 * SECOND;
    assert_eq!(model.run(2 * SECOND + SECOND / 5)[0].shed, 0);
    assert!(model.running.len() >= Mode::Sole.floor() as usize);
}

#[test]
fn neither_pipelines_nor_a_pool_of_connections_are_shed() {
    let pool = (shedding::CONNECTIONS_MIN - 1, reads(1, 1, 10 * MS));
    for load in [pool, (2_000, reads(1, 100, MS))] {
        let outcome = Model::new(0, &[load]).run(20 * SECOND).remove(0);
        assert!(outcome.shed == 0 && outcome.p99_ns() > 2 * SECOND);
    }
}

#[test]
fn idle_tenants_are_forgotten_and_their_places_reused() {
    let mut scheduler = Scheduler::default();
    for keyspace in 0..100 {
        let now_ns = u64::from(keyspace) * SWEEP_NS;
        let demand = Demand { keyspace_rate: 1, ..writes(keyspace, 1).demand };
        scheduler.begin_turn(now_ns);
        assert!(scheduler.admit(SessionId(1), &demand, now_ns).is_ok());
    }
    assert_eq!((scheduler.shares.len(), scheduler.positions.len()), (1, 1));
}
