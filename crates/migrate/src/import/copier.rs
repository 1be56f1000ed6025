//! Copies the current values of keys, without stalling the source.
//!
//! `DUMP` blocks the source for a time that grows with the value. So small keys are dumped in pipelines of a bounded size, and a large
//! collection is read in pages. After large keys the source gets a rest, during which they wait.

mod elements;
mod pages;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::Duration;

use super::recopy::{self, Dump, Refusal};
use super::task::{Key, Task};
use crate::host::Instant;
use crate::link::{Link, Pipeline, bytes, error_in, integer};
use crate::output::note;
use pages::{Mirror, Paged};

/// Of the source's memory. It bounds one pipeline, and a larger key counts as large.
const PIPELINE_BYTES: u64 = 1 << 20;
/// For remembering the elements of large keys. Without that, a copy reads them from the target first.
const MIRROR_BYTES: usize = 512 << 20;
/// The rest after a large `DUMP`, as a multiple of its time. After pages, which delay nobody, it is half as long as they took.
pub(super) const REST_PER_DUMP: u32 = 9;

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Urgency {
    Now,
    /// Large keys wait while the source rests.
    Paced,
}

pub(super) struct Copier<'a> {
    task: &'a Task,
    source: Link,
    target: Link,
    max_argument_bytes: usize,
    mirrors: BTreeMap<Key, Mirror>,
    rests_until: Instant,
    /// The copied keys that are streams.
    streams: BTreeSet<Key>,
    has_warned: bool,
}

impl<'a> Copier<'a> {
    pub(super) fn new(task: &'a Task, max_argument_bytes: usize) -> Copier<'a> {
        Copier {
            task,
            source: task.source(),
            target: task.target(),
            max_argument_bytes,
            mirrors: BTreeMap::new(),
            rests_until: Instant::now(),
            streams: BTreeSet::new(),
            has_warned: false,
        }
    }

    /// The source's address may lead to another server now.
    pub(super) fn disconnect(&mut self) {
        self.source.disconnect();
    }

    pub(super) fn is_resting(&self) -> bool {
        Instant::now() < self.rests_until
    }

    pub(super) fn streams(&self) -> impl Iterator<Item = &Key> {
        self.streams.iter()
    }

    /// The keys are ordered by database. Returns those that must wait. A transient error is the source's.
    pub(super) fn copy(&mut self, keys: &[Key], urgency: Urgency) -> io::Result<Vec<Key>> {
        let mut large = Vec::new();
        for keys in recopy::parts(keys) {
            let (mut small, mut total) = (Vec::new(), 0);
            for (key, size) in keys.iter().zip(self.weigh(keys)?) {
                if size > PIPELINE_BYTES {
                    large.push((key.clone(), size));
                    continue;
                }
                if total + size > PIPELINE_BYTES {
                    self.dump(&std::mem::take(&mut small))?;
                    total = 0;
                }
                small.push(key.clone());
                total += size;
            }
            self.dump(&small)?;
        }
        if urgency == Urgency::Paced && self.is_resting() {
            return Ok(large.into_iter().map(|(key, _)| key).collect());
        }
        let mut rest = Duration::ZERO;
        for (key, size) in &large {
            match self.copy_large(key, *size) {
                Ok(earned) => rest += earned,
                Err(error) => {
                    let refusal = error.downcast::<Refusal>()?;
                    refusal.leave_out(self.task, &mut self.target, self.max_argument_bytes)?;
                }
            }
        }
        if urgency == Urgency::Paced {
            self.rests_until = Instant::now() + rest;
        }
        Ok(Vec::new())
    }

    /// The source's estimates, in bytes.
    fn weigh(&mut self, keys: &[Key]) -> io::Result<Vec<u64>> {
        let mut commands = Pipeline::default();
        keys.iter().for_each(|(_, key)| commands.push(&[b"MEMORY", b"USAGE", key]));
        self.source.select(keys[0].0)?;
        let replies = self.source.exchange(&commands)?;
        if let Some(error) = replies.iter().find_map(error_in)
            && !std::mem::replace(&mut self.has_warned, true)
        {
            note(format!("warning: large keys can stall the source, since it refuses MEMORY USAGE: {error}"));
        }
        Ok(replies.iter().map(|reply| integer(reply).map_or(0, i64::unsigned_abs)).collect())
    }

    /// Returns how long the source took.
    fn dump(&mut self, keys: &[Key]) -> io::Result<Duration> {
        if keys.is_empty() {
            return Ok(Duration::ZERO);
        }
        let started = Instant::now();
        let dumps = recopy::read(&mut self.source, keys)?;
        let busy = started.elapsed();
        self.write(&dumps).map(|()| busy)
    }

    fn write(&mut self, dumps: &[Dump]) -> io::Result<()> {
        for dump in dumps {
            self.mirrors.remove(&dump.key);
            self.streams.remove(&dump.key);
        }
        let mut copies = recopy::commands(dumps, self.max_argument_bytes, None)?;
        recopy::write(self.task, &mut self.target, dumps, &mut copies)?;
        recopy::settle(self.task, &mut self.target, dumps, &copies.refusals, self.max_argument_bytes)?;
        let streams = copies.commands.iter().filter(|(_, command)| command.get(0) == Some(b"XSETID"));
        self.streams.extend(streams.map(|(index, _)| dumps[*index].key.clone()));
        self.task.progress().recopied_keys += dumps.len() as u64;
        Ok(())
    }

    /// Returns the rest that the source has earned.
    fn copy_large(&mut self, key: &Key, size: u64) -> io::Result<Duration> {
        self.source.select(key.0)?;
        let kind = self.source.call(&[b"TYPE", &key.1])?;
        let mut paged = Paged::new(self.task, &mut self.source, key, size);
        let (list, mirror) = match bytes(&kind) {
            b"list" => (paged.read_list()?, None),
            kind => {
                let known = self.mirrors.remove(key);
                (None, paged.mirror(kind, known, &mut self.target, self.max_argument_bytes)?)
            }
        };
        let rest = paged.busy() / 2;
        match (list, mirror) {
            (Some(dump), _) => self.write(&[dump])?,
            (_, Some(mirror)) => {
                self.streams.remove(key);
                self.task.record_copy(key);
                self.task.progress().recopied_keys += 1;
                let held: usize = self.mirrors.values().map(Mirror::bytes).sum();
                if held + mirror.bytes() <= MIRROR_BYTES {
                    self.mirrors.insert(key.clone(), mirror);
                }
            }
            (None, None) => return Ok(rest + self.dump(std::slice::from_ref(key))? * REST_PER_DUMP),
        }
        Ok(rest)
    }
}
