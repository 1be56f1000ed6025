//! Tests of the ledger's rules, recovery, compaction and store failures.

use alloc::vec;
use alloc::vec::Vec;

use super::*;

const NOW_MS: u64 = 1_700_000_000_000;

fn token(issued_ms: u64, number: u128) -> Ticket {
    Ticket::Free(Token::new(NOW_MS + issued_ms, number))
}

fn print(text: &str) -> Fingerprint {
    Fingerprint::of(&[text.as_bytes()])
}

fn ledger(config: Config) -> Ledger<u32> {
    Ledger::new(config)
}

#[test]
fn nil_empty_and_zero_are_answers() {
    let mut ledger = ledger(Config::default());
    for (number, answer) in [None, Some(vec![]), Some(b"0".to_vec())].into_iter().enumerate() {
        let ticket = token(0, number as u128);
        assert_eq!(ledger.begin(ticket, print("a"), 1, NOW_MS), Ok(Begun::New));
        assert_eq!(ledger.end(ticket, answer.clone()), Vec::<u32>::new());
        assert_eq!(ledger.begin(ticket, print("a"), 1, NOW_MS), Ok(Begun::Done(answer)));
    }
    ledger.assert_invariants();
}

#[test]
fn duplicates_in_flight_wait_within_bounds() {
    let mut ledger = ledger(Config { waiters_max: 2, wait_max_ms: 10, ..Config::default() });
    let ticket = token(0, 1);
    assert_eq!(ledger.begin(ticket, print("a"), 1, NOW_MS), Ok(Begun::New));
    assert_eq!(ledger.begin(ticket, print("a"), 2, NOW_MS), Ok(Begun::Waits));
    assert_eq!(ledger.begin(ticket, print("b"), 3, NOW_MS), Err(Refused::Mismatch));
    assert_eq!(ledger.begin(ticket, print("a"), 4, NOW_MS + 5), Ok(Begun::Waits));
    assert_eq!(ledger.begin(ticket, print("a"), 5, NOW_MS + 5), Err(Refused::TooManyWait));
    assert_eq!(ledger.give_up(NOW_MS + 9), Vec::<u32>::new());
    assert_eq!(ledger.give_up(NOW_MS + 10), [2]);
    assert_eq!(ledger.end(ticket, None), [4]);
    ledger.assert_invariants();
}

#[test]
fn an_abandoned_ticket_is_new_again() {
    let mut ledger = ledger(Config { in_flight_max: 1, ..Config::default() });
    let ticket = token(0, 1);
    assert_eq!(ledger.begin(ticket, print("a"), 1, NOW_MS), Ok(Begun::New));
    assert_eq!(ledger.begin(token(0, 2), print("a"), 1, NOW_MS), Err(Refused::TooManyInFlight));
    assert_eq!(ledger.begin(ticket, print("a"), 2, NOW_MS), Ok(Begun::Waits));
    assert_eq!(ledger.abandon(ticket), [2]);
    assert_eq!(ledger.begin(ticket, print("b"), 1, NOW_MS), Ok(Begun::New));
}

#[test]
fn a_lost_ticket_is_not_rerun_and_is_evicted_like_an_answer() {
    let config = Config { in_flight_max: 1, answers_max: 1, sessions_max: 1, ..Config::default() };
    let mut ledger = ledger(config);
    let session = ledger.open(NOW_MS).expect("the ledger has capacity").session;
    let sequenced = Ticket::Sequenced { session, sequence: 1 };
    for ticket in [token(1, 0), sequenced] {
        assert_eq!(ledger.begin(ticket, print("a"), 1, NOW_MS + 1), Ok(Begun::New));
        assert_eq!(ledger.begin(ticket, print("a"), 2, NOW_MS + 1), Ok(Begun::Waits));
        assert_eq!(ledger.lose(ticket), [2]);
        assert_eq!(ledger.begin(ticket, print("a"), 1, NOW_MS + 1), Err(Refused::Uncertain));
        assert_eq!(ledger.begin(ticket, print("b"), 1, NOW_MS + 1), Err(Refused::Mismatch));
        ledger.assert_invariants();
    }
    assert_eq!((ledger.answers(), ledger.in_flight()), (1, 0));
    assert_eq!(ledger.acknowledge(session, 1), Ok(()));
    assert_eq!(ledger.begin(sequenced, print("a"), 1, NOW_MS + 1), Err(Refused::Forgotten));
    assert_eq!(ledger.begin(token(2, 0), print("a"), 1, NOW_MS + 2), Ok(Begun::New));
    ledger.end(token(2, 0), None);
    assert_eq!(ledger.begin(token(1, 0), print("a"), 1, NOW_MS + 2), Err(Refused::Forgotten));
}

