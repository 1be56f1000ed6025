//! A panic costs a command, a reload or at most a partition, and an operator can get a stopped partition going again.

use keypact_catalog::DEFAULT;
use keypact_data::Command;
use keypact_data::containment::Panic;
use keypact_data::containment::injected::{self, IN_EDIT, IN_EXPIRY, IN_UNDO};
use keypact_protocol::GroupId;
use keypact_replica::{MARKS, StoppedEntry};
use keypact_resp::Value;
use keypact_shared::api::options::NodeOptions;
use keypact_shared::env::Env;
use keypact_support::plant::NodeBug;

use super::cluster::{Cluster, command};
use crate::Event;
use crate::health::stopped_entries;

const RAFT: &str = "REPLICATION raft";
const POLICIES: [&str; 3] = [RAFT, "REPLICATION chain", "REPLICATION leader-follower ACKS 1"];
const OPERATOR: u64 = 9;
/// Changes its first key, and overwrites its second.
const SCRIPT: &str = "EVAL redis.call('incr',KEYS[1])return(redis.call('set',KEYS[2],'longer')) 2 app:n";
const LIBRARY: &str =
    "#!lua name=l\nredis.register_function('f',function(k)return(redis.call('set',k[1],'longer'))end)";

/// Three nodes with the keyspace `app`.
struct Bench {
    cluster: Cluster,
    group: GroupId,
}

impl Bench {
    fn new(policy: &str, set: impl Fn(&mut NodeOptions)) -> Bench {
        injected::allow();
        let mut cluster = Cluster::current(3, set);
        assert!(cluster.call(1, 1, &format!("KEYSPACE CREATE app {policy}")).is_ok());
        let group = cluster.nodes[&1].catalog().topology().user_keyspace(b"app").unwrap().groups[0];
        let mut bench = Bench { cluster, group };
        assert!(bench.call("SET app:n 0").is_ok());
        bench.until_equal();
        bench
    }

    fn call(&mut self, text: &str) -> Value {
        self.cluster.call(1, 1, text)
    }

    fn leader(&self) -> u64 {
        let leads =
            |id: &u64| self.cluster.nodes[id].plane.groups.get(self.group).is_some_and(|it| it.core.leads());
        self.cluster.nodes.keys().copied().find(leads).unwrap()
    }

    fn follower(&self) -> u64 {
        self.leader() % 3 + 1
    }

    fn logged(&self, text: &str) -> usize {
        let events = self.cluster.worlds.values().flat_map(|world| &world.logged);
        events.filter(|event| event.message.contains(text)).count()
    }

    /// Waits until all nodes have the partition, with the same keys.
    fn until_equal(&mut self) {
        let group = self.group;
        self.cluster.until(|cluster| {
            let states = cluster.nodes.values().map(|node| {
                let (_, partition) = node.partitions().find(|(id, _)| *id == group)?;
                Some((partition.applied_index(), partition.state_hash()))
            });
            let states: Vec<_> = states.collect();
            states.iter().all(|state| state.is_some() && *state == states[0])
        });
    }

    /// Waits until all replicas have stopped for good, and returns the entry as the leader sees it.
    fn until_stopped(&mut self) -> StoppedEntry {
        self.cluster.until(|cluster| cluster.nodes.values().all(|node| !stopped_entries(node).is_empty()));
        stopped_entries(&self.cluster.nodes[&self.leader()]).remove(0)
    }

    fn refuse(&mut self, entry: &StoppedEntry) -> Value {
        self.cluster.call(self.follower(), OPERATOR, &format!("KEYSPACE REFUSE app {} WAIT", entry.name()))
    }

    fn restart(&mut self, id: u64) {
        self.cluster.crash(id, true);
        self.cluster.start(id);
    }

    /// Recovery must get past the entries in the same way.
    fn check_restarts(&mut self) {
        self.until_equal();
        for id in 1..=3 {
            self.restart(id);
            self.until_equal();
        }
        assert_eq!(self.logged("met a bug"), 0);
    }

