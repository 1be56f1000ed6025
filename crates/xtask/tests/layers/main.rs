//! Checks the layers in `crates.rs`. A module imports only from its own layer and lower ones, and no cycle of imports is larger than its
//! layer allows. To fix a failure, move the shared type down, or pass what a function uses as an argument.
//!
//! The compiler keeps the order between crates. It lets `controller` and `features` name any public type of the crates that they use, so
//! this test checks that they reach the state below them only through `Services` (`docs/decisions/0054-node-layers.md`).

mod crates;
mod paths;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use syn::{Item, Visibility};

use crates::{CRATES, Crate, FEATURE_LAYER, Layer, REPLICA, ROUTER};

/// The types that own the state below `Services`. A feature may not name them.
const STATE_OWNERS: &[&str] =
    &["DataPlane", "Env", "Groups", "Inbound", "Journal", "Lifecycle", "Replica", "Router", "Shared"];
/// The crates through which a feature could name those types.
const STATE_CRATES: &[&str] = &["keypact_router", "keypact_shared"];

/// Source text by its path below `src`.
type Sources = BTreeMap<String, String>;

/// What `lib.rs` declares.
#[derive(Default)]
struct Root {
    modules: Vec<String>,
    /// These belong to the base.
    constants: BTreeSet<String>,
    /// The path behind each re-exported name.
    exports: BTreeMap<String, Vec<String>>,
}

impl Root {
    fn parse(source: &str) -> Root {
        let mut root = Root::default();
        for item in syn::parse_file(source).expect("lib.rs is Rust").items {
            match item {
                Item::Mod(module) => root.modules.push(module.ident.to_string()),
                Item::Const(constant) => _ = root.constants.insert(constant.ident.to_string()),
                _ => {}
            }
        }
        for mention in paths::mentions(source, &[]).into_iter().filter(|each| each.module.is_empty()) {
            let path =
                mention.segments.into_iter().filter(|each| each != "crate" && each != "self").collect();
            root.exports.extend(mention.binding.map(|name| (name, path)));
        }
        root
    }

    /// The path with a re-exported name replaced by what it stands for.
    fn resolve(&self, path: &[String]) -> Vec<String> {
        match path.first().and_then(|first| self.exports.get(first)) {
            Some(export) => [export, &path[1..]].concat(),
            None => path.to_vec(),
        }
    }

    /// Why a module in layer `from` may not name `path`.
    fn objection(&self, rules: &Crate, from: (usize, &str), path: &[String]) -> Option<String> {
        let Some(first) = path.first() else { return Some("imports the crate's root".into()) };
        if self.constants.contains(first) {
            return None;
        }
        let path = self.resolve(path);
        if paths::is_our_crate(&path[0]) {
            return objection_to_state(&path).filter(|_| from.1 == FEATURE_LAYER);
        }
        let Some(to) = rules.layer_of(&path[0]) else {
            return Some(format!("imports `{}`, which is in no layer", path[0]));
        };
        (to.0 > from.0).then(|| format!("{} imports `{}` from the higher layer {}", from.1, path[0], to.1))
    }
}

/// Why a feature may not name `path`, which leads into another crate.
fn objection_to_state(path: &[String]) -> Option<String> {
    let source = path[0].as_str();
    let item = path.iter().find(|segment| !segment.starts_with(char::is_lowercase))?;
    let may_own_state = item == "*" || STATE_OWNERS.contains(&item.as_str());
    (STATE_CRATES.contains(&source) && may_own_state)
        .then(|| format!("a feature imports `{item}` from `{source}`; add a method to `Services`"))
}

fn module_of(file: &str) -> Vec<String> {
    file.trim_end_matches(".rs").trim_end_matches("/mod").split('/').map(String::from).collect()
}

