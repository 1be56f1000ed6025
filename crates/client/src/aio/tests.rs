//! The retry rules, against a scripted server. `tests/e2e/test_rust_client.py` uses real nodes.

use std::io::{Read, Write};
use std::net::TcpListener;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::BytesMut;
use keypact_recovery::circuit_breaker::{Config, State, WindowKind};
use keypact_recovery::retry::{BudgetConfig, Jitter, Policy};
use keypact_resp::{Limits, ValueParser};
use redis::{AsyncTypedCommands, RedisResult, pipe};

use crate::feed::{Event, FeedError, Start};
use crate::{Client, Options, Outcome, Value};

const CLOSE: &str = "";
const SILENCE: &str = "silence";
type Log = Arc<Mutex<Vec<Vec<String>>>>;

fn options() -> Options {
    let (minute, retry) = (Duration::from_secs(60), Policy::default());
    let options = Options::new().timeout(minute).connect_timeout(minute).reply_timeout(minute);
    options
        .retry(Policy { base_ns: 1, jitter: Jitter::Full, retries_max: 3, ..retry })
        .breaker(Config::default())
}

/// Answers each command with the next of `replies`, on whichever connection it arrives.
fn listen(replies: &'static [&str]) -> (std::net::SocketAddr, Log) {
    let (listener, log) = (TcpListener::bind("127.0.0.1:0").unwrap(), Log::default());
    let (address, shared) = (listener.local_addr().unwrap(), log.clone());
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let log = shared.clone();
            std::thread::spawn(move || serve(stream, replies, &log));
        }
    });
    (address, log)
}

async fn scripted(options: Options, replies: &'static [&str]) -> (Client, Log) {
    let (address, log) = listen(replies);
    (options.connect([address]).await.unwrap(), log)
}

fn serve(mut stream: std::net::TcpStream, replies: &[&str], log: &Log) -> Option<()> {
    stream.set_nodelay(true).ok()?;
    let (mut parser, mut input, mut chunk) =
        (ValueParser::new(Limits::default()), BytesMut::new(), [0; 1024]);
    loop {
        let length = stream.read(&mut chunk).ok().filter(|length| *length > 0)?;
        input.extend_from_slice(&chunk[..length]);
        while let Some(Value::Array(words)) = parser.next(&mut input).unwrap() {
            let words: Vec<_> =
                words.iter().map(|word| word.as_bytes().unwrap().escape_ascii().to_string()).collect();
            let (mut log, mut reply) = (log.lock().unwrap(), "-NOPERM no discovery");
            if words[0] != "CLUSTER" {
                log.push(words);
                reply = replies.get(log.len() - 1).filter(|reply| **reply != CLOSE)?;
            }
            if reply != SILENCE {
                write!(stream, "{reply}\r\n").ok()?;
            }
        }
    }
}

fn column(log: &Log, index: usize) -> Vec<String> {
    log.lock().unwrap().iter().map(|words| words[index].clone()).collect()
}

#[tokio::test]
async fn retries_keep_their_token_and_each_call_has_its_own() {
    let (mut client, log) = scripted(options(), &[CLOSE, "-UNCERTAIN x", "-TRYAGAIN x", ":1", ":2"]).await;
    assert_eq!((client.incr("k", 1).await, client.incr("k", 1).await), (Ok(1), Ok(2)));
    let tokens = column(&log, 1);
    assert!(tokens[..4].iter().all(|token| *token == tokens[0] && *token != tokens[4]), "{tokens:?}");
    let retention_ms: Vec<u64> = column(&log, 3).iter().map(|text| text.parse().unwrap()).collect();
    assert!(retention_ms[0] <= 65_000 && retention_ms[1] >= 3_600_000, "{retention_ms:?}");
    assert_eq!((client.stats().calls, client.stats().retries), (2, 3));
}