    /// Damages the log of a node at a point where a reload needs it, because a mark has released its entries from memory.
    fn damage_log(&mut self, id: u64) {
        for number in 0..100 {
            assert!(self.call(&format!("SET app:{number} {}", "x".repeat(1_000))).is_ok());
        }
        let cluster = &mut self.cluster;
        let group = self.group;
        cluster.advance(200);
        cluster.input(id, Event::LogLong(group));
        cluster.advance(200);
        assert!(cluster.call(1, 1, "SET app:marked 1").is_ok());
        cluster.advance(200);

        let context = cluster.context();
        let node = cluster.nodes.get_mut(&id).unwrap();
        let env = &mut Env { shared: &mut node.shared, io: cluster.worlds.get_mut(&id).unwrap(), context };
        node.plane.groups.activate(group, env.shared).unwrap().force_checkpoint(env);
        cluster.input(id, Event::Wake);
        cluster.advance(1_100);
        assert!(cluster.worlds[&id].log.iter().any(|(group, _)| *group == MARKS));
        cluster.worlds.get_mut(&id).unwrap().is_log_damaged = true;
    }

    /// The node must be able to purge its damaged log, and to start again afterwards.
    fn check_repair(&mut self, id: u64) {
        self.cluster.input(id, Event::LogDamaged);
        self.cluster.until(|cluster| !cluster.worlds[&id].is_log_damaged);
        self.until_equal();
        assert!(self.logged("asks to be rebuilt") > 0);
        self.restart(id);
        assert!(self.call("SET app:later 1").is_ok());
        self.until_equal();
    }
}

fn internal_error() -> Value {
    Value::Error(Panic::REPLY)
}

fn error_text(reply: &Value) -> String {
    let Value::Error(error) = reply else { panic!("{reply:?} is no error") };
    error.to_string()
}

/// A partition of 100 KB is then large enough for marks.
fn small_checkpoints(options: &mut NodeOptions) {
    options.config.checkpoint_after_bytes = 1 << 20;
}

#[test]
fn an_edit_that_panics_halfway_in_an_evaluation_costs_its_command_and_a_reload() {
    let key = format!("app:{IN_EDIT}");
    let requests = [
        format!("{SCRIPT} {key}"),
        format!("ONCE token {SCRIPT} {key}"),
        format!("FCALL f 1 {key}"),
        format!("MULTI;INCR app:n;{SCRIPT} {key};EXEC"),
        format!("MULTI;INCR elsewhere;INCR app:n;SET {key} longer;EXEC"),
        format!("MULTI;INCR elsewhere;{SCRIPT} {key};EXEC"),
    ];
    for (policy, is_on_worker) in POLICIES.into_iter().map(|policy| (policy, false)).chain([(RAFT, true)]) {
        let mut bench = Bench::new(policy, |options| options.inline_budget_ns *= u64::from(!is_on_worker));
        let load = Command::from_parts(&["FUNCTION", "LOAD", LIBRARY].map(str::as_bytes)).unwrap();
        let asked = bench.cluster.ask_together(1, 1, vec![load]);
        assert_eq!(bench.cluster.until_told(&asked), ["l"]);
        assert!(bench.call(&format!("SET {key} old")).is_ok());
        for (count, request) in requests.iter().enumerate() {
            let replies: Vec<Value> = request.split(';').map(|text| bench.call(text)).collect();
            assert_eq!(replies.last(), Some(&internal_error()), "{policy}: {request}");
            bench.until_equal();
            assert_eq!(bench.logged("could not be undone"), count + 1, "{policy}: {request}");
            let values = [&key, "app:n", "elsewhere"].map(|key| bench.call(&format!("GET {key}")));
            assert_eq!(values, [Value::bulk("old"), Value::bulk("0"), Value::Null], "{policy}: {request}");
        }
    }
}

#[test]
fn a_leader_that_ignored_its_failed_undo_would_lose_a_value() {
    let value_after_script = || {
        let mut bench = Bench::new(RAFT, |_| ());
        assert!(bench.call(&format!("SET app:{IN_EDIT} old")).is_ok());
        assert_eq!(bench.call(&format!("{SCRIPT} app:{IN_EDIT}")), internal_error());
        bench.call(&format!("GET app:{IN_EDIT}"))
    };
    assert_eq!(value_after_script(), Value::bulk("old"));
    assert_eq!(NodeBug::FailedUndoIgnored.planted_in(value_after_script), Value::bulk("longer"));
}

