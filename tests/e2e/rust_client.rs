//! The Rust side of `test_rust_client.py`: `client_workload MODE SEED [USER PASSWORD CA]`.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::TryStreamExt;
use keypact_client::feed::{Cause, Event, Feed, FeedError, Start};
use keypact_client::redis::{self, AsyncTypedCommands, RedisResult, Script, cmd, pipe};
use keypact_client::{Client, Options, Outcome};

const MINUTE: Duration = Duration::from_secs(60);
static STOP: AtomicBool = AtomicBool::new(false);

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let arguments: Vec<String> = std::env::args().collect();
    if arguments[1] == "redis-rs" {
        return Ok(redis_rs(&arguments[2])?);
    }
    let mut options = Options::new().timeout(MINUTE).reply_timeout(Duration::from_secs(1));
    if let [user, password, ca] = &arguments[3..] {
        options = options.user(user, password).tls_ca(&std::fs::read(ca)?)?.database(2);
    }
    let mut client = options.connect_timeout(Duration::from_secs(10)).connect([&arguments[2]]).await?;
    match arguments[1].as_str() {
        "commands" => commands(client).await?,
        "feed" => feed(client).await?,
        "load" => load(client).await?,
        _ => println!("{}", client.incr("visits", 1).await?),
    }
    Ok(())
}

/// Uses redis-rs without Keypact's client, and prints a counter that it has raised by two.
fn redis_rs(address: &str) -> RedisResult<()> {
    use redis::Commands;

    let mut connection = redis::Client::open(format!("redis://{address}/"))?.get_connection()?;
    let key = format!("key-{address}");
    let () = connection.set(&key, "value")?;
    let value: String = connection.get(&key)?;
    assert_eq!(value, "value");
    let (exists, values): (bool, Vec<Option<String>>) =
        pipe().cmd("EXISTS").arg(&key).cmd("MGET").arg(&[&key, "absent"]).query(&mut connection)?;
    assert_eq!((exists, values), (true, vec![Some("value".to_owned()), None]));
    let error = connection.incr::<_, _, i64>(&key, 1).expect_err("the value is text");
    assert!(error.to_string().contains("not an integer"), "{error}");
    let counter: i64 = connection.incr("counter", 2)?;
    println!("{counter}");
    Ok(())
}

async fn increment_watched(client: Client, key: &str) -> RedisResult<()> {
    let body = |mut watched: Client| async move {
        let value = watched.get_int(key).await?.unwrap_or(0);
        pipe().atomic().set(key, value + 1).exec_async(&mut watched).await
    };
    client.transaction(key, body).await
}

async fn commands(mut client: Client) -> RedisResult<()> {
    for key in ["plain", "gossip:a", "gossip:b"] {
        assert_eq!(pipe().incr(key, 1).get(key).incr(key, 1).query_async(&mut client).await, Ok((1, 1, 2)));
        assert_eq!(pipe().atomic().incr(key, 1).get(key).query_async(&mut client).await, Ok((3, 3)));
        assert_eq!(Outcome::of_result(&client.sadd(key, 1).await), Outcome::NotApplied);
    }
    assert_eq!(client.del(&["plain", "gossip:a"]).await, Ok(2));
    assert_eq!(Script::new("return 7").invoke_async(&mut client).await, Ok(7));
    assert_eq!(pipe().atomic().publish("nobody", 1).query_async(&mut client).await, Ok((0,)));
    let failing = Script::new("redis.call('INCR', KEYS[1]) error('late')");
    let result = failing.key("half").invoke_async::<()>(&mut client).await;
    assert_eq!((Outcome::of_result(&result), client.get_int("half").await?), (Outcome::Uncertain, Some(1)));
    let result = pipe().atomic().incr("half", 1).cmd("NONSENSE").exec_async(&mut client).await;
    assert_eq!((Outcome::of_result(&result), client.get_int("half").await?), (Outcome::NotApplied, Some(1)));

    let mut once = client.with_token("order-1", MINUTE);
    assert_eq!((once.incr("paid", 5).await?, once.incr("paid", 5).await?), (5, 5));
    assert_eq!(once.incr("paid", 6).await.expect_err("another command").code(), Some("ONCEMISMATCH"));
    assert_eq!(once.incr("gossip:a", 1).await.expect_err("no tokens").code(), Some("UNSUPPORTED"));

    let tasks: Vec<_> = (0..8).map(|_| tokio::spawn(increment_watched(client.clone(), "watched"))).collect();
    for task in tasks {
        task.await.expect("no panic")?;
    }
    assert_eq!(client.get_int("watched").await?, Some(8));

    let mut waiter = client.clone();
    let (popped, pushed) = tokio::join!(waiter.blpop("jobs", 0.0), client.rpush("jobs", "one"));
    assert_eq!((popped?, pushed?), (Some(["jobs".to_owned(), "one".to_owned()]), 1));
    let result = client.with_timeout(Duration::from_millis(50)).blpop("jobs", 0.0).await;
    assert!(result.is_err(), "the deadline ends a command that blocks");

    let mut subscription = client.psubscribe(&["news:*", "other"]).await?;
    client.publish("news:1", "hello").await?;
    assert_eq!(subscription.next_message().await?.get_payload_bytes(), b"hello");
    cmd("FLUSHALL").exec_async(&mut client).await
}

