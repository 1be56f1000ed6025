//! Limits, isolation and effects. `tests/e2e/test_scripting.py` compares the language and libraries with Redis.

use keypact_resp::Value;

use super::*;
use crate::{Command, Partition};

struct OnePartition {
    cluster_version: u32,
}

impl Environment for OnePartition {
    fn is_local(&self, command: &Command) -> bool {
        command.keys().all(|key| key != b"elsewhere")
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

    fn cluster_version(&self) -> u32 {
        self.cluster_version
    }
}

fn call(source: &str) -> Command {
    let request = Command::from_parts(&[b"eval", source.as_bytes(), b"0"]).unwrap();
    Call::new(&request, &digest(source.as_bytes()), source.as_bytes()).unwrap().to_command()
}

fn evaluate(partition: &mut Partition, requests: &[Command]) -> Evaluation {
    Engine::new(Limits::default().with_time_ms(2)).evaluate(
        partition,
        &OnePartition { cluster_version: 6 },
        1,
        7,
        &mut requests.iter(),
    )
}

fn assert_error(reply: &Value, expected: &str, source: &str) {
    let matches = matches!(reply, Value::Error(error) if error.to_string().contains(expected));
    assert!(matches, "{source:.80}: expected {expected:?}, got {reply:?}");
}

#[test]
fn a_script_runs_only_the_commands_of_its_cluster_version() {
    let mut engine = Engine::new(Limits::default());
    for (name, needed, expected) in
        [("hlen", 2, 0), ("delex", 3, 0), ("bf.card", 4, 0), ("ft.suglen", 5, 0), ("only-in-tests", 6, 4)]
    {
        let request = [call(&format!("return redis.call('{name}', 'k')"))];
        for cluster_version in 0..=6 {
            let (mut partition, environment) = (Partition::new([1; 16]), OnePartition { cluster_version });
            let replies = engine.evaluate(&mut partition, &environment, 1, 7, &mut request.iter()).replies;
            match cluster_version.max(2) < needed {
                true => assert_error(&replies[0], "needs a later cluster version", name),
                false => assert_eq!(replies, [Value::Integer(expected)], "{name}"),
            }
        }
    }
}

#[test]
fn a_script_never_waits_for_replicas() {
    let mut engine = Engine::new(Limits::default());
    let mut reply = |cluster_version, arguments: &str| {
        let request = [call(&format!("redis.call('set', 'k', 1) return redis.call({arguments})"))];
        let (mut partition, environment) = (Partition::new([1; 16]), OnePartition { cluster_version });
        engine.evaluate(&mut partition, &environment, 1, 7, &mut request.iter()).replies.remove(0)
    };
    assert_eq!(reply(4, "'wait', 2, 0"), Value::Integer(0));
    assert_eq!(reply(4, "'waitaof', 1, 2, 0"), Value::Array(vec![Value::Integer(0); 2]));
    for (version, arguments, expected) in [
        (3, "'wait', 0, 0", "needs a later cluster version"),
        (4, "'wait', 'x', 0", "value is not an integer"),
        (4, "'wait', 0, 'x'", "timeout is not an integer"),
        (4, "'wait', 0, -1", "timeout is negative"),
        (4, "'waitaof', 2, 0, 0", "between 0 and 1"),
        (4, "'waitaof', 0, -1, 0", "must be positive"),
    ] {
        assert_error(&reply(version, arguments), expected, arguments);
    }
}

#[test]
fn without_a_clock_os_clock_advances_alike_in_every_run() {
    let source = "local start, n = os.clock(), 0 while os.clock() - start < 1e-4 do n = n + 1 end return n";
    let run = || evaluate(&mut Partition::new([1; 16]), &[call(source)]).replies;
    assert!(matches!(run()[..], [Value::Integer(100..)]));
    assert_eq!(run(), run());
}

#[test]
fn a_batch_changes_the_partition_only_when_its_entry_is_applied() {
    let mut partition = Partition::new([1; 16]);
    let requests = [
        call("return redis.call('incr', 'n')"),
        Command::from_parts(&[b"incr", b"n"]).unwrap(),
        call("redis.call('incr', 'n') error('keeps its write')"),
        transaction(None, &[call("redis.call('incr', 'n')"), call("while true do end")]),
        call("return redis.call('incr', 'n')"),
    ];
    let evaluation = evaluate(&mut partition, &requests);
    assert_eq!(evaluation.replies[4], Value::Integer(4));
    assert!(partition.is_empty());
    assert!(partition.apply(1, 5, 9, &evaluation.entry.unwrap()).is_ok());
    assert_eq!(partition.read(5, &Command::from_parts(&[b"get", b"n"]).unwrap()), Value::bulk("4"));
}

#[test]
fn a_call_sees_nothing_of_the_call_before() {
    let library = b"#!lua name=l\nredis.register_function('f', function(keys, arguments)
        return {keys[1], arguments[1], pcall(function() return KEYS end) and 'seen' or 'unseen'} end)";
    let source = b"if KEYS[1] then redis.setresp(3) end return {#KEYS, #ARGV, true}";
    let resolve = |parts: &[&[u8]], source: &[u8]| {
        Call::new(&Command::from_parts(parts).unwrap(), &digest(source), source).unwrap().to_command()
    };
    let requests = [
        resolve(&[b"eval", source, b"2", b"a", b"b", b"c"], source),
        resolve(&[b"fcall", b"f", b"1", b"k", b"v"], library),
        resolve(&[b"eval", source, b"0"], source),
    ];
    let expected = [
        [Value::Integer(2), Value::Integer(1), Value::Boolean(true)],
        ["k", "v", "unseen"].map(Value::bulk),
        [0, 0, 1].map(Value::Integer),
    ];
    let replies = evaluate(&mut Partition::new([1; 16]), &requests).replies;
    assert_eq!(replies, expected.map(|items| Value::Array(items.into())));
}