#[test]
fn evicted_tickets_are_refused() {
    let mut ledger = ledger(Config { answers_max: 2, retention_ms: 1_000, ..Config::default() });
    for number in 1..=3 {
        let ticket = token(number, 0);
        assert_eq!(ledger.begin(ticket, print("a"), 1, NOW_MS + number), Ok(Begun::New));
        ledger.end(ticket, None);
    }
    assert_eq!(ledger.begin(token(1, 0), print("a"), 1, NOW_MS + 4), Err(Refused::Forgotten));
    assert_eq!(
        ledger.begin(token(0, 9), print("a"), 1, NOW_MS + 4),
        Err(Refused::Forgotten),
        "an unseen token is below the watermark"
    );
    assert_eq!(ledger.begin(token(2, 0), print("a"), 1, NOW_MS + 4), Ok(Begun::Done(None)));
    assert_eq!(ledger.begin(token(3, 0), print("a"), 1, NOW_MS + 1_004), Err(Refused::Forgotten), "by time");
    assert_eq!(ledger.answers(), 0);
    let future = token(1_004 + 60_001, 0);
    assert_eq!(ledger.begin(future, print("a"), 1, NOW_MS + 1_004), Err(Refused::FromTheFuture));
    ledger.assert_invariants();
}

/// A newer token can be evicted before an older one ends. The watermark must not move back.
#[test]
fn the_watermark_holds_when_an_older_token_ends_later() {
    let mut ledger = ledger(Config { answers_max: 1, ..Config::default() });
    let [slow, dropped, kept] = [1, 2, 3].map(|number| token(number, 0));
    for ticket in [slow, dropped, kept] {
        assert_eq!(ledger.begin(ticket, print("a"), 1, NOW_MS + 3), Ok(Begun::New));
    }
    ledger.end(dropped, None);
    ledger.end(kept, None);
    assert_eq!(
        ledger.begin(slow, print("a"), 2, NOW_MS + 3),
        Ok(Begun::Waits),
        "an operation in flight is not evicted"
    );
    assert_eq!(ledger.end(slow, None), [2]);
    for ticket in [slow, dropped] {
        assert_eq!(ledger.begin(ticket, print("a"), 1, NOW_MS + 3), Err(Refused::Forgotten));
    }
    assert_eq!(ledger.begin(kept, print("a"), 1, NOW_MS + 3), Ok(Begun::Done(None)));
}

/// An empty ledger refuses expired tokens, which may have run in an earlier process.
#[test]
fn an_empty_ledger_refuses_expired_tokens() {
    let mut ledger = ledger(Config { retention_ms: 1_000, ..Config::default() });
    assert_eq!(ledger.begin(token(0, 1), print("a"), 1, NOW_MS + 1_001), Err(Refused::Forgotten));
    // Time does not go back with the caller's clock.
    assert_eq!(ledger.begin(token(0, 1), print("a"), 1, NOW_MS), Err(Refused::Forgotten));
    assert_eq!(ledger.now_ms(), NOW_MS + 1_001);
}

#[test]
fn zero_limits_panic() {
    let no_room = [
        Config { answers_max: 0, ..Config::default() },
        Config { in_flight_max: 0, ..Config::default() },
        Config { sessions_max: 0, ..Config::default() },
        Config { session_window: 0, ..Config::default() },
    ];
    for config in no_room {
        assert!(std::panic::catch_unwind(|| ledger(config)).is_err(), "{config:?}");
    }
}

