//! Tokens: `ONCE`, and the envelopes of resent commands.

use keypact_data::once::{self, Token};
use keypact_data::script::{self, Call, Engine, Environment};
use keypact_data::{Command, entry};
use keypact_partitioning::range::KeyOrder;
use keypact_resp::Value;

use crate::replica::{Replica, command, restore};
use crate::story::render;

fn limited(line: &str, table_bytes: u64) -> Command {
    let (token, inner) = once::parse(&command(&format!("ONCE {line}"))).expect("a valid ONCE");
    let inner = resolved(inner.expect("a command"));
    once::wrap(&token.with_table_limit(table_bytes).bind(std::slice::from_ref(&inner)), &inner)
}

fn tokened(line: &str) -> Command {
    limited(line, u64::MAX)
}

fn resolved(command: Command) -> Command {
    match command.argument(1).filter(|_| command.spec().name == "eval") {
        Some(source) => {
            Call::new(&command, &script::digest(source), source).expect("a valid EVAL").to_command()
        }
        None => command,
    }
}

fn sent(position: u64, first_unanswered: u64, is_resend: bool, line: &str) -> Command {
    once::wrap(
        &Token::in_stream([1, 2, 3], position, first_unanswered, 1000, is_resend),
        &resolved(command(line)),
    )
}

#[track_caller]
fn expect(replica: &mut Replica, command: &Command, start: &str) {
    let reply = replica.reply(command);
    assert!(reply.starts_with(start), "{command:?}: expected {start}, got {reply}");
}

#[test]
fn a_token_holds_until_its_deadline_through_snapshots_and_flushes() {
    let mut replica = Replica::new();
    for (wait_ms, line, reply) in [
        (0, "a PX 1000 INCR n", ":1"),
        (0, "a EX 50 incr n", ":1"),
        (0, "a INCR m", "-ONCEMISMATCH"),
        (0, "a DECR n", "-ONCEMISMATCH"),
        (0, "b MSET ab c", "+OK"),
        (0, "b MSET a bc", "-ONCEMISMATCH"),
        (0, "read GET n", "\"1\""),
        (0, "error LPOP n", "-WRONGTYPE"),
        (999, "a INCR n", ":1"),
        (1, "a INCRBY n 5", ":6"),
        (500, "a INCRBY n 5", ":6"),
        (0, "read GET n", "\"1\""),
    ] {
        replica.now_ms += wait_ms;
        expect(&mut replica, &tokened(line), reply);
        replica.restart();
    }
    replica.run("FLUSHALL");
    expect(&mut replica, &tokened("error LPOP n"), "-WRONGTYPE");
    replica.run("SETRANGE big 1000000 x");
    assert!(matches!(replica.apply(&tokened("big MGET big big")), Value::Array(_)));
    expect(&mut replica, &tokened("big MGET big big"), "-ONCEAPPLIED");
}

#[test]
fn a_full_table_refuses_new_tokens_and_keeps_the_old() {
    let mut replica = Replica::new();
    let call = |n| limited(&format!("t{n} PX 1000 INCR n"), 100_000);
    let stored = (1..).take_while(|&n| replica.apply(&call(n)) == Value::Integer(n)).count() as i64;
    assert!((1000..2000).contains(&stored));
    replica.restart();
    expect(&mut replica, &call(0), "-ONCEFULL");
    assert!((1..=stored).all(|n| replica.apply(&call(n)) == Value::Integer(n)));
    replica.now_ms = replica.partition.next_deadline_ms().unwrap();
    assert_eq!(replica.apply(&call(1)), Value::Integer(stored + 1));
    while replica.partition.reclaim(100) {}
    assert_eq!(replica.apply(&call(1)), Value::Integer(stored + 1));
    assert_eq!(replica.partition.statistics().tokens, 1);
}

#[test]
fn a_snapshot_omits_later_tokens_and_a_backup_keeps_deadlines() {
    let (mut replica, mut copy) = (Replica::new(), Replica::new());
    replica.apply(&tokened("a PX 1000 INCR n"));
    replica.partition.begin_snapshot();
    replica.apply(&tokened("b PX 1000 INCR n"));
    let chunks: Vec<_> = core::iter::from_fn(|| replica.partition.next_chunk(64)).collect();
    copy.now_ms += 999;
    let mut restored = restore(&chunks);
    restored.begin_export(0);
    let page = restored.export_page(0, 1 << 20, &|_| true).expect("the export is open");
    copy.apply(&keypact_data::backup::entry(1, 0, keypact_data::backup::Operation::Load(&page.bytes)));
    copy.apply(&Command::from_parts(&[b"DEL", b"n"]).expect("a known command"));
    expect(&mut copy, &tokened("b DECR n"), ":-1");
    expect(&mut copy, &tokened("a INCR n"), ":1");
    copy.now_ms += 1;
    expect(&mut copy, &tokened("a INCR n"), ":0");
}

#[test]
fn an_aborted_transaction_does_not_use_its_token() {
    let (mut replica, commands) = (Replica::new(), [command("INCR n")]);
    let token = once::parse(&command("ONCE t")).unwrap().0.bind(&commands);
    let exec = |watch| once::wrap(&token, &entry::batch(watch, &commands));
    assert_eq!(replica.apply(&exec(Some(7))), Value::NullArray);
    expect(&mut replica, &exec(None), "[:1]");
    expect(&mut replica, &exec(Some(8)), "[:1]");
}

