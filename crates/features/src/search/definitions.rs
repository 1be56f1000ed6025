//! `FT._LIST`, and `FT._DEFINITIONS`, from which imports and standbys copy indexes exactly. The router has confirmed the catalog for them.

use keypact_catalog::Indexes;
use keypact_data::Command;
use keypact_resp::Value;
use keypact_search::Row;

pub(super) fn list(indexes: &Indexes, database: u8, request: &Command) -> Value {
    match request.spec().name {
        "ft._list" => {
            Value::Set(indexes.definitions(database).map(|it| Value::bulk(it.name().to_vec())).collect())
        }
        _ => commands(indexes, database, request),
    }
}

/// The commands that create a database's indexes, and then its aliases. An index whose keys the caller may not all read has only its name.
fn commands(indexes: &Indexes, database: u8, request: &Command) -> Value {
    let copy = |word: &[u8]| Value::bulk(word.to_vec());
    let mut commands = Vec::new();
    let mut aliases = Vec::new();
    for (name, row) in indexes.rows(database) {
        match row {
            Row::Alias(index) => aliases.push(vec![Value::bulk("FT.ALIASADD"), copy(name), copy(index)]),
            Row::Index(definition) => {
                let mut words = vec![Value::bulk("FT.CREATE"), copy(name)];
                if definition.check_access(request, false).is_ok()
                    && let Ok(create) = Command::decode(row.encode())
                {
                    words.extend(create.arguments().iter().skip(2).map(copy));
                }
                commands.push(words);
            }
        }
    }
    Value::Array(commands.into_iter().chain(aliases).map(Value::Array).collect())
}