/// A client whose clock is ahead must not cause other clients' tokens to be refused.
#[test]
fn future_tokens_do_not_advance_the_watermark() {
    let mut ledger = ledger(Config { answers_max: 2, in_flight_max: 2, ..Config::default() });
    let [first, second, third, fourth] = [1, 2, 3, 4].map(|number| token(50_000 + number, 0));
    for ticket in [first, second, third] {
        assert_eq!(ledger.begin(ticket, print("a"), 1, NOW_MS), Ok(Begun::New));
        if ticket != second {
            ledger.end(ticket, None);
        }
    }
    ledger.end(second, None);
    ledger.assert_invariants();
    assert_eq!(ledger.begin(fourth, print("a"), 1, NOW_MS), Err(Refused::FromTheFuture), "the table is full");
    assert_eq!(ledger.begin(first, print("a"), 1, NOW_MS), Ok(Begun::Done(None)));
    assert_eq!(ledger.begin(token(0, 1), print("a"), 1, NOW_MS), Ok(Begun::New));
    ledger.end(token(0, 1), None);
    assert_eq!(ledger.begin(token(0, 2), print("a"), 1, NOW_MS), Ok(Begun::New));
    ledger.end(token(0, 2), None);
    assert_eq!(ledger.begin(token(50_010, 0), print("a"), 1, NOW_MS + 50_010), Ok(Begun::New));
    assert_eq!(ledger.answers(), 2, "they are evicted once their timestamp has passed");
    ledger.assert_invariants();
}

/// Any record that advances the time triggers eviction during recovery.
#[test]
fn recovery_evicts_future_tokens_once_their_timestamp_passes() {
    let mut ledger = ledger(Config { answers_max: 1, ..Config::default() });
    for number in [1, 2] {
        let (fingerprint, answer) = (print("a"), None);
        let ended = Ended { ticket: token(10, number), fingerprint, answer, at_ms: NOW_MS };
        ledger.replay(&Record::Effect { ended: Some(ended), effect: vec![] });
    }
    assert_eq!(ledger.answers(), 2, "they are ahead of the clock");
    ledger.replay(&Record::Opened { session: 1, at_ms: NOW_MS + 10, dropped: vec![] });
    ledger.recovered();
    assert_eq!(ledger.answers(), 1);
}

#[test]
fn sessions_enforce_their_window_and_limit() {
    let config = Config { sessions_max: 2, session_window: 2, retention_ms: 1_000, ..Config::default() };
    let mut ledger = ledger(config);
    let session = ledger.open(NOW_MS).expect("the ledger has capacity").session;
    let ticket = |sequence| Ticket::Sequenced { session, sequence };
    let begin = |ledger: &mut Ledger<u32>, sequence| ledger.begin(ticket(sequence), print("a"), 1, NOW_MS);
    assert_eq!(begin(&mut ledger, 0), Err(Refused::OutOfWindow));
    assert_eq!(begin(&mut ledger, 3), Err(Refused::OutOfWindow));
    assert_eq!(begin(&mut ledger, 1), Ok(Begun::New));
    assert_eq!(begin(&mut ledger, 2), Ok(Begun::New));
    ledger.end(ticket(2), Some(vec![7]));
    assert_eq!(ledger.acknowledge(session, u64::MAX), Ok(()));
    assert_eq!(begin(&mut ledger, 1), Ok(Begun::Waits), "an operation in flight is kept");
    ledger.end(ticket(1), None);
    assert_eq!(ledger.acknowledge(session, 1), Ok(()));
    assert_eq!(begin(&mut ledger, 1), Err(Refused::Forgotten));
    assert_eq!(begin(&mut ledger, 2), Ok(Begun::Done(Some(vec![7]))));
    assert_eq!(begin(&mut ledger, 3), Ok(Begun::New));
    let other = ledger.open(NOW_MS + 1).expect("the ledger has capacity").session;
    let after = ledger.open(NOW_MS + 2).expect("the idle session is evicted, not the busy one");
    assert_eq!(after, Opened { session: other + 1, dropped: vec![other] });
    let lost = Ticket::Sequenced { session: other, sequence: 1 };
    assert_eq!(ledger.begin(lost, print("a"), 1, NOW_MS + 2), Err(Refused::SessionForgotten));
    let never = Ticket::Sequenced { session: 99, sequence: 1 };
    assert_eq!(ledger.begin(never, print("a"), 1, NOW_MS + 2), Err(Refused::NoSuchSession));
    ledger.end(ticket(3), None);
    ledger.drop_idle_sessions(NOW_MS + 2_000);
    assert_eq!(ledger.acknowledge(session, 1), Err(Refused::SessionForgotten));
    ledger.assert_invariants();
}

