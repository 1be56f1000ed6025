//! The known nodes, their connections and their circuit breakers.
//!
//! Any node serves any key. The client stays with one until it fails, which keeps its publications in order and lets it
//! read its own writes on gossip keyspaces.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use keypact_recovery::circuit_breaker::{Counts, Outcome, SharedBreaker, SharedPermit, State};
use keypact_recovery::retry::Budget;
use redis::{RedisResult, ServerError, Value};
use tokio::time::timeout_at;

use super::link::Link;
use super::options::invalid;
use super::reply::{self, UNAVAILABLE, server_error};
use super::{Options, lock};

const MAX_NODES: usize = 1_024;
const MAX_IDLE_LINKS: usize = 32;
const MAX_TOKENLESS_PREFIXES: usize = 1_024;
/// After this long, a keyspace that refused a token is asked again.
const TOKENLESS_FOR: Duration = Duration::from_secs(10);
/// A shorter silence says more about the caller's deadline than about the node.
const MIN_SUSPECT_SILENCE: Duration = Duration::from_millis(50);

/// A client's counters since it connected.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Stats {
    /// First tries.
    pub calls: u64,
    /// Further tries.
    pub retries: u64,
    /// Retries refused because the budget was empty.
    pub budget_refusals: u64,
    /// Commands and transactions that ended with `UNCERTAIN`.
    pub uncertain: u64,
    /// The nodes in the order in which they are tried.
    pub nodes: Vec<NodeStats>,
}

/// One node as a client sees it.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct NodeStats {
    /// `HOST:PORT`.
    pub address: String,
    /// The state of its circuit breaker.
    pub breaker: State,
    /// The breaker's counters.
    pub counts: Counts,
}

pub(super) struct Node {
    pub(super) address: String,
    is_seed: bool,
    breaker: Arc<SharedBreaker>,
    shared: Mutex<Option<Arc<Link>>>,
    /// Held while the shared link is opened, so that concurrent calls open only one.
    connecting: tokio::sync::Mutex<()>,
    /// For blocking commands, watches and subscriptions.
    idle: Mutex<Vec<Arc<Link>>>,
}

/// A link in use by one try.
pub(super) struct Lease {
    pub(super) node: Arc<Node>,
    pub(super) link: Arc<Link>,
    is_exclusive: bool,
    permit: Option<SharedPermit<Arc<SharedBreaker>>>,
}

impl Lease {
    pub(super) fn record_success(&mut self) {
        self.permit.take().into_iter().for_each(|permit| permit.record(Outcome::Success));
    }

    /// Also retires the link. Calls that still wait on it keep it open.
    pub(super) fn record_failure(&mut self) {
        self.permit.take().into_iter().for_each(|permit| permit.record(Outcome::Error));
        lock(&self.node.shared).take_if(|link| Arc::ptr_eq(link, &self.link));
        lock(&self.node.idle).clear();
    }

    /// Offers the link for reuse. It must have no pending reply, watch or subscription.
    pub(super) fn release(self) {
        if self.is_exclusive {
            let mut idle = lock(&self.node.idle);
            idle.truncate(MAX_IDLE_LINKS - 1);
            idle.push(self.link);
        }
    }
}

/// Demotes a node if the caller gives up while connecting, so that short calls do not all wait for the same node.
struct Connecting<'a> {
    cluster: &'a Cluster,
    node: &'a Arc<Node>,
    /// `None` once the attempt has ended.
    since: Option<Instant>,
}

impl Drop for Connecting<'_> {
    fn drop(&mut self) {
        let is_in_use = || lock(&self.node.shared).as_ref().is_some_and(|link| link.is_open());
        if self.since.is_some_and(|since| since.elapsed() >= MIN_SUSPECT_SILENCE || !is_in_use()) {
            self.cluster.demote(self.node);
        }
    }
}

pub(super) struct Cluster {
    pub(super) options: Options,
    pub(super) budget: Mutex<Budget>,
    pub(super) uncertain: AtomicU64,
    /// The preferred node comes first.
    nodes: Mutex<Vec<Arc<Node>>>,
    /// Key prefixes whose keyspace refused a token, and when.
    tokenless: Mutex<HashMap<Vec<u8>, Instant>>,
    token_prefix: u128,
    tokens_issued: AtomicU64,
    started: Instant,
}

pub(super) fn random() -> u64 {
    RandomState::new().hash_one(())
}

fn new_node(address: &str, is_seed: bool, options: &Options) -> RedisResult<Arc<Node>> {
    let is_valid = |(host, port): (&str, &str)| {
        !host.is_empty() && !host.contains(['/', '@', ',']) && port.parse::<u16>().is_ok()
    };
    if !address.rsplit_once(':').is_some_and(is_valid) {
        return Err(invalid("each seed must be one HOST:PORT"));
    }
    let breaker = Arc::new(SharedBreaker::new(options.breaker).map_err(invalid)?);
    let (shared, connecting, idle) = Default::default();
    Ok(Arc::new(Node { address: address.to_owned(), is_seed, breaker, shared, connecting, idle }))
}

