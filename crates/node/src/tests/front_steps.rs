//! A front end's steps keep their positions in the queue of a `MULTI`, and run only if the transaction commits.

use keypact_data::Command;
use keypact_features::{AbortReason, FrontEnd, FrontStep, OpenTransaction};
use keypact_resp::{ErrorReply, Value};
use keypact_shared::ids::SessionId;

use super::cluster::{Cluster, command};
use crate::Node;

const SESSION: SessionId = SessionId(1);

/// A front end that answers `PING`, and records each call.
#[derive(Default)]
struct Recorder(Vec<String>);

impl FrontEnd for Recorder {
    fn answer(&mut self, _: &Command, was_overtaken: bool) -> Value {
        self.0.push(if was_overtaken { "overtaken ping" } else { "ping" }.to_owned());
        Value::Simple("PONG")
    }

    fn observe(&mut self, command: &Command, reply: &Value) {
        self.0.push(format!("{} {}", command.spec().name, show(reply)));
    }
}

fn show(reply: &Value) -> String {
    match reply {
        Value::Array(replies) => replies.iter().map(show).collect::<Vec<_>>().join(" "),
        Value::Error(error) => error.code.to_string(),
        Value::Integer(number) => number.to_string(),
        Value::Simple(text) => (*text).to_owned(),
        other => format!("{other:?}"),
    }
}

fn node(cluster: &mut Cluster) -> &mut Node {
    cluster.nodes.get_mut(&1).expect("it runs")
}

fn open(cluster: &mut Cluster) -> OpenTransaction<'_> {
    node(cluster).open_transaction(SESSION).expect("MULTI was answered")
}

/// Sends `MULTI`, and then pipelines the commands as a front end does.
fn queue(cluster: &mut Cluster, script: &str) {
    assert!(cluster.call(1, 1, "MULTI").is_ok());
    for text in script.split(';') {
        if text == "PING" {
            open(cluster).queue(FrontStep::Answer(command(text)));
            continue;
        }
        if text.starts_with("SELECT") {
            open(cluster).queue(FrontStep::Observe(command(text)));
        }
        cluster.ask(1, 1, text);
    }
}

/// Runs `EXEC`, checks the calls of the front end, and returns the client's reply.
fn exec(cluster: &mut Cluster, expected_calls: &[&str]) -> Value {
    let from_node = cluster.call(1, 1, "EXEC");
    let mut front = Recorder::default();
    let reply = node(cluster).take_exec_remainder(SESSION).run(from_node, &mut front);
    assert_eq!(front.0, expected_calls);
    reply
}

#[test]
fn replies_have_the_order_of_the_queue() {
    let mut cluster = Cluster::current(1, |_| {});
    for (script, calls, reply) in [
        ("PING", &["ping"][..], "PONG"),
        ("INCR n;PING;INCR n;PING", &["overtaken ping", "ping"], "1 PONG 2 PONG"),
        ("INCR n;PING;PUBLISH c m", &["overtaken ping"], "3 PONG 0"),
        ("SELECT 99;INCR n;SELECT 0;PING", &["select ERR", "select OK", "ping"], "ERR 4 OK PONG"),
        ("PING;ONCE t;PING;INCR n", &["overtaken ping", "overtaken ping"], "PONG OK PONG 5"),
        // This repeats the previous transaction, because steps are not part of a token's fingerprint.
        ("ONCE t;INCR n", &[], "OK 5"),
    ] {
        queue(&mut cluster, script);
        assert_eq!(show(&exec(&mut cluster, calls)), reply, "{script}");
    }
}

#[test]
fn a_step_does_not_pass_a_script_that_is_being_compiled() {
    let mut cluster = Cluster::current(1, |_| {});
    cluster.hold_jobs(1);
    queue(&mut cluster, &format!("EVAL return(7)--{} 1 n;PING;INCR n;PING", "x".repeat(200_000)));
    assert_eq!(node(&mut cluster).client_state(SESSION).queued, Some(0), "the script waits for a job");
    cluster.release_jobs(1);
    assert_eq!(show(&exec(&mut cluster, &["overtaken ping", "ping"])), "7 PONG 1 PONG");
}

#[test]
fn an_aborted_transaction_runs_nothing_and_releases_its_watches() {
    use AbortReason::{DeniedExec, RejectedCommand, StalePermissions};
    let mut cluster = Cluster::current(1, |_| {});
    for (reasons, code, text) in [
        (vec![StalePermissions], "NOPERM", "rules changed"),
        (vec![RejectedCommand, StalePermissions], "EXECABORT", "previous errors"),
        (vec![RejectedCommand, DeniedExec(ErrorReply::err("denied"))], "EXECABORT", "denied"),
    ] {
        assert!(cluster.call(1, 1, "WATCH n").is_ok());
        queue(&mut cluster, "INCR n;PING;SELECT 0");
        for reason in reasons {
            open(&mut cluster).abort(reason);
        }
        let reply = exec(&mut cluster, &[&format!("select {code}")]);
        assert!(matches!(&reply, Value::Error(error) if error.to_string().contains(text)), "{reply:?}");
        assert_eq!(node(&mut cluster).client_state(SESSION).watched, 0);
        assert_eq!(cluster.call(1, 1, "GET n"), Value::Null);
    }
}

#[test]
fn a_changed_watch_or_a_discard_drops_the_steps() {
    let mut cluster = Cluster::current(1, |_| {});
    assert!(cluster.call(1, 1, "WATCH n").is_ok());
    cluster.call(1, 2, "INCR n");
    queue(&mut cluster, "INCR n;PING;SELECT 0");
    assert_eq!(exec(&mut cluster, &[]), Value::NullArray);

    queue(&mut cluster, "PING;DISCARD");
    queue(&mut cluster, "INCR n");
    assert_eq!(show(&exec(&mut cluster, &[])), "2");
}