/// An excessive acknowledgement advances the floor by only one window.
#[test]
fn an_acknowledgement_reaches_no_further_than_the_window() {
    let mut ledger = ledger(Config { session_window: 2, ..Config::default() });
    let session = ledger.open(NOW_MS).expect("the ledger has capacity").session;
    assert_eq!(ledger.acknowledge(session, u64::MAX), Ok(()));
    let begun = [2, 3, 4, 5]
        .map(|sequence| ledger.begin(Ticket::Sequenced { session, sequence }, print("a"), 1, NOW_MS));
    let expected = [Err(Refused::Forgotten), Ok(Begun::New), Ok(Begun::New), Err(Refused::OutOfWindow)];
    assert_eq!(begun, expected);
    assert_eq!(ledger.acknowledge(session, 1), Ok(()), "a delayed acknowledgement");
    let second = Ticket::Sequenced { session, sequence: 2 };
    assert_eq!(ledger.begin(second, print("a"), 1, NOW_MS), Err(Refused::Forgotten));
}

/// A reused session number would return another session's answers, or rerun its retries.
#[test]
fn session_numbers_are_not_reused_after_compaction() {
    let config = Config { retention_ms: 1_000, ..Config::default() };
    let mut once: Once<MemoryStore, u32> = Once::recover(config, MemoryStore::default(), [], |_| {});
    let (first, second) = (opened(&mut once, NOW_MS), opened(&mut once, NOW_MS));
    used(&mut once, first, 1, NOW_MS + 900);
    once.ledger_mut().drop_idle_sessions(NOW_MS + 1_500);
    once.compact(Vec::new()).expect("memory does not fail");
    once = recovered(&once, config);
    assert_eq!(once.ledger_mut().acknowledge(second, 1), Err(Refused::SessionForgotten));
    assert_eq!(opened(&mut once, NOW_MS + 1_500), second + 1);
}

/// After the window shrinks, a replayed operation may already be below the floor.
#[test]
fn a_window_may_be_smaller_after_a_restart() {
    let config = Config { session_window: 4, ..Config::default() };
    let mut once: Once<MemoryStore, u32> = Once::recover(config, MemoryStore::default(), [], |_| {});
    let session = opened(&mut once, NOW_MS);
    for sequence in [4, 1] {
        used(&mut once, session, sequence, NOW_MS);
    }
    once = recovered(&once, Config { session_window: 2, ..config });
    let mut begin = |sequence| once.begin(Ticket::Sequenced { session, sequence }, print("x"), 0, NOW_MS);
    assert_eq!([begin(1), begin(4)], [Err(Refused::Forgotten), Ok(Begun::Done(None))]);
}

#[test]
fn fingerprints_include_part_boundaries() {
    assert_ne!(Fingerprint::of(&[b"a", b"bc"]), Fingerprint::of(&[b"ab", b"c"]));
    assert_ne!(Fingerprint::of(&[]), Fingerprint::of(&[b""]));
    assert_eq!(Fingerprint::of(&[b"a"]), Fingerprint::of(&[b"a"]));
}

