//! The scanner is tested by small sources whose figures one can count by eye; the ratchet by tables of before and after.

use std::collections::BTreeMap;
use std::path::Path;

use super::scan::Counts;
use super::*;

fn count(source: &str) -> Counts {
    scan::count(source).unwrap_or_else(|error| panic!("{source}: {error}"))
}

fn functions(of: &[(&str, usize)]) -> Vec<(String, usize)> {
    of.iter().map(|(name, lines)| ((*name).to_string(), *lines)).collect()
}

#[test]
fn functions_are_measured_from_fn_to_brace() {
    let rows: [(&str, &[(&str, usize)]); 14] = [
        ("fn a() {}", &[("a", 1)]),
        ("fn a() {\n    if x {\n    }\n}\nfn b() {}\n", &[("a", 4), ("b", 1)]),
        ("pub(crate) const fn a(\n    x: u8,\n) -> u8 {\n    x\n}", &[("a", 5)]),
        ("trait T {\n    fn a(&self);\n    fn b(&self) {\n    }\n}", &[("b", 2)]),
        ("fn a(f: fn(u8) -> u8) {\n}", &[("a", 2)]),
        ("fn a() {\n    fn b() {\n    }\n}", &[("a", 4), ("b", 2)]),
        ("fn a(x: [u8; { 3 }]) -> [u8; 3] {\n}\nfn b() {}", &[("a", 2), ("b", 1)]),
        ("struct Fnord;\nconst fnord: u8 = 1;", &[]),
        ("fn a() {\n    let s = \"}\";\n    // }\n}", &[("a", 3)]),
        ("fn a() {\n    let c = '}';\n    let d = '\\'';\n    let e = b'{';\n}", &[("a", 5)]),
        ("fn a<'x>(s: &'x str) {\n    let r = r#\"}\" {\"#;\n    /* } /* } */ } */\n}", &[("a", 3)]),
        ("impl A {\n    fn a() {\n    }\n    #[cfg(test)]\n    fn b() {}\n}", &[("a", 2)]),
        (
            "macro_rules! m {\n    ($t:ty) => {\n        fn a(x: $t);\n        fn b(x: $t) {\n        }\n    };\n}",
            &[("b", 2)],
        ),
        ("fn r#type() {\n}", &[("type", 2)]),
    ];
    for (source, expected) in rows {
        assert_eq!(count(source).functions, functions(expected), "{source}");
    }
}

#[test]
fn packing_shortens_neither_a_function_nor_its_file() {
    let rows = [
        ("let a = x;\nlet b = y;", 2),
        ("let (a, b) = (x, y);", 2),
        ("let (a, b): (u8, u8) = (x, y);", 2),
        ("let [a, b] = [x, y];", 2),
        ("(self.a, self.b) = (x, y);", 2),
        ("let (a, b, c) =\n(x, y, z);", 3),
        ("let (a, b) = (x, f(\ny,\n));", 4),
        ("let f = || {\nlet (a, b) = (x, y);\n};", 4),
        // These save nothing.
        ("let (a, b) = (\nx,\ny,\n);", 4),
        ("let (a, b) = pair();", 1),
        ("let pair = (x, y);", 1),
    ];
    for (body, lines) in rows {
        let counts = count(&format!("fn f() {{\n{body}\n}}\nfn g() {{}}"));
        assert_eq!(counts.functions, functions(&[("f", lines + 2), ("g", 1)]), "{body}");
        assert_eq!(counts.lines, lines + 3, "{body}");
    }
}

#[test]
fn comments_and_blank_lines_do_not_lengthen_a_function() {
    let rows = [("a();\n\n// Why.\nb(); // Why.", 2), ("a(\"\n\n// Text.\n\");", 4)];
    for (body, lines) in rows {
        let counts = count(&format!("fn f() {{\n{body}\n}}"));
        assert_eq!(counts.functions, functions(&[("f", lines + 2)]), "{body}");
    }
}

#[test]
fn tests_are_cut_out() {
    let source = "\
//! Doc.
fn a() {
    x.unwrap();
}

#[cfg(test)]
#[allow(dead_code)]
mod tests {
    fn long() {
        x.unwrap();
        assert!(true);
    }
}

#[cfg(test)]
mod cases;
#[cfg(all(test, unix))]
pub(crate) mod more;
#[cfg(test)]
use std::{a, b};
#[cfg(not(test))]
fn b() {}
";
    let expected = Counts {
        lines: source.lines().count() - 8 - 2 - 2 - 2,
        functions: functions(&[("a", 3), ("b", 1)]),
        test_modules: vec!["cases".to_string(), "more".to_string()],
    };
    assert_eq!(count(source), expected);
}

