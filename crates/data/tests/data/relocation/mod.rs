//! Relocations between partitions: the copy under random writes, the size of patches, and the rules of the commands.

mod copy;
mod rules;

use keypact_data::relocation::{self, CopyStatus, Format, Selector};
use keypact_data::{Command, Partition, entry};
use keypact_partitioning::hash::Slot;
use keypact_resp::Value;

use crate::replica::{Replica, START_MS, command};

const COPY: u64 = 7;
const SLOTS: u16 = 16_384;

/// One of `count` hash partitions, whose stamps are `offset_ms` ahead of Unix time.
fn partition(index: usize, count: usize, offset_ms: u64) -> Replica {
    let mut replica =
        Replica { partition: Partition::new([index as u8 + 1; 16]), now_ms: START_MS + offset_ms };
    let bound = |index: usize| (usize::from(SLOTS) * index / count) as u16;
    replica.partition.initialize(&entry::set_slots(bound(index), bound(index + 1)));
    replica.apply(&entry::rebase_clock(START_MS));
    replica
}

fn owner(key: &[u8], count: usize) -> usize {
    usize::from(Slot::of(key).number()) * count / usize::from(SLOTS)
}

fn read(replica: &Replica, parts: &[&[u8]]) -> Value {
    replica.partition.read(replica.now_ms, &Command::from_parts(parts).expect("a command"))
}

fn keys(replica: &Replica) -> Vec<Vec<u8>> {
    let Value::Array(keys) = read(replica, &[b"KEYS", b"*"]) else { panic!("KEYS is served") };
    keys.iter().map(|key| key.as_bytes().expect("a key").to_vec()).collect()
}

#[track_caller]
fn expect(replica: &mut Replica, command: &Command, start: &str) {
    let reply = replica.reply(command);
    assert!(reply.starts_with(start), "{:?}: expected {start}, got {reply}", command.spec());
}

#[track_caller]
fn run(replica: &mut Replica, line: &str, start: &str) {
    expect(replica, &command(line), start);
}

/// One source's stream to one target.
#[derive(Default)]
struct Link {
    unsent: Vec<u8>,
    next: u64,
}

/// What the node does around the partitions.
struct Relocation {
    sources: Vec<Replica>,
    targets: Vec<Replica>,
    /// By source and target.
    links: Vec<Vec<Link>>,
    emitted_bytes: usize,
}

impl Relocation {
    fn begin(
        mut sources: Vec<Replica>,
        mut targets: Vec<Replica>,
        selector: &Selector,
        format: Format,
    ) -> Self {
        targets.iter_mut().for_each(|target| expect(target, &relocation::open(1, None, &[]), "+OK"));
        sources
            .iter_mut()
            .for_each(|source| source.partition.walker().begin_copy(COPY, selector.clone(), format));
        let links = sources.iter().map(|_| targets.iter().map(|_| Link::default()).collect()).collect();
        Relocation { sources, targets, links, emitted_bytes: 0 }
    }

    fn of(source: Replica, format: Format) -> Relocation {
        Relocation::begin(vec![source], vec![partition(0, 1, 0)], &Selector::All, format)
    }

    fn pass(&mut self, ms: u64) {
        self.sources.iter_mut().chain(&mut self.targets).for_each(|replica| replica.now_ms += ms);
    }

    fn step(&mut self, source: usize, max_bytes: usize) -> CopyStatus {
        let links = &mut self.links[source];
        let status = self.sources[source].partition.walker().copy_step(COPY, max_bytes, &mut |key, bytes| {
            let target = owner(key, links.len());
            links[target].unsent.extend_from_slice(bytes);
            self.emitted_bytes += bytes.len();
        });
        status.expect("the copy goes on")
    }

    /// Imports up to `max_bytes` of a stream, and returns the command.
    fn deliver(&mut self, source: usize, target: usize, max_bytes: usize) -> Command {
        let link = &mut self.links[source][target];
        let len = link.unsent.len().min(max_bytes);
        let import = relocation::import(source as u64, link.next, link.unsent.drain(..len).as_slice());
        link.next += 1;
        expect(&mut self.targets[target], &import, "+OK");
        import
    }

    /// Returns the bytes that were left to emit.
    fn drain(&mut self) -> usize {
        let before = self.emitted_bytes;
        for source in 0..self.sources.len() {
            while !self.step(source, 1 << 16).is_drained {}
            let status = self.step(source, 0);
            assert_eq!((status.walked_permille, status.backlog_bytes), (1000, 0));
            (0..self.targets.len()).for_each(|target| drop(self.deliver(source, target, usize::MAX)));
        }
        self.emitted_bytes - before
    }

    fn seal(&mut self, epoch: u64) {
        let count = self.sources.len();
        self.sources
            .iter_mut()
            .for_each(|source| expect(source, &relocation::fence(epoch, &Selector::All), ":"));
        self.drain();
        for source in 0..count {
            let unix_ms = self.step(source, 0).unix_ms;
            for (link, target) in self.links[source].iter_mut().zip(&mut self.targets) {
                assert_ne!(target.partition.target().sealed_epoch(), epoch);
                expect(
                    target,
                    &relocation::seal(source as u64, link.next, epoch, count as u32, unix_ms),
                    "+OK",
                );
                link.next += 1;
            }
        }
        assert!(self.targets.iter().all(|target| target.partition.target().sealed_epoch() == epoch));
    }

    fn thaw(&mut self, epoch: u64) {
        self.sources.iter_mut().for_each(|source| expect(source, &relocation::unfence(epoch), "+OK"));
    }

    fn activate(&mut self) {
        for target in &mut self.targets {
            expect(target, &relocation::activate(None), "+OK");
            assert!(target.partition.has_imported());
            target.partition.assert_invariants();
        }
    }

    /// The targets hold exactly what the sources hold. All clock offsets must be equal.
    fn assert_identical(&self) {
        let hash =
            |all: &[Replica]| all.iter().map(|one| one.partition.state_hash()).fold(0, u64::wrapping_add);
        assert_eq!(hash(&self.sources), hash(&self.targets));
    }
}