#[test]
fn a_token_is_a_uuid_of_version_7() {
    let text = "018bcfe5-6800-7abc-8def-0123456789ab";
    let token: Token = text.parse().expect("a UUID");
    assert_eq!(token.issued_ms(), 0x018b_cfe5_6800);
    assert_eq!(alloc::format!("{token}"), text.replace('-', ""));
    for wrong in [
        "",
        "018bcfe5",
        "018bcfe5680x7abc8def0123456789ab",
        "018bcfe5x6800-7abc-8def-0123456789ab",
        "018bcfe568007abc8def0123456789ab0",
        "-",
    ] {
        let expected = if wrong.is_empty() { Err(TokenError) } else { Ok(Token::from_key(wrong)) };
        assert_eq!(wrong.parse::<Token>(), expected, "{wrong}");
    }
}

/// Effects, answers, the watermark and sessions survive both recovery and compaction.
#[test]
fn recovery_and_compaction_remember_the_same() {
    let config = Config { answers_max: 2, session_window: 4, ..Config::default() };
    let mut once: Once<MemoryStore, u32> = Once::recover(config, MemoryStore::default(), [], |_| {});
    let (session, _) = once.open(NOW_MS).expect("the ledger has capacity");
    let sequenced = Ticket::Sequenced { session, sequence: 1 };
    for (ticket, effect) in [(token(1, 0), b"a"), (token(2, 0), b"b"), (token(3, 0), b"c"), (sequenced, b"d")]
    {
        assert_eq!(once.begin(ticket, print("x"), 0, NOW_MS + 3), Ok(Begun::New));
        let finished = once.commit(Some(ticket), Some(effect.to_vec()), effect.to_vec());
        assert_eq!(finished.expect("memory does not fail").len(), 1);
    }
    let mut state = Vec::new();
    for compacted in [false, true] {
        let store = once.store_ref().clone();
        let records: Vec<Record> = store.records().collect();
        state.clear();
        once = Once::recover(config, store, records, |replayed| {
            let (Replayed::State(bytes) | Replayed::Effect(bytes)) = replayed;
            state.extend_from_slice(bytes);
        });
        assert_eq!(state, b"abcd", "compacted: {compacted}");
        assert_eq!(once.begin(token(1, 0), print("x"), 0, NOW_MS + 3), Err(Refused::Forgotten));
        assert_eq!(once.begin(token(3, 0), print("x"), 0, NOW_MS + 3), Ok(Begun::Done(Some(b"c".to_vec()))));
        assert_eq!(once.begin(token(3, 0), print("y"), 0, NOW_MS + 3), Err(Refused::Mismatch));
        assert_eq!(once.begin(sequenced, print("x"), 0, NOW_MS + 3), Ok(Begun::Done(Some(b"d".to_vec()))));
        once.compact(state.clone()).expect("memory does not fail");
    }
}

#[test]
fn invalid_records_are_refused() {
    let mut bytes = Vec::new();
    let ended = Ended { ticket: token(1, 2), fingerprint: print("a"), answer: Some(vec![1, 2, 3]), at_ms: 7 };
    Record::Effect { ended: Some(ended), effect: vec![9; 5] }.encode(&mut bytes);
    for len in 0..bytes.len() {
        assert_eq!(Record::decode(&bytes[..len]), Err(DecodeError), "{len} bytes");
    }
    bytes.push(0);
    assert_eq!(Record::decode(&bytes), Err(DecodeError), "one more");
    assert_eq!(Record::decode(&[1, 1, 255]), Err(DecodeError));
    // A nil answer must not have bytes.
    let ended = Ended { ticket: token(1, 2), fingerprint: print("a"), answer: Some(vec![1]), at_ms: 7 };
    let mut bytes = Vec::new();
    Record::Effect { ended: Some(ended), effect: vec![] }.encode(&mut bytes);
    // The flag is followed by two lengths and the answer's byte.
    let flag = bytes.len() - 8 - 8 - 1 - 1;
    assert_eq!(bytes[flag], 1);
    bytes[flag] = 0;
    assert_eq!(Record::decode(&bytes), Err(DecodeError));
}

