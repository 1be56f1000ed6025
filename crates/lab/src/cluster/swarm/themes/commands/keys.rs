//! The keys of one execution of a command, and how their contents are read.

use keypact_checker::internal::Content;
use keypact_resp::Value;
use keypact_simulator::Random;

use super::forms::{Case, FORMS, Fixture, Role};
use super::link::{Link, Stop};
use crate::clients::{require, unexpected};
use crate::cluster::feeds::audit;
use crate::cluster::feeds::change::parse;
use crate::cluster::swarm::stage::Stage;

/// A key's value and deadline, if it exists.
pub(super) type KeyState = Option<(Content, Option<u64>)>;

#[derive(Clone, Debug)]
pub(super) struct Key {
    pub(super) name: String,
    pub(super) database: u8,
    pub(super) role: Role,
    /// Its place among the command's keys.
    pub(super) position: usize,
    pub(super) fixture: Option<Fixture>,
    /// It stands for a missing key: its deadline has just passed, and it may be removed at any moment.
    pub(super) has_expired: bool,
}

impl Key {
    /// Gives fresh names to the operands. `tag` must be unique.
    pub(super) fn draw_all(
        case: &Case,
        is_spread: bool,
        tag: &str,
        stage: &Stage,
        random: &mut Random,
    ) -> Vec<Key> {
        let home = match case.name {
            // The last keyspace counts accesses, and the others keep idle times.
            "object|freq" => stage.keyspaces.len() - 1,
            "object|idletime" => random.index(stage.keyspaces.len() - 1),
            // Only `default` is sure to have the single partition that a pattern needs.
            _ if case.has_pattern() => 0,
            _ => random.index(stage.keyspaces.len()),
        };
        let database = stage.keyspaces[home].database;
        let mut stem = stage.stem(stage.site(home), random.below(4), tag);
        let mut keys = Vec::new();
        for (index, operand) in case.operands.iter().enumerate() {
            let position = if case.name == "move" { 0 } else { index };
            if is_spread && position > 0 {
                let at = stage.pick(|keyspace| keyspace.database == database, random).unwrap_or(home);
                stem = stage.stem(stage.site(at), random.below(4), &format!("{tag}-{position}"));
            }
            let has_expired = operand.fixture.is_none() && random.chance(300_000);
            let fixture = if has_expired {
                Some(FORMS.draw_fixture("any", random).expiring("PEXPIRE @ 1"))
            } else {
                operand.fixture.clone()
            };
            let is_in_other_database = index > 0 && case.spans_databases();
            keys.push(Key {
                name: format!("{stem}{}{position}", operand.role.letter()),
                database: if is_in_other_database { 1 - database } else { database },
                role: operand.role,
                position,
                fixture,
                has_expired,
            });
        }
        keys
    }

    /// The word that names it in its command.
    pub(super) fn argument(&self) -> String {
        match self.role {
            Role::Pattern => format!("{}*", &self.name[..self.name.len() - 1]),
            _ => self.name.clone(),
        }
    }

    /// Commands in its database, in which `@` stands for its name.
    pub(super) fn commands(&self, texts: &[impl AsRef<str>]) -> Vec<String> {
        in_database(self.database, texts.iter().map(|text| text.as_ref().replace('@', &self.name)).collect())
    }
}

/// Between calls, every connection is in database 0.
pub(super) fn in_database(database: u8, mut commands: Vec<String>) -> Vec<String> {
    if database != 0 {
        commands.insert(0, format!("SELECT {database}"));
        commands.push("SELECT 0".to_owned());
    }
    commands
}

fn is_empty_collection(content: &Content) -> bool {
    match content {
        Content::Hash(fields) => fields.is_empty(),
        Content::List(elements) => elements.is_empty(),
        Content::Set(members) => members.is_empty(),
        Content::SortedSet(scores) => scores.is_empty(),
        _ => false,
    }
}

pub(super) async fn read_states(link: &Link, keys: &[Key]) -> Result<Vec<KeyState>, Stop> {
    let type_requests = keys.iter().flat_map(|key| key.commands(&["TYPE @"])).collect();
    let types = link.run(type_requests).await?;
    let types: Vec<String> = types.iter().map(|reply| parse(reply).unwrap_or_default()).collect();
    let mut reads = Vec::new();
    for (key, kind) in keys.iter().zip(&types) {
        if let Some(texts) = audit::reads("@", kind) {
            reads.extend(key.commands(&texts));
        }
    }
    let replies = link.run(reads).await?;
    let mut unread = replies.iter().cloned();
    let mut states = Vec::new();
    for (key, kind) in keys.iter().zip(&types) {
        if kind == "none" {
            states.push(None);
            continue;
        }
        let stored =
            audit::stored(kind, &mut unread).ok_or_else(|| unexpected(&Value::Array(replies.clone())))?;
        require(!is_empty_collection(&stored.0), "no-empty-collection", || {
            format!("{} is an empty {kind}", key.name)
        })?;
        states.push(Some(stored));
    }
    Ok(states)
}
