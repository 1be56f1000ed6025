//! Flow control, the order of replies, and the end of a connection.

use std::rc::Rc;
use std::time::Duration;

use super::registry::Clients;
use super::transport::Sent;
use super::*;
use crate::platform::{Platform, ProcessUsage};

const LIMITS: Limits = Limits {
    in_flight: 1_024,
    in_flight_bytes: 64 << 20,
    all_in_flight_bytes: 256 << 20,
    output_bytes: 64 << 20,
    output_bytes_max: 256 << 20,
};

/// A client that reads everything at once.
struct Reader;

impl Transport for Reader {
    fn send(&mut self, output: &mut Output) -> Sent {
        let bytes = output.front().len();
        output.advance(bytes);
        Sent::Bytes(bytes)
    }

    fn descriptor(&self) -> i32 {
        0
    }
}

pub(super) struct StoppedClock;

impl Platform for StoppedClock {
    fn now_ns(&self) -> u64 {
        1
    }

    fn wall(&self) -> Duration {
        Duration::from_millis(7)
    }

    fn fill_random(&self, bytes: &mut [u8]) {
        bytes.fill(1);
    }

    fn usage(&self) -> Option<ProcessUsage> {
        None
    }
}

pub(super) fn connection() -> Connection {
    let address = SocketAddr::from(([127, 0, 0, 1], 0));
    Connection::new(Box::new(Reader), (address, address), Input::new(keypact_resp::Limits::default()), 1)
}

pub(super) fn request(bytes: usize) -> Request {
    let text = vec![0; bytes].into();
    Request {
        id: CommandId(1),
        text,
        started_ns: 1,
        is_timed: false,
        is_read: false,
        observed: None,
        ticket: None,
    }
}

#[test]
fn each_limit_stops_dispatch() {
    let limits =
        Limits { in_flight: 3, in_flight_bytes: 100, all_in_flight_bytes: 1_000, output_bytes: 50, ..LIMITS };
    // Unsent replies of 5 bytes; bytes of commands in flight here, and on all connections; whether dispatch stops.
    let table: [(usize, &[usize], usize, bool); 9] = [
        (0, &[], 0, false),
        (0, &[10, 10], 20, false),
        (0, &[10, 10, 10], 30, true),
        (0, &[99], 99, false),
        (0, &[100], 100, true),
        (0, &[10], 1_000, true),
        (0, &[], 1_000, false),
        (9, &[], 0, false),
        (10, &[], 0, true),
    ];
    for (replies, commands, all, stops) in table {
        let mut connection = connection();
        (0..replies).for_each(|_| connection.answer_now(Value::ok()));
        let numbers: Vec<u64> = commands.iter().map(|bytes| connection.begin(request(*bytes))).collect();
        let row = format!("{replies} replies, {commands:?} of {all}");
        connection.is_waiting = !connection.can_dispatch(&limits, all);
        assert_eq!(connection.is_waiting, stops, "{row}");
        assert_eq!(connection.wants_input(), !stops || commands.is_empty(), "{row}");
        numbers.into_iter().for_each(|seq| drop(connection.answer(seq, Value::ok())));
        assert_eq!(connection.write(usize::MAX, || false).1, Written::Done, "{row}");
        assert!(connection.can_dispatch(&limits, 0), "{row}");
    }
}

#[test]
fn the_reads_of_a_pipeline_start_as_their_replies_prove_small() {
    let limits = LIMITS;
    let mut connection = connection();
    // Starts as many commands as it may, answers them with replies of these sizes in turn, and returns their number.
    let mut round = |is_new: bool, is_read: bool, sizes: &[usize]| {
        connection.is_waiting = !is_new;
        connection.prepare_dispatch(&limits);
        let mut numbers = Vec::new();
        while connection.can_dispatch(&limits, 0) {
            numbers.push(connection.begin(Request { is_read, ..request(1) }));
        }
        connection.discard_output();
        for (seq, size) in numbers.iter().zip(sizes.iter().cycle()) {
            connection.answer(*seq, Value::bulk(vec![0; *size]));
        }
        numbers.len()
    };
    assert_eq!(round(true, false, &[2]), limits.in_flight, "writes are not limited");
    assert_eq!(round(true, true, &[10]), 32);
    assert_eq!(round(false, true, &[10]), limits.in_flight);
    assert_eq!(round(true, true, &[16 << 20, 0]), 32);
    assert_eq!(round(false, true, &[16 << 20]), 5);
    assert_eq!(round(true, true, &[0]), 4);
}

