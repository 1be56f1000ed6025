//! The definitions of the modelled Redis's indexes, which cover `item:*` and have only tag fields. As in Redis, nothing lists the aliases.

use std::collections::BTreeMap;

use keypact_resp::{Arguments, Value};

#[derive(Default)]
pub(super) struct Search {
    /// The names of their fields.
    indexes: BTreeMap<String, Vec<String>>,
    aliases: BTreeMap<String, String>,
}

fn strings<'a>(words: impl IntoIterator<Item = &'a str>) -> Vec<Value> {
    words.into_iter().map(|word| Value::bulk(word.to_owned())).collect()
}

impl Search {
    pub(super) fn definitions(&self) -> impl Iterator<Item = Vec<String>> {
        let indexes =
            self.indexes.iter().map(|(name, fields)| [name].into_iter().chain(fields).cloned().collect());
        indexes.chain(self.aliases.iter().map(|(name, index)| vec![name.clone(), index.clone()]))
    }

    pub(super) fn execute(&mut self, database: u8, arguments: &Arguments) -> Value {
        let words: Vec<String> = arguments.iter().map(|word| word.escape_ascii().to_string()).collect();
        let name = words.get(1).cloned().unwrap_or_default();
        let index = self.aliases.get(&name).unwrap_or(&name).clone();
        let fields: Vec<String> =
            words.windows(2).filter(|pair| pair[1] == "TAG").map(|pair| pair[0].clone()).collect();
        let is_target_known = words.get(2).is_some_and(|target| self.indexes.contains_key(target));
        match (&*words[0], self.indexes.get_mut(&index)) {
            ("FT._LIST", _) => return Value::Array(strings(self.indexes.keys().map(String::as_str))),
            ("FT.INFO", Some(own)) => return describe(&index, own),
            ("FT.CREATE", None) if database == 0 => {
                self.indexes.insert(name, fields);
            }
            ("FT.ALTER", Some(own)) if !fields.iter().any(|field| own.contains(field)) => own.extend(fields),
            ("FT.ALTER", Some(_)) => return Value::error("ERR", "Duplicate field in schema"),
            ("FT.DROPINDEX", Some(_)) => {
                self.indexes.remove(&index);
                self.aliases.retain(|_, target| *target != index);
            }
            ("FT.ALIASUPDATE", _) if is_target_known => {
                self.aliases.insert(name, words[2].clone());
            }
            ("FT.ALIASDEL", _) if name != index => {
                self.aliases.remove(&name);
            }
            _ => return Value::error("ERR", "the name is unknown or taken"),
        }
        Value::ok()
    }

    /// The module's record in an RDB file, with only the name, the timeout and the aliases of each index.
    pub(super) fn save(&self) -> Vec<u8> {
        const UNSIGNED: u8 = 2;
        const STRING: u8 = 5;
        let string = |text: &str| [&[STRING, text.len() as u8 + 1], text.as_bytes(), &[0]].concat();
        let mut record = b"\xf7\x81\x7e\xdf\xe2\x9d\xd7\xb1\xd0\x1a".to_vec();
        record.extend([UNSIGNED, 1, UNSIGNED, self.indexes.len() as u8]);
        for index in self.indexes.keys() {
            let aliases = self.aliases.iter().filter(|(_, target)| *target == index);
            record.extend(string(index));
            record.extend([UNSIGNED, 0, UNSIGNED, aliases.clone().count() as u8]);
            record.extend(aliases.flat_map(|(name, _)| string(name)));
        }
        record.push(0);
        record
    }
}

fn describe(index: &str, fields: &[String]) -> Value {
    let mut definition = strings(["key_type", "HASH", "prefixes"]);
    definition.push(Value::Array(strings(["item:"])));
    let attribute =
        |name: &String| Value::Array(strings(["identifier", name, "attribute", name, "type", "TAG"]));
    let mut info = strings(["index_name", index, "index_definition"]);
    info.extend([
        Value::Array(definition),
        Value::bulk("attributes"),
        Value::Array(fields.iter().map(attribute).collect()),
    ]);
    Value::Array(info)
}