impl Cluster {
    pub(super) fn new(options: Options, seeds: &[String]) -> RedisResult<Cluster> {
        options.retry.check().map_err(invalid)?;
        if seeds.is_empty() {
            return Err(invalid("no seed address was given"));
        }
        if options.budget.capacity == 0 {
            return Err(invalid("the budget's capacity must be at least 1"));
        }
        let nodes = seeds.iter().map(|seed| new_node(seed, true, &options)).collect::<RedisResult<_>>()?;
        let mut prefix = [0; 16];
        getrandom::fill(&mut prefix[..12]).map_err(invalid)?;
        Ok(Cluster {
            budget: Mutex::new(Budget::full(options.budget, 0)),
            options,
            uncertain: AtomicU64::new(0),
            nodes: Mutex::new(nodes),
            tokenless: Mutex::default(),
            token_prefix: u128::from_le_bytes(prefix),
            tokens_issued: AtomicU64::new(0),
            started: Instant::now(),
        })
    }

    pub(super) fn now_ns(&self) -> u64 {
        self.started.elapsed().as_nanos() as u64
    }

    pub(super) fn stats(&self) -> Stats {
        let budget = lock(&self.budget).counts();
        let describe = |node: &Arc<Node>| {
            let (breaker, counts) = node.breaker.with(|breaker, _| (breaker.state(), breaker.counts()));
            NodeStats { address: node.address.clone(), breaker, counts }
        };
        Stats {
            calls: budget.first_tries,
            retries: budget.retries,
            budget_refusals: budget.refused,
            uncertain: self.uncertain.load(Ordering::Relaxed),
            nodes: lock(&self.nodes).iter().map(describe).collect(),
        }
    }

    pub(super) fn new_token(&self) -> Vec<u8> {
        format!("{:x}-{:x}", self.token_prefix, self.tokens_issued.fetch_add(1, Ordering::Relaxed))
            .into_bytes()
    }