#[tokio::test]
async fn each_result_has_its_outcome() {
    use Outcome::{Applied, NotApplied, Uncertain};
    let cases: [(&str, &[&str], Outcome); 15] = [
        ("INCR", &["-CLUSTERDOWN x"; 4], NotApplied),
        ("INCR", &["-WRONGTYPE x"], NotApplied),
        ("INCR", &["+not a number"], Applied),
        ("INCR", &[CLOSE, "-OOM x"], Uncertain),
        ("INCR", &["-UNSUPPORTED x", CLOSE], Uncertain),
        ("GET", &[CLOSE; 4], NotApplied),
        ("BLPOP", &[CLOSE], Uncertain),
        ("PUBLISH", &["-TRYAGAIN x", "-UNCERTAIN x"], Uncertain),
        ("EVAL", &["-UNSUPPORTED x"], Uncertain),
        ("EVAL", &["-TRYAGAIN from the script"], Uncertain),
        ("EVAL", &["-UNAVAILABLE from the script"], Uncertain),
        ("EVAL", &["-TRYAGAIN busy; nothing was applied"; 4], NotApplied),
        ("SPOP", &["-ERR the command ran, but its reply is too large"], Applied),
        ("EVALSHA", &["-NOSCRIPT x"], NotApplied),
        ("SELECT", &[], NotApplied),
    ];
    for (name, replies, expected) in cases {
        let (mut client, log) = scripted(options(), replies).await;
        let result = redis::cmd(name).arg(1).query_async::<i64>(&mut client).await;
        assert_eq!(
            (Outcome::of_result(&result), column(&log, 0).len()),
            (expected, replies.len()),
            "{name}: {result:?}"
        );
    }
}

#[tokio::test]
async fn a_write_stays_uncertain_behind_an_open_breaker() {
    let breaker = Config { window: WindowKind::Count { calls: 1 }, minimum_calls: 1, ..Config::default() };
    let (mut client, log) = scripted(options().breaker(breaker), &[CLOSE]).await;
    assert_eq!(Outcome::of_result(&client.incr("k", 1).await), Outcome::Uncertain);
    assert_eq!(Outcome::of_result(&client.incr("k", 1).await), Outcome::NotApplied);
    assert_eq!(
        (client.stats().nodes[0].breaker, client.stats().uncertain, column(&log, 0).len()),
        (State::Open, 1, 1)
    );
}

#[tokio::test]
async fn the_budget_and_the_deadline_end_a_call() {
    let budget = BudgetConfig { ratio_ppm: 0, minimum_per_s: 0, capacity: 1 };
    let (client, log) = scripted(options().budget(budget), &["-TRYAGAIN x"; 2]).await;
    for mut client in [client.with_deadline(Instant::now()), client.clone()] {
        assert_eq!(Outcome::of_result(&client.incr("k", 1).await), Outcome::NotApplied);
    }
    assert_eq!((client.stats().budget_refusals, column(&log, 0).len()), (1, 2));
}

#[tokio::test]
async fn a_refused_token_is_dropped_and_later_reads_are_repeated() {
    let (mut client, log) = scripted(options(), &["-UNSUPPORTED x", "$-1", ":1", "+1", ":1"]).await;
    assert_eq!(pipe().incr("g:a", 1).get("g:a").query_async(&mut client).await, Ok((1, 1)));
    assert_eq!(client.incr("g:b", 1).await, Ok(1));
    assert_eq!(column(&log, 0), ["ONCE", "GET", "INCRBY", "GET", "INCRBY"]);
}

#[tokio::test]
async fn a_retry_never_overwrites_a_later_write() {
    let (mut client, log) = scripted(options(), &["-TRYAGAIN x", "-UNCERTAIN x", "+OK", "+OK"]).await;
    let results: Vec<RedisResult<String>> =
        pipe().set("a", 1).set("b", 1).set("a", 2).ignore_errors().query_async(&mut client).await.unwrap();
    let outcomes: Vec<_> = results.iter().map(Outcome::of_result).collect();
    assert_eq!(outcomes, [Outcome::NotApplied, Outcome::Applied, Outcome::Applied]);
    assert_eq!(column(&log, 5), ["a", "b", "a", "b"]);
}

