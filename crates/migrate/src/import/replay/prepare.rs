//! Adapts a batch to the target: divides its moves between partitions, and probes the keys that may have been evicted or emptied.

use std::collections::BTreeMap;
use std::io;

use super::{Replay, Stop};
use crate::import::batch::{Batch, Encoded, Entry};
use crate::import::eviction::Evictable;
use crate::import::moves::{Demand, List, Lists, demands};
use crate::import::task::Key;
use crate::link::{Link, Pipeline};

impl Replay<'_> {
    pub(super) fn take_batch(&mut self) -> io::Result<Encoded> {
        let Batch { mut entries, size } = std::mem::take(&mut self.batch);
        if size.divided > 0 {
            let demands = demands(&entries);
            let lists = self.task.retry(|| read_lists(&mut self.journal.link, &demands))?;
            self.window.adapt(size.divided, lists.0.values().map(List::bytes).sum());
            lists.divide(&mut entries, size.spare_bytes(&self.layout));
        }
        let entries = with_document_probes(self.state.evictable.with_probes(entries));
        Ok(Encoded::new(entries, self.journal.database))
    }

    /// Commands may have been replayed without probes on keys that the target has begun to evict.
    pub(super) fn check_evictable(&mut self) -> Result<(), Stop> {
        if self.position.is_none() {
            return Ok(());
        }
        let now = self.task.retry(|| Evictable::read(&mut self.journal.link, self.task.options.database))?;
        match self.state.evictable.includes(&now) {
            true => Ok(()),
            false => Err(Stop::NeedsFullCopy("the target has a new eviction policy".to_owned())),
        }
    }
}

/// Keypact deletes a document together with the last child of its root, but not every source does. So such a key is copied.
fn with_document_probes(entries: Vec<Entry>) -> Vec<Entry> {
    let probe = |entry: &Entry| {
        let (database, command) = entry.replayed()?;
        let may_empty = matches!(command.spec().name, "json.del" | "json.forget")
            && !matches!(command.argument(2)?, b"$" | b".");
        command.argument(1).filter(|_| may_empty).map(|key| Entry::Probe((database, key.to_vec())))
    };
    if entries.iter().find_map(probe).is_none() {
        return entries;
    }
    let mut probed = Vec::with_capacity(entries.len());
    for entry in entries {
        let next = probe(&entry);
        probed.push(entry);
        probed.extend(next);
    }
    probed
}

fn read_lists(target: &mut Link, demands: &BTreeMap<Key, Demand>) -> io::Result<Lists> {
    let (demands, mut lists) = (demands.iter().collect::<Vec<_>>(), Lists::default());
    for part in demands.chunk_by(|(first, _), (second, _)| first.0 == second.0) {
        let mut commands = Pipeline::default();
        for ((_, key), demand) in part {
            commands.push(&[b"LLEN", key]);
            let (left, right) = (demand.left as i64, demand.right as i64);
            for (count, range) in [(left, [0, left - 1]), (right, [-right, -1])] {
                let [first, last] = if count == 0 { [1, 0] } else { range }.map(|index| index.to_string());
                commands.push(&[b"LRANGE", key, first.as_bytes(), last.as_bytes()]);
            }
        }
        target.select(part[0].0.0)?;
        for ((key, _), replies) in part.iter().zip(target.exchange(&commands)?.as_chunks::<3>().0) {
            lists.0.insert((*key).clone(), List::of(&replies[0], &replies[1], &replies[2]));
        }
    }
    Ok(lists)
}
