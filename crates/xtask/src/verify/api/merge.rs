//! Merges the rustdoc JSON of a library's internal crates into its own.
//!
//! Rustdoc does not describe an item that is re-exported from another crate, so a check of the library alone would miss it. The merged
//! document reads as if the library defined all of those items in private modules.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::Path;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::process::{Failure, read_file, write_file};

/// The number of an item or a crate. It has a meaning only within one document.
type Id = u64;
/// The name of a crate, followed by those of modules and an item.
type ItemPath = Vec<String>;

/// The number of the crate that a document describes.
const LOCAL_CRATE: Id = 0;
/// The fields of an item in which every number refers to an item.
const ID_FIELDS: [&str; 4] = ["id", "inner", "links", "visibility"];

/// Rustdoc's description of one crate.
#[derive(Deserialize, Serialize)]
pub(super) struct Document {
    root: Id,
    /// The crate's own items.
    index: BTreeMap<Id, Value>,
    /// Where items are defined, including those of other crates.
    paths: BTreeMap<Id, Definition>,
    external_crates: BTreeMap<Id, ExternalCrate>,
    #[serde(flatten)]
    other_fields: Map<String, Value>,
}

#[derive(Deserialize, Serialize)]
struct Definition {
    crate_id: Id,
    path: ItemPath,
    kind: String,
}

impl Definition {
    /// What identifies the item in every document.
    fn key(&self) -> (&[String], &str) {
        (&self.path, &self.kind)
    }
}

#[derive(Deserialize, Serialize)]
struct ExternalCrate {
    name: String,
    #[serde(flatten)]
    other_fields: Map<String, Value>,
}

impl Document {
    /// Reads a library's document, and adds those of its internal crates.
    pub(super) fn merged(library: &Path, parts: &[impl AsRef<Path>]) -> Result<Document, Failure> {
        let mut document = Document::read(library)?;
        for part in parts {
            document.add(Document::read(part.as_ref())?);
        }
        document.attach_impls();
        Ok(document)
    }

    fn read(path: &Path) -> Result<Document, Failure> {
        let json = read_file(path)?;
        serde_json::from_str(&json).map_err(|error| Failure::found(format!("{}: {error}", path.display())))
    }

    pub(super) fn write(&self, path: &Path) -> Result<(), Failure> {
        write_file(path, &serde_json::to_string(self).expect("what was read from JSON is JSON"))
    }

    fn add(&mut self, part: Document) {
        let crate_ids = self.add_crates(part.external_crates);
        // An item that both documents know keeps its number here. The others move above all numbers in use.
        let known: BTreeMap<_, Id> = self.paths.iter().map(|(id, place)| (place.key(), *id)).collect();
        let common: BTreeMap<Id, Id> =
            part.paths.iter().filter_map(|(id, place)| Some((*id, *known.get(&place.key())?))).collect();
        let offset = self.highest_id() + 1;
        let new_id = |id: Id| common.get(&id).copied().unwrap_or(id + offset);
        let new_crate_id = |id: Id| crate_ids.get(&id).copied().unwrap_or(LOCAL_CRATE);

        for (id, mut definition) in part.paths {
            definition.crate_id = new_crate_id(definition.crate_id);
            // An item of an earlier part stays local, although this part knows it as external.
            if definition.crate_id == LOCAL_CRATE || !common.contains_key(&id) {
                self.paths.insert(new_id(id), definition);
            }
        }
        for (id, mut item) in part.index {
            for field in ID_FIELDS {
                replace_numbers(&mut item[field], &new_id);
            }
            replace_numbers(&mut item["crate_id"], &new_crate_id);
            self.index.insert(new_id(id), item);
        }
    }

    /// Adds the crates that this document lacks, and returns the number here for each of `crates`.
    fn add_crates(&mut self, crates: BTreeMap<Id, ExternalCrate>) -> BTreeMap<Id, Id> {
        let mut new_ids = BTreeMap::new();
        for (id, added) in crates {
            let known = self.external_crates.iter().find(|(_, known)| known.name == added.name);
            let highest = self.external_crates.keys().max().unwrap_or(&LOCAL_CRATE);
            let new_id = known.map_or(highest + 1, |(id, _)| *id);
            self.external_crates.entry(new_id).or_insert(added);
            new_ids.insert(id, new_id);
        }
        new_ids
    }

