//! Rebuilds the arguments of `FT.CREATE` from the `FT.INFO` of Redis or Valkey.

use keypact_resp::Value;

use crate::link::items;

/// The entries of `index_definition`, and their options.
const OPTIONS: [(&str, &str); 6] = [
    ("filter", "FILTER"),
    ("default_language", "LANGUAGE"),
    ("language_field", "LANGUAGE_FIELD"),
    ("default_score", "SCORE"),
    ("score_field", "SCORE_FIELD"),
    ("payload_field", "PAYLOAD_FIELD"),
];
/// In the order in which Redis accepts them.
const FLAGS: [&str; 8] =
    ["CASESENSITIVE", "NOSTEM", "WITHSUFFIXTRIE", "INDEXEMPTY", "INDEXMISSING", "SORTABLE", "UNF", "NOINDEX"];

/// Keypact shows this in place of a text that the user may not see.
const HIDDEN: &[u8] = b"<hidden>";

/// Redis sends names as simple strings, and some numbers as integers.
pub(super) fn word(value: &Value) -> Option<Vec<u8>> {
    match value {
        Value::Integer(number) => Some(number.to_string().into_bytes()),
        _ => value.as_bytes().or(value.as_status()).map(<[u8]>::to_vec),
    }
}

pub(super) fn words(list: &Value) -> Vec<Vec<u8>> {
    items(list).iter().filter_map(word).collect()
}

/// Valkey writes some names with underscores.
fn is(value: &Value, name: &str) -> bool {
    let letters = |text: &[u8]| {
        text.iter().filter(|byte| **byte != b'_').map(u8::to_ascii_lowercase).collect::<Vec<_>>()
    };
    word(value).is_some_and(|word| letters(&word) == letters(name.as_bytes()))
}

/// Null if the flat array of names and values lacks this name.
pub(super) fn entry<'a>(map: &'a Value, name: &str) -> &'a Value {
    items(map).as_chunks::<2>().0.iter().find(|pair| is(&pair[0], name)).map_or(&Value::Null, |pair| &pair[1])
}

#[derive(Default)]
struct Create(Vec<Vec<u8>>);

impl Create {
    fn option(&mut self, option: &str, value: &Value) {
        if let Some(value) = word(value).filter(|value| !value.is_empty()) {
            self.0.extend([option.into(), value]);
        }
    }

    fn list(&mut self, option: impl Into<Vec<u8>>, values: Vec<Vec<u8>>) {
        self.0.extend([option.into(), values.len().to_string().into_bytes()]);
        self.0.extend(values);
    }

    fn field(&mut self, field: &Value) -> Option<()> {
        let [path, name, kind] = ["identifier", "attribute", "type"].map(|name| word(entry(field, name)));
        self.0.extend([path?, "AS".into(), name?, kind.clone()?]);
        self.option("WEIGHT", entry(field, "weight"));
        self.option("SEPARATOR", entry(field, "separator"));
        self.0.extend(word(entry(field, "coord_system")));
        if kind? == b"VECTOR" {
            self.vector(field)?;
        }
        // The first three pairs can hold any text. Valkey follows each flag with 0 or 1.
        let rest = items(field).get(6..)?;
        for flag in FLAGS {
            let at = rest.iter().position(|item| is(item, flag));
            if at.is_some_and(|at| !rest.get(at + 1).is_some_and(|next| is(next, "0"))) {
                self.0.push(flag.into());
            }
        }
        Some(())
    }

    fn vector(&mut self, field: &Value) -> Option<()> {
        // Valkey nests the parameters.
        let nested = entry(field, "index");
        let find = |names: &[&str]| {
            let maps = [field, nested, entry(nested, "algorithm")];
            names.iter().find_map(|name| maps.iter().find_map(|map| word(entry(map, name))))
        };
        let mut parameters = vec![
            "TYPE".into(),
            find(&["data_type"])?,
            "DIM".into(),
            find(&["dim", "dimensions"])?,
            "DISTANCE_METRIC".into(),
            find(&["distance_metric"])?,
        ];
        for name in ["M", "EF_CONSTRUCTION", "EF_RUNTIME"] {
            if let Some(value) = find(&[name]) {
                parameters.extend([name.into(), value]);
            }
        }
        self.list(find(&["algorithm", "name"])?, parameters);
        Some(())
    }
}

/// Returns `None` if something necessary is missing, as the parameters of vectors are in early versions of RediSearch.
pub(super) fn arguments(info: &Value) -> Option<Vec<Vec<u8>>> {
    let definition = entry(info, "index_definition");
    let mut create = Create(vec!["ON".into(), word(entry(definition, "key_type"))?]);
    let prefixes = words(entry(definition, "prefixes"));
    if prefixes.iter().any(|prefix| !prefix.is_empty()) {
        create.list("PREFIX", prefixes);
    }
    for (name, option) in OPTIONS {
        create.option(option, entry(definition, name));
    }
    create.0.extend(words(entry(info, "index_options")));
    for list in ["stopwords_list", "stop_words"].map(|name| entry(info, name)) {
        if matches!(list, Value::Array(_)) {
            create.list("STOPWORDS", words(list));
        }
    }
    create.0.push("SCHEMA".into());
    items(entry(info, "attributes")).iter().try_for_each(|field| create.field(field))?;
    Some(create.0).filter(|words| words.iter().all(|word| word != HIDDEN))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nested(tokens: &mut std::str::SplitWhitespace<'_>) -> Value {
        let mut items = Vec::new();
        while let Some(token) = tokens.next().filter(|token| *token != "]") {
            items.push(if token == "[" { nested(tokens) } else { Value::bulk(token.to_owned()) });
        }
        Value::Array(items)
    }

    #[test]
    fn the_fields_of_redis_and_valkey_are_rebuilt() {
        for (described, expected) in [
            ("TEXT WEIGHT 2 SORTABLE NOSTEM INDEXEMPTY", Some("TEXT WEIGHT 2 NOSTEM INDEXEMPTY SORTABLE")),
            ("TAG SEPARATOR ; CASESENSITIVE", Some("TAG SEPARATOR ; CASESENSITIVE")),
            ("TAG SEPARATOR ; CASESENSITIVE 0 size 5", Some("TAG SEPARATOR ;")),
            ("GEOSHAPE coord_system FLAT", Some("GEOSHAPE FLAT")),
            (
                "VECTOR algorithm FLAT data_type FLOAT32 dim 3 distance_metric L2",
                Some("VECTOR FLAT 6 TYPE FLOAT32 DIM 3 DISTANCE_METRIC L2"),
            ),
            (
                "VECTOR index [ dimensions 3 distance_metric IP data_type FLOAT32 algorithm [ name HNSW m 8 ] ]",
                Some("VECTOR HNSW 8 TYPE FLOAT32 DIM 3 DISTANCE_METRIC IP M 8"),
            ),
            ("VECTOR", None),
            ("TAG SEPARATOR <hidden>", None),
        ] {
            let info = format!(
                "index_options [ NOHL ] index_definition [ key_type HASH prefixes [ a: ] filter @n>1 ] \
                 attributes [ [ identifier type attribute unf type {described} ] ] stopwords_list [ ]"
            );
            let found = arguments(&nested(&mut info.split_whitespace())).map(|words| words.join(&b' '));
            let start = "ON HASH PREFIX 1 a: FILTER @n>1 NOHL STOPWORDS 0 SCHEMA type AS unf";
            assert_eq!(found, expected.map(|field| format!("{start} {field}").into_bytes()), "{described}");
        }
    }
}
