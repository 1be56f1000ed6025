//! A stored user has the same rights in every release, although categories have gained commands.

use keypact_data::Command;
use keypact_data::acl::User;

const RULES: [&str; 8] = [
    "+@all",
    "+@dangerous",
    "-@dangerous",
    "+@search",
    "-@write",
    "+ft.dropindex",
    "-ft.dropindex",
    "+ft.dropindex|own",
];

fn new_user() -> User {
    User::new(b"app", 1).expect("the name is valid")
}

fn user(rules: &str) -> User {
    new_user().with_rules(&mut rules.split(' ').map(str::as_bytes)).expect("the rules are valid")
}

fn droppable(user: &User) -> [bool; 2] {
    ["own", "other"].map(|index| {
        let command = Command::from_parts(&[b"FT.DROPINDEX", index.as_bytes()]).expect("it is in the table");
        user.permissions().check(&command, b"").is_ok()
    })
}

/// What a release allows in which `@dangerous` lacks the command.
fn droppable_in_release(rules: &str) -> [bool; 2] {
    droppable(&user(&rules.replace("+@dangerous", "").replace("-@dangerous", "")))
}

fn assert_rights_are_kept(user: &User, expected: [bool; 2], rules: &str) {
    let record = String::from_utf8(user.encode()).expect("the rules are text");
    let listed = String::from_utf8(user.describe()).expect("the rules are text");
    let found = [
        droppable(user),
        droppable(&self::user(&listed)),
        droppable(&User::decode(record.as_bytes()).expect("it was just encoded")),
        droppable_in_release(record.lines().last().expect("it has a selector")),
    ];
    assert_eq!(found, [expected; 4], "{rules} is listed as {listed}, and stored as {record}");
}

#[test]
fn any_four_rules_keep_their_meaning() {
    for number in 0..RULES.len().pow(4) {
        let rules = [0, 1, 2, 3].map(|place| RULES[number / RULES.len().pow(place) % RULES.len()]).join(" ");
        let created = user(&rules);
        assert_rights_are_kept(&created, droppable(&created), &rules);
        let stored = User::decode(format!("1\non\n{rules}").as_bytes()).unwrap();
        assert_rights_are_kept(&stored, droppable_in_release(&rules), &rules);
    }
}

#[test]
fn a_record_for_version_2_gains_no_names() {
    let rules = "+@all -@dangerous -@admin -@blocking (+@dangerous)";
    assert_eq!(user(rules).rule_unknown_to(2), Some(("-ft.dropindex", 3)));
    let mut stored = new_user();
    for rule in rules.split(' ') {
        stored = stored.with_stored_rules(&mut [rule.as_bytes()].into_iter()).unwrap();
        stored = User::decode(&stored.encode()).unwrap();
        assert_eq!(stored.rule_unknown_to(2), None, "{rule}");
    }
}
