//! A move with history, followed by a late merge, must give what the source would have given without the move.

use keypact_ordering::clock::HybridStamp;
use keypact_resp::Value;

use super::*;
use crate::Command;
use crate::convergent::Origin;
use crate::entry::relocation::stream::Reader;

const RENAMING: Renaming = Renaming(9);
const KEYS: u64 = 12;

fn run(store: &mut Store, writer: u64, now_ms: u64, text: &str) -> Value {
    let parts: Vec<&[u8]> = text.split(' ').map(str::as_bytes).collect();
    let origin = Origin::new(ReplicaId(writer), HybridStamp { wall_ms: now_ms, count: 0 }, now_ms, 0);
    store.execute(&Command::from_parts(&parts).unwrap(), origin).0
}

fn whole(store: &Store) -> Delta {
    store.repair_part(&DotContext::new(), None, usize::MAX).0
}

/// The target has the even keys.
fn is_moved(key: &[u8]) -> bool {
    key[key.len() - 1].is_multiple_of(2)
}

fn random_write(seed: u64, step: u64) -> String {
    let random = xxh3_64_with_seed(&step.to_le_bytes(), seed);
    let (key, field) = (random % KEYS, (random >> 16) % 3);
    match (random >> 32) % 8 {
        0 => format!("SET {key} {step}"),
        1 | 2 => format!("INCR {key}"),
        3 => format!("DEL {key}"),
        4 => format!("HINCRBY {key} {field} 1"),
        5 => format!("HDEL {key} {field}"),
        6 => format!("SADD {key} {field}"),
        _ => format!("PEXPIRE {key} 5000"),
    }
}

/// Copies `core` while it is written to. Returns the target and its deltas.
fn copy(core: &mut Store, seed: u64) -> (Store, Vec<Delta>) {
    let (mut copier, mut target, mut deltas) = (HistoryCopier::new(RENAMING), Store::default(), Vec::new());
    for step in 100.. {
        if step < 130 {
            run(core, 1, step, &random_write(seed, step));
        }
        let (mut inherited, mut delta) = (Inherited::default(), Delta::default());
        let (status, _) = copier.step(core, 200, &mut |key, bytes| {
            let mut read =
                |records: &[Record<'_>]| records.iter().try_for_each(|it| inherited.push(it.value));
            if key.is_none_or(is_moved) {
                Reader::default().read(bytes, &mut read).unwrap();
            }
        });
        inherited.apply(&mut target, ReplicaId(1), &mut delta);
        deltas.push(delta);
        if status.is_drained && step >= 130 {
            break;
        }
    }
    (target, deltas)
}

#[test]
fn a_late_merge_into_the_target_equals_one_into_the_source() {
    for seed in 0..100 {
        let (mut core, mut edge) = (Store::default(), Store::default());
        for step in 0..100 {
            run(
                if step % 2 == 0 { &mut core } else { &mut edge },
                1 + step % 2,
                step,
                &random_write(seed, step),
            );
            if step % 10 == 0 && step < 70 {
                core.apply(&whole(&edge));
                edge.apply(&whole(&core));
            }
        }
        let (mut target, deltas) = copy(&mut core, seed);
        let late = RENAMING.divide(&whole(&edge), 1, |key| is_moved(key).then_some(0)).remove(0);
        let (mut forwards, mut backwards) = (target.clone(), Store::default());
        forwards.apply(&late);
        deltas.iter().chain([&late]).rev().for_each(|delta| backwards.apply(delta));
        assert_eq!(forwards, backwards, "seed {seed}");
        for step in 500..515 {
            run(&mut core, 3, step, &random_write(seed, step));
            run(&mut target, 1, step, &random_write(seed, step));
        }
        core.apply(&whole(&edge));
        target.apply(&late);
        target.apply(&late);
        for (key, now_ms) in (0..KEYS).step_by(2).flat_map(|key| [(key, 1_000), (key, 9_000)]) {
            for text in ["GET", "HGETALL", "SMEMBERS", "PTTL"].map(|name| format!("{name} {key}")) {
                assert_eq!(
                    run(&mut target, 1, now_ms, &text),
                    run(&mut core, 3, now_ms, &text),
                    "seed {seed}: {text}"
                );
            }
        }
    }
}
