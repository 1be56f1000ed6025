use super::*;
use crate::values::Kind;

#[test]
fn few_ranks_are_those_of_two_searches() {
    let mut tree = crate::containers::tree::Tree::default();
    for (first, count) in [(1, 1), (2, 2), (3, 3), (4, 4), (6, 200), (u8::MAX, 5)] {
        (0..count).for_each(|second| tree.put(&[first, second], &[0; 40]));
    }
    for first in 0..=u8::MAX {
        for prefix in [&[][..], &[first], &[first, 0], &[first, u8::MAX]] {
            assert_eq!(few_with_prefix(&tree, prefix), tree.with_prefix(prefix), "{prefix:?}");
        }
    }
}

/// Adds a group with one consumer, whose entries were delivered in an order other than that of their ids.
fn add_group(stream: &mut Collection<'_>, name: &[u8], count: u64) -> (Group, Vec<Id>) {
    let group = Group { number: stream.next_number(), last: 0, read: None };
    stream.set_group(name, group);
    let consumer = stream.see_consumer(group, b"reader", 1);
    let mut entries: Vec<_> = (1..=count)
        .map(|id| Pending { id: id.into(), delivered_ms: 1 + id * 3 % 7, deliveries: 1, consumer })
        .collect();
    stream.set_all_pending(group, &entries);
    entries.sort_by_key(|pending| pending.delivered_ms);
    (group, entries.iter().map(|pending| pending.id).collect())
}

/// The first group's list is appended to the index, and the second one's is merged into it.
#[test]
fn idle_lists_keep_their_order_and_go_with_their_groups() {
    for count in [0, 5, 40, 300] {
        let mut stream = Collection::new(Kind::Stream);
        let groups = [b"a", b"b"].map(|name| add_group(&mut stream, name, count));
        for (group, ids) in &groups {
            stream.ensure_idle_list(*group);
            assert_eq!(stream.idle_ids(*group, u64::MAX).collect::<Vec<_>>(), *ids);
        }
        for (group, mut ids) in groups.into_iter().filter(|_| count > 0) {
            [4, 2, 4].into_iter().for_each(|id| stream.release(group, id, 1));
            assert!(stream.acknowledge(group, 3));
            ids.retain(|id| !(2..=4).contains(id));
            assert!(stream.idle_ids(group, u64::MAX).eq([2, 4].into_iter().chain(ids)), "{count}");
            assert_eq!(stream.released_count(group), 2);
        }
        stream.assert_idle_lists();
        assert!(stream.index.iter().map(|(key, _)| key).is_sorted());
        assert!(stream.remove_group(b"a") && stream.remove_group(b"b") && !stream.remove_group(b"b"));
        assert_eq!(stream.index.len(), 1, "only the last number remains");
    }
}

#[test]
fn the_bound_on_consumers_includes_other_groups_only_while_all_are_few() {
    let mut stream = Collection::new(Kind::Stream);
    let [(group, _), _] = [b"a", b"b"].map(|name| add_group(&mut stream, name, 5));
    for (name, expected) in (0..).zip([[2, 2], [3, 3], [3, 1], [4, 1], [5, 1]]) {
        assert_eq!([b"a", b"b"].map(|name| stream.max_consumers(name)), expected);
        stream.see_consumer(group, &[name], 1);
    }
}