/// The cycles that are larger than their layer allows. A cycle is a strongly connected component of a layer's imports.
fn large_cycles(rules: &Crate, sources: &Sources) -> Vec<String> {
    let root = Root::parse(&sources["lib.rs"]);
    let mut reached: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for (file, source) in sources {
        let module = module_of(file);
        let paths = paths::crate_paths(source, &module, rules.includes_tests).into_iter();
        let targets = paths.filter_map(|(_, path)| root.resolve(&path).into_iter().next());
        reached.entry(module[0].clone()).or_default().extend(targets);
    }
    let mut found = BTreeSet::new();
    for layer in rules.layers {
        let modules: BTreeSet<&str> = layer.modules.split(' ').collect();
        // This is Warshall's transitive closure.
        for &via in &modules {
            let beyond = reached.get(via).cloned().unwrap_or_default();
            for targets in reached.values_mut().filter(|targets| targets.contains(via)) {
                targets.extend(beyond.iter().cloned());
            }
        }
        let reaches = |from: &str, to: &str| reached.get(from).is_some_and(|targets| targets.contains(to));
        for module in &modules {
            let is_mutual = |other: &&str| reaches(module, other) && reaches(other, module);
            let cycle: Vec<&str> = modules.iter().copied().filter(is_mutual).collect();
            if cycle.len() > layer.cycle_max {
                found.insert(format!("a cycle in {}: {}", layer.name, cycle.join(", ")));
            }
        }
    }
    found.into_iter().collect()
}

/// Every violation, once per file and reason.
fn violations(rules: &Crate, sources: &Sources) -> Vec<String> {
    let root = Root::parse(&sources["lib.rs"]);
    let unplaced = root.modules.iter().filter(|module| rules.layer_of(module).is_none());
    let mut found: Vec<String> =
        unplaced.map(|module| format!("lib.rs: `{module}` is in no layer")).collect();
    for (file, source) in sources {
        let module = module_of(file);
        let Some(layer) = rules.layer_of(&module[0]) else { continue };
        let mut reported = BTreeSet::new();
        for (line, path) in paths::crate_paths(source, &module, rules.includes_tests) {
            let objection =
                root.objection(rules, layer, &path).filter(|reason| reported.insert(reason.clone()));
            found.extend(objection.map(|reason| format!("{file}:{line}: {reason}")));
        }
    }
    found
}

fn read_sources(directory: &Path, prefix: &str, sources: &mut Sources) {
    for entry in std::fs::read_dir(directory).expect("a source directory") {
        let path = entry.expect("a directory entry").path();
        let name = format!("{prefix}{}", path.file_name().expect("an entry has a name").display());
        if path.is_dir() {
            read_sources(&path, &format!("{name}/"), sources);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            sources.insert(name, std::fs::read_to_string(&path).expect("a source file"));
        }
    }
}

fn sources_of(rules: &Crate) -> Sources {
    let manifest = std::env::var("CARGO_MANIFEST_DIR").unwrap_or(env!("CARGO_MANIFEST_DIR").into());
    let mut sources = Sources::new();
    read_sources(&Path::new(&manifest).join(format!("../{}/src", rules.name)), "", &mut sources);
    sources
}

#[test]
fn the_modules_of_each_crate_keep_to_their_layers() {
    let mut found = Vec::new();
    for rules in CRATES {
        let sources = sources_of(rules);
        let reasons = [violations(rules, &sources), large_cycles(rules, &sources)].concat();
        found.extend(reasons.iter().map(|reason| format!("crates/{}/src: {reason}", rules.name)));
    }
    assert!(found.is_empty(), "{}", found.join("\n"));
}

#[test]
fn the_files_in_subdirectories_are_read() {
    let count = sources_of(&REPLICA).len();
    assert!(count > 50, "only {count} files were read");
}

/// The layers of the small crates in the tests below.
const SAMPLE: Crate = Crate {
    name: "sample",
    layers: &[
        Layer::new("base", "api env jobs peers timers wire"),
        Layer::new("services", "services"),
        Layer::new(FEATURE_LAYER, "acl backup session"),
        Layer::new("node", "node"),
    ],
    includes_tests: true,
};

#[test]
fn a_crate_can_exempt_its_tests_and_nothing_else() {
    let sources = [
        ("lib.rs", ""),
        ("peers.rs", "mod tests { use crate::node; }"),
        ("wire/tests.rs", "use crate::node;"),
        ("wire/parts.rs", "use crate::node;"),
    ];
    let sources = Sources::from(sources.map(|(file, source)| (file.into(), source.into())));
    assert_eq!(violations(&SAMPLE, &sources).len(), 3);
    assert_eq!(violations(&Crate { includes_tests: false, ..SAMPLE }, &sources).len(), 1);
}

