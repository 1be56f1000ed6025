//! Reads the definitions of a server: exactly by Keypact's `FT._DEFINITIONS`, or else as far as `FT.INFO` shows them.

use std::io;

use keypact_resp::Value;

use super::info::{self, entry, word, words};
use super::{Definition, Definitions, Name, PossibleAliases};
use crate::link::{Link, error_in, info_field, items, text};

#[derive(Default)]
pub(super) struct Listing {
    pub(super) definitions: Definitions,
    /// Whether some are from `FT.INFO`.
    pub(super) is_rebuilt: bool,
    /// If the server has refused to list a database, the rest is incomplete.
    pub(super) refusal: Option<String>,
}

impl Listing {
    pub(super) fn read(
        link: &mut Link,
        databases: impl IntoIterator<Item = u64>,
        aliases: &PossibleAliases,
    ) -> io::Result<Listing> {
        let server = text(&link.call(&[b"INFO", b"server"])?);
        let is_keypact = info_field(&server, "keypact_version").is_some();
        // Redis has indexes only in database 0, but lists them in every database.
        let has_databases = is_keypact || info_field(&server, "valkey_version").is_some();
        let mut listing = Listing::default();
        for database in databases.into_iter().filter(|database| has_databases || *database == 0) {
            match link.select(database) {
                Err(error) if database > 0 && !is_keypact && crate::link::is_permanent(&error) => break,
                selected => selected?,
            }
            let exact = if is_keypact { link.call(&[b"FT._DEFINITIONS"])? } else { Value::Null };
            match exact {
                Value::Array(commands) => commands.iter().for_each(|command| listing.add(database, command)),
                _ => listing.rebuild(link, database, aliases)?,
            }
            if listing.refusal.is_some() {
                break;
            }
        }
        Ok(listing)
    }

    fn add(&mut self, database: u64, command: &Value) {
        let [verb, name, rest @ ..] = &words(command)[..] else { return };
        let definition = match rest {
            [] => Definition::Unreadable("the user may not read all of its keys".to_owned()),
            [index] if verb == b"FT.ALIASADD" => Definition::Alias(index.clone()),
            _ => Definition::Index(rest.to_vec()),
        };
        self.definitions.insert(Name { database, bytes: name.clone() }, definition);
    }

    fn rebuild(&mut self, link: &mut Link, database: u64, aliases: &PossibleAliases) -> io::Result<()> {
        let list = link.call(&[b"FT._LIST"])?;
        self.refusal = error_in(&list);
        if items(&list).is_empty() {
            return Ok(());
        }
        self.is_rebuilt = true;
        let indexes = PossibleAliases::from_iter(words(&list));
        for name in indexes.union(aliases) {
            let info = link.call(&[b"FT.INFO", name])?;
            let definition = if indexes.contains(name) {
                let reason =
                    || error_in(&info).unwrap_or_else(|| "FT.INFO lacks a part of its definition".to_owned());
                info::arguments(&info).map_or_else(|| Definition::Unreadable(reason()), Definition::Index)
            } else if let Some(index) = word(entry(&info, "index_name")).filter(|index| index != name) {
                Definition::Alias(index)
            } else {
                continue;
            };
            self.definitions.insert(Name { database, bytes: name.clone() }, definition);
        }
        Ok(())
    }
}
