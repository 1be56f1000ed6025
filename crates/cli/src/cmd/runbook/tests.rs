//! The checked-in alert rules and page are what the tables give. `UPDATE=1` rewrites them.

use std::path::Path;

use super::*;

fn check_file(path: &str, expected: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(path);
    if std::env::var_os("UPDATE").is_some() {
        std::fs::write(&path, expected).unwrap();
    }
    let stored = std::fs::read_to_string(&path).unwrap();
    assert!(
        stored == expected,
        "{} is stale; run `UPDATE=1 cargo test -p keypact-cli runbook`",
        path.display()
    );
}

#[test]
fn the_alert_rules_are_generated() {
    check_file("deploy/alerts.yaml", &rules::file(PACKAGED_PAGE));
}

#[test]
fn the_page_is_generated() {
    check_file("docs/operate/runbooks.md", &page::markdown());
}

#[test]
fn every_alert_links_to_a_section_of_the_page() {
    let rules = rules::file("page");
    let page = page::markdown().to_ascii_lowercase();
    let anchors: Vec<&str> = rules
        .lines()
        .filter_map(|line| line.trim().strip_prefix("runbook_url: \"page#")?.strip_suffix('"'))
        .collect();
    assert_eq!(anchors.len(), rules.matches("- alert:").count());
    let fixed = anchors.into_iter().filter(|anchor| *anchor != "{{ $labels.kind }}");
    for anchor in fixed.chain(Kind::ALL.iter().map(|kind| kind.name())) {
        assert!(page.contains(&format!("\n### {anchor}\n")), "{anchor}");
    }
}

#[test]
fn links_become_paths_in_the_manual() {
    let text = with_plain_links("[Add](nodes.md#add) it (now), or [evict](../build/caching.md).");
    assert_eq!(text, "Add (docs/operate/nodes.md#add) it (now), or evict (docs/build/caching.md).");
}
