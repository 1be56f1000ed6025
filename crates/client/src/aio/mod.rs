//! The async client.
//!
//! `commands` says what is safe to repeat, `call` retries, `nodes` chooses a node, and `link` owns its socket.
//! `subscription` and `feed` keep a connection of their own.

mod call;
mod commands;
pub(crate) mod feed;
mod link;
mod nodes;
mod options;
mod reply;
mod request;
mod subscription;
#[cfg(test)]
mod tests;

use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use keypact_recovery::retry::Failure;
use redis::{Cmd, Pipeline, RedisFuture, RedisResult, ToRedisArgs, Value};

use call::Call;
use nodes::{Cluster, Lease};
pub use nodes::{NodeStats, Stats};
pub use options::Options;
use reply::{CONFLICT, UNAVAILABLE, misuse};
use request::Request;
pub use subscription::Subscription;

/// Stands in for "no deadline".
const FOREVER: Duration = Duration::from_secs(30 * 365 * 86_400);

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// An async client for a cluster. Clones are cheap and share connections.
///
/// It is a redis-rs connection, so that crate's typed commands, pipelines and scripts work on it. Writes carry an
/// idempotency token and are retried across failovers. [`crate::Outcome::of_result`] says what any result means. A call
/// that is dropped before it completes is uncertain.
///
/// ```no_run
/// use keypact_client::{Client, redis::AsyncTypedCommands};
///
/// # async fn run() -> keypact_client::redis::RedisResult<()> {
/// let mut client = Client::connect(["127.0.0.1:7001", "127.0.0.1:7002"]).await?;
/// let visits = client.incr("visits", 1).await?;
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct Client {
    cluster: Arc<Cluster>,
    timeout: Option<Duration>,
    deadline: Option<Instant>,
    tokens: Tokens,
    /// The connection that holds a `WATCH`, until a transaction takes it.
    watch: Option<Arc<Mutex<Option<Lease>>>>,
}

#[derive(Clone)]
enum Tokens {
    Automatic,
    Off,
    Given(Arc<[u8]>, Duration),
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Client").field(&self.stats()).finish()
    }
}

impl Client {
    /// Connects with the default [`Options`].
    ///
    /// # Errors
    /// As [`Options::connect`].
    pub async fn connect(seeds: impl IntoIterator<Item = impl ToString>) -> RedisResult<Client> {
        Options::new().connect(seeds).await
    }

    /// A handle whose calls each take at most `timeout`, including retries and blocking.
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Client {
        Client { timeout: Some(timeout), ..self.clone() }
    }

    /// A handle whose calls all end by `deadline`.
    #[must_use]
    pub fn with_deadline(&self, deadline: Instant) -> Client {
        Client { deadline: Some(deadline), ..self.clone() }
    }

    /// A handle for one write, script, transaction or pipeline under your own idempotency key, which the cluster keeps
    /// for `retention`. Repeating the call, from any process, returns the first reply.
    #[must_use]
    pub fn with_token(&self, token: impl AsRef<[u8]>, retention: Duration) -> Client {
        Client { tokens: Tokens::Given(token.as_ref().into(), retention), ..self.clone() }
    }

    /// A handle whose writes carry no token, and so are not retried when uncertain.
    #[must_use]
    pub fn without_tokens(&self) -> Client {
        Client { tokens: Tokens::Off, ..self.clone() }
    }

    /// Watches keys. The returned handle runs one atomic pipeline, which fails with the code `CONFLICT` if a key changed
    /// or the watch was lost. It is never resent, because a watch cannot move to another connection.
    ///
    /// # Errors
    /// As any read.
    pub async fn watch(&self, keys: impl ToRedisArgs) -> RedisResult<Client> {
        let command = redis::cmd("WATCH").arg(keys).take();
        let mut requests = [Request::watch(&command)];
        let lease = Call::new(self, self.call_deadline(Duration::ZERO)).run(&mut requests).await;
        let [request] = requests;
        request.into_reply().extract_error()?;
        Ok(Client { watch: Some(Arc::new(Mutex::new(lease))), ..self.clone() })
    }

    /// Runs `body` with a handle from [`Client::watch`], again after each conflict, until the deadline.
    ///
    /// # Errors
    /// Any error of `body`, or the last `CONFLICT`.
    pub async fn transaction<T, F: Future<Output = RedisResult<T>>>(
        &self,
        keys: impl ToRedisArgs,
        mut body: impl FnMut(Client) -> F,
    ) -> RedisResult<T> {
        let (deadline, keys) = (self.call_deadline(Duration::ZERO), keys.to_redis_args());
        let client = self.with_deadline(deadline);
        let mut retry = self.cluster.options.retry.begin(false, self.cluster.now_ns());
        loop {
            let conflict = match body(client.watch(&keys).await?).await {
                // A script may use the same code after it has written.
                Err(error)
                    if error.code() == Some(CONFLICT)
                        && crate::Outcome::of_error(&error) == crate::Outcome::NotApplied =>
                {
                    error
                }
                result => return result,
            };
            let wait_ns = retry.failed(Failure::NotApplied, None, self.cluster.now_ns(), nodes::random());
            match wait_ns.map(Duration::from_nanos) {
                Ok(wait) if Instant::now() + wait < deadline => tokio::time::sleep(wait).await,
                _ => return Err(conflict),
            }
        }
    }

