//! These tests compare the tree with a sorted vector.

use super::*;
use crate::store::local::Counter;

/// Returns the height and the number of leaves.
fn check(subtree: &Subtree) -> (usize, usize) {
    let recounted = Subtree::new((*subtree.node).clone());
    assert_eq!(
        (recounted.prefix, recounted.len, recounted.bytes),
        (subtree.prefix, subtree.len, subtree.bytes)
    );
    let Node::Branch(children) = &*subtree.node else {
        assert!(subtree.bytes <= PAGE_BYTES || subtree.len == 1);
        return (1, 1);
    };
    let shapes: Vec<_> = children.iter().map(check).collect();
    assert!(children.len() <= MAX_CHILDREN && shapes.iter().all(|shape| shape.0 == shapes[0].0));
    (shapes[0].0 + 1, shapes.iter().map(|shape| shape.1).sum())
}

#[test]
fn writes_match_a_vector_and_leave_clones_unchanged() {
    let (random, mut tree, mut clones) = (Counter::default(), Tree::default(), Vec::new());
    let mut model: Vec<(Vec<u8>, Vec<u8>)> = Vec::new();
    for step in 0..20_000 {
        // Half of the keys are equal in the prefix that branches keep.
        let key = format!("{:01$}", random.draw(3000), random.draw(2) * 24).into_bytes();
        let value = vec![step as u8; if random.draw(400) == 0 { 70_000 } else { 1 << random.draw(12) }];
        let rank = model.partition_point(|item| item.0 < key);
        let old = model.get(rank).filter(|item| item.0 == key).map(|item| &item.1[..]);
        assert_eq!(tree.search(&key), (rank, old));
        if random.draw(if step < 15_000 { 400 } else { 10 }) == 0 {
            let ranks = rank..model.len().min(rank + (1 << random.draw(10)));
            tree.remove(ranks.clone());
            model.drain(ranks);
        } else {
            tree.put(&key, &value);
            model.splice(rank..rank + usize::from(old.is_some()), [(key, value)]);
        }
        if step % 1000 == 0 {
            clones.push((tree.clone(), model.clone()));
        }
    }
    for (tree, model) in &clones {
        let items = model.iter().map(|(key, value)| (&key[..], &value[..]));
        assert!(tree.iter().eq(items.clone()) && tree.iter().rev().eq(items.rev()));
    }
    assert!(
        clones.iter().filter_map(|(tree, _)| tree.root.as_ref()).map(|root| check(root).0).max() >= Some(4)
    );
}

#[test]
fn a_prefix_is_the_start_of_the_key_padded_with_zeros() {
    let key: Vec<u8> = (0xe0..0xf4).collect();
    for len in 0..key.len() {
        let padded = [&key[..len], &[0; 16]].concat();
        assert_eq!(prefix(&key[..len]).to_be_bytes(), padded[..16]);
    }
}

#[test]
fn a_split_fills_each_page_until_the_next_item_would_exceed_five_eighths() {
    let (random, filler) = (Counter::default(), [7; 3000]);
    for _ in 0..2000 {
        let (mut leaf, bound) = (Leaf::default(), 4 << random.draw(10));
        let mut model = vec![(&filler[..random.draw(bound).min(2000)], &filler[..0])];
        while model.iter().copied().map(packed::size).sum::<usize>() <= PAGE_BYTES {
            leaf.push(model[model.len() - 1]);
            model.push((&filler[..random.draw(bound)], &filler[..random.draw(60)]));
        }
        model.pop();
        let (rank, item) = (random.draw(model.len() + 1), (&b"new"[..], &filler[..random.draw(3000)]));
        let ranks = rank..model.len().min(rank + random.draw(2));
        model.splice(ranks.clone(), [item]);
        let mut items = model.into_iter().peekable();
        for page in leaf.split(ranks, item) {
            check(&page);
            assert!(page.bytes <= PAGE_BYTES * 5 / 8 || page.len == 1);
            let (bytes, len) = (page.bytes, page.len);
            let tree = Tree { root: Some(page), ..Tree::default() };
            assert_eq!(tree.iter().collect::<Vec<_>>(), items.by_ref().take(len).collect::<Vec<_>>());
            assert!(items.peek().is_none_or(|next| bytes + packed::size(*next) > PAGE_BYTES * 5 / 8));
        }
        assert_eq!(items.next(), None);
    }
}

