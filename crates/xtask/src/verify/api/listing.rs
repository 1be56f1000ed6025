//! A library's public items as text, which changes with every change that could break a user.
//!
//! The crate `public-api` writes each item's signature. This module adds what a signature does not show, such as a private field, and
//! leaves out what follows from other lines.

use std::collections::BTreeMap;
use std::path::Path;

use serde::Deserialize;
use serde_json::Value;

use crate::process::{Failure, read_file};

/// The part of rustdoc's JSON that is read here.
#[derive(Deserialize)]
struct Document {
    index: BTreeMap<u32, Item>,
}

#[derive(Deserialize)]
struct Item {
    name: Option<String>,
    /// An object whose one key is the item's kind.
    inner: Value,
}

/// A place in an item's JSON, the value there that users depend on, and the note for it.
const NOTES: [(&str, Value, &str); 6] = [
    ("/struct/kind/plain/has_stripped_fields", Value::Bool(true), "has private fields"),
    ("/variant/kind/struct/has_stripped_fields", Value::Bool(true), "has hidden fields"),
    ("/enum/has_stripped_variants", Value::Bool(true), "has hidden variants"),
    ("/trait/is_dyn_compatible", Value::Bool(true), "is dyn compatible"),
    ("/function/has_body", Value::Bool(false), "is required"),
    ("/assoc_const/value", Value::Null, "is required"),
];

impl Item {
    fn has(&self, place: &str, value: &Value) -> bool {
        self.inner.pointer(place) == Some(value)
    }

    fn is_trait_impl(&self) -> bool {
        self.inner.pointer("/impl/trait").is_some_and(Value::is_object)
    }

    /// Whether it says that a type has an auto trait such as `Send`. A type that loses one gets a line with `!Send`.
    fn is_auto_impl(&self) -> bool {
        self.has("/impl/is_synthetic", &true.into()) && self.has("/impl/is_negative", &false.into())
    }
}

impl Document {
    fn notes(&self, item: &Item) -> Vec<String> {
        let applying = NOTES.iter().filter(|(place, value, _)| item.has(place, value));
        let mut notes: Vec<String> = applying.map(|(.., note)| note.to_string()).collect();
        // Their order decides the discriminants, and a derived ordering.
        if let Some(Value::Array(variants)) = item.inner.pointer("/enum/variants") {
            let name = |id: &Value| self.index.get(&u32::try_from(id.as_u64()?).ok()?)?.name.as_deref();
            notes.push(format!(
                "in the order {}",
                variants.iter().filter_map(name).collect::<Vec<_>>().join(" ")
            ));
        }
        notes
    }
}

/// Lists the library that rustdoc has described in the file `json`.
pub(super) fn list(json: &Path) -> Result<String, Failure> {
    let unreadable = |reason: String| Failure::found(format!("{}: {reason}", json.display()));
    let builder = public_api::Builder::from_rustdoc_json(json).omit_blanket_impls(true);
    let api = builder.build().map_err(|error| unreadable(error.to_string()))?;
    let document: Document =
        serde_json::from_str(&read_file(json)?).map_err(|error| unreadable(error.to_string()))?;
    let mut lines = Vec::new();
    for public in api.items() {
        let item = document.index.get(&public.id().0);
        let parent = public.parent_id().and_then(|id| document.index.get(&id.0));
        let signature = public.to_string();
        let repeats_trait = parent.is_some_and(Item::is_trait_impl) && !signature.starts_with("pub type ");
        let is_unconditional = !signature.contains(" where ");
        if repeats_trait || (item.is_some_and(Item::is_auto_impl) && is_unconditional) {
            continue;
        }
        let notes = item.map(|item| document.notes(item)).unwrap_or_default();
        lines.push(if notes.is_empty() { signature } else { format!("{signature} // {}", notes.join("; ")) });
    }
    Ok(merge_impls(lines).iter().map(|line| format!("{line}\n")).collect())
}

/// Joins consecutive lines `impl A for T` and `impl B for T` into `impl A + B for T`, because most types derive several traits.
fn merge_impls(lines: Vec<String>) -> Vec<String> {
    fn parts(line: &str) -> Option<(&str, &str)> {
        line.strip_prefix("impl ")?.split_once(" for ")
    }
    let mut merged: Vec<String> = Vec::new();
    for line in lines {
        match (merged.last().and_then(|last| parts(last)), parts(&line)) {
            (Some((traits, owner)), Some((added, same))) if owner == same => {
                let joined = format!("impl {traits} + {added} for {owner}");
                merged.pop();
                merged.push(joined);
            }
            _ => merged.push(line),
        }
    }
    merged
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::process::Task;
    use crate::repository::Repository;
    use crate::verify::scratch::Scratch;

    const LIBRARY: &str = "
        #[derive(Clone, Debug)] pub struct Open { pub field: u8, /* fields */ }
        pub struct Closed { private: u8 }
        pub enum Choice { First, Second }
        pub trait Host { fn provided(&self) {} /* methods */ }
        impl Iterator for Closed { type Item = u8; fn next(&mut self) -> Option<Self::Item> { None } }
        pub fn free(argument: u8) {}
    ";

    fn listing(scratch: &Scratch, source: &str) -> String {
        let repository = &scratch.repository;
        Task::new(repository, Repository::find().unwrap().root.join(".ci/unstable-rustdoc"))
            .arguments(["-Zunstable-options", "--output-format=json", "--edition=2024", "--out-dir=target"])
            .argument(scratch.write("library.rs", source))
            .run()
            .unwrap();
        list(&repository.target.join("library.json")).unwrap()
    }

    #[test]
    fn every_kind_of_break_changes_the_listing_and_private_changes_do_not() {
        let rows = [
            ("pub fn free", "fn free", true),
            ("pub fn free", "#[doc(hidden)] pub fn free", true),
            ("argument: u8", "argument: u16", true),
            ("Clone, Debug", "Debug", true),
            ("/* fields */", "private: u8", true),
            ("private: u8", "private: std::rc::Rc<u8>", true),
            ("First, Second", "Second, First", true),
            ("First, Second", "First, Second, #[doc(hidden)] Third", true),
            ("pub enum", "#[non_exhaustive] pub enum", true),
            ("fn provided(&self) {}", "fn provided(&self);", true),
            ("type Item = u8", "type Item = u16", true),
            ("private: u8", "renamed: u16", false),
            ("pub fn free", "/// Documented.\n#[doc(hidden)] pub mod internal {} pub fn free", false),
        ];
        let scratch = Scratch::new();
        let original = listing(&scratch, LIBRARY);
        for (from, to, is_break) in rows {
            let changed = listing(&scratch, &LIBRARY.replace(from, to));
            assert_eq!(changed != original, is_break, "{from} becomes {to}:\n{changed}");
        }
    }
}
