//! The step `version`: package managers see the next release as an upgrade of the latest, and Cargo sees it as a compatible one.

use super::Context;
use crate::process::{Failure, none_found, read_file};
use crate::release::LATEST;

const MANIFEST: &str = "Cargo.toml";
const MANIFEST_PREFIX: &str = "version = ";
/// The other files that state the version, and the text before it.
const COPIES: [(&str, &str); 3] = [
    ("deploy/helm/keypact/Chart.yaml", "version: "),
    ("deploy/helm/keypact/Chart.yaml", "appVersion: "),
    ("deploy/kubernetes.yaml", "image: \"keypact:"),
];

pub(super) fn check(context: &Context) -> Result<String, Failure> {
    let repository = context.repository;
    let read = |path: &str| read_file(&repository.root.join(path));
    let current = stated(&read(MANIFEST)?, MANIFEST_PREFIX);
    let released = stated(&LATEST.file(repository, MANIFEST)?, MANIFEST_PREFIX);
    let mut found = Vec::from_iter(fault(&current, &released));
    for (path, prefix) in COPIES {
        let copy = stated(&read(path)?, prefix);
        if copy != current {
            found.push(format!("{path} has version `{copy}`, but {MANIFEST} has {current}"));
        }
    }
    none_found(found)?;
    Ok(format!("{current} follows {released}"))
}

/// The rest of the first line that begins with `prefix`, without quotes. It is empty if there is no such line.
fn stated(text: &str, prefix: &str) -> String {
    let rest = text.lines().find_map(|line| line.trim_start().strip_prefix(prefix));
    rest.unwrap_or_default().trim_matches('"').to_string()
}

fn numbers(version: &str) -> Option<[u32; 3]> {
    let numbers: Option<Vec<u32>> = version.split('.').map(|number| number.parse().ok()).collect();
    numbers?.try_into().ok()
}

/// Why `current` cannot follow `released`.
fn fault(current: &str, released: &str) -> Option<String> {
    let (Some(new), Some(old)) = (numbers(current), numbers(released)) else {
        return Some(format!("the versions `{current}` and `{released}` must each be three numbers"));
    };
    if new <= old {
        return Some(format!(
            "release {} has version {released}, so raise the version {current}",
            LATEST.commit
        ));
    }
    // Cargo treats a change of the first number that is not zero as a break.
    let is_compatible = new[0] == old[0] && (old[0] > 0 || new[1] == old[1]);
    (!is_compatible).then(|| format!("version {current} would announce a break with {released}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_higher_compatible_version_may_follow() {
        let rows = [
            ("0.1.2", "0.1.1", None),
            ("0.1.10", "0.1.9", None),
            ("1.3.0", "1.2.5", None),
            ("0.1.1", "0.1.1", Some("raise the version")),
            ("0.1.0", "0.1.1", Some("raise the version")),
            ("0.2.0", "0.1.1", Some("announce a break")),
            ("2.0.0", "1.2.5", Some("announce a break")),
            ("0.1.2-rc", "0.1.1", Some("three numbers")),
            ("0.1.2", "", Some("three numbers")),
        ];
        for (current, released, expected) in rows {
            let fault = fault(current, released);
            assert_eq!(fault.is_some(), expected.is_some(), "{current} after {released}");
            assert!(fault.unwrap_or_default().contains(expected.unwrap_or_default()), "{current}");
        }
    }

    #[test]
    fn a_version_is_read_with_or_without_quotes() {
        assert_eq!(stated("rust-version = \"1\"\nversion = \"0.1.2\"\n", MANIFEST_PREFIX), "0.1.2");
        assert_eq!(stated("apiVersion: v2\n  version: 0.1.2\n", "version: "), "0.1.2");
    }
}
