//! Subscriptions that move to another node, and say so.

use std::collections::VecDeque;
use std::fmt;
use std::time::{Duration, Instant};

use redis::{Cmd, Msg, RedisResult, ServerError, Value};
use tokio::time::timeout_at;

use super::Client;
use super::call::Call;
use super::link::Replies;
use super::nodes::Lease;
use super::reply::{self, UNAVAILABLE, misuse, server_error};

/// Beyond this the node buffers, and disconnects a subscriber that falls too far behind.
const BUFFERED_MESSAGES: usize = 256;

/// Messages from [`Client::subscribe`]. Drop it to unsubscribe.
pub struct Subscription {
    client: Client,
    command: Cmd,
    connection: Option<Connection>,
    /// The loss to report once the subscription is restored.
    gap: Option<ServerError>,
}

struct Connection {
    lease: Lease,
    values: Replies,
    /// Messages that arrived before the last channel was confirmed.
    early: VecDeque<Msg>,
    quiet_since: Instant,
    is_pinged: bool,
}

impl fmt::Debug for Subscription {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Subscription").field("connected", &self.connection.is_some()).finish_non_exhaustive()
    }
}

impl Subscription {
    pub(super) async fn open(client: &Client, command: Cmd) -> RedisResult<Subscription> {
        if command.args_iter().len() < 2 {
            return Err(misuse("a subscription needs at least one channel".into()));
        }
        let mut subscription = Subscription { client: client.clone(), command, connection: None, gap: None };
        subscription.connect().await?;
        subscription.client.deadline = None;
        Ok(subscription)
    }

    /// Waits for the next message. Cancelling the wait loses nothing.
    ///
    /// # Errors
    /// The code `GAP`, or the node's reason such as `TOPICGAP`, once the subscription has been restored after a
    /// disconnection: messages may be missing. `UNAVAILABLE` if it could not be restored in time. Call again to go on.
    pub async fn next_message(&mut self) -> RedisResult<Msg> {
        if let Some(connection) = &mut self.connection {
            match connection.receive(&self.client).await {
                Ok(message) => return Ok(message),
                Err(gap) => (self.connection, self.gap) = (None, Some(gap)),
            }
        }
        self.connect().await?;
        Err(self.gap.take().expect("a lost connection leaves its reason").into())
    }

    async fn connect(&mut self) -> RedisResult<()> {
        let deadline = self.client.call_deadline(Duration::ZERO);
        let mut call = Call::new(&self.client, deadline);
        while self.connection.is_none() {
            match Connection::open(&self.client, &self.command, deadline).await {
                Ok(connection) => self.connection = Some(connection),
                Err(error) if error.code() == UNAVAILABLE => call.back_off().await.map_err(|_| error)?,
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }
}

impl Connection {
    async fn open(client: &Client, command: &Cmd, deadline: Instant) -> Result<Connection, ServerError> {
        let lost = || server_error(UNAVAILABLE, "the node did not confirm the subscription");
        let mut lease = client.cluster.acquire(true, deadline).await?;
        let sent = lease.link.send(command.get_packed_command(), usize::MAX, BUFFERED_MESSAGES).await;
        let (mut values, mut early) = (sent.ok_or_else(lost)?, VecDeque::new());
        let until = deadline.min(Instant::now() + client.cluster.options.reply_timeout);
        let mut unconfirmed = command.args_iter().len() - 1;
        while unconfirmed > 0 {
            match timeout_at(until.into(), values.recv()).await {
                Ok(Some(refusal)) if reply::is_transient(&refusal) => {
                    client.cluster.demote(&lease.node);
                    return Err(server_error(UNAVAILABLE, &reply::describe(&refusal)));
                }
                Ok(Some(Value::ServerError(error))) => return Err(error),
                Ok(Some(value)) => match Msg::from_owned_value(value) {
                    Some(message) => early.push_back(message),
                    None => unconfirmed -= 1,
                },
                Ok(None) | Err(_) => {
                    lease.record_failure();
                    client.cluster.demote(&lease.node);
                    return Err(lost());
                }
            }
        }
        lease.record_success();
        Ok(Connection { lease, values, early, quiet_since: Instant::now(), is_pinged: false })
    }

    async fn receive(&mut self, client: &Client) -> Result<Msg, ServerError> {
        loop {
            if let Some(message) = self.early.pop_front() {
                return Ok(message);
            }
            let until = self.quiet_since + client.cluster.options.reply_timeout;
            let received = timeout_at(until.into(), self.values.recv()).await;
            let was_pinged = std::mem::replace(&mut self.is_pinged, received.is_err());
            self.quiet_since = Instant::now();
            match received {
                // A refused `PING` shows that the node is alive, too.
                Ok(Some(Value::ServerError(error))) if error.code() != "NOPERM" => return Err(error),
                Ok(Some(value)) => self.early.extend(Msg::from_owned_value(value)),
                Err(_) if !was_pinged => self.lease.link.send_more(redis::cmd("PING").get_packed_command()),
                Ok(None) | Err(_) => {
                    let address = &self.lease.node.address;
                    return Err(server_error("GAP", &format!("lost {address}; messages may be missing")));
                }
            }
        }
    }
}
