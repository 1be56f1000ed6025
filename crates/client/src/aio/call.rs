//! The retry loop.
//!
//! Invariant: a write that may have been applied is sent again only under the same token.

use std::collections::HashSet;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use keypact_recovery::retry::{Failure, GiveUp, Retry};
use redis::Value;
use tokio::time::timeout_at;

use super::commands::Kind;
use super::nodes::{Cluster, Lease, random};
use super::reply::{self, CONFLICT, UNAVAILABLE, UNCERTAIN};
use super::request::{Next, Request};
use super::{Client, FOREVER, lock};

pub(super) struct Call<'a> {
    cluster: &'a Cluster,
    deadline: Instant,
    retry: Retry,
    reply_timeout: Duration,
}

fn pending<'a, 'b>(requests: &'a mut [Request<'b>]) -> Vec<&'a mut Request<'b>> {
    requests.iter_mut().filter(|request| request.next != Next::Done).collect()
}

impl Call<'_> {
    pub(super) fn new(client: &Client, deadline: Instant) -> Call<'_> {
        let cluster = &*client.cluster;
        let mut policy = cluster.options.retry;
        let remaining_ns = deadline.saturating_duration_since(Instant::now()).as_nanos() as u64;
        policy.deadline_ns = Some(remaining_ns.min(policy.deadline_ns.unwrap_or(u64::MAX)));
        lock(&cluster.budget).first_try();
        let retry = policy.begin(true, cluster.now_ns());
        Call { cluster, deadline, retry, reply_timeout: cluster.options.reply_timeout }
    }

    /// Waits for the next try.
    pub(super) async fn back_off(&mut self) -> Result<(), GiveUp> {
        let (budget, now_ns) = (&self.cluster.budget, self.cluster.now_ns());
        let wait_ns = self.retry.failed(Failure::NotApplied, Some(&mut lock(budget)), now_ns, random())?;
        tokio::time::sleep(Duration::from_nanos(wait_ns)).await;
        Ok(())
    }

    /// Tries until every request is done. Returns the last try's lease if all its replies arrived.
    pub(super) async fn run(mut self, requests: &mut [Request<'_>]) -> Option<Lease> {
        loop {
            let started = Instant::now();
            let lease = self.try_once(&mut pending(requests)).await;
            if requests.iter().any(|request| request.next != Next::Done) {
                keep_order(requests);
            }
            if requests.iter().any(|request| request.next == Next::Retry) {
                // Another try as slow as this one would only turn a refusal into an uncertain timeout.
                let is_refused = lease.is_some() && !requests.iter().any(Request::ended_uncertain);
                let is_late = is_refused && Instant::now() + started.elapsed() > self.deadline;
                if let Err(why) = if is_late { Err(GiveUp::Deadline) } else { self.back_off().await } {
                    let why = format!("after {} retries: {why}", self.retry.retries());
                    pending(requests).into_iter().for_each(|request| request.give_up(&why));
                }
            }
            if requests.iter().all(|request| request.next == Next::Done) {
                let uncertain = requests.iter().filter(|request| request.ended_uncertain()).count();
                self.cluster.uncertain.fetch_add(uncertain as u64, Ordering::Relaxed);
                return lease;
            }
        }
    }

    /// Sends a transaction once, on the connection that holds its watch.
    pub(super) async fn run_watched(mut self, mut lease: Lease, mut request: Request<'_>) -> Value {
        self.reply_timeout = FOREVER;
        let is_complete = self.exchange(&mut lease, &mut [&mut request]).await;
        if is_complete && reply::code(&request.reply).is_none() {
            lease.release();
        }
        let is_retryable = std::mem::replace(&mut request.next, Next::Done) != Next::Done;
        if request.ended_uncertain() {
            self.cluster.uncertain.fetch_add(1, Ordering::Relaxed);
        } else if request.reply == Value::Nil {
            return reply::error(CONFLICT, "a watched key changed");
        } else if is_retryable {
            return reply::error(
                CONFLICT,
                &format!("the watch was lost: {}", reply::describe(&request.reply)),
            );
        }
        request.into_reply()
    }

    async fn try_once(&mut self, requests: &mut [&mut Request<'_>]) -> Option<Lease> {
        let blocks = requests.iter().any(|request| request.blocks.is_some());
        match self.cluster.acquire(blocks, self.deadline).await {
            Ok(mut lease) => {
                // A half-open breaker must not wait for a command that blocks.
                if blocks {
                    lease.record_success();
                }
                self.exchange(&mut lease, requests).await.then_some(lease)
            }
            Err(error) => {
                self.fail(requests, &Value::ServerError(error));
                None
            }
        }
    }

    fn fail(&self, requests: &mut [&mut Request<'_>], error: &Value) {
        requests.iter_mut().for_each(|request| request.record(error.clone(), self.cluster));
    }

    /// Sends the requests and records a result for each. Returns whether the node answered them all.
    async fn exchange(&mut self, lease: &mut Lease, requests: &mut [&mut Request<'_>]) -> bool {
        let (started, mut bytes) = (Instant::now(), Vec::new());
        let remaining = self.deadline.saturating_duration_since(started);
        requests.iter().for_each(|request| request.encode(remaining, &mut bytes));
        let count = requests.iter().map(|request| request.reply_count()).sum();
        let send =
            || tokio::time::timeout(remaining.min(self.reply_timeout), lease.link.send(bytes, count, count));
        let sent = if remaining.is_zero() { None } else { send().await.ok().flatten() };
        let Some(mut receiver) = sent else {
            self.fail(
                requests,
                &reply::error(UNAVAILABLE, &format!("cannot send to {}", lease.node.address)),
            );
            return false;
        };
        for index in 0..requests.len() {
            let (request, mut replies, since) = (&mut *requests[index], Vec::new(), Instant::now());
            let blocks = request.blocks.unwrap_or_default().min(FOREVER);
            // Giving up early only helps a request that can be retried.
            let patience = if request.is_repeatable() { self.reply_timeout + blocks } else { FOREVER };
            while replies.len() < request.reply_count() {
                let received = tokio::select! {
                    biased;
                    received = timeout_at(self.deadline.min(since + patience).into(), receiver.recv()) => {
                        received.map_err(|_| since + blocks)
                    }
                    () = self.cluster.until_silent(&lease.node), if !blocks.is_zero() => Err(since),
                };
                let cause = match received {
                    Ok(Some(reply)) => {
                        replies.push(reply);
                        continue;
                    }
                    Ok(None) => {
                        lease.record_failure();
                        "the connection was lost"
                    }
                    Err(silent_since) => {
                        self.cluster.timed_out(lease, silent_since);
                        self.reply_timeout = (self.reply_timeout * 2).min(FOREVER);
                        "no reply in time"
                    }
                };
                self.fail(
                    &mut requests[index..],
                    &reply::error(UNCERTAIN, &format!("{}: {cause}", lease.node.address)),
                );
                return false;
            }
            request.record(request.combine(replies), self.cluster);
            // The node may be in a minority. Its breaker stays closed, because other partitions may work.
            if matches!(reply::code(&request.reply), Some("CLUSTERDOWN" | "LOADING" | UNCERTAIN)) {
                self.cluster.demote(&lease.node);
            }
        }
        lease.record_success();
        true
    }
}

/// Keeps a pipeline's order per key when only some of its commands are sent again.
fn keep_order(requests: &mut [Request<'_>]) {
    // Nothing may be sent again after a later write to its key.
    let (mut written, mut overtaken, mut any_later) = (HashSet::new(), vec![false; requests.len()], false);
    for (request, overtaken) in requests.iter_mut().zip(&mut overtaken).rev() {
        *overtaken = request.possible_keys().any(|key| written.contains(key));
        if request.kind == Kind::Session && any_later {
            request.next = Next::Send;
        } else if *overtaken && request.next != Next::Done {
            request.give_up("not retried, because a later command of the pipeline may have changed its key");
        }
        if request.next == Next::Done && request.may_have_written() {
            written.extend(request.possible_keys());
        }
        any_later |= request.next != Next::Done;
    }
    // A read is repeated if an earlier write to its key is.
    let mut resent = HashSet::new();
    for (request, overtaken) in requests.iter_mut().zip(overtaken) {
        match (request.is_read(), request.next == Next::Done) {
            (false, false) => resent.extend(request.possible_keys()),
            (true, true) if request.possible_keys().any(|key| resent.contains(key)) => {
                request.next = Next::Send;
                if overtaken {
                    request.give_up("it ran before an earlier write of the pipeline");
                }
            }
            _ => {}
        }
    }
}