#[test]
fn a_source_shows_whether_it_may_select() {
    use super::source::Selects;
    for (source, expected) in [
        ("return redis.call ( 'GET', select(1, KEYS[1])) -- selected by its caller", Selects::Never),
        ("return redis.pcall(\"Select\", 1)", Selects::Possibly),
        ("local name = [[SELECT]]", Selects::Possibly),
        ("return redis.call(unpack(ARGV))", Selects::IfAsked),
        ("local run = redis.call; return run(ARGV[1], ARGV[2])", Selects::IfAsked),
    ] {
        assert_eq!(Selects::of(source.as_bytes()), expected, "{source}");
    }
}

#[test]
fn a_script_that_exceeds_a_limit_leaves_nothing() {
    let shared = "local t = {} for i = 1, 15 do t = {t, t, t, t, t, t} end";
    for (source, expected) in [
        ("while true do end", "time limit"),
        ("while true do pcall(function() while true do end end) end", "time limit"),
        ("local function f() while true do end end while true do xpcall(f, f) end", "time limit"),
        ("coroutine.resume(coroutine.create(function() while true do end end))", "time limit"),
        ("pcall(string.find, ('a'):rep(99), ('a*'):rep(20) .. 'b')", "time limit"),
        ("local t = {} for i = 1, 5000 do t[i] = -i end table.sort(t)", "time limit"),
        (&format!("{shared} return t"), "time limit"),
        (&format!("{shared} pcall(cjson.encode, t)"), "time limit"),
        (&format!("{shared} pcall(cmsgpack.pack, t)"), "time limit"),
        ("string.rep('x', 2^29)", "memory limit"),
        ("pcall(string.rep, 'x', 2^29)", "memory limit"),
        ("xpcall(function() string.rep('x', 2^29) end, function() end)", "memory limit"),
        ("local s, t = ('x'):rep(2^20), {} for i = 1, 99 do t[i] = s end return t", "output limit"),
        ("local s = ('x'):rep(2^24) redis.pcall('exists', s, s, s)", "output limit"),
        ("local s = ('x'):rep(2^20) for i = 1, 17 do redis.call('set', i, s) end", "write limit"),
        ("redis.call('select', 1) redis.pcall('get', 'k')", "CROSSSLOT"),
        ("redis.pcall('get', 'elsewhere')", "CROSSSLOT"),
    ] {
        let script = call(&format!("redis.call('set', 'k', 1) redis.call('publish', 'c', 1) {source}"));
        let evaluation = evaluate(&mut Partition::new([1; 16]), &[script]);
        assert_error(&evaluation.replies[0], expected, source);
        assert!(evaluation.entry.is_none() && evaluation.messages.is_empty(), "{source}");
    }
}

/// With the time of a brief attempt.
struct WithWorkers(Attempt, u64);

impl Environment for WithWorkers {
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

    fn attempt(&self) -> Attempt {
        self.0
    }

    fn capacity(&self) -> Option<limits::Capacity> {
        Some(limits::Capacity {
            brief_ns: self.1,
            heap_bytes: 1 << 30,
            write_bytes: 1 << 30,
            part_bytes: 1 << 20,
        })
    }
}

#[test]
fn a_brief_attempt_leaves_all_long_work_for_the_second() {
    let padding = " ".repeat(100_000);
    for source in [
        "for i = 1, 20000 do end",
        "local s = ('x'):rep(2^23)",
        "local s = ('x'):rep(2^20) for i = 1, 40 do redis.call('set', i, s) end",
        "redis.call('setbit', 'b', 2^26, 1) redis.pcall('bitop', 'not', 'c', 'b')",
        "string.find(('a'):rep(2^14), ('a'):rep(2^10) .. 'b', 1, true)",
        "loadstring((' '):rep(100000))",
        &padding,
    ] {
        let (mut engine, mut partition) = (Engine::new(Limits::default()), Partition::new([1; 16]));
        let requests = [call(&format!("local n = redis.call('incr', 'n'); {source} return n"))];
        let mut attempt = |which| {
            engine.evaluate(&mut partition, &WithWorkers(which, 1_000_000), 1, 7, &mut requests.iter())
        };
        let brief = attempt(Attempt::First);
        assert!(brief.has_timed_out && brief.replies.is_empty() && brief.entry.is_none(), "{source:.80}");
        assert_eq!(attempt(Attempt::Second).replies, [Value::Integer(1)], "{source:.80}");
    }
}