/// The commands that repeat each transaction or page, and the last cursor.
async fn drain(feed: &Feed, start: Start) -> Result<(Vec<String>, String), FeedError> {
    let events: Vec<Event> = feed.clone().until_caught_up().open(start).await?.try_collect().await?;
    let (mut commands, mut last) = (Vec::new(), String::new());
    for event in events {
        let (changes, cause) = match event {
            Event::Copy(changes) => (changes, Cause::Scan),
            Event::Transaction(transaction) => (transaction.changes, Cause::Write),
            Event::Cursor(cursor) => {
                last = cursor;
                continue;
            }
            other => panic!("unexpected {other:?}"),
        };
        assert!(changes.iter().all(|change| change.cause == cause), "{changes:?}");
        let words: Vec<&[u8]> = changes.iter().filter_map(|change| change.command()).flatten().collect();
        commands.extend((!words.is_empty()).then(|| words.join(&b' ').escape_ascii().to_string()));
    }
    Ok((commands, last))
}

async fn feed(mut client: Client) -> Result<(), Box<dyn std::error::Error>> {
    let feed = client.feed("default");
    client.incr("a", 5).await?;
    let (copy, cursor) = drain(&feed, Start::Copy).await?;
    assert_eq!(copy, ["set a 5"]);
    feed.save("reader", &cursor).await?;
    let mut live = feed.clone().matching("b").open(Start::Now).await?;
    pipe().atomic().del("a").rpush("b", "x").exec_async(&mut client).await?;
    for start in [Start::Cursor(cursor.clone()), Start::Reader("reader".into())] {
        assert_eq!(drain(&feed, start).await?.0, ["del a rpush b x"]);
    }
    assert_eq!(drain(&feed.clone().count(1), Start::Oldest).await?.0, ["set a 5", "del a rpush b x"]);
    assert!(matches!(live.try_next().await?, Some(Event::Cursor(_))));
    assert!(
        matches!(live.try_next().await?, Some(Event::Transaction(matched)) if matched.changes.len() == 1)
    );

    // A raw read that blocks must leave the shared connection to the write that wakes it.
    let (now, mut reader) = (drain(&feed, Start::Now).await?.1, client.clone());
    let read = cmd("FEED").arg(&["READ", "default", &now, "BLOCK", "0"]).take();
    tokio::try_join!(read.exec_async(&mut reader), client.del("b"))?;

    for size in ["off", "1mb"] {
        cmd("KEYSPACE").arg(&["ALTER", "default", "FEED", size]).exec_async(&mut client).await?;
    }
    assert!(matches!(drain(&feed, Start::Cursor(cursor)).await, Err(FeedError::Gap(_))));
    let unknown = drain(&feed, Start::Reader("nobody".into())).await;
    assert!(matches!(unknown, Err(FeedError::Refused(reply)) if reply.code == "NOREADER"));
    Ok(())
}

/// Increments one counter until told to stop, and prints how many calls were applied and uncertain.
async fn count(mut client: Client, kind: &str, number: u32) {
    let (key, twin) = (&format!("{kind}:{number}"), &format!("twin:{kind}:{number}"));
    let (script, mut outcomes) = (Script::new("return redis.call('INCR', KEYS[1])"), [0; 3]);
    while !STOP.load(Ordering::Relaxed) {
        let result = match kind {
            "script" => script.key(key).invoke_async(&mut client).await,
            "pipeline" => pipe().incr(key, 1).incr(twin, 1).exec_async(&mut client).await,
            "atomic" => pipe().atomic().incr(key, 1).incr(twin, 1).exec_async(&mut client).await,
            "watched" => increment_watched(client.clone(), key).await,
            "tokenless" => client.without_tokens().incr(key, 1).await.map(drop),
            _ => client.incr(key, 1).await.map(drop),
        };
        outcomes[Outcome::of_result(&result.inspect_err(|error| eprintln!("{key}: {error}"))) as usize] += 1;
    }
    println!("{key} {} {} {}", outcomes[0], outcomes[1], outcomes[2]);
}

/// Runs until a message arrives on the channel `stop`.
async fn load(client: Client) -> RedisResult<()> {
    let (mut subscription, mut gaps) = (client.subscribe("stop").await?, 0);
    let mut tasks = tokio::task::JoinSet::new();
    for kind in ["plain", "script", "pipeline", "atomic", "watched", "tokenless"] {
        (0..4).for_each(|number| drop(tasks.spawn(count(client.clone(), kind, number))));
    }
    while subscription.next_message().await.is_err() {
        gaps += 1;
    }
    STOP.store(true, Ordering::Relaxed);
    tasks.join_all().await;
    let stats = client.stats();
    println!(
        "stats {} {gaps} {}",
        stats.retries,
        stats.nodes.iter().map(|node| node.counts.opened).sum::<u64>()
    );
    Ok(())
}