    /// An item can mention a hidden one, which has a number but no entry.
    fn highest_id(&self) -> Id {
        let mut highest = self.paths.keys().copied().max().unwrap_or(self.root);
        for item in self.index.values() {
            for field in ID_FIELDS {
                for_each_number(&item[field], &mut |id| highest = highest.max(id));
            }
        }
        highest
    }

    /// Lists each implementation of a trait with its type and its trait, either of which may come from another of the merged crates.
    fn attach_impls(&mut self) {
        let mut attachments = Vec::new();
        for (id, item) in &self.index {
            let implementation = &item["inner"]["impl"];
            if implementation["is_synthetic"] != false || !implementation["blanket_impl"].is_null() {
                continue;
            }
            attachments.extend(type_id(&implementation["for"]).map(|owner| (owner, *id)));
            attachments.extend(implementation["trait"]["id"].as_u64().map(|owner| (owner, *id)));
            // Rustdoc also lists `impl From<A> for B` with `A`.
            let arguments = elements(&implementation["trait"]["args"]["angle_bracketed"]["args"]);
            let owners = arguments.iter().filter_map(|argument| type_id(&argument["type"]));
            attachments.extend(owners.map(|owner| (owner, *id)));
        }
        for (owner, id) in attachments {
            if let Some(impls) = self.index.get_mut(&owner).and_then(impls_of)
                && !impls.contains(&id.into())
            {
                impls.push(id.into());
            }
        }
    }

    /// The shortest public path of each exported item, by the path of its definition.
    pub(super) fn public_paths(&self) -> BTreeMap<ItemPath, ItemPath> {
        let mut public_paths = BTreeMap::new();
        let mut visited = BTreeSet::new();
        let mut modules = VecDeque::from([(self.root, self.paths[&self.root].path.clone())]);
        while let Some((module, prefix)) = modules.pop_front() {
            let Some(item) = self.index.get(&module).filter(|_| visited.insert(module)) else { continue };
            let members = elements(&item["inner"]["module"]["items"]);
            for member in members.iter().filter_map(|id| self.index.get(&id.as_u64()?)) {
                let import = &member["inner"]["use"];
                let named = if import.is_null() { member } else { import };
                let (Some(id), Some(name)) = (named["id"].as_u64(), named["name"].as_str()) else { continue };
                if import["is_glob"] == true {
                    modules.push_front((id, prefix.clone()));
                    continue;
                }
                let Some(definition) = self.paths.get(&id).filter(|it| it.crate_id == LOCAL_CRATE) else {
                    continue;
                };
                let path = [&prefix[..], &[name.to_string()]].concat();
                if definition.kind == "module" {
                    modules.push_back((id, path));
                } else {
                    public_paths.entry(definition.path.clone()).or_insert(path);
                }
            }
        }
        public_paths
    }

    /// Gives items of other crates new paths. Rustdoc names them by their definitions, which can move without a change of the API.
    pub(super) fn rename(&mut self, new_paths: &BTreeMap<ItemPath, ItemPath>) {
        for definition in self.paths.values_mut() {
            if let Some(path) = new_paths.get(&definition.path) {
                definition.path.clone_from(path);
            }
        }
    }
}

fn elements(array: &Value) -> &[Value] {
    array.as_array().map_or(&[], Vec::as_slice)
}

/// The named type that `described` is or refers to.
fn type_id(described: &Value) -> Option<Id> {
    match described.get("borrowed_ref") {
        Some(reference) => type_id(&reference["type"]),
        None => described["resolved_path"]["id"].as_u64(),
    }
}

/// The implementations that a type or a trait lists.
fn impls_of(item: &mut Value) -> Option<&mut Vec<Value>> {
    let (kind, details) = item["inner"].as_object_mut()?.iter_mut().next()?;
    let field = if kind == "trait" { "implementations" } else { "impls" };
    details.get_mut(field)?.as_array_mut()
}