#[test]
fn replies_leave_in_request_order_and_pushes_do_not_wait() {
    let mut connection = connection();
    let first = connection.begin(request(1));
    let second = connection.begin(request(1));
    connection.answer_now(Value::Integer(3));
    connection.answer(second, Value::Integer(2));
    connection.push(Value::Integer(0));
    connection.close_after_replies();
    connection.answer(first, Value::Integer(1));
    assert_eq!(connection.output.front(), b":0\r\n:1\r\n:2\r\n:3\r\n");
    assert!(!connection.is_finished());
    assert_eq!(connection.write(usize::MAX, || false), (16, Written::Done));
    assert!(connection.is_finished());
    assert_eq!((connection.in_flight_bytes(), connection.output_bytes()), (0, 0));
}

#[test]
fn messages_follow_the_reply_to_a_publish_and_keep_their_order() {
    let mut connection = connection();
    let [earlier, publish, later] = [1; 3].map(|bytes| connection.begin(request(bytes)));
    connection.postponed.follow(publish);
    connection.push(Value::Integer(3));
    assert!(connection.output_bytes() > 0, "a postponed message counts as output");
    connection.answer(publish, Value::Integer(2));
    connection.push(Value::Integer(4));
    connection.answer(earlier, Value::Integer(1));
    connection.push(Value::Integer(5));
    connection.answer(later, Value::Integer(6));
    assert_eq!(connection.output.front(), b":1\r\n:2\r\n:3\r\n:4\r\n:5\r\n:6\r\n");
    assert_eq!(connection.postponed.bytes(), 0);
}

#[test]
fn large_replies_wait_in_order_for_the_memory_of_earlier_ones() {
    const MIB: usize = 1 << 20;
    let limits = LIMITS;
    let mut clients = Clients::new(keypact_protocol::NodeId(1), Rc::new(StoppedClock));
    clients.large_replies.begin_batch(16 * MIB, 1);
    let ids = [(); 4].map(|()| clients.insert(connection()));
    let asks = ids.into_iter().zip([13, 100, 1, 1]);
    assert!(
        asks.map(|(id, size)| clients.request_reservation(id, size * MIB)).eq([true, false, false, false])
    );
    assert!(!clients.admit_waiting_reads() && !clients.current(ids[1]).can_dispatch(&limits, 0));

    // The reply takes the place of its reservation.
    let seq = clients.current(ids[0]).begin(request(0));
    clients.current(ids[0]).answer(seq, Value::bulk(vec![0; 13 * MIB]));
    clients.account(ids[0]);
    assert!(clients.usage.reserved == 0 && !clients.admit_waiting_reads());

    // One that exceeds the limit runs alone.
    assert!(clients.close(ids[0]) && clients.admit_waiting_reads());
    assert_eq!(clients.scheduled, [ids[1]]);
    assert!(clients.current(ids[1]).can_dispatch(&limits, 0));
    assert!(clients.close(ids[1]) && clients.close(ids[2]) && clients.admit_waiting_reads());
    assert!(clients.close(ids[3]) && !clients.large_replies.has_waiters());
    assert_eq!(clients.usage, Usage::default());
}

#[test]
fn a_late_reply_cannot_reach_the_next_connection() {
    let mut clients = Clients::new(keypact_protocol::NodeId(1), Rc::new(StoppedClock));
    let first = clients.insert(connection());
    assert!(clients.remove(first).is_some() && clients.remove(first).is_none());
    let second = clients.insert(connection());
    assert_eq!(first.0 as u16, second.0 as u16, "the index is reused");
    assert!(clients.get(first).is_none() && clients.get(second).is_some() && clients.len() == 1);
}
