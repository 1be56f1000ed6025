//! The catalog's log as etcd keys. No request has more than 9 writes or about 512 KiB, well within etcd's default limits.

use bytes::Bytes;
use keypact_etcd::{Client, KeyValue, Transaction};
use keypact_node::StoreEvent;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

use super::{Result, below};
use crate::platform::random;

/// Longer content is stored in parts.
const INLINE_BYTES_MAX: usize = 64 << 10;
const PART_BYTES: usize = 512 << 10;
const ENTRIES_PER_TRANSACTION: usize = 8;
const ENTRIES_PER_READ: u32 = 32;
const ROLLED_BACK: &str = "etcd has lost catalog entries, or `catalog` names the wrong etcd; see \"Lost etcd\" in docs/operate/nodes.md";

#[derive(Serialize, Deserialize)]
enum Content<'a> {
    Inline(&'a [u8]),
    /// The random id separates the parts from those of an attempt that was never committed.
    Parts {
        id: u64,
        count: usize,
    },
}

#[derive(Serialize, Deserialize)]
struct Record<'a> {
    is_snapshot: bool,
    #[serde(borrow)]
    content: Content<'a>,
}

pub(super) struct Log {
    root: String,
    /// The last entry given to the node.
    delivered: u64,
    /// The revision of `state/head` when it named that entry.
    head_revision: i64,
    events: mpsc::Sender<StoreEvent>,
}

impl Log {
    pub(super) fn new(root: String, delivered: u64, events: mpsc::Sender<StoreEvent>) -> Log {
        Log { root, delivered, head_revision: 0, events }
    }

    pub(super) fn key(&self, name: &str) -> String {
        format!("{}/{name}", self.root)
    }

    fn indexed(&self, kind: &str, index: u64) -> String {
        format!("{}/{kind}/{index:020}", self.root)
    }

    fn part(&self, index: u64, id: u64, number: usize) -> String {
        format!("{}/{id:016x}/{number:06}", self.indexed("parts", index))
    }

    /// A transaction that a deposed leader cannot commit.
    pub(super) fn in_term(&self, term: u64) -> Transaction {
        Transaction::default().when(self.key("state/leader"), term.cast_signed())
    }

    pub(super) async fn emit(&self, event: StoreEvent) {
        // It fails only once the node has stopped, which ends this thread.
        let _ = self.events.send(event).await;
    }

    /// Reads all of `state/`, and gives the node the entries up to the head that it names.
    pub(super) async fn read_state(&mut self, client: &Client) -> Result<Vec<KeyValue>> {
        let state =
            client.range(below(&self.key("state")), 4 * keypact_node::CLUSTER_NODES_MAX as u32).await?;
        let (head_key, marker) = (self.key("state/head"), self.key("state/rolled-back"));
        if state.iter().any(|pair| pair.key == marker) {
            return Err(ROLLED_BACK.into());
        }
        let (head, revision) = match state.iter().find(|pair| pair.key == head_key) {
            Some(pair) => (str::from_utf8(&pair.value)?.parse::<u64>()?, pair.mod_revision),
            None => (0, 0),
        };
        if head < self.delivered {
            // A node that lags would not notice, and would write other entries under the lost indexes.
            client.commit(Transaction::default().put(marker, Bytes::new(), None)).await?;
            return Err(ROLLED_BACK.into());
        }
        while self.delivered < head {
            let keys = self.indexed("log", self.delivered + 1)..self.indexed("log", head.saturating_add(1));
            let records = client.range(keys, ENTRIES_PER_READ).await?;
            if records.is_empty() {
                return Err(self.missing().into());
            }
            for record in records {
                self.deliver(client, &record).await?;
            }
        }
        self.head_revision = revision;
        Ok(state)
    }

    /// The next attempt finds the snapshot, if a compaction is the cause.
    fn missing(&self) -> String {
        format!("catalog entry {} was compacted while it was read, or deleted", self.delivered + 1)
    }

    async fn deliver(&mut self, client: &Client, pair: &KeyValue) -> Result<()> {
        let index: u64 = pair.key.rsplit('/').next().unwrap_or_default().parse()?;
        let Record { is_snapshot, content } =
            postcard::from_bytes(&pair.value).map_err(|_| format!("{:?} is malformed", pair.key))?;
        if !is_snapshot && index != self.delivered + 1 {
            return Err(self.missing().into());
        }
        let mut bytes = Vec::new();
        match content {
            Content::Inline(inline) => bytes.extend_from_slice(inline),
            Content::Parts { id, count } => {
                for number in 0..count {
                    let found = client
                        .range(self.part(index, id, number)..self.part(index, id, number + 1), 1)
                        .await?;
                    bytes.extend_from_slice(&found.first().ok_or_else(|| self.missing())?.value);
                }
            }
        }
        let entry = Bytes::from(bytes);
        self.emit(if is_snapshot {
            StoreEvent::Snapshot(entry)
        } else {
            StoreEvent::Entry { index, entry, appended_in: None }
        })
        .await;
        self.delivered = index;
        Ok(())
    }

    /// Returns the value of the record's key, after writing its parts if it needs any. They count only once that key is committed.
    async fn prepare(&self, client: &Client, index: u64, bytes: &Bytes, is_snapshot: bool) -> Result<Bytes> {
        let mut content = Content::Inline(bytes);
        if bytes.len() > INLINE_BYTES_MAX {
            let id = random::number();
            for (number, part) in bytes.chunks(PART_BYTES).enumerate() {
                client
                    .commit(Transaction::default().put(
                        self.part(index, id, number),
                        bytes.slice_ref(part),
                        None,
                    ))
                    .await?;
            }
            content = Content::Parts { id, count: bytes.len().div_ceil(PART_BYTES) };
        }
        Ok(postcard::to_vec(&Record { is_snapshot, content }).expect("a vector takes any length").into())
    }

    pub(super) async fn append(
        &mut self,
        client: &Client,
        term: u64,
        first_index: u64,
        entries: &[Bytes],
    ) -> Result<()> {
        // The node made the request before it heard of a failure or of another leader's entries.
        if first_index != self.delivered + 1 {
            return Ok(());
        }
        for batch in entries.chunks(ENTRIES_PER_TRANSACTION) {
            let (head, last) = (self.key("state/head"), self.delivered + batch.len() as u64);
            let mut transaction = self.in_term(term).when(head.clone(), self.head_revision).put(
                head,
                last.to_string().into(),
                None,
            );
            for (index, entry) in (self.delivered + 1..).zip(batch) {
                transaction = transaction.put(
                    self.indexed("log", index),
                    self.prepare(client, index, entry, false).await?,
                    None,
                );
            }
            let Some(revision) = client.commit(transaction).await? else {
                self.emit(StoreEvent::Disconnected).await;
                return Ok(());
            };
            for entry in batch {
                self.emit(StoreEvent::Entry {
                    index: self.delivered + 1,
                    entry: entry.clone(),
                    appended_in: Some(term),
                })
                .await;
                self.delivered += 1;
            }
            self.head_revision = revision;
        }
        Ok(())
    }

    pub(super) async fn compact(
        &self,
        client: &Client,
        term: u64,
        index: u64,
        snapshot: &Bytes,
    ) -> Result<()> {
        assert!(index <= self.delivered, "a snapshot holds only committed entries");
        let record = self.prepare(client, index, snapshot, true).await?;
        let older = |kind| self.indexed(kind, 0)..self.indexed(kind, index);
        client
            .commit(
                self.in_term(term)
                    .put(self.indexed("log", index), record, None)
                    .delete(older("log"))
                    .delete(older("parts")),
            )
            .await?;
        Ok(())
    }
}