#[tokio::test]
async fn a_watched_transaction_is_rerun_only_after_a_conflict() {
    let replies = &["+OK", "+OK", "+QUEUED", "*-1", "+OK", "+OK", "+QUEUED", CLOSE];
    let (client, log) = scripted(options(), replies).await;
    let body = async |mut watched: Client| pipe().atomic().set("k", 1).exec_async(&mut watched).await;
    let result = tokio::spawn(async move { client.transaction("k", body).await }).await.unwrap();
    assert_eq!(Outcome::of_result(&result), Outcome::Uncertain);
    assert_eq!(column(&log, 0), ["WATCH", "MULTI", "SET", "EXEC"].repeat(2));
}

#[tokio::test]
async fn a_conflict_that_a_script_reports_is_not_rerun() {
    let (client, log) = scripted(options(), &["+OK", "-CONFLICT x"]).await;
    let body = async |mut watched: Client| redis::cmd("EVAL").arg(1).exec_async(&mut watched).await;
    assert_eq!(Outcome::of_result(&client.transaction("k", body).await), Outcome::Uncertain);
    assert_eq!(column(&log, 0), ["WATCH", "ONCE"]);
}

#[tokio::test]
async fn a_node_that_is_not_ready_is_passed_over() {
    let seeds = [listen(&["-CLUSTERDOWN x"]).0, listen(&["+OK", ":1"]).0];
    let mut client = options().database(2).connect(seeds).await.unwrap();
    assert_eq!(client.incr("k", 1).await, Ok(1));

    let seeds =
        [listen(&["-CLUSTERDOWN x"]).0, listen(&[CLOSE]).0, listen(&["*3\r\n+subscribe\r\n+news\r\n:1"]).0];
    let client = options().connect(seeds).await.unwrap();
    client.subscribe("news").await.unwrap();
    assert_eq!(client.stats().retries, 2);
}

#[tokio::test]
async fn a_script_that_fails_in_a_transaction_is_uncertain() {
    let replies = &["+OK", "+QUEUED", "+QUEUED", "+QUEUED", "*3\r\n+OK\r\n-ERR late\r\n-WRONGTYPE x"];
    let (mut client, _) = scripted(options(), replies).await;
    let mut pipeline = pipe();
    pipeline.atomic().ignore_errors().cmd("EVAL").arg(1).incr("k", 1);
    let results: Vec<RedisResult<i64>> = pipeline.query_async(&mut client).await.unwrap();
    let outcomes: Vec<_> = results.iter().map(Outcome::of_result).collect();
    assert_eq!(outcomes, [Outcome::Uncertain, Outcome::NotApplied]);
}

/// Repeats a read, and drops each call long before any of the client's timeouts.
async fn read_impatiently(client: &mut Client) -> Option<isize> {
    for _ in 0..1_000 {
        if let Ok(Ok(value)) = tokio::time::timeout(Duration::from_millis(100), client.get_int("k")).await {
            return value;
        }
    }
    None
}

#[tokio::test]
async fn dropped_calls_leave_a_silent_node() {
    let seeds = [listen(&[SILENCE; 1_000]).0, listen(&[":1"; 1_000]).0];
    let mut client = options().reply_timeout(Duration::from_millis(500)).connect(seeds).await.unwrap();
    assert_eq!(read_impatiently(&mut client).await, Some(1));

    // This one never completes the handshake.
    let paused = TcpListener::bind("127.0.0.1:0").unwrap();
    let seeds = [listen(&["-CLUSTERDOWN x"]).0, paused.local_addr().unwrap(), listen(&[":1"; 1_000]).0];
    let mut client = options().connect(seeds).await.unwrap();
    assert_eq!(read_impatiently(&mut client).await, Some(1));
}

#[tokio::test]
async fn a_blocking_command_ends_when_its_node_falls_silent() {
    let options = options().reply_timeout(Duration::from_millis(50)).connect_timeout(Duration::from_secs(2));
    let (mut client, log) = scripted(options, &[SILENCE, "+PONG", "-NOPERM x", SILENCE]).await;
    let result = tokio::time::timeout(Duration::from_secs(60), client.blpop("jobs", 0.0)).await.unwrap();
    assert_eq!(Outcome::of_result(&result), Outcome::Uncertain);
    assert_eq!(column(&log, 0), ["BLPOP", "PING", "PING", "PING"]);
}

