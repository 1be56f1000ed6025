//! These tests compare a tree that has runs with a vector.

use std::collections::BTreeMap;

use super::*;
use crate::containers::tree::{Difference, Tree};
use crate::disk::{SpillArea, SpillDisk};
use crate::store::local::Counter;

type Model = Vec<(Vec<u8>, Vec<u8>)>;

#[derive(Debug, Default)]
struct Disk(Lock<BTreeMap<u32, Vec<u8>>>);

impl SpillDisk for Disk {
    fn write(&self, file: u32, _: u64, bytes: &[u8]) -> Result<(), String> {
        lock(&self.0).entry(file).or_default().extend_from_slice(bytes);
        Ok(())
    }

    fn read(&self, file: u32, offset: u64, into: &mut [u8]) -> Result<(), String> {
        into.copy_from_slice(&lock(&self.0)[&file][offset as usize..][..into.len()]);
        Ok(())
    }

    fn sync(&self, _: u32, _: u64) -> Result<u64, String> {
        Ok(0)
    }

    fn keep(&self, _: &[u32]) -> Result<(), String> {
        Ok(())
    }

    fn remove(&self, file: u32) {
        lock(&self.0).remove(&file);
    }
}

fn new_files(has_tiny_runs: bool) -> Arc<RunFiles> {
    RunFiles::new(SpillArea::new(Box::new(Disk::default()), has_tiny_runs))
}

fn move_to_disk(tree: &mut Tree, part: Part, bytes: usize, files: &Arc<RunFiles>) {
    tree.release_runs();
    tree.seal(part, bytes, Usage::Map, files);
    files.write().unwrap();
}

fn numbered(len: u64) -> Tree {
    let keys: Vec<[u8; 8]> = (0..len).map(u64::to_be_bytes).collect();
    keys.iter().map(|key| (&key[..], &[7; 300][..])).collect()
}

/// Checks the counts, and returns the height. A run counts as a branch of leaves.
fn height(subtree: &Subtree) -> usize {
    match &*subtree.node {
        Node::Leaf(_) => 1,
        Node::Run(_) => {
            assert_eq!(subtree.sealed_bytes, subtree.bytes);
            2
        }
        Node::Branch(children) => {
            let sum = |count: fn(&Subtree) -> usize| children.iter().map(count).sum::<usize>();
            assert_eq!(sum(|child| child.len), subtree.len);
            assert_eq!(sum(|child| child.bytes), subtree.bytes);
            assert_eq!(sum(|child| child.sealed_bytes), subtree.sealed_bytes);
            let heights: Vec<usize> = children.iter().map(height).collect();
            assert!(heights.iter().all(|height| *height == heights[0]));
            heights[0] + 1
        }
    }
}

fn assert_holds(tree: &Tree, model: &Model) {
    let items = model.iter().map(|(key, value)| (&key[..], &value[..]));
    assert!(tree.iter().eq(items.clone()) && tree.iter().rev().eq(items.rev()));
    tree.root.iter().for_each(|root| _ = height(root));
}

#[test]
fn writes_match_a_vector_and_leave_clones_unchanged() {
    for has_tiny_runs in [false, true] {
        let random = Counter::default();
        let files = new_files(has_tiny_runs);
        let mut tree = Tree::default();
        let mut model = Model::new();
        let mut clones = Vec::new();
        for step in 0..8_000 {
            // Some keys are equal in the prefix that branches keep, and some in all that a run keeps.
            let key = format!("{:01$}", random.draw(2000), [0, 24, 150][random.draw(3)]).into_bytes();
            let value = vec![step as u8; if random.draw(400) == 0 { 70_000 } else { 1 << random.draw(10) }];
            let rank = model.partition_point(|item| item.0 < key);
            let old = model.get(rank).filter(|item| item.0 == key).map(|item| &item.1[..]);
            assert_eq!(tree.search(&key), (rank, old));
            if random.draw(if step < 6_000 { 200 } else { 10 }) == 0 {
                let ranks = rank..model.len().min(rank + (1 << random.draw(8)));
                tree.remove(ranks.clone());
                model.drain(ranks);
            } else {
                tree.put(&key, &value);
                model.splice(rank..rank + usize::from(old.is_some()), [(key, value)]);
            }
            if random.draw(20) == 0 {
                let part = [Part::UnsharedMiddle, Part::Middle, Part::All][random.draw(3)];
                move_to_disk(&mut tree, part, 1 << random.draw(22), &files);
            }
            if files.is_wasteful(3) {
                files.compact().unwrap();
            }
            if step % 500 == 0 {
                clones.push((tree.clone(), model.clone()));
            }
        }
        assert!(clones.iter().any(|(tree, _)| tree.has_runs()));
        clones.iter().for_each(|(tree, model)| assert_holds(tree, model));
        drop((tree, clones));
        assert_eq!(
            (files.area().counts().file_bytes, files.stub_bytes(), files.unwritten_bytes()),
            (0, 0, 0)
        );
    }
}