    /// Subscribes to channels, on a connection of its own.
    ///
    /// # Errors
    /// If no node is reachable or the subscription is refused.
    pub async fn subscribe(&self, channels: impl ToRedisArgs) -> RedisResult<Subscription> {
        Subscription::open(self, redis::cmd("SUBSCRIBE").arg(channels).take()).await
    }

    /// Subscribes to channel patterns.
    ///
    /// # Errors
    /// As [`Client::subscribe`].
    pub async fn psubscribe(&self, patterns: impl ToRedisArgs) -> RedisResult<Subscription> {
        Subscription::open(self, redis::cmd("PSUBSCRIBE").arg(patterns).take()).await
    }

    /// Retry counters, and each node's circuit breaker.
    #[must_use]
    pub fn stats(&self) -> Stats {
        self.cluster.stats()
    }

    fn call_deadline(&self, blocking: Duration) -> Instant {
        let default = self.cluster.options.timeout.saturating_add(blocking);
        let timeout = self.timeout.unwrap_or(if self.deadline.is_some() { FOREVER } else { default });
        let end = Instant::now() + timeout.min(FOREVER);
        self.deadline.map_or(end, |deadline| deadline.min(end))
    }

    /// Returns one reply per request.
    async fn execute(&self, mut requests: Vec<Request<'_>>) -> RedisResult<Vec<Value>> {
        let blocking = requests.iter().filter_map(|request| request.blocks);
        let deadline = self.call_deadline(blocking.fold(Duration::ZERO, Duration::saturating_add));
        // All or none: a write without a token would overtake an earlier one whose token is refused.
        let is_tokenless =
            |request: &Request<'_>| request.only_key().is_some_and(|key| self.cluster.is_tokenless(key));
        let tokenless = requests.iter().all(|request| request.is_read() || is_tokenless(request));
        for (index, request) in requests.iter_mut().enumerate() {
            request.assign_token(self, index, !tokenless);
        }
        // Keyless and blocking commands wait until the keyed ones before them need no more retries.
        for run in requests.chunk_by_mut(|a, b| a.is_barrier() == b.is_barrier()) {
            if let Some(lease) = Call::new(self, deadline).run(run).await {
                lease.release();
            }
        }
        let replies: Vec<Value> = requests.into_iter().map(Request::into_reply).collect();
        let none_ran = || {
            replies.iter().all(|reply| reply::code(reply) == Some(UNAVAILABLE) && !reply::is_marked(reply))
        };
        match replies.first() {
            Some(Value::ServerError(error)) if none_ran() => Err(error.clone().into()),
            _ => Ok(replies),
        }
    }

    async fn execute_transaction(&self, pipeline: &Pipeline) -> RedisResult<Value> {
        let mut request = Request::transaction(pipeline)?;
        let Some(watch) = &self.watch else { return Ok(self.execute(vec![request]).await?.remove(0)) };
        let lease = lock(watch).take().ok_or_else(|| misuse("a watch covers only one transaction".into()))?;
        request.assign_token(self, 0, false);
        Ok(Call::new(self, self.call_deadline(Duration::ZERO)).run_watched(lease, request).await)
    }
}

impl redis::aio::ConnectionLike for Client {
    fn req_packed_command<'a>(&'a mut self, command: &'a Cmd) -> RedisFuture<'a, Value> {
        Box::pin(async move { Ok(self.execute(vec![Request::command(command)?]).await?.remove(0)) })
    }

    fn req_packed_commands<'a>(
        &'a mut self,
        pipeline: &'a Pipeline,
        _: usize,
        _: usize,
    ) -> RedisFuture<'a, Vec<Value>> {
        Box::pin(async move {
            if !pipeline.is_transaction() {
                let requests = pipeline.cmd_iter().map(Request::command).collect::<RedisResult<_>>()?;
                return self.execute(requests).await;
            }
            match self.execute_transaction(pipeline).await? {
                Value::ServerError(error) => Err(error.into()),
                reply => Ok(vec![reply]),
            }
        })
    }

    fn get_db(&self) -> i64 {
        self.cluster.options.database.into()
    }
}