#[tokio::test]
async fn a_node_that_requires_tls_fails_the_connect() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        let (mut stream, _) = listener.accept()?;
        stream.read_exact(&mut [0])?;
        stream.write_all(b"-ERR this port requires TLS\r\n")?;
        std::io::copy(&mut stream, &mut std::io::sink())
    });
    let error = options().connect([address]).await.unwrap_err();
    assert!(error.to_string().contains("Options::tls_ca"), "{error}");
}

#[tokio::test]
async fn equal_values_and_scripts_do_not_prevent_a_retry() {
    let replies = &["-UNSUPPORTED ONCE", "+OK", "-TRYAGAIN x; nothing was applied", ":1", "+OK", ":1"];
    let (mut client, log) = scripted(options(), replies).await;
    let mut pipeline = pipe();
    pipeline.mset(&[("g:a", 1)]).mset(&[("b", 1)]);
    for key in ["c", "d"] {
        pipeline.cmd("EVALSHA").arg("digest").arg(1).arg(key);
    }
    assert_eq!(pipeline.exec_async(&mut client).await, Ok(()));
    assert_eq!(column(&log, 0)[4..], ["MSET", "ONCE"]);
}

/// A reply to `FEED READ` with the cursor `c2` and one change, which has a field of a later release.
const FEED_BATCH: &str = "*2\r\n+c2\r\n*1\r\n*1\r\n\
    *9\r\n+k\r\n+xgroup destroy\r\n*1\r\n+g\r\n:5\r\n+t\r\n+default\r\n:0\r\n+write\r\n+new";

#[tokio::test]
async fn a_feed_repeats_its_cursor_after_failures_and_ends_at_a_gap() {
    let replies = &[
        "*2\r\n+c1\r\n*0",
        "*2\r\n+c1\r\n*0",
        CLOSE,
        "-CLUSTERDOWN x",
        "-TRYAGAIN x",
        "-LOADING x",
        FEED_BATCH,
        "-FEEDGAP x",
    ];
    let (client, log) = scripted(options(), replies).await;
    let mut stream = client.feed("default").open(Start::Now).await.unwrap();
    assert_eq!(stream.next_event().await, Some(Ok(Event::Cursor("c1".into()))));
    assert!(matches!(stream.next_event().await, Some(Err(FeedError::Unavailable(_)))));
    let Some(Ok(Event::Transaction(transaction))) = stream.next_event().await else { panic!("no change") };
    assert_eq!(transaction.changes[0].command().unwrap().join(&b' '), b"xgroup destroy k g");
    assert_eq!((transaction.id(), transaction.time_ms()), (&b"t"[..], 5));
    assert_eq!(stream.next_event().await, Some(Ok(Event::Cursor("c2".into()))));
    assert!(stream.next_event().await.unwrap().unwrap_err().needs_copy());
    assert_eq!(stream.next_event().await, None);
    assert_eq!(column(&log, 3), ["$", "c1", "c1", "c1", "c1", "c1", "c1", "c2"]);
    assert_eq!(log.lock().unwrap()[0].len(), 4, "a repeated `$` must not have blocked");
}

#[tokio::test]
async fn a_malformed_feed_reply_is_an_error() {
    let cases: [(&[&str], Start, &str); 3] = [
        (&["+OK"], Start::Oldest, "batch"),
        (&["*2\r\n+c\r\n*1\r\n*1\r\n*1\r\n+k"], Start::Oldest, "operation"),
        (&["*3\r\n+0\r\n*0\r\n$-1"], Start::Copy, "feed cursor"),
    ];
    for (replies, start, part) in cases {
        let (client, _) = scripted(options(), replies).await;
        assert_eq!(client.feed("a").open(start).await.unwrap_err(), FeedError::Malformed(part));
    }
}

#[tokio::test]
async fn connecting_repeats_a_login_that_the_node_cannot_judge_yet() {
    let (_, log) = scripted(options().password("secret"), &["-LOADING x", "-LOADING x", "+OK"]).await;
    assert_eq!(column(&log, 0), ["AUTH"; 3]);
    let (address, log) = listen(&["-LOADING x", "-WRONGPASS x", "+OK"]);
    let error = options().password("guess").connect([address]).await.err().unwrap();
    assert_eq!((error.code(), column(&log, 0).len()), (Some("WRONGPASS"), 2));
}