#[test]
fn a_script_whose_undo_panics_is_applied_once_and_so_are_those_around_it() {
    let mut bench = Bench::new(RAFT, |_| ());
    let keys = ["before", IN_UNDO, "between", IN_EDIT, "after"];
    let scripts = keys.map(|key| command(&format!("{SCRIPT} app:{key}")));
    let asked = bench.cluster.ask_in_one_turn(bench.leader(), (2..).zip(scripts));
    assert_eq!(bench.cluster.until_told(&asked), ["+OK", "+OK", "+OK", "-ERR", "+OK"]);
    assert!(bench.call(&format!("{SCRIPT} app:{IN_UNDO}")).is_ok());
    assert_eq!(bench.call("GET app:n"), Value::bulk("5"));
    assert!(bench.logged("could not be undone") >= 2);
    bench.check_restarts();
}

#[test]
fn during_a_long_reload_the_script_has_its_error_and_another_replica_leads() {
    let mut bench = Bench::new(RAFT, |_| ());
    let leader = bench.leader();
    let follower = bench.follower();
    bench.cluster.hold_jobs(leader);
    let asked = bench.cluster.ask(follower, 2, &format!("{SCRIPT} app:{IN_EDIT}"));
    bench.cluster.settle();
    while bench.logged("could not be undone") == 0 {
        bench.cluster.run_job(leader, 0);
    }
    assert_eq!(bench.cluster.answer(asked), Some(&internal_error()));
    assert_eq!(bench.cluster.call(follower, 2, "INCR app:n"), Value::Integer(1));
    bench.cluster.release_jobs(leader);
    bench.until_equal();
    assert_eq!(bench.logged("could not be undone"), 1);
}

#[test]
fn the_trial_of_a_blocking_command_reloads_too() {
    let mut bench = Bench::new(RAFT, |_| ());
    let leader = bench.leader();
    let key = format!("app:{IN_EDIT}");
    // A new command is tried out only while an older one may be waiting, as after a failover.
    assert_eq!(bench.call(&format!("RPUSH {key} job")), Value::Integer(1));
    bench.restart(leader);
    let follower = leader % 3 + 1;
    assert_eq!(bench.cluster.call(follower, 2, "INCR app:n"), Value::Integer(1));
    let reply = bench.cluster.call(follower, 2, &format!("BLPOP {key} 0"));
    assert!(matches!(reply, Value::Array(_)), "{reply:?}");
    bench.until_equal();
    assert_eq!(bench.logged("could not be undone"), 1);
}

#[test]
fn one_refusal_covers_the_resends_of_a_command() {
    const LOGGED: &str =
        "EVAL redis.call('incr',KEYS[1])return(redis.call('panic.logged',KEYS[2],'m')) 2 app:n app:s";
    let once_script = format!("ONCE token {LOGGED}");
    let cases =
        [(LOGGED, false), (LOGGED, true), (&once_script, false), ("ONCE token PANIC.WRITE app:s m", false)];
    for (request, is_staged) in cases {
        // With a feed, the leader executes the effects like the others.
        let mut bench = Bench::new("FEED 1mb", |options| {
            if is_staged {
                options.entry_part_bytes = 32;
            }
        });
        let leader = bench.leader();
        let follower = bench.follower();
        let asked = bench.cluster.ask(follower, 2, request);
        bench.until_stopped();
        bench.restart(leader);
        let entry = bench.until_stopped();
        assert_eq!(bench.cluster.answer(asked), None, "{request}");

        assert_eq!(bench.refuse(&entry), Value::ok(), "{request}");
        assert_eq!(bench.cluster.answer(asked), Some(&internal_error()), "{request}");
        if request.starts_with("ONCE") {
            assert_eq!(bench.call(request), internal_error(), "{request}");
        }
        assert_eq!(bench.call("MGET app:n app:s"), bench.call("MGET app:n app:missing"));
        assert_eq!(bench.call("INCR app:n"), Value::Integer(1));
        assert_eq!(bench.refuse(&entry), Value::ok(), "a repetition tells the outcome again");
        bench.check_restarts();
    }
}

