//! The tree against a sorted vector.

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
