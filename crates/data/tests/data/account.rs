//! Under a meter, a request is served whole if it fits, and otherwise changes nothing.

use std::sync::Arc;

use keypact_data::internal::account::{Account, Purpose, Shortage, meter, refusal};
use keypact_data::internal::{stated_bytes, whole_batch};
use keypact_data::transaction::Trial;
use keypact_data::{Command, Partition, entry, once};
use keypact_resp::{ErrorReply, Value};

use crate::replica::{Replica, START_MS, command};
use crate::story::render;

const MIB: usize = 1 << 20;

/// Runs `work` as a job of a node whose requests may take so much.
pub(crate) fn metered<T>(request_bytes: usize, work: impl FnOnce() -> T) -> (T, Option<Shortage>) {
    let account = Account::default();
    account.set_limits(request_bytes, request_bytes);
    meter::run(&Arc::new(account.open(Purpose::Evaluations)), true, work)
}

/// Evaluates the commands as one request. Returns their replies and the entries that repeat them.
pub(crate) fn evaluate(
    replica: &mut Replica,
    request_bytes: usize,
    commands: &[Command],
) -> Result<(Vec<Value>, Vec<Command>), ErrorReply> {
    let before = replica.partition.state_hash();
    let mut trial = Trial::new(&replica.partition, replica.now_ms, &[]).at_version(6);
    let (replies, _) = metered(request_bytes, || trial.try_evaluate(&mut replica.partition, 7, commands));
    assert_eq!(replica.partition.state_hash(), before, "an evaluation is undone");
    replica.partition.assert_invariants();
    let operations = trial.to_operations();
    let rounds = keypact_data::internal::containers::packed::Reader(&operations[16..]);
    let entries: Vec<_> =
        rounds.map(|(_, it)| Command::decode(operations.slice_ref(it)).expect("an entry")).collect();
    assert!(replies.is_ok() || entries.is_empty(), "a refused request has no effects");
    Ok((replies?, entries))
}

/// With the smallest headroom that a mark can have.
fn marked(line: &str) -> Command {
    let mut command = command(line);
    command.revise();
    command.mark_version_5(Some(0));
    command
}

fn repeated(item: &str, count: usize) -> String {
    vec![item; count].join(" ")
}

fn replica() -> Replica {
    let mut replica = Replica { partition: Partition::new([7; 16]), now_ms: START_MS };
    let numbers: Vec<String> = (0..20_000).map(|number| (number * 7_919 % 20_000).to_string()).collect();
    for line in [
        format!("SET text {}", "x".repeat(100_000)),
        format!("SADD set {}", numbers.join(" ")),
        format!("RPUSH list {}", numbers.join(" ")),
        format!("JSON.SET numbers $ [{}]", numbers.join(",")),
        "SET balance 100".to_owned(),
    ] {
        assert!(!replica.run(&line).starts_with('-'), "{line:.40}");
    }
    replica
}

/// Each needs several MiB, which its mark does not allow.
fn large_requests() -> Vec<Vec<Command>> {
    let alone = [
        "SRANDMEMBER set -100000".to_owned(),
        format!("MGET {}", repeated("text", 60)),
        "JSON.NUMINCRBY numbers $[*] 1".to_owned(),
        "SETRANGE padded 5000000 x".to_owned(),
    ];
    let copies = (0..60).map(|number| marked(&format!("COPY text copy{number}"))).collect();
    alone.iter().map(|line| vec![marked(line)]).chain([copies]).collect()
}

fn as_transfer(commands: Vec<Command>) -> Vec<Command> {
    [vec![command("DECRBY balance 30")], commands, vec![command("INCRBY other 30")]].concat()
}

#[test]
fn a_request_that_fits_is_served_and_repeated_without_the_limits_of_its_mark() {
    for commands in large_requests().into_iter().map(as_transfer) {
        let mut unlimited = replica();
        let mut replica = replica();
        let (replies, entries) = evaluate(&mut replica, 64 * MIB, &commands).unwrap();
        assert!(!replies.iter().any(|reply| matches!(reply, Value::Error(_))), "{:?}", commands[1].spec());
        assert!(stated_bytes(&entries[0].to_bytes()) > MIB, "{:?}", commands[1].spec());
        assert!(replica.apply(&entries[0]).is_ok());
        for mut command in commands {
            command.mark_version_5(command.is_version_5().then_some(usize::MAX));
            unlimited.apply(&command);
        }
        assert_eq!(replica.partition.state_hash(), unlimited.partition.state_hash());
    }
}