#[test]
fn a_stack_that_cannot_grow_in_a_brief_attempt_is_no_error_of_the_script() {
    let mut outcomes = [0, 0];
    for kilobytes in (1_500..2_100).step_by(20) {
        let source = format!(
            "redis.call('set', 'k', 1) local t, s = {{}}, string.rep('x', {kilobytes} * 1024)
             for i = 1, 7000 do t[i] = i end return select('#', unpack(t))"
        );
        let mut environment = WithWorkers(Attempt::First, u64::MAX);
        let (mut engine, mut partition) = (Engine::new(Limits::default()), Partition::new([1; 16]));
        let mut evaluation = engine.evaluate(&mut partition, &environment, 1, 7, &mut [call(&source)].iter());
        outcomes[usize::from(evaluation.has_timed_out)] += 1;
        if evaluation.has_timed_out {
            environment.0 = Attempt::Second;
            evaluation = engine.evaluate(&mut partition, &environment, 1, 7, &mut [call(&source)].iter());
        }
        assert_eq!(evaluation.replies, [Value::Integer(7_000)], "{kilobytes}");
    }
    assert!(outcomes.iter().all(|count| *count > 0), "the sizes span the limit: {outcomes:?}");
}

#[test]
fn a_kill_stops_only_the_first_request_and_only_until_it_ends() {
    let (mut engine, mut partition) = (Engine::new(Limits::default()), Partition::new([1; 16]));
    let requests = [call("return redis.call('incr', 'n')"), call("return redis.call('incr', 'n')")];
    let mut replies = |engine: &mut Engine| {
        engine
            .evaluate(&mut partition, &WithWorkers(Attempt::Second, 1_000_000), 1, 7, &mut requests.iter())
            .replies
    };
    assert!(engine.arm().kill());
    let killed = replies(&mut engine);
    assert_error(&killed[0], "killed by user", "");
    assert_eq!(killed[1], Value::Integer(1));
    let switch = engine.arm();
    assert_eq!(replies(&mut engine), [Value::Integer(1), Value::Integer(2)]);
    assert!(!switch.kill());
}

#[test]
fn bad_scripts_get_errors() {
    let hidden = ["io", "require", "dofile", "loadfile", "debug", "getfenv", "setfenv", "print", "buffer"];
    let hidden = hidden.map(|name| (format!("return {name}"), "nonexistent global"));
    let others = [
        ("redis.call = nil", "readonly"),
        ("rawset(_G, 'x', 1)", "readonly"),
        ("getmetatable('').__index.rep = nil", "readonly"),
        ("getmetatable(_G).__index = {}", "readonly"),
        ("\x06\x03\x00", "Error compiling"),
        ("loadstring('\\6\\3\\0')()", "nil value"),
        ("error({})", "unknown error"),
        ("unpack({}, 1, 1e6)", "too many results"),
        ("cjson.decode(('['):rep(5000))", "nested"),
        ("local t = {} t.t = t cjson.encode(t)", "nesting"),
        ("cmsgpack.unpack(('\\145'):rep(5000))", "nested"),
        ("struct.unpack('bc0', '\\99')", "too short"),
        ("('a'):rep(2^20):find(('a'):rep(2^19) .. 'b', 1, true)", "pattern is too long"),
        ("local function f() string.gsub('a', 'a', f) end f()", "stack overflow"),
        ("return {err = 'WRONGPARTITION x'}", "ERR WRONGPARTITION"),
    ];
    let deep = ["(", "{", "1+", "a.", "(a)", "a or ", "a..", "-  ", "function() return "];
    let deep = deep.map(|part| (format!("return {}a", part.repeat(20_000)), "Error compiling"));
    let others = others.map(|(source, expected)| (source.to_owned(), expected));
    for (source, expected) in hidden.into_iter().chain(others).chain(deep) {
        assert_error(&evaluate(&mut Partition::new([1; 16]), &[call(&source)]).replies[0], expected, &source);
    }
}

#[test]
fn the_order_of_keys_that_are_tables_does_not_depend_on_their_addresses() {
    for tag in ["map", "set"] {
        let reply_for = |range: &str| {
            let source = format!(
                "local t = {{}} for i = {range} do t[{{ok = 'k' .. i}}] = i end return {{{tag} = t}}"
            );
            evaluate(&mut Partition::new([0; 16]), &[call(&source)]).replies.remove(0)
        };
        let ascending = reply_for("1, 20");
        assert!(matches!(ascending, Value::Map(_) | Value::Set(_)), "{ascending:?}");
        assert_eq!(ascending, reply_for("20, 1, -1"));
    }
}