#[test]
fn pages_stay_well_filled_for_any_insertion_point() {
    let points: [fn(usize) -> usize; 5] = [|_| 0, |len| len, |_| 1, |len| len - 1, |len| len / 2];
    for point in points {
        let mut tree: Tree = [(&[0; 3000][..], &[][..]); 2].into_iter().collect();
        (0..5000).for_each(|_| tree.insert(point(tree.len()), (&[1; 20], &[])));
        let root = tree.root.unwrap();
        assert!(check(&root).1 <= 3 * root.bytes / PAGE_BYTES);
    }
}

#[test]
fn extending_at_either_end_keeps_the_tree_balanced_and_its_pages_filled() {
    let (random, mut tree, mut model) =
        (Counter::default(), Tree::default(), std::collections::VecDeque::new());
    for step in 0..600 {
        let len = |_| if random.draw(2000) == 0 { 5000 } else { random.draw(200) };
        let keys: Vec<Vec<u8>> = (0..1 << random.draw(9)).map(len).map(|len| vec![step as u8; len]).collect();
        let at_front = random.draw(2) == 0;
        tree.extend(keys.iter().map(|key| (&key[..], &[][..])), at_front);
        match at_front {
            true => keys.into_iter().rev().for_each(|key| model.push_front(key)),
            false => model.extend(keys),
        }
    }
    assert!(tree.iter().map(|(key, _)| key).eq(&model) && tree.largest_bytes() == 5000);
    for rank in [0, 1, 777, model.len() - 1, model.len()] {
        assert_eq!(tree.bytes_before(rank), tree.range(0..rank).map(packed::size).sum::<usize>());
    }
    let root = tree.root.unwrap();
    let (height, leaves) = check(&root);
    assert!(height >= 4 && leaves <= 3 * root.bytes / PAGE_BYTES / 2, "{height} levels, {leaves} leaves");
}

/// Makes clustered and scattered edits, up to more differing branches than one step expands.
#[test]
fn the_splices_of_a_difference_turn_the_old_tree_into_the_new() {
    let (filler, random) = ([0; 1100], crate::store::local::Counter::default());
    for (len, edits) in [(0, 5), (3, 3), (40, 100), (2000, 1), (2000, 60), (5000, 700)] {
        let keys: Vec<[u8; 8]> = (0..len as u64).map(u64::to_be_bytes).collect();
        let old: Tree = keys.iter().map(|key| (&key[..], &filler[..])).collect();
        let mut new = old.clone();
        for _ in 0..edits {
            let rank = random.draw(new.len() + 1);
            match random.draw(3) {
                0 => new.remove(rank..new.len().min(rank + random.draw(4))),
                _ => new.insert(rank, (b"new", &filler[..random.draw(1100)])),
            }
        }
        let (mut patched, mut difference, mut sent) = (old.clone(), Difference::new(&old, &new), 0);
        while let Some((splice, _)) = difference.step() {
            patched.remove(splice.new.start..splice.new.start + splice.old.len());
            new.range(splice.new.clone())
                .zip(splice.new.start..)
                .for_each(|(item, rank)| patched.insert(rank, item));
            sent += splice.new.len();
        }
        assert!(patched.iter().eq(new.iter()), "{len} items, {edits} edits");
        assert!(sent <= 2 * edits, "{len} items, {edits} edits: {sent} sent");
    }
}

#[test]
fn batched_edits_match_a_map_and_leave_a_clone_unchanged() {
    let random = Counter::default();
    let mut tree = Tree::default();
    let mut model = std::collections::BTreeMap::new();
    for round in 0..90 {
        let before = (tree.clone(), model.clone());
        let mut edits = Edits::default();
        for _ in 0..1 << random.draw(12) {
            let key = format!("{:01$}", random.draw(1000), random.draw(2) * 24).into_bytes();
            let value = vec![round; if random.draw(200) == 0 { 3000 } else { random.draw(200) }];
            // The last rounds only delete.
            let value = (round < 50 && random.draw(3) > 0).then_some(value);
            edits.push(&key, value.as_deref());
            model.remove(&key);
            model.extend(value.map(|value| (key, value)));
        }
        edits.apply(&mut tree);
        for (tree, model) in [(&before.0, &before.1), (&tree, &model)] {
            assert!(tree.iter().eq(model.iter().map(|(key, value)| (&key[..], &value[..]))));
            let leaves = tree.root.as_ref().map_or(0, |root| check(root).1);
            assert!(leaves <= 8 + 4 * tree.memory_bytes() / PAGE_BYTES, "{leaves} leaves in round {round}");
        }
    }
}