fn opened(once: &mut Once<MemoryStore, u32>, now_ms: u64) -> u64 {
    once.open(now_ms).expect("a session can be evicted").0
}

fn used(once: &mut Once<MemoryStore, u32>, session: u64, sequence: u64, now_ms: u64) {
    let ticket = Ticket::Sequenced { session, sequence };
    assert_eq!(once.begin(ticket, print("x"), 0, now_ms), Ok(Begun::New));
    assert_eq!(once.commit(Some(ticket), None, vec![1]).map(|finished| finished.len()), Ok(1));
}

fn recovered(once: &Once<MemoryStore, u32>, config: Config) -> Once<MemoryStore, u32> {
    Once::recover(config, once.store_ref().clone(), once.store_ref().records(), |_| {})
}

/// Recovery must repeat the original evictions, which depend on unlogged uses such as a deduplicated retry.
#[test]
fn recovery_repeats_the_logged_session_evictions() {
    let config = Config { sessions_max: 2, retention_ms: 1_000, ..Config::default() };
    let mut once: Once<MemoryStore, u32> = Once::recover(config, MemoryStore::default(), [], |_| {});
    let (first, second) = (opened(&mut once, NOW_MS), opened(&mut once, NOW_MS + 1));
    used(&mut once, first, 1, NOW_MS + 2);
    used(&mut once, second, 1, NOW_MS + 3);
    let retried = Ticket::Sequenced { session: first, sequence: 1 };
    assert_eq!(once.begin(retried, print("x"), 0, NOW_MS + 4), Ok(Begun::Done(None)));
    let third = opened(&mut once, NOW_MS + 5);
    for compacted in [false, true] {
        once = recovered(&once, config);
        let known = |once: &Once<MemoryStore, u32>, session| {
            once.ledger().fingerprint(Ticket::Sequenced { session, sequence: 1 }).is_some()
        };
        assert!(known(&once, first) && !known(&once, second), "compacted: {compacted}");
        once.compact(Vec::new()).expect("memory does not fail");
    }
    used(&mut once, third, 1, NOW_MS + 900);
    // The first session expires, and the next record logs its eviction.
    once.ledger_mut().drop_idle_sessions(NOW_MS + 1_500);
    let fourth = opened(&mut once, NOW_MS + 1_600);
    once = recovered(&once, config);
    assert_eq!(once.ledger_mut().acknowledge(first, 1), Err(Refused::SessionForgotten));
    assert_eq!(
        (once.ledger_mut().acknowledge(third, 1), once.ledger_mut().acknowledge(fourth, 1)),
        (Ok(()), Ok(()))
    );
}

/// Recovery restores each session's last use, so that the next open does not evict an active one.
#[test]
fn recovery_knows_which_session_is_idle() {
    let config = Config { sessions_max: 3, ..Config::default() };
    let mut once: Once<MemoryStore, u32> = Once::recover(config, MemoryStore::default(), [], |_| {});
    let (busy, idle) = (opened(&mut once, NOW_MS), opened(&mut once, NOW_MS + 1));
    let last = opened(&mut once, NOW_MS + 2);
    used(&mut once, busy, 1, NOW_MS + 9);
    for compacted in [false, true] {
        once = recovered(&once, config);
        assert_eq!(once.ledger().now_ms(), NOW_MS + 9);
        once.ledger().clone().open(NOW_MS + 9).expect("a session can be evicted");
        if !compacted {
            once.compact(Vec::new()).expect("memory does not fail");
        }
    }
    // With a lower limit, the least recently used sessions are evicted.
    let lowered = recovered(&once, Config { sessions_max: 1, ..config });
    assert_eq!(
        lowered.ledger().fingerprint(Ticket::Sequenced { session: busy, sequence: 1 }),
        Some(print("x"))
    );
    let mut once = recovered(&once, config);
    let fresh = opened(&mut once, NOW_MS + 10);
    assert_eq!(once.ledger_mut().acknowledge(idle, 0), Err(Refused::SessionForgotten));
    for session in [busy, last, fresh] {
        assert_eq!(once.ledger_mut().acknowledge(session, 0), Ok(()));
    }
}

