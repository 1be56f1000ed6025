//! Moves money exactly once, however often it is run with the same idempotency key.
//!
//! `cargo run -p keypact-client --example transfer -- 127.0.0.1:7001 order-1234`

use std::time::Duration;

use keypact_client::redis::{AsyncTypedCommands, RedisResult, pipe};
use keypact_client::{Client, Outcome};

const DAY: Duration = Duration::from_secs(86_400);

/// Returns both new balances. The accounts may be in different partitions.
async fn transfer_funds(
    client: &Client,
    key: &str,
    from: &str,
    to: &str,
    amount: i64,
) -> RedisResult<(i64, i64)> {
    pipe().atomic().decr(from, amount).incr(to, amount).query_async(&mut client.with_token(key, DAY)).await
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> RedisResult<()> {
    let argument = |index, default: &str| std::env::args().nth(index).unwrap_or(default.to_owned());
    let (seeds, key) = (argument(1, "127.0.0.1:7001"), argument(2, "order-1234"));
    let mut client = Client::connect(seeds.split(',')).await?;
    client.mset_nx(&[("account:ann", 100), ("account:ben", 100)]).await?;
    for _ in 0..2 {
        let result = transfer_funds(&client, &key, "account:ann", "account:ben", 30).await;
        if Outcome::of_result(&result) == Outcome::Uncertain {
            eprintln!("the result is unknown; it is safe to run again with the key {key}");
        }
        let (ann, ben) = result?;
        println!("ann has {ann}, ben has {ben}");
    }
    Ok(())
}
