//! The table itself: numbers that stand in logs never move, and rows agree with their handlers.

use super::*;

/// Numbers are for ever: a log written by one version is read by the next.
#[test]
fn numbers_stay() {
    let numbers: Vec<String> = ROWS.iter().map(|row| format!("{} {}", row.id.0, row.name)).collect();
    let expected = include_str!("numbers.txt");
    for line in expected.lines() {
        assert!(numbers.iter().any(|number| number == line), "{line} has moved");
    }
    for (row, number) in TABLE.iter().zip(&numbers).filter(|(row, _)| row.place() == Place::Partition) {
        assert!(expected.lines().any(|line| line == number), "{} is not pinned", row.name);
    }
}

#[test]
fn rows_are_sound() {
    for row in TABLE {
        assert!(by_id(row.id).is_some_and(|found| found.name == row.name));
        assert!(
            row.name.bytes().all(|byte| byte.is_ascii_lowercase() || b"|_-.".contains(&byte)),
            "{}",
            row.name
        );
        assert!(row.arity != 0 && row.summary.ends_with('.'), "{}", row.name);
        match row.handler {
            Handler::Mutate(_) => assert!(row.is_write()),
            Handler::Read(_) => assert!(row.flags.contains(Flags::READONLY)),
            Handler::Node => {
                assert!(matches!(row.family(), Family::Scripting | Family::Search) || !row.is_write())
            }
        }
        let has_keys = row.has_keys();
        let on_partition = row.place() == Place::Partition;
        assert!(!on_partition || has_keys || row.is_keyspace_wide(), "{}: who runs it", row.name);
        assert_eq!(has_keys, !row.key_flags.is_empty(), "{}", row.name);
        assert_eq!(row.container().is_some(), row.name.contains('|'));
        if let Some(container) = row.container() {
            assert!(find(container.as_bytes()).unwrap().flags.contains(Flags::CONTAINER));
            let own = row.name[container.len() + 1..].to_ascii_uppercase();
            assert_eq!(find_subcommand(container, own.as_bytes()).map(|found| found.id), Some(row.id));
        }
    }
    assert!(by_id(CommandId(0)).is_none());
    assert!(by_id(CommandId(u16::MAX)).is_none());
}