    /// The part of a key that selects its keyspace.
    fn prefix<'a>(&self, key: &'a [u8]) -> &'a [u8] {
        let colon = key.iter().position(|byte| *byte == b':').filter(|_| self.options.database == 0);
        &key[..colon.map_or(0, |at| at + 1)]
    }

    pub(super) fn is_tokenless(&self, key: &[u8]) -> bool {
        lock(&self.tokenless).get(self.prefix(key)).is_some_and(|since| since.elapsed() < TOKENLESS_FOR)
    }

    pub(super) fn note_tokenless(&self, key: &[u8]) {
        let mut tokenless = lock(&self.tokenless);
        if tokenless.len() >= MAX_TOKENLESS_PREFIXES {
            tokenless.clear();
        }
        tokenless.insert(self.prefix(key).to_vec(), Instant::now());
    }

    /// Moves on to the next node, unless another call already has.
    pub(super) fn demote(&self, node: &Arc<Node>) {
        let mut nodes = lock(&self.nodes);
        if Arc::ptr_eq(&nodes[0], node) {
            nodes.rotate_left(1);
        }
    }

    /// Leaves a node that has not replied since `since`.
    pub(super) fn timed_out(&self, lease: &mut Lease, since: Instant) {
        if since.elapsed() >= MIN_SUSPECT_SILENCE {
            lease.record_failure();
            self.demote(&lease.node);
        }
    }

    /// Returns once a node no longer answers on its shared link. A command that blocks cannot tell by itself.
    pub(super) async fn until_silent(&self, node: &Node) {
        let Options { connect_timeout, reply_timeout, .. } = self.options;
        loop {
            tokio::time::sleep(reply_timeout).await;
            // Any reply will do, including a refusal.
            let is_alive = async {
                let link = match self.link(node, false).await {
                    Ok(link) => link,
                    Err(error) => return error.code() != UNAVAILABLE,
                };
                if let Some(mut reply) = link.send(redis::cmd("PING").get_packed_command(), 1, 1).await {
                    reply.recv().await;
                }
                true
            };
            if tokio::time::timeout(connect_timeout + reply_timeout, is_alive).await != Ok(true) {
                return;
            }
        }
    }

    /// A link to the first node that is reachable. Fails with `UNAVAILABLE`, or with a node's refusal of the credentials.
    pub(super) async fn acquire(&self, is_exclusive: bool, deadline: Instant) -> Result<Lease, ServerError> {
        let (nodes, mut causes) = (lock(&self.nodes).clone(), Vec::new());
        for node in nodes {
            let now = Instant::now();
            if now >= deadline {
                causes.push("the deadline has passed".to_owned());
                break;
            }
            let mut cause = "its circuit breaker is open".to_owned();
            if let Ok(permit) = SharedPermit::of(&node.breaker) {
                let until = deadline.min(now + self.options.connect_timeout);
                cause = match timeout_at(until.into(), self.link_or_demote(&node, is_exclusive)).await {
                    Ok(Ok(link)) => return Ok(Lease { node, link, is_exclusive, permit: Some(permit) }),
                    Ok(Err(error)) if error.code() != UNAVAILABLE => return Err(error),
                    Ok(Err(error)) => error.details().unwrap_or_default().to_owned(),
                    Err(_) if until == deadline && until - now < MIN_SUSPECT_SILENCE => continue,
                    Err(_) => "timed out while connecting".to_owned(),
                };
                permit.record(Outcome::Error);
            }
            causes.push(format!("{}: {cause}", node.address));
            self.demote(&node);
        }
        Err(server_error(UNAVAILABLE, &format!("no node was reached: {}", causes.join("; "))))
    }

    /// As `link`, but also notices a node whose callers all give up before their timeouts.
    async fn link_or_demote(&self, node: &Arc<Node>, is_exclusive: bool) -> Result<Arc<Link>, ServerError> {
        if lock(&node.shared).take_if(|link| link.is_silent_for(self.options.reply_timeout)).is_some() {
            lock(&node.idle).clear();
            return Err(server_error(UNAVAILABLE, "no reply in time"));
        }
        let mut connecting = Connecting { cluster: self, node, since: Some(Instant::now()) };
        let link = self.link(node, is_exclusive).await;
        connecting.since = None;
        link
    }

    async fn link(&self, node: &Node, is_exclusive: bool) -> Result<Arc<Link>, ServerError> {
        if is_exclusive {
            let idle = lock(&node.idle).pop().filter(|link| link.is_open());
            return if let Some(link) = idle { Ok(link) } else { self.connect(&node.address).await };
        }
        let current = || lock(&node.shared).clone().filter(|link| link.is_open());
        if let Some(link) = current() {
            return Ok(link);
        }
        let _connecting = node.connecting.lock().await;
        let link = if let Some(link) = current() { link } else { self.connect(&node.address).await? };
        *lock(&node.shared) = Some(link.clone());
        Ok(link)
    }

    async fn connect(&self, address: &str) -> Result<Arc<Link>, ServerError> {
        let unavailable = |cause: &str| server_error(UNAVAILABLE, cause);
        let closed = || unavailable("the connection was closed; does the node require TLS?");
        let link =
            Link::open(address, &self.options).await.map_err(|error| unavailable(&error.to_string()))?;
        let mut setup = redis::pipe();
        if let Some((user, password)) = &self.options.credentials {
            setup.cmd("AUTH").arg(user).arg(password);
        }
        if self.options.database != 0 {
            setup.cmd("SELECT").arg(self.options.database);
        }
        let count = setup.cmd("CLUSTER").arg("NODES").len();
        let mut replies = link.send(setup.get_packed_pipeline(), count, count).await.ok_or_else(closed)?;
        for number in 1..=count {
            match replies.recv().await.ok_or_else(closed)? {
                Value::ServerError(error)
                    if error.details().is_some_and(|text| text.starts_with("max number")) =>
                {
                    return Err(unavailable("the node has too many clients"));
                }
                Value::ServerError(error)
                    if error.details().is_some_and(|text| text.contains("requires TLS")) =>
                {
                    return Err(unavailable("the node requires TLS; see Options::tls_ca"));
                }
                // The node is starting or cut off, and another may serve.
                refusal if number < count && reply::is_transient(&refusal) => {
                    return Err(unavailable(&reply::describe(&refusal)));
                }
                // Discovery is optional: a user may lack the permission.
                Value::ServerError(error) if number < count || error.code() == "NOAUTH" => return Err(error),
                Value::BulkString(text) if self.options.discovery => {
                    self.discover(&String::from_utf8_lossy(&text))
                }
                _ => {}
            }
        }
        Ok(Arc::new(link))
    }

    /// Replaces the discovered nodes with those in a `CLUSTER NODES` reply. Seeds always stay.
    fn discover(&self, reply: &str) {
        let members: Vec<&str> =
            reply.lines().filter_map(|line| line.split([' ', '@']).nth(1)).take(MAX_NODES).collect();
        let mut nodes = lock(&self.nodes);
        nodes.retain(|node| node.is_seed || members.contains(&node.address.as_str()));
        for address in members {
            if nodes.iter().all(|node| node.address != address) {
                nodes.extend(new_node(address, false, &self.options));
            }
        }
    }
}
