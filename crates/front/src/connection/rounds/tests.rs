use std::rc::Rc;

use keypact_resp::Value;

use super::*;
use crate::connection::tests::{StoppedClock, connection, request};

const WRITE: &[&[u8]] = &[b"SET", b"k", b"v"];
const READ: &[&[u8]] = &[b"GET", b"k"];

/// The dispatcher's part, for a node that answers only when a test says so.
struct Dispatcher {
    rounds: Rounds,
    clients: Clients,
    ids: Vec<SessionId>,
    needs_gathering: bool,
}

impl Dispatcher {
    /// These clients have written twice, and have just been answered.
    fn with_round_of(count: usize, needs_gathering: bool) -> Dispatcher {
        let mut clients = Clients::new(keypact_protocol::NodeId(1), Rc::new(StoppedClock));
        let ids = (0..count).map(|_| clients.insert(connection())).collect();
        let mut dispatcher = Dispatcher { rounds: Rounds::default(), clients, ids, needs_gathering };
        for _ in 0..2 {
            assert_eq!(dispatcher.send(0..count, WRITE), count);
            dispatcher.answer_all();
        }
        dispatcher
    }

    /// Runs a batch in which these clients send a command. Returns how many commands it dispatches.
    fn send(&mut self, senders: std::ops::Range<usize>, words: &[&[u8]]) -> usize {
        for id in &self.ids[senders] {
            let connection = self.clients.current(*id);
            let mut buffer = connection.input.begin_read(false);
            keypact_resp::encode_command(words, &mut buffer.bytes);
            connection.end_read(buffer);
            self.clients.schedule(*id);
        }
        let direct = self.dispatch_scheduled();
        let released = self.rounds.release(&mut self.clients);
        assert_eq!(self.dispatch_scheduled(), released, "no write waits twice");
        self.rounds.end_batch(&mut self.clients);
        direct + released
    }

    fn dispatch_scheduled(&mut self) -> usize {
        let now_ns = self.clients.now_ns;
        let mut count = 0;
        while let Some(id) = self.clients.scheduled.pop_front() {
            let connection = self.clients.current(id);
            if !self.rounds.hold(connection, now_ns) {
                connection.is_scheduled = false;
                let command = Command::parse(connection.input.next().unwrap().unwrap()).unwrap();
                self.rounds.on_submitted(connection, &command, now_ns, |_| self.needs_gathering);
                connection.begin(request(0));
                count += 1;
            }
        }
        count
    }

    fn answer_all(&mut self) {
        for id in &self.ids {
            let connection = self.clients.current(*id);
            if let Some(seq) = connection.first_unanswered() {
                connection.answer(seq, Value::ok());
            }
        }
    }

    /// Runs a batch without input, after this time.
    fn wait(&mut self, time_ns: u64) -> usize {
        self.clients.now_ns += time_ns;
        self.send(0..0, WRITE)
    }
}

#[test]
fn writes_wait_until_every_client_of_the_round_has_sent_a_command() {
    let mut dispatcher = Dispatcher::with_round_of(10, true);
    assert_eq!(dispatcher.send(0..6, WRITE), 0);
    assert_eq!(dispatcher.rounds.missing_count(), Some(4));
    assert_eq!(dispatcher.send(6..8, READ), 2, "a read never waits");
    assert_eq!(dispatcher.send(8..10, WRITE), 8);
    assert_eq!((dispatcher.rounds.missing_count(), dispatcher.rounds.wake_at_ns()), (None, u64::MAX));
    let counters = &dispatcher.clients.statistics.counters;
    assert_eq!((counters.complete_rounds, counters.overdue_rounds), (1, 0));
}

#[test]
fn nothing_waits_among_few_or_slow_clients_or_for_writes_that_need_no_gathering() {
    assert_eq!(Dispatcher::with_round_of(CONNECTIONS_MIN - 1, true).send(0..1, WRITE), 1);
    assert_eq!(Dispatcher::with_round_of(10, false).send(0..1, WRITE), 1);

    let mut dispatcher = Dispatcher::with_round_of(10, true);
    dispatcher.wait(INTERVAL_MAX_NS + 1);
    assert_eq!(dispatcher.send(0..10, WRITE), 10);
    dispatcher.answer_all();
    assert_eq!(dispatcher.send(0..1, WRITE), 1);
}

#[test]
fn a_full_round_does_not_wait_for_further_clients() {
    let mut dispatcher = Dispatcher::with_round_of(100, true);
    assert_eq!(dispatcher.send(0..CONNECTIONS_MAX - 1, WRITE), 0);
    assert_eq!(dispatcher.send(99..100, WRITE), CONNECTIONS_MAX);
}

#[test]
fn clients_that_trickle_in_do_not_prolong_a_wait_beyond_its_limit() {
    let mut dispatcher = Dispatcher::with_round_of(50, true);
    let mut sent = 0;
    while dispatcher.send(sent..sent + 1, WRITE) == 0 {
        sent += 1;
        dispatcher.clients.now_ns += GAP_MAX_NS / 2;
    }
    assert_eq!(dispatcher.clients.now_ns, WAIT_MAX_NS);
}

#[test]
fn each_miss_ends_the_wait_and_lengthens_the_pause() {
    let mut dispatcher = Dispatcher::with_round_of(10, true);
    for pause_ns in [PAUSE_MIN_NS, 4 * PAUSE_MIN_NS, 16 * PAUSE_MIN_NS] {
        assert_eq!(dispatcher.send(0..9, WRITE), 0);
        assert_eq!(dispatcher.rounds.wake_at_ns(), dispatcher.clients.now_ns + GAP_MAX_NS);
        assert_eq!([dispatcher.wait(GAP_MAX_NS - 1), dispatcher.wait(1)], [0, 9]);
        dispatcher.answer_all();
        dispatcher.wait(pause_ns - 1);
        assert_eq!([dispatcher.send(0..1, WRITE), dispatcher.send(1..10, WRITE)], [1, 9]);
        dispatcher.answer_all();
        dispatcher.wait(1);
    }
    assert_eq!(dispatcher.clients.statistics.counters.overdue_rounds, 3);
}