#[test]
fn a_cycle_is_found_however_long_it_is() {
    let cases = [
        ("", None),
        ("use crate::timers::Timers; use crate::jobs::Lane;", None),
        ("use crate::env::Env;", Some("a cycle in base: env, jobs")),
        ("use crate::Event;", Some("a cycle in base: api, env, jobs")),
    ];
    for (jobs, cycle) in cases {
        let sources = [
            ("lib.rs", "pub use api::Event;"),
            ("api/event.rs", "use crate::env::Env;"),
            ("env/mod.rs", "use crate::jobs::Jobs;"),
            ("jobs.rs", jobs),
        ];
        let sources = Sources::from(sources.map(|(file, source)| (file.into(), source.into())));
        assert_eq!(large_cycles(&SAMPLE, &sources), cycle.as_slice(), "{jobs}");
    }
}

#[test]
fn the_fields_of_services_are_private() {
    let file = syn::parse_file(&sources_of(&ROUTER)["services/mod.rs"]).expect("the file is Rust");
    let fields = file.items.iter().find_map(|item| match item {
        Item::Struct(item) if item.ident == "Services" => Some(&item.fields),
        _ => None,
    });
    for field in fields.expect("the file defines `Services`") {
        assert!(matches!(field.vis, Visibility::Inherited), "{:?} is not private", field.ident);
    }
}

/// The violations in a small crate that has this one file besides `lib.rs`.
fn check(file: &str, source: &str) -> String {
    let root = "mod wire; mod node; pub use node::Node; pub use api::{io::NodeIo, Event as Input}; pub const CATALOG: u8 = 1;";
    let sources = [("lib.rs", root), (file, source)].map(|(file, source)| (file.into(), source.into()));
    violations(&SAMPLE, &Sources::from(sources)).join("\n")
}

#[test]
fn an_upward_import_is_found_however_it_is_written() {
    let cases = [
        ("wire.rs", "use crate::node::Node;"),
        ("wire.rs", "use crate::{CATALOG, peers::Peers, node::{self as above}};"),
        ("wire.rs", "use {std::mem, crate::node};"),
        ("wire.rs", "use crate::Node;"),
        ("wire.rs", "impl crate::Node {}"),
        ("wire.rs", "fn f() { crate::node::start::<u8>() }"),
        ("wire.rs", "fn f() { assert!(crate::node::is_up()) }"),
        ("wire.rs", "fn f() -> impl Sized + use<> { crate::node::start() }"),
        ("wire.rs", "use super::node;"),
        ("wire.rs", "mod inner { use super::super::Node; }"),
        ("wire/mod.rs", "use super::node;"),
        ("wire/parts.rs", "use super::super::node;"),
    ];
    for (file, source) in cases {
        assert_eq!(
            check(file, source),
            format!("{file}:1: base imports `node` from the higher layer node"),
            "{source}"
        );
    }
}

#[test]
fn imports_from_the_same_or_a_lower_layer_pass() {
    let cases = [
        ("wire.rs", "use crate::{CATALOG, Input, NodeIo, peers::Peers};"),
        ("wire.rs", "/// See [`crate::Node`].\nconst NAME: &str = \"crate::node\";"),
        ("wire.rs", "mod node {} mod tests { use super::*; use super::node; }"),
        ("wire/parts.rs", "use super::node;"),
        ("services.rs", "use keypact_shared::env::Shared;"),
        ("session/mod.rs", "use crate::backup::Router; use keypact_shared::{env::MS, wire::Frame};"),
    ];
    for (file, source) in cases {
        assert_eq!(check(file, source), "", "{source}");
    }
}

#[test]
fn a_feature_may_not_name_the_state_below_services() {
    let cases = [
        ("use keypact_router::DataPlane as Plane;", "`DataPlane` from `keypact_router`"),
        ("use keypact_shared::env; fn f(shared: &env::Shared) {}", "`Shared` from `keypact_shared`"),
        (
            "use keypact_router::replica::{self}; fn f() { replica::Replica::new() }",
            "`Replica` from `keypact_router`",
        ),
        ("use keypact_router::*;", "`*` from `keypact_router`"),
    ];
    for (source, what) in cases {
        assert_eq!(
            check("acl.rs", source),
            format!("acl.rs:1: a feature imports {what}; add a method to `Services`")
        );
    }
}

#[test]
fn whatever_is_in_no_layer_is_found() {
    assert_eq!(check("lib.rs", "mod wire; mod cache;"), "lib.rs: `cache` is in no layer");
    assert_eq!(check("wire.rs", "use crate::*;"), "wire.rs:1: imports `*`, which is in no layer");
    assert_eq!(check("wire.rs", "use crate as root;"), "wire.rs:1: imports the crate's root");
}