/// Guards against answering an operation that a crash could still undo.
#[test]
fn only_durable_operations_end() {
    let mut once: Once<MemoryStore, u32> =
        Once::recover(Config::default(), MemoryStore::default(), [], |_| {});
    let positions = [1, 2, 3].map(|number| {
        assert_eq!(once.begin(token(0, number), print("x"), 0, NOW_MS), Ok(Begun::New));
        once.append(Some(token(0, number)), None, vec![]).expect("memory does not fail")
    });
    for (upto, number) in positions.into_iter().zip(1..) {
        let finished = once.durable(upto).expect("memory does not fail");
        assert_eq!(
            finished.iter().map(|finished| finished.ticket).collect::<Vec<_>>(),
            [Some(token(0, number))]
        );
        assert_eq!(once.ledger().in_flight() as u128, 3 - number);
    }
}

/// A store that rejects effects and states above ten bytes, and fails appends while `broken` is set.
#[derive(Default)]
struct Narrow {
    memory: MemoryStore,
    broken: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum NarrowError {
    TooLong,
    Broken,
}

impl Store for Narrow {
    type Error = NarrowError;

    fn append(&mut self, record: &Record) -> Result<u64, NarrowError> {
        match record {
            Record::Effect { effect, .. } if effect.len() > 10 => Err(NarrowError::TooLong),
            _ if self.broken => Err(NarrowError::Broken),
            _ => Ok(self.memory.append(record).expect("memory does not fail")),
        }
    }

    fn sync(&mut self) -> Result<u64, NarrowError> {
        Ok(self.memory.sync().expect("memory does not fail"))
    }

    fn replace(&mut self, records: &mut dyn Iterator<Item = Record>) -> Result<(), NarrowError> {
        let records: Vec<Record> = records.collect();
        if records.iter().any(|record| matches!(record, Record::Base(base) if base.state.len() > 10)) {
            return Err(NarrowError::TooLong);
        }
        self.memory.replace(&mut records.into_iter()).expect("memory does not fail");
        Ok(())
    }

    fn is_intact(error: &NarrowError) -> bool {
        *error == NarrowError::TooLong
    }

    fn bytes(&self) -> u64 {
        self.memory.bytes()
    }
}

#[test]
fn an_oversized_record_changes_nothing_and_a_failure_stops_everything() {
    let mut once: Once<Narrow, u32> = Once::recover(Config::default(), Narrow::default(), [], |_| {});
    let begin = |once: &mut Once<Narrow, u32>, ticket| once.begin(ticket, print("x"), 0, NOW_MS);
    assert_eq!(begin(&mut once, token(1, 0)), Ok(Begun::New));
    let rejected = Err(OnceError::Rejected(NarrowError::TooLong));
    assert_eq!(once.append(Some(token(1, 0)), None, vec![0; 11]), rejected);
    assert_eq!(begin(&mut once, token(1, 0)), Ok(Begun::Waits), "in flight as before");
    assert_eq!(once.commit(Some(token(1, 0)), None, vec![0; 10]).map(|finished| finished.len()), Ok(1));
    assert_eq!(once.compact(vec![0; 11]), Err(OnceError::Rejected(NarrowError::TooLong)));
    assert_eq!(begin(&mut once, token(2, 0)), Ok(Begun::New));
    once.store_mut().broken = true;
    assert_eq!(once.append(Some(token(2, 0)), None, vec![]), Err(OnceError::Store(NarrowError::Broken)));
    once.store_mut().broken = false;
    for ticket in [token(1, 0), token(2, 0), token(3, 0)] {
        assert_eq!(begin(&mut once, ticket), Err(Refused::Stopped));
    }
    assert_eq!(once.append(None, None, vec![]), Err(OnceError::Stopped));
    assert_eq!(once.sync(), Err(OnceError::Stopped));
    assert_eq!(once.open(NOW_MS), Err(OnceError::Stopped));
    assert_eq!(once.compact(vec![]), Err(OnceError::Stopped));
}
