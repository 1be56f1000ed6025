//! Builds a gossip replica from its descriptor, checkpoint and log.

use bytes::Bytes;
use keypact_catalog::GroupDescriptor;
use keypact_crdt::clock::ReplicaId;
use keypact_data::convergent::{CheckpointLoader, Delta, Store};
use keypact_data::internal::spill::{Block, BlockStream, BlockUse};
use keypact_protocol::{Incarnation, Lsn, NodeId, Protocol, Recover, Wire};
use keypact_replication::gossip::{self, Config, Gossip, MEMBERS_MAX, Member, Record, View};
use keypact_support::sorted::CompactSort;

use super::GossipAdapter;
use super::state::GossipState;
use crate::protocols::adapter::{Adapter, Recovering, Setup};

/// The view with which a group starts; `None` if a node id is too large for a replica identity.
pub fn first_view(descriptor: &GroupDescriptor) -> Option<View> {
    // A relocation's target may inherit list positions, which contain their writers' dots. So its identities differ from its sources':
    // the factor is 2^15 divided by the golden ratio, which keeps nearby groups far apart.
    let life = if descriptor.is_split_off { descriptor.id.0.wrapping_mul(20_251) % (1 << 15) } else { 0 };
    let founder = |&(node, folder): &(NodeId, Incarnation)| {
        Some(Member { node, folder, replica: ReplicaId::of_life(node, Incarnation(life))?, draining: false })
    };
    let mut members = descriptor.founders.iter().map(founder).collect::<Option<Vec<_>>>()?;
    members.compact_sort_by_key(|member| member.node);
    Some(View { number: 1, members: members.into(), forgets: Vec::new() })
}

struct GossipRecovery {
    protocol: gossip::Recovering<GossipState>,
    /// Present until the checkpoint is fully read.
    loader: Option<CheckpointLoader>,
    /// The parts of repairs that no record has committed yet. The protocol gets empty ones instead.
    parts: Vec<Block>,
    stream: BlockStream,
}

pub(crate) fn begin(setup: &Setup<'_>, meta: Option<Bytes>) -> Result<Box<dyn Recovering>, String> {
    let node = &setup.options.config;
    let view = first_view(setup.descriptor).ok_or("gossip needs node ids below 2^48")?;
    // Groups are small, so writes and digests go to every peer.
    let config = Config {
        folder: setup.generation,
        fan_out: MEMBERS_MAX,
        push_to: MEMBERS_MAX,
        report_ms: 500,
        budget_bytes: setup.options.spooled_part_bytes.unwrap_or(128 << 10),
        // Until the first flush, which applies the memory budget.
        recent_bytes_max: 128 << 10,
        transfer_timeout_ms: 10_000,
        ack_timeout_ms: 3_000,
        held_max: 1 << 17,
        checkpoint_after_bytes: node.checkpoint_after_bytes,
        ..Config::new(node.id, setup.group, view)
    };
    let loader = meta.is_some().then(|| CheckpointLoader::new(node.hash_key));
    let mut protocol = Gossip::begin(config, meta, setup.seed).map_err(|error| error.to_string())?;
    protocol.restore(GossipState(Store::new(node.hash_key), None));
    let stream = BlockStream::new(setup.options.spill_area.as_ref(), BlockUse::Copy);
    Ok(Box::new(GossipRecovery { protocol, loader, parts: Vec::new(), stream }))
}

impl GossipRecovery {
    /// Merges the parts that precede the `last` of a repair with `count` parts. All removals come first, because the value that a
    /// part replaces may be named only by a later one.
    fn merge_parts(&mut self, index: u64, count: u32, last: &Bytes) -> Result<(), String> {
        let parts = core::mem::take(&mut self.parts);
        // Earlier parts belong to a repair that was abandoned.
        let parts = &parts[parts.len().saturating_sub(count as usize - 1)..];
        let bytes = parts.iter().map(Block::len_bytes).sum::<u64>();
        let Some(GossipState(store, _)) = self.protocol.state_for_parts(index, bytes as usize) else {
            return Ok(());
        };
        let decode = |part: &Block| {
            let bytes = part.read().ok_or("a part of a repair cannot be read from its spill file")?;
            Delta::decode(bytes).map_err(|error| error.to_string())
        };
        for part in parts.iter().chain([&last.clone().into()]) {
            store.apply_removals(&decode(part)?);
            drop(store.take_discarded());
        }
        parts.iter().try_for_each(|part| decode(part).map(|delta| store.apply(&delta)))
    }

    fn finish_loading(&mut self) -> Result<(), String> {
        if let Some(loader) = self.loader.take() {
            self.protocol.restore(GossipState(loader.finish().map_err(|error| error.to_string())?, None));
        }
        Ok(())
    }
}

impl Recovering for GossipRecovery {
    fn chunk(&mut self, chunk: Bytes) -> Result<(), String> {
        self.loader
            .as_mut()
            .ok_or("a chunk outside a checkpoint")?
            .chunk(&chunk)
            .map_err(|error| error.to_string())
    }

    fn replay(&mut self, lsn: Lsn, record: Bytes) -> Result<(), String> {
        self.finish_loading()?;
        let mut record = Record::decode(record).map_err(|error| error.to_string())?;
        match &mut record {
            Record::Part { delta } => {
                let mut empty = Vec::new();
                Delta::default().encode(&mut empty);
                self.parts.push(self.stream.add(core::mem::replace(delta, empty.into())));
            }
            Record::Applied { index, parts: count @ 1.., delta, .. } => {
                self.merge_parts(*index, *count, delta)?
            }
            _ => {}
        }
        self.protocol.replay(lsn, record).map_err(|error| error.to_string())?;
        self.protocol.state_mut().0.reclaim();
        Ok(())
    }

    fn finish(mut self: Box<Self>, durable: Lsn) -> Result<Box<dyn Adapter>, String> {
        self.finish_loading()?;
        Ok(Box::new(GossipAdapter::new(self.protocol.finish(), durable)))
    }
}