fn for_each_number(value: &Value, visit: &mut impl FnMut(Id)) {
    match value {
        Value::Array(values) => values.iter().for_each(|value| for_each_number(value, visit)),
        Value::Object(fields) => fields.values().for_each(|value| for_each_number(value, visit)),
        _ => value.as_u64().into_iter().for_each(visit),
    }
}

fn replace_numbers(value: &mut Value, replace: &impl Fn(Id) -> Id) {
    match value {
        Value::Array(values) => values.iter_mut().for_each(|value| replace_numbers(value, replace)),
        Value::Object(fields) => fields.values_mut().for_each(|value| replace_numbers(value, replace)),
        _ => {
            if let Some(id) = value.as_u64() {
                *value = replace(id).into();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use super::*;
    use crate::process::Task;
    use crate::repository::Repository;
    use crate::verify::api::listing;
    use crate::verify::scratch::Scratch;

    const LOW: &str = "
        mod inner {
            #[derive(Clone)] pub struct Open { pub field: u8, #[doc(hidden)] pub hidden: u8 }
            impl Open { pub fn new() -> Open { loop {} } #[doc(hidden)] pub fn plumbing(&self) {} }
            pub struct Unexported;
        }
        pub use inner::{Open, Unexported};
        pub trait Host { fn required(&self); }
    ";
    const HIGH: &str = "
        pub enum Choice { First(crate::low::Open), Second { count: std::rc::Rc<u8> } }
        impl From<Choice> for crate::low::Open { fn from(_: Choice) -> Self { loop {} } }
        impl crate::low::Host for Choice { fn required(&self) {} }
        pub mod tools { pub fn free(_: &crate::low::Open) {} }
    ";
    const LIBRARY: &str = "
        pub use low::{Host, Open as Renamed};
        pub use high::{Choice, tools};
        pub struct Own(pub Choice);
        impl From<Renamed> for Own { fn from(_: Renamed) -> Self { loop {} } }
    ";

    /// Compiles and documents a crate, which may use the earlier ones named in `dependencies`.
    fn document(scratch: &Scratch, name: &str, source: &str, dependencies: &[&str]) -> PathBuf {
        let repository = &scratch.repository;
        let file = scratch.write(&format!("{name}.rs"), source);
        let task = |program: &Path| {
            Task::new(repository, program)
                .arguments(["--edition=2024", "--crate-type=lib", "--cap-lints=allow"])
                .arguments(["--out-dir=target", "-Ltarget"])
                .arguments(dependencies.iter().map(|name| format!("--extern={name}")))
                .argument(&file)
        };
        task(Path::new("rustc")).argument("--emit=metadata").run().unwrap();
        let rustdoc = Repository::find().unwrap().root.join(".ci/unstable-rustdoc");
        task(&rustdoc).arguments(["-Zunstable-options", "--output-format=json"]).run().unwrap();
        repository.target.join(format!("{name}.json"))
    }

    #[test]
    fn a_library_of_several_crates_is_listed_like_one_of_modules() {
        let scratch = Scratch::new();
        let whole = format!("mod low {{ {LOW} }} mod high {{ {HIGH} }} {LIBRARY}");
        let expected = listing::list(&document(&scratch, "library", &whole, &[])).unwrap();
        assert!(expected.contains("pub fn library::Renamed::new()"), "{expected}");

        let low = document(&scratch, "low", LOW, &[]);
        let high = document(&scratch, "high", &HIGH.replace("crate::", ""), &["low"]);
        let library = document(&scratch, "library", LIBRARY, &["low", "high"]);
        assert_ne!(listing::list(&library).unwrap(), expected);

        let user =
            document(&scratch, "user", "pub fn take(_: library::Renamed, _: library::Own) {}", &["library"]);
        let output = scratch.repository.target.join("corrected.json");
        for parts in [[&low, &high], [&high, &low]] {
            let merged = Document::merged(&library, &parts).unwrap();
            merged.write(&output).unwrap();
            assert_eq!(listing::list(&output).unwrap(), expected);

            let mut renamed = Document::read(&user).unwrap();
            renamed.rename(&merged.public_paths());
            renamed.write(&output).unwrap();
            let listed = listing::list(&output).unwrap();
            assert!(listed.contains("take(library::Renamed, library::Own)"), "{listed}");
        }
    }
}