#[test]
fn an_attribute_on_a_field_cuts_nothing() {
    let counts = count("struct A {\n    #[cfg(test)]\n    probe: u8,\n}\nfn a() {\n    b.unwrap();\n}\n");
    assert_eq!((counts.lines, counts.functions.len()), (7, 1));
}

#[test]
fn invalid_source_is_an_error() {
    for source in [
        "\"",
        "'",
        "r#\"",
        "/*",
        "fn",
        "fn a",
        "#[",
        "#[cfg(test)]",
        "fn a() {",
        "}}",
        "'\\",
        "\\",
        "b'",
        "é'",
    ] {
        assert!(scan::count(source).is_err(), "{source}");
    }
}

fn debts(functions: &[(&str, usize)], files: &[(&str, usize)]) -> Debts {
    let map =
        |rows: &[(&str, usize)]| rows.iter().map(|(k, v)| ((*k).to_string(), *v)).collect::<BTreeMap<_, _>>();
    Debts { functions_over_70_lines: map(functions), files_over_1000_lines: map(files) }
}

#[test]
fn figures_may_only_get_better() {
    let listed = debts(&[("a.rs::f", 90), ("a.rs::g", 80)], &[("a.rs", 1003)]);
    let rows = [
        // Unchanged.
        (listed.clone(), vec![], listed.clone()),
        // All paid.
        (Debts::default(), vec![], Debts::default()),
        // Better.
        (debts(&[("a.rs::f", 75)], &[("a.rs", 1001)]), vec![], debts(&[("a.rs::f", 75)], &[("a.rs", 1001)])),
        // Worse: named, and never written.
        (
            debts(&[("a.rs::f", 91), ("a.rs::h", 71)], &[("a.rs", 1004)]),
            vec![
                "functions_over_70_lines: a.rs::f: 91, was 90",
                "functions_over_70_lines: a.rs::h: 71",
                "files_over_1000_lines: a.rs: 1004, was 1003",
            ],
            debts(&[("a.rs::f", 90)], &[("a.rs", 1003)]),
        ),
    ];
    for (now, worse, written) in rows {
        assert_eq!(now.worse_than(&listed), worse);
        assert_eq!(now.improved(&listed), written);
    }
}

#[test]
fn every_long_function_of_a_file_is_a_debt_of_its_own() {
    let mut measured = Measured { debts: Debts::default(), long_files: Vec::new(), files: 0 };
    let long = |name: &str, lines| (name.to_string(), lines);
    let counts = Counts {
        lines: 501,
        functions: vec![long("f", 71), long("f", 72), long("f", 73), long("g", 70)],
        ..Counts::default()
    };
    measured.add("a.rs", &counts);
    measured.add("b.rs", &Counts { lines: 1001, ..Counts::default() });
    let expected = debts(&[("a.rs::f", 71), ("a.rs::f#2", 72), ("a.rs::f#3", 73)], &[("b.rs", 1001)]);
    assert_eq!(measured.debts, expected);
    assert_eq!(measured.long_files, [("a.rs".to_string(), 501)]);
}

#[test]
fn a_modules_files_lie_beside_or_below_its_own() {
    let rows =
        [("src/lib.rs", "src"), ("src/a/mod.rs", "src/a"), ("src/a.rs", "src/a"), ("src/main.rs", "src")];
    for (file, folder) in rows {
        assert_eq!(children_folder(Path::new(file)), Path::new(folder));
    }
}

#[test]
fn the_tree_is_measured_without_its_tests() {
    let repository = Repository::find().expect("the tests run in the repository");
    let measured = measure(&repository).expect("every file can be read");
    assert!(measured.files > 20, "{} files", measured.files);
    // Some files of the node's tests are long enough to be mentioned.
    let is_test = |path: &String| path.starts_with("crates/node/src/tests/");
    assert!(!measured.long_files.iter().any(|(path, _)| is_test(path)));
    read(&repository).expect("ratchet.json can be read");
}
