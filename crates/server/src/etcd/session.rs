//! The node's connection to etcd: its lease, its requests, and the state that it follows.
//!
//! The watch only says when to read the state again, so a notification that is lost or compacted does no harm.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use keypact_etcd::{Client, Config, Transaction};
use keypact_node::{LeaseHolder, StoreEvent, StoreRequest};
use keypact_protocol::{Incarnation, NodeId};
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::time::{Instant, sleep};

use super::log::Log;
use super::{Result, below};

/// The shortest lease that etcd grants with its default election timeout.
const LEASE_SECONDS: u32 = 2;
/// Between renewals of the lease, and between reads of the state.
const INTERVAL: Duration = Duration::from_millis(400);
/// The pause grows by this with each failure in a row, up to ten times.
const RECONNECT_PAUSE: Duration = Duration::from_millis(100);
/// Between warnings while etcd stays unusable.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

pub(super) struct Session {
    own: LeaseHolder,
    log: Log,
    requests: UnboundedReceiver<(u64, StoreRequest)>,
    /// The leases of all nodes, as last read.
    leases: BTreeMap<LeaseHolder, i64>,
    confirmed: u64,
    failures: u32,
    /// When the present outage was last logged.
    warned: Option<Instant>,
}

fn name((node, incarnation): LeaseHolder) -> String {
    format!("{}.{}", node.0, incarnation.0)
}

fn parse_name(name: &str) -> Option<LeaseHolder> {
    let (node, incarnation) = name.split_once('.')?;
    Some((NodeId(node.parse().ok()?), Incarnation(incarnation.parse().ok()?)))
}

impl Session {
    pub(super) fn new(
        own: LeaseHolder,
        log: Log,
        requests: UnboundedReceiver<(u64, StoreRequest)>,
    ) -> Session {
        Session { own, log, requests, leases: BTreeMap::new(), confirmed: 0, failures: 0, warned: None }
    }

    /// Never returns. After any failure it continues at the next endpoint.
    pub(super) async fn run(mut self, config: &Config) {
        tracing::info!(
            endpoints = config.endpoints().join(","),
            keys = self.log.key(""),
            "the catalog is in etcd"
        );
        for address in config.endpoints().iter().cycle() {
            let Err(error) = self.connect(config, address).await;
            if self.warned.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
                self.warned = Some(Instant::now());
                tracing::warn!(address, error = error.to_string(), "cannot use etcd");
            }
            while self.requests.try_recv().is_ok() {}
            self.log.emit(StoreEvent::Disconnected).await;
            self.failures = (self.failures + 1).min(10);
            sleep(RECONNECT_PAUSE * self.failures).await;
        }
    }

    async fn connect(&mut self, config: &Config, address: &str) -> Result<Infallible> {
        let client = &Client::connect(config, address).await?;
        // Before any write: a node that cannot follow the log must not take a lease, or fill etcd by trying.
        self.log.read_state(client).await?;
        let lease = client.grant(LEASE_SECONDS).await?;
        let key = self.log.key(&format!("state/nodes/{}", name(self.own)));
        client.commit(Transaction::default().put(key, Bytes::new(), Some(lease))).await?;
        let renew = async {
            while client.renew(lease).await? {
                sleep(INTERVAL).await;
            }
            Err("this node's lease expired".into())
        };
        tokio::select! {
            result = renew => result,
            result = self.serve(client) => result,
        }
    }

    async fn serve(&mut self, client: &Client) -> Result<Infallible> {
        let state = below(&self.log.key("state"));
        let mut watch = client.watch(state.clone()).await?;
        self.failures = 0;
        if self.warned.take().is_some() {
            tracing::info!("reconnected to etcd");
        }
        loop {
            self.read_state(client).await?;
            tokio::select! {
                Some((term, request)) = self.requests.recv() => self.execute(client, term, request).await?,
                is_watching = watch.changed() => if !is_watching? {
                    watch = client.watch(state.clone()).await?;
                },
                () = sleep(INTERVAL) => {}
            }
        }
    }

    async fn read_state(&mut self, client: &Client) -> Result<()> {
        let state = self.log.read_state(client).await?;
        let (nodes, leader_key) = (self.log.key("state/nodes/"), self.log.key("state/leader"));
        self.leases = state
            .iter()
            .filter_map(|pair| Some((parse_name(pair.key.strip_prefix(&nodes)?)?, pair.lease)))
            .collect();
        if !self.leases.contains_key(&self.own) {
            return Err("this node's lease expired".into());
        }
        let leader = state.iter().find(|pair| pair.key == leader_key);
        let event = StoreEvent::State {
            leader: leader.and_then(|pair| parse_name(str::from_utf8(&pair.value).ok()?)),
            term: leader.map_or(0, |pair| pair.mod_revision.cast_unsigned()),
            live: self.leases.keys().copied().collect(),
            confirmed: self.confirmed,
        };
        self.log.emit(event).await;
        Ok(())
    }

    async fn execute(&mut self, client: &Client, term: u64, request: StoreRequest) -> Result<()> {
        let leader = self.log.key("state/leader");
        match request {
            StoreRequest::Elect(holder) => {
                if let Some(lease) = self.leases.get(&holder) {
                    client
                        .commit(self.log.in_term(term).put(leader, name(holder).into(), Some(*lease)))
                        .await?;
                }
            }
            StoreRequest::Resign => {
                _ = client.commit(self.log.in_term(term).delete(leader.clone()..leader + "\0")).await?
            }
            StoreRequest::Append { first_index, entries } => {
                self.log.append(client, term, first_index, &entries).await?
            }
            StoreRequest::Compact { index, snapshot } => {
                self.log.compact(client, term, index, &snapshot).await?
            }
            StoreRequest::Confirm(number) => self.confirmed = number,
        }
        Ok(())
    }
}
