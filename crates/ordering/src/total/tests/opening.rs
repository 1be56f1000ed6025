//! How a sender opens its session with outdated knowledge of the log, and how the leader buffers early
//! messages.

use super::super::sessions::Session;
use super::*;

const LEADER: NodeId = NodeId(1);

/// A sender with one queued message.
fn sender_with_one_message() -> Sender {
    let mut sender = Sender::new(ME, 5);
    sender.push(RequestId(1), Bytes::from_static(b"a"));
    sender
}

/// The single item that the sender submits now.
fn submitted(sender: &mut Sender, sessions: &Sessions) -> Item {
    let present = sessions.get(ME).map_or(0, |known| known.session);
    let batches = sender.due(LEADER, present, 1_000);
    sender.assert_invariants(1_000);
    let [item] = &batches.concat()[..] else { panic!("one item is due: {batches:?}") };
    Item::decode(item.clone()).expect("the sender encoded it")
}

/// Applies a committed `Open`, and returns whether the session is then open.
fn delivered(sender: &mut Sender, sessions: &mut Sessions, item: &Item) -> bool {
    let Item::Open { node, session, after } = *item else { panic!("not an `Open`: {item:?}") };
    let is_open = sessions.open(node, session, after);
    if sender.is_session(node, session) {
        sender.decided(is_open, sessions.get(node));
    }
    is_open
}

/// A sender submits an `Open` twice before learning of its previous session, and retries after each
/// rejection. If it picked a new session ID each time, it would already have another when a request succeeds.
#[test]
fn a_sender_retries_with_the_same_session_id() {
    let (mut sender, mut sessions) = (sender_with_one_message(), Sessions::default());
    let early = submitted(&mut sender, &sessions);
    assert!(sessions.open(ME, 11, 0), "the previous session");
    assert!(!delivered(&mut sender, &mut sessions, &early));
    let right = submitted(&mut sender, &sessions);
    // The outdated request was submitted twice.
    assert!(!delivered(&mut sender, &mut sessions, &early));
    let again = submitted(&mut sender, &sessions);
    assert!(delivered(&mut sender, &mut sessions, &right) && delivered(&mut sender, &mut sessions, &again));
    let Item::Message { session, counter, .. } = submitted(&mut sender, &sessions) else {
        panic!("the session is open")
    };
    assert_eq!((Some(Session { session, count: 0 }), counter), (sessions.get(ME), 1));
}

/// A snapshot's table shows the sender's session as open, so no delivery will announce it.
#[test]
fn an_open_inside_a_snapshot_opens_the_session() {
    let (mut sender, sessions) = (sender_with_one_message(), Sessions::default());
    let Item::Open { session, .. } = submitted(&mut sender, &sessions) else {
        panic!("it opens a session first")
    };
    assert_eq!(
        sender.passed_over(Some(Session { session: 11, count: 4 })),
        [],
        "the table has the previous session"
    );
    assert_eq!(
        sender.passed_over(Some(Session { session, count: 4 })),
        [],
        "the queued message was not submitted"
    );
    let Item::Message { session: of, counter, .. } = submitted(&mut sender, &sessions) else {
        panic!("the session is open")
    };
    assert_eq!((of, counter), (session, 5));
}

/// The leader buffers three early messages. Those that were committed meanwhile, or belong to an older
/// session, free their slots.
#[test]
fn obsolete_buffered_messages_are_dropped() {
    let mut sessions = Sessions::default();
    let mut admission = Admission::new(3);
    let item = Bytes::from_static(b"item");
    assert!(sessions.open(ME, 11, 0));
    for counter in [3, 4] {
        assert_eq!(admission.judge(&sessions, (ME, 11, counter), &item), Admitted::Early);
    }
    // Another leader commits all four, and a new session opens.
    (1..=4).for_each(|counter| assert_eq!(sessions.take(ME, 11, counter), Verdict::Next));
    assert!(sessions.open(ME, 22, 11));
    assert_eq!(admission.judge(&sessions, (ME, 22, 5), &item), Admitted::Next);
    admission.proposed(ME, 22, 5);
    assert_eq!(admission.take_next(&sessions, ME, 22), None);
    for counter in [7, 8, 9] {
        assert_eq!(admission.judge(&sessions, (ME, 22, counter), &item), Admitted::Early);
    }
    assert_eq!(admission.judge(&sessions, (ME, 22, 6), &item), Admitted::Next);
    admission.proposed(ME, 22, 6);
    for counter in [7, 8, 9] {
        assert_eq!(admission.take_next(&sessions, ME, 22), Some((counter, item.clone())));
        admission.proposed(ME, 22, counter);
    }
}
