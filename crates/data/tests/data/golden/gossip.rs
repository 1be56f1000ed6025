//! The formats of gossip partitions, for every value whose commands gossip supports.

use std::collections::BTreeSet;

use keypact_crdt::protocol::Wire;
use keypact_data::convergent::history::{HistoryCopier, Renaming};
use keypact_data::convergent::relocation::{Context, Copier, Next, Relocation};
use keypact_data::convergent::{self, CheckpointLoader, CheckpointWriter, Delta, Export, Origin, Store};
use keypact_data::relocation::{Format, Selector};
use keypact_data::{Command, Spec, Support};
use keypact_ordering::clock::{HybridStamp, ReplicaId};
use keypact_resp::Value;

use super::cases::{self, Case};
use super::file::GoldenFile;
use super::logged::{from_backup, from_relocation, holding, imports, relocation_of};
use super::{STEP_BYTES, assert_value};
use crate::feed::contents;
use crate::replica::START_MS;

const HASH_KEY: [u8; 16] = [7; 16];

pub(super) fn is_supported(spec: &Spec) -> bool {
    !matches!(convergent::support(spec), Support::Unsupported(_))
}

pub(super) fn all_cases() -> impl Iterator<Item = Case> {
    cases::all().into_iter().filter(|case| case.commands().all(|command| is_supported(command.spec())))
}

/// Two replicas that take turns, and have each other's writes at once.
struct Writers {
    store: Store,
    deltas: Vec<Vec<u8>>,
}

fn origin(replica: u64, count: usize) -> Origin {
    Origin::new(
        ReplicaId(replica),
        HybridStamp { wall_ms: START_MS, count: count as u32 },
        START_MS,
        count as u64,
    )
}

impl Writers {
    fn run(&mut self, commands: &[Command]) {
        for command in commands {
            let count = self.deltas.len();
            let (reply, delta) = self.store.execute(command, origin(1 + count as u64 % 2, count));
            assert!(!matches!(reply, Value::Error(_)), "{:?}: {reply:?}", command.spec());
            let mut bytes = Vec::new();
            delta.encode(&mut bytes);
            self.deltas.push(bytes);
        }
    }
}

/// What a source sends, to any target or with its history, until it is drained.
fn drain(store: &mut Store, copier: &mut Copier, history: &mut HistoryCopier) -> [Vec<u8>; 2] {
    let (mut values, mut items) = (Vec::new(), Vec::new());
    while !copier
        .step(store, STEP_BYTES, START_MS, &mut |_, bytes| values.extend_from_slice(bytes))
        .is_drained
    {}
    while !history.step(store, STEP_BYTES, &mut |_, bytes| items.extend_from_slice(bytes)).0.is_drained {}
    [values, items]
}

fn imported(streams: &[Vec<u8>; 2]) -> Store {
    let (mut store, mut state, mut count) = (Store::new(HASH_KEY), Relocation::default(), 0);
    let context = Context { writer: ReplicaId(3), now_ms: START_MS, synced_ms: START_MS };
    for command in imports(streams).iter().filter(|command| Relocation::takes(command)) {
        let mut next = state.start(command, &store, context);
        while let Next::Change(mut change) = next {
            count += 1;
            change.run(&mut store, origin(3, count));
            next = state.resume(change);
        }
        assert!(matches!(&next, Next::Reply(reply) if reply.is_ok()), "{next:?}");
    }
    store
}

fn backup_of(store: &Store) -> Vec<u8> {
    let (mut export, mut bytes) = (Export::new(store, START_MS), Vec::new());
    loop {
        let page = export.page(STEP_BYTES, &|_| true);
        bytes.extend_from_slice(&page.bytes);
        if page.is_last {
            return bytes;
        }
    }
}

fn checkpoint_of(store: &Store) -> Vec<u8> {
    let mut writer = CheckpointWriter::new(store);
    core::iter::from_fn(|| writer.next_chunk(STEP_BYTES)).flatten().collect()
}

fn from_checkpoint(bytes: &[u8]) -> Store {
    let mut loader = CheckpointLoader::new(HASH_KEY);
    loader.chunk(bytes).expect("a good chunk");
    loader.finish().expect("a whole checkpoint")
}

fn from_deltas(deltas: &[Vec<u8>]) -> Store {
    let mut store = Store::new(HASH_KEY);
    deltas.iter().for_each(|bytes| store.apply(&Delta::decode(bytes.clone().into()).expect("a delta")));
    store
}

/// `value` is what the same commands give in a logged partition.
fn add_case(file: &mut GoldenFile, case: &Case, value: &BTreeSet<String>) {
    let mut writers = Writers { store: Store::new(HASH_KEY), deltas: Vec::new() };
    let (mut copier, mut history) = (Copier::new(&Selector::All), HistoryCopier::new(Renaming(5)));
    let [[values, items], [edited_values, edited_items]] = [&case.creation, &case.edits].map(|commands| {
        writers.run(commands);
        drain(&mut writers.store, &mut copier, &mut history)
    });
    let Writers { store, deltas } = writers;
    let (checkpoint, backup) = (checkpoint_of(&store), backup_of(&store));
    file.begin_section(&case.name);
    file.add_bytes("deltas", &deltas.concat());
    file.add_bytes("checkpoint", &checkpoint);
    for (format, copy) in [("deltas", from_deltas(&deltas)), ("checkpoint", from_checkpoint(&checkpoint))] {
        assert_eq!((copy.state_hash(), backup_of(&copy)), (store.state_hash(), backup.clone()), "{format}");
    }
    file.add_bytes("backup", &backup);
    assert_value(&from_backup(&backup), value, case, "backup");

    let values = [values, edited_values];
    assert_value(&from_relocation(&values), value, case, "relocation to a logged partition");
    let relocations = [
        ("relocation", values),
        ("relocation with history", [items, edited_items]),
        ("relocation from a logged partition", relocation_of(case, Format::Convergent)),
    ];
    for (format, streams) in relocations {
        file.add_bytes(format, &streams[0]);
        file.add_bytes(&format!("{format}, of the edits"), &streams[1]);
        assert_value(&from_backup(&backup_of(&imported(&streams))), value, case, format);
    }
}

#[test]
fn every_format_has_its_released_bytes_and_gives_the_value_back() {
    let mut file = GoldenFile::new("gossip.txt");
    all_cases().for_each(|case| add_case(&mut file, &case, &contents(&holding(&case).partition)));
    file.compare();
}