/// It skipped the wait for the partition, and so entered the log without a look at the locks. A transaction that was prepared behind
/// the stop then committed over it.
#[test]
fn a_stopped_leader_logs_no_resend_of_its_own_client() {
    let mut bench = Bench::new(RAFT, |_| ());
    let leader = bench.leader();
    let successor = bench.follower();
    bench.cluster.ask(leader, 2, "PANIC.WRITE app:s m");
    let asked = bench.cluster.ask(successor, 2, "INCR app:n");
    let entry = bench.until_stopped();
    let group = bench.group;
    let last_index =
        |cluster: &Cluster| cluster.nodes[&successor].plane.groups.get(group).unwrap().core.view().last;
    let last_before = last_index(&bench.cluster);

    // The third node cannot win the election, because its requests for votes are lost.
    bench.cluster.crash(leader, true);
    bench.cluster.loses =
        Box::new(move |from, _, frame| from != successor && format!("{frame:?}").contains("PreVote {"));
    bench.cluster.until(|cluster| cluster.nodes[&successor].plane.groups.get(group).unwrap().core.leads());
    bench.cluster.loses = Box::new(|_, _, _| false);
    bench.cluster.start(leader);
    bench.cluster.advance(2_000);
    assert_eq!(last_index(&bench.cluster), last_before + 1, "the new term has only its empty entry");

    assert_eq!(bench.refuse(&entry), Value::ok());
    assert_eq!(bench.cluster.until_told(&[asked]), [":1"]);
}

#[test]
fn a_refusal_reports_that_the_next_entry_has_stopped_the_partition_again() {
    for policy in POLICIES {
        let mut bench = Bench::new(policy, |_| ());
        let writes = [2, 3].map(|session| (session, command("PANIC.WRITE app:s m")));
        bench.cluster.ask_in_one_turn(bench.leader(), writes.into_iter());
        let first = bench.until_stopped();
        let text = error_text(&bench.refuse(&first));
        bench.cluster.advance(100);
        let second = bench.until_stopped();
        assert_ne!(first.name(), second.name());
        assert!(text.contains(&format!("has stopped again at entry {};", second.name())), "{policy}: {text}");
        assert_eq!(bench.refuse(&second), Value::ok(), "{policy}");
        assert_eq!(bench.call("EXISTS app:s"), Value::Integer(0));
    }
}

#[test]
fn a_refusal_does_not_report_success_while_the_replicas_reload() {
    let mut bench = Bench::new(RAFT, |_| ());
    bench.cluster.ask(1, 2, "PANIC.WRITE app:s m");
    let entry = bench.until_stopped();
    (1..=3).for_each(|id| bench.cluster.hold_jobs(id));
    assert!(error_text(&bench.refuse(&entry)).starts_with("UNCERTAIN the refusal is recorded"));
    (1..=3).for_each(|id| bench.cluster.release_jobs(id));
    assert_eq!(bench.refuse(&entry), Value::ok());
}

#[test]
fn a_refusal_lets_a_key_expire_whose_expiry_panics() {
    let key = format!("app:{IN_EXPIRY}");
    let string = format!("SET {key} v PX 100");
    let hash = format!("HSET {key} due 1 kept 2;HPEXPIRE {key} 100 FIELDS 1 due");
    let cases = [(RAFT, &string, 0), (POLICIES[1], &hash, 1), (POLICIES[2], &string, 0)];
    for (policy, writes, fields) in cases {
        let mut bench = Bench::new(policy, |_| ());
        writes.split(';').for_each(|text| _ = bench.call(text));
        bench.cluster.advance(200);
        // This write meets the expiry on its way, and is not to blame.
        let asked = bench.cluster.ask(bench.leader(), 2, "INCR app:n");
        let entry = bench.until_stopped();
        assert_eq!(entry.commands, format!("the expiry of key '{key}'"));
        assert_eq!(bench.refuse(&entry), Value::ok(), "{policy}");
        assert_eq!(bench.cluster.answer(asked), Some(&Value::Integer(1)), "{policy}");

        // The key expires again, this time with a tick.
        writes.split(';').for_each(|text| _ = bench.call(text));
        bench.cluster.advance(1_500);
        assert_eq!(bench.call(&format!("HLEN {key}")), Value::Integer(fields), "{policy}");
        bench.check_restarts();
    }
}