#[test]
fn a_request_that_does_not_fit_is_refused_whole() {
    for commands in large_requests().into_iter().map(as_transfer) {
        let as_entry = [entry::batch(None, &commands)];
        for request in [&commands[..], &as_entry] {
            let error = evaluate(&mut replica(), 3 * MIB, request).unwrap_err();
            assert_eq!(error.code, "OOM", "{:?}", commands[1].spec());
        }
    }
}

#[test]
fn the_undo_log_is_charged() {
    let mut replica = replica();
    (0..60).for_each(|number| _ = replica.run(&format!("COPY text copy{number}")));
    let text = "y".repeat(100);
    let edits: Vec<_> = (0..60).map(|number| command(&format!("SETRANGE copy{number} 0 {text}"))).collect();
    assert!(evaluate(&mut replica, 16 * MIB, &edits).is_ok());
    assert_eq!(evaluate(&mut replica, 3 * MIB, &edits).unwrap_err().code, "OOM");
    // These keep the old values too, but add nothing beside them.
    for line in ["DEL copy#", "EXPIRE copy# 100"] {
        let commands: Vec<_> =
            (0..60).map(|number| command(&line.replace('#', &number.to_string()))).collect();
        assert!(evaluate(&mut replica, MIB, &commands).is_ok(), "{line}");
    }
}

#[test]
fn before_version_6_a_slow_read_gives_no_time_to_a_later_write() {
    let mut replica = replica();
    let slow_read = marked(&format!("SINTERCARD 200 {} LIMIT 1", repeated("set", 200)));
    let slow_write = marked(&format!("SUNIONSTORE union {}", repeated("set", 200)));
    let mut trial = Trial::new(&replica.partition, replica.now_ms, &[]).at_version(5);
    let mut run = |commands: &[Command]| {
        metered(64 * MIB, || trial.try_evaluate(&mut replica.partition, 7, commands)).0
    };
    assert_eq!(run(core::slice::from_ref(&slow_read)), Ok(vec![Value::Integer(1)]));
    assert!(run(&[slow_read, slow_write]).unwrap_err().message.contains("would take too long"));
}

#[test]
fn a_logged_transaction_is_refused_whole_only_with_the_flag() {
    for commands in large_requests().into_iter().map(as_transfer) {
        let mut replica = replica();
        let before = replica.partition.state_hash();
        let whole = whole_batch(None, &commands);
        assert_eq!(whole.required_version(), 6);
        assert!(refusal::is_refusal(&replica.apply(&whole)), "{:?}", commands[1].spec());
        assert_eq!(replica.partition.state_hash(), before);
        let token = once::parse(&command("ONCE token")).unwrap().0;
        assert!(refusal::is_refusal(&replica.apply(&once::wrap(&token, &whole))));
        assert_eq!(replica.partition.statistics().tokens, 0, "the token stays free");
        // An entry of an earlier release replays as it ran.
        let released = entry::batch(None, &commands);
        assert!(refusal::find(&released, &replica.apply(&released)).is_some());
        assert_ne!(replica.partition.state_hash(), before);
    }
}

#[test]
fn trying_a_transaction_first_changes_no_result() {
    let commands =
        [marked("SPOP set 5"), command("INCR text"), marked("SRANDMEMBER set 3"), command("DEL list")];
    let [mut tried, mut plain] = [replica(), replica()];
    assert_eq!(tried.reply(&whole_batch(None, &commands)), plain.reply(&entry::batch(None, &commands)));
    assert_eq!(tried.partition.state_hash(), plain.partition.state_hash());
    assert_eq!(tried.partition.statistics(), plain.partition.statistics());
}

#[test]
fn a_sort_holds_only_what_its_limit_needs() {
    let mut replica = replica();
    let mut sort = |line: &str| {
        let read = || replica.partition.spiller().load_and_read(0, &marked(line));
        render(&metered(256 << 10, read).0, false)
    };
    assert!(sort("SORT_RO list").contains("OOM"));
    let limited = ["LIMIT 3 2", "LIMIT 0 4 DESC", "LIMIT 1500 2 ALPHA BY absent:*", "LIMIT 2 2 BY nosort"];
    let found = limited.map(|options| sort(&format!("SORT_RO list {options}")));
    let all = |options: &str| match replica.partition.read(0, &command(&format!("SORT_RO list {options}"))) {
        Value::Array(all) => all,
        other => panic!("{other:?}"),
    };
    let ranges = [("ASC", 3..5), ("DESC", 0..4), ("ALPHA BY absent:*", 1_500..1_502), ("BY nosort", 2..4)];
    assert_eq!(
        found,
        ranges.map(|(options, range)| render(&Value::Array(all(options)[range].to_vec()), false))
    );
}