#[test]
fn random_insertions_leave_the_runs_over_half_full() {
    let random = Counter::default();
    let (files, mut tree) = (new_files(false), Tree::default());
    for _ in 0..10_000 {
        tree.put(&random.draw(1 << 40).to_be_bytes(), &[7; 100]);
        move_to_disk(&mut tree, Part::All, usize::MAX, &files);
    }
    let runs = tree.windows(0..tree.len(), false).count();
    assert!(tree.bytes_before(tree.len()) / runs > 9 << 10, "{runs} runs");
}

#[test]
fn a_difference_reads_only_the_runs_that_differ() {
    let (files, mut old) = (new_files(false), numbered(20_000));
    move_to_disk(&mut old, Part::All, usize::MAX, &files);
    let mut new = old.clone();
    new.remove(100..103);
    new.insert(15_000, (b"new", b"value"));
    move_to_disk(&mut new, Part::All, usize::MAX, &files);
    let (mut patched, mut difference) = (numbered(20_000), Difference::new(&old, &new));
    while let Some((splice, _)) = difference.step() {
        patched.remove(splice.new.start..splice.new.start + splice.old.len());
        new.range(splice.new.clone())
            .zip(splice.new.start..)
            .for_each(|(item, rank)| patched.insert(rank, item));
    }
    assert!(files.area().counts().read_bytes < 256 << 10, "{}", files.area().counts().read_bytes);
    assert!(patched.iter().eq(new.iter()));
}

#[test]
fn retaining_items_keeps_most_of_the_tree_on_disk() {
    let files = new_files(true);
    let mut tree = numbered(3_000);
    let mut plain = tree.clone();
    move_to_disk(&mut tree, Part::All, usize::MAX, &files);
    [&mut tree, &mut plain].into_iter().for_each(|tree| tree.retain(|(key, _)| key[7] % 3 > 0));
    assert!(tree.sealed_memory_bytes() > tree.memory_bytes() * 9 / 10);
    assert!(tree.iter().eq(plain.iter()));
}

#[test]
fn a_probe_names_the_missing_run_and_succeeds_while_that_is_held() {
    let (files, mut tree) = (new_files(false), numbered(5_000));
    move_to_disk(&mut tree, Part::All, usize::MAX, &files);
    let key = 2_500_u64.to_be_bytes();
    let find = || access::probe(|| tree.clone().search(&key).0);
    let Err(access::Miss(runs)) = find() else { panic!("the run is on disk") };
    assert_eq!(files.area().counts().read_bytes, 0);
    let held = runs[0].hold();
    assert_eq!(find().ok(), Some(2_500));
    drop(held);
    assert!(find().is_err());
}

#[test]
fn the_cache_keeps_the_runs_that_were_used_last_within_its_limit() {
    let (files, mut tree) = (new_files(false), numbered(5_000));
    move_to_disk(&mut tree, Part::All, usize::MAX, &files);
    files.area().limit_cache(100 << 10);
    let is_cached = |n: u64| access::probe(|| tree.clone().search(&n.to_be_bytes()).0).is_ok();
    for n in (100..5_000).step_by(100) {
        for used in [0, n] {
            tree.clone().search(&u64::to_be_bytes(used));
        }
        assert!(files.area().cache_bytes() <= 100 << 10);
    }
    assert!(is_cached(0) && is_cached(4_900) && !is_cached(100));
}
