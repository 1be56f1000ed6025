use std::fs;

use serde_json::{Value, json};

use super::supplements::Supplement::{self, Comment, Mit};
use super::*;
use crate::dist::Scratch;
use crate::process::write_file;

/// A crate's name, its licence, the kind of the binary's dependency on it, and its files with their contents.
type Row<'a> = (&'a str, &'a str, Option<&'a str>, &'a [(&'a str, &'a str)]);

/// The notices of a binary with these crates, or the failure. The row `keypact-cli` has the binary's own files.
fn notices(test: &str, rows: &[Row], supplements: &[(&str, Supplement)]) -> Result<String, String> {
    let scratch =
        Scratch(std::env::temp_dir().join(format!("keypact-notices-{}-{test}", std::process::id())));
    let mut packages = Vec::new();
    let mut nodes = Vec::new();
    for (name, license, _, files) in rows {
        let directory = scratch.0.join(name);
        fs::create_dir_all(&directory).unwrap();
        for (file, contents) in *files {
            write_file(&directory.join(file), contents).unwrap();
        }
        let is_binary = *name == "keypact-cli";
        let dependencies = rows.iter().filter(|row| is_binary && row.0 != *name);
        let dependencies: Vec<Value> = dependencies
            .map(|(name, _, kind, _)| json!({"pkg": name, "dep_kinds": [{"kind": kind}]}))
            .collect();
        nodes.push(json!({"id": name, "deps": dependencies}));
        packages.push(json!({
            "id": name,
            "name": name,
            "version": "1.0.0",
            "license": license,
            "source": (!is_binary).then_some("registry"),
            "manifest_path": directory.join("Cargo.toml"),
        }));
    }
    let graph = Graph::parse(json!({"packages": packages, "resolve": {"nodes": nodes}}).to_string()).unwrap();
    let root = Repository::find().unwrap().root;
    let works = graph.works(&root, supplements).map_err(|failure| failure.to_string())?;
    Ok(render(&works))
}

const BINARY: Row = ("keypact-cli", "MIT", None, &[]);

#[test]
fn bundled_and_vendored_sources_have_their_notices_and_tests_have_none() {
    let rows: [Row; 4] = [
        ("keypact-cli", "MIT", None, &[("vendor/plots/LICENSE", "of the plots")]),
        (
            "wrapper",
            "MIT",
            None,
            &[("LICENSE", "shared text"), ("c/COPYING", "of C"), ("license.rs", "fn code")],
        ),
        (
            "sources",
            "MIT",
            Some("build"),
            &[("License.md", "shared\n  text\n"), ("NOTICE", "of the sources")],
        ),
        ("oracle", "MIT", Some("dev"), &[("LICENSE", "of the oracle")]),
    ];
    let text = notices("bundled", &rows, &[]).unwrap();
    for expected in
        ["of the plots", "of C", "of the sources", "sources 1.0.0: License.md\nwrapper 1.0.0: LICENSE\n"]
    {
        assert!(text.contains(expected), "{expected}");
    }
    assert_eq!(text.matches("\nshared").count(), 1);
    assert!(!text.contains("oracle") && !text.contains("fn code"));
}

#[test]
fn only_the_apache_licence_needs_no_file() {
    let rows = [
        ("Apache-2.0", true),
        ("MIT OR Apache-2.0", true),
        ("Apache-2.0 / MIT", true),
        ("MIT", false),
        ("Apache-2.0 OR MIT AND Unicode-3.0", false),
        ("Apache-2.0 WITH LLVM-exception", false),
    ];
    for (license, suffices) in rows {
        match notices("apache", &[BINARY, ("bare", license, None, &[])], &[]) {
            Ok(text) => assert!(suffices && text.contains("END OF TERMS AND CONDITIONS"), "{license}"),
            Err(error) => {
                assert!(!suffices && error.starts_with("bare 1.0.0 has no licence text"), "{error}")
            }
        }
    }
}

#[test]
fn the_licence_of_a_bundled_project_does_not_stand_for_that_of_its_crate() {
    let rows = [BINARY, ("wrapper", "MIT", None, &[("c/LICENSE", "of C")])];
    assert!(notices("nested", &rows, &[]).unwrap_err().starts_with("wrapper 1.0.0 has no licence text"));
}

#[test]
fn vendored_files_need_a_licence() {
    let binary: Row = ("keypact-cli", "MIT", None, &[("vendor/font/font.woff", "")]);
    assert!(notices("vendored", &[binary], &[]).unwrap_err().starts_with("font has no licence text"));
}

#[test]
fn supplements_add_notices_and_fail_when_outdated() {
    let source = "/* sorts */ /* Copyright B. Permission is hereby granted */ int code;";
    let rows = [BINARY, ("bare", "MIT", None, &[("sort.c", source), ("plain.c", "/* sorts */")])];
    let mit = || Mit { project: "example.com/bare", copyright: "Copyright A" };
    let text = notices("supplements", &rows, &[("bare", mit()), ("bare", Comment("sort.c"))]).unwrap();
    assert!(text.contains("Copyright A\n\nPermission is hereby granted") && text.contains("Copyright B."));
    assert!(!text.contains("Keypact contributors") && !text.contains("int code"));

    let moved = notices("supplements", &rows, &[("bare", Comment("plain.c"))]).unwrap_err();
    assert!(moved.contains("plain.c has no licence in a comment"), "{moved}");
    let gone = notices("supplements", &rows, &[("bare", mit()), ("gone", mit())]).unwrap_err();
    assert!(gone.starts_with("the binary no longer has gone"), "{gone}");
}