#[test]
fn tokens_follow_their_keys_in_a_split_even_if_the_keys_are_gone() {
    let (mut source, mut target, order) = (Replica::new(), Replica::new(), KeyOrder::Integer);
    source.partition.initialize(&entry::set_range(order, None, None));
    let call = |n: u64| tokened(&format!("t{n} EX {} GETDEL k:{n}", 100 + n % 3 * 100));
    for n in 0..300 {
        source.run(&format!("SET k:{n} {n:03000}"));
        source.apply(&call(n));
    }
    let point = order.split_point(b"100");
    source.apply(&entry::set_range(order, None, Some(&point)));
    target.partition.initialize(&entry::set_range(order, Some(&point), None));
    let (mut cursor, mut pages) = (Value::bulk(""), 0);
    while let Value::Bulk(at) = cursor {
        let page = entry::import(source.apply(&entry::export(&point, &at)).as_bytes().unwrap());
        (cursor, pages) = (target.apply(&page), pages + 1);
        assert_eq!(target.apply(&page), cursor);
        source.restart();
        target.restart();
    }
    assert!(pages >= 4);
    assert_eq!(target.partition.statistics().tokens, 200);
    for n in 0..300 {
        let (owner, other) = if n < 100 { (&mut source, &mut target) } else { (&mut target, &mut source) };
        assert_eq!(owner.apply(&call(n)), Value::bulk(format!("{n:03000}")));
        assert!(entry::is_wrong_partition(&other.apply(&call(n))));
    }
}

#[test]
fn a_resent_command_runs_once_and_never_after_a_later_one() {
    let mut replica = Replica::new();
    replica.run("RPUSH q a b c d");
    for (position, first_unanswered, reply) in [
        (1, 1, "\"a\""),
        (3, 1, "\"b\""),
        (1, 1, "\"a\""),
        (2, 1, "-UNCERTAIN"),
        (4, 3, "\"c\""),
        (1, 1, "-UNCERTAIN"),
        (3, 3, "\"b\""),
    ] {
        expect(&mut replica, &sent(position, first_unanswered, true, "LPOP q"), reply);
        replica.restart();
    }
    assert_eq!(replica.run("LLEN q"), ":1");
}

#[test]
fn kept_replies_expire_by_an_entry_and_not_by_time() {
    let mut replica = Replica::new();
    expect(&mut replica, &sent(1, 1, false, "INCR n"), ":1");
    replica.now_ms += 86_400_000;
    expect(&mut replica, &sent(1, 1, true, "INCR n"), ":1");
    assert_eq!(replica.partition.kept_replies(), Some((1, 1000)));
    replica.apply(&once::expire_replies(1));
    replica.restart();
    assert_eq!(replica.partition.kept_replies(), None);
    // Two leaders may each have logged the entry.
    expect(&mut replica, &sent(2, 2, false, "INCR n"), ":2");
    replica.apply(&once::expire_replies(1));
    expect(&mut replica, &sent(2, 2, true, "INCR n"), ":2");
}

#[test]
fn a_steady_stream_removes_the_reply_that_a_closed_one_left() {
    let mut replica = Replica::new();
    replica.run(&format!("SET big {}", "x".repeat(10_000)));
    replica.apply(&once::wrap(&Token::in_stream([9; 3], 1, 1, 1000, false), &command("GETDEL big")));
    for position in 1..=4 {
        let bytes: usize = replica.snapshot().iter().map(bytes::Bytes::len).sum();
        assert_eq!(bytes > 10_000, position < 4, "before position {position}");
        if position == 3 {
            replica.apply(&once::expire_replies(1));
        }
        replica.apply(&sent(position, position, false, "INCR n"));
    }
}

struct OnePartition;

impl Environment for OnePartition {
    fn is_local(&self, _: &Command) -> bool {
        true
    }

    fn database(&self) -> u8 {
        0
    }

    fn is_out_of_memory(&self) -> bool {
        false
    }

    fn receivers(&self, _: &Command) -> usize {
        0
    }
}

#[test]
fn a_scripts_token_commits_with_its_effects() {
    let (mut replica, mut engine) = (Replica::new(), Engine::new(script::Limits::default().with_time_ms(1)));
    let mut evaluate = |replica: &mut Replica, requests: &[Command]| {
        let done =
            engine.evaluate(&mut replica.partition, &OnePartition, replica.now_ms, 1, &mut requests.iter());
        (render(&Value::Array(done.replies), false), done.entry)
    };
    let incr = "EVAL return(redis.call('incr',KEYS[1])) 1 n";
    let requests = [tokened(&format!("a {incr}")), tokened("b INCR n"), sent(1, 1, false, incr)];
    assert!(evaluate(&mut replica, &requests).1.is_some(), "this entry is lost");
    let (replies, effects) = evaluate(&mut replica, &[requests.clone(), requests.clone()].concat());
    assert_eq!(replies, "[:1, :2, :3, :1, :2, :3]");
    replica.apply(&effects.unwrap());
    replica.restart();
    assert_eq!(evaluate(&mut replica, &requests), ("[:1, :2, :3]".to_owned(), None));
    assert_eq!(replica.run("GET n"), "\"3\"");
    assert!(evaluate(&mut replica, &[tokened("c EVAL repeat\nuntil(false) 1 n")]).1.is_none());
    // A resend is recorded even if it only reads: the first copy may still arrive.
    for is_resend in [false, true] {
        assert_eq!(
            evaluate(&mut replica, &[sent(2, 2, is_resend, "EVAL return(1) 0")]).1.is_some(),
            is_resend
        );
    }
}