#[test]
fn a_script_can_replace_an_expired_key_whose_expiry_was_refused() {
    let mut bench = Bench::new(RAFT, |_| ());
    let limiter =
        format!("EVAL redis.call('incr',KEYS[1])return(redis.call('pexpire',KEYS[1],100)) 1 app:{IN_EXPIRY}");
    assert_eq!(bench.call(&limiter), Value::Integer(1));
    let entry = bench.until_stopped();
    assert_eq!(bench.refuse(&entry), Value::ok());
    for _ in 0..5 {
        assert_eq!(bench.call(&limiter), Value::Integer(1));
        bench.cluster.advance(110);
    }
    bench.check_restarts();
}

#[test]
fn a_failed_expiry_can_be_refused_once_the_cluster_is_upgraded() {
    let mut bench = Bench::new(RAFT, |options| (options.format, options.highest_version) = (5, 5));
    assert!(bench.call(&format!("SET app:{IN_EXPIRY} v PX 100")).is_ok());
    let entry = bench.until_stopped();
    assert!(error_text(&bench.refuse(&entry)).contains("from cluster version 6 on"));
    for id in 1..=3 {
        bench.cluster.options.get_mut(&id).unwrap().highest_version = 6;
        bench.restart(id);
        bench.cluster.advance(1_000);
    }
    let can_refuse = |node: &crate::Node| stopped_entries(node).iter().any(|entry| entry.can_be_refused);
    bench.cluster.until(|cluster| cluster.nodes.values().all(can_refuse));
    assert_eq!(bench.refuse(&entry), Value::ok());
    bench.until_equal();
}

/// Scenario `swarm` found this with seed 500292 of release 5076ae5. The members of this group began with other generations than the rest.
#[test]
fn a_follower_of_default_that_cannot_reload_from_its_damaged_log_is_rebuilt() {
    injected::allow();
    let mut bench = Bench { cluster: Cluster::current(3, small_checkpoints), group: DEFAULT };
    assert!(bench.call("SET kept 1").is_ok());
    let damaged = bench.follower();
    bench.damage_log(damaged);
    assert_eq!(bench.cluster.call(bench.leader(), 2, "PANIC.ONCE s m"), Value::Integer(1));
    bench.check_repair(damaged);

    // The new replica has its vote.
    let is_settled = |node: &crate::Node| !node.catalog().group(DEFAULT).unwrap().is_moving();
    bench.cluster.until(|cluster| cluster.nodes.values().all(is_settled));
    bench.cluster.crash(damaged % 3 + 1, true);
    assert_eq!(bench.cluster.call(damaged, 2, "INCR kept"), Value::Integer(2));
}

#[test]
fn a_replica_that_cannot_reload_from_its_damaged_log_is_rebuilt() {
    for policy in POLICIES {
        for is_leader in [false, true] {
            let mut bench = Bench::new(policy, small_checkpoints);
            let damaged = if is_leader { bench.leader() } else { bench.follower() };
            bench.damage_log(damaged);
            bench.call("PANIC.ONCE app:s m");
            bench.check_repair(damaged);
            assert_eq!(bench.call("SCARD app:s"), Value::Integer(1), "{policy}");
        }
    }
}

#[test]
fn a_replica_with_a_damaged_log_is_rebuilt_only_after_the_others_have_passed_the_entry() {
    let mut bench = Bench::new(RAFT, small_checkpoints);
    let damaged = bench.follower();
    bench.damage_log(damaged);
    bench.cluster.ask(bench.leader(), 2, "PANIC.WRITE app:s m");
    let entry = bench.until_stopped();
    bench.cluster.advance(2_000);
    assert_eq!(bench.logged("asks to be rebuilt"), 0);
    assert_eq!(bench.refuse(&entry), Value::ok());
    bench.check_repair(damaged);
}

#[test]
fn a_replica_that_cannot_reload_stays_while_its_group_needs_its_vote() {
    let mut bench = Bench::new(RAFT, small_checkpoints);
    let leader = bench.leader();
    let damaged = bench.follower();
    let third = damaged % 3 + 1;
    bench.damage_log(damaged);
    bench.cluster.crash(third, true);
    bench.cluster.call(leader, 2, "PANIC.ONCE app:s m");
    bench.cluster.advance(3_000);
    assert!(stopped_entries(&bench.cluster.nodes[&damaged])[0].reload_error.is_some());
    assert_eq!(bench.logged("asks to be rebuilt"), 0);
    bench.cluster.start(third);
    bench.check_repair(damaged);
}
