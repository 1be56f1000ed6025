//! Installs a snapshot that does not fit in memory beside the data that it replaces.
//!
//! Such a snapshot is only verified while it is written to disk. Once it is the durable checkpoint, the old data is dropped and the new
//! data is read back. To the protocol this is a slow disk: it waits for the installation and delivers nothing. The replica has no valid
//! state meanwhile, so it serves no commands.

use bytes::Bytes;
use keypact_data::Loader;
use keypact_protocol::SnapshotChunk;

use super::adapter::View;
use super::{Replica, empty_partition};
use crate::env::{Env, MS};
use crate::timers::{ReplicaTimer, TimerKey};

/// Old entries freed for each chunk that is loaded: more than a chunk can hold, so memory is freed faster than it is taken.
const FREE_ENTRIES: usize = 16_384;
/// A read fails if the disk's queue is full, and is repeated after this long,
const RETRY_NS: u64 = 100 * MS;
/// but only so many times in a row.
const RETRIES_MAX: u32 = 100;

pub(super) struct Reload {
    meta: Bytes,
    loader: Loader,
    next_chunk: u32,
    failures: u32,
    retry_ns: Option<u64>,
}

impl Replica {
    /// The snapshot with this `meta` has become the checkpoint.
    pub(super) fn begin_reload(&mut self, meta: Bytes, env: &mut Env<'_>) {
        let empty = empty_partition(self.group, self.descriptor.as_ref(), env.config());
        self.replace_partition(empty.expect("only partitions are reloaded"), env);
        let reload = Reload { meta, loader: Loader::new(), next_chunk: 0, failures: 0, retry_ns: None };
        self.reload = Some(Box::new(reload));
        self.direct_reads_until_ns = 0;
        self.view = self.without_service(self.view);
        env.shared.memory.reloads += 1;
        env.io.checkpoint_read(self.group, self.node, 0);
    }

    /// The view of a replica that is reloading.
    pub(super) fn without_service(&self, view: View) -> View {
        let other = |node: &_| *node != self.node;
        View {
            leader: view.leader.filter(other),
            reader: view.reader.filter(other),
            serves_stale: false,
            ..view
        }
    }

    pub(super) fn on_reload_chunk(&mut self, chunk: Option<SnapshotChunk>, env: &mut Env<'_>) {
        let (Some(reload), Some(partition)) = (&mut self.reload, self.partition.here_mut()) else { return };
        let Some(chunk) = chunk else {
            reload.failures += 1;
            reload.retry_ns = Some(env.now_ns() + RETRY_NS);
            if reload.failures > RETRIES_MAX {
                return self.fail_reload("the file cannot be read", env);
            }
            return self.retry_reload(env);
        };
        // The answer to a read of this group's previous replica.
        if chunk.meta != reload.meta || chunk.chunk != reload.next_chunk {
            return;
        }
        (reload.next_chunk, reload.failures, self.behind_since_ns) = (chunk.chunk + 1, 0, None);
        if !chunk.last {
            env.io.checkpoint_read(self.group, self.node, reload.next_chunk);
        }
        partition.reclaim(FREE_ENTRIES);
        if let Err(error) = reload.loader.chunk(chunk.bytes) {
            return self.fail_reload(&error.to_string(), env);
        }
        if chunk.last {
            match core::mem::take(&mut reload.loader).finish() {
                Ok(partition) => {
                    self.reload = None;
                    self.replace_partition(Box::new(partition), env);
                    self.finish_install(chunk.meta, env);
                }
                Err(error) => self.fail_reload(&error.to_string(), env),
            }
        }
    }

    /// Repeats a failed read if that is due.
    pub(super) fn retry_reload(&mut self, env: &mut Env<'_>) {
        let Some(reload) = &mut self.reload else { return };
        if reload.retry_ns.take_if(|at_ns| *at_ns <= env.now_ns()).is_some() {
            env.io.checkpoint_read(self.group, self.node, reload.next_chunk);
        } else if let Some(at_ns) = reload.retry_ns {
            env.shared.timers.set_no_later(TimerKey::Replica(self.group, ReplicaTimer::Background), at_ns);
        }
    }

    fn fail_reload(&mut self, reason: &str, env: &mut Env<'_>) {
        self.call(env, |_, fx| fx.fatal(format!("cannot load the snapshot that was just written: {reason}")));
    }
}
