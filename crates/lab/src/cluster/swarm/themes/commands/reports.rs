//! What the cluster reports of changes: invalidations, keyspace notifications and the feed.

use std::collections::{BTreeMap, BTreeSet};

use keypact_checker::internal::Mirror;
use keypact_resp::Value;
use keypact_simulator::Violation;

use super::execution::Execution;
use super::keys::Key;
use super::link::{Link, Stop};
use crate::clients::{require, unexpected};
use crate::cluster::feeds::change::{Change, each, parse};
use crate::cluster::history::items;
use crate::exemptions::Exemption;

/// What one connection has been pushed.
#[derive(Default)]
pub(super) struct Pushes {
    /// The keys that it has read, and that were not invalidated since.
    pub(super) cached: BTreeSet<String>,
    /// By database and key.
    events: BTreeMap<(u8, String), Vec<String>>,
}

impl Pushes {
    pub(super) fn receive(&mut self, link: &Link) -> Result<(), Violation> {
        for push in link.take_pushes() {
            self.take(&push).ok_or_else(|| unexpected(&push))?;
        }
        Ok(())
    }

    /// Records an invalidation of all keys or of some, or an event. Returns `None` if the push is neither.
    fn take(&mut self, push: &Value) -> Option<()> {
        let Value::Push(parts) = push else { return None };
        match &parts[..] {
            [_, Value::Null] => self.cached.clear(),
            [_, names] => {
                for name in items(names)? {
                    self.cached.remove(&parse::<String>(name)?);
                }
            }
            [_, _, channel, message] => {
                let channel: String = parse(channel)?;
                let (kind, rest) = channel.split_once('@')?;
                let (database, subject) = rest.split_once("__:")?;
                let (key, event) = match kind {
                    "__keyspace" => (subject.to_owned(), parse(message)?),
                    _ => (parse(message)?, subject.to_owned()),
                };
                self.events.entry((database.parse().ok()?, key)).or_default().push(event);
            }
            _ => return None,
        }
        Some(())
    }

    /// A key's events after those of its fixture.
    fn events(&self, key: &Key) -> Option<&[String]> {
        let all = self.events.get(&(key.database, key.name.clone())).map_or(&[][..], Vec::as_slice);
        let Some(fixture) = &key.fixture else { return Some(all) };
        let last_of_fixture = all.iter().position(|event| event == fixture.last_event)?;
        Some(&all[last_of_fixture + 1..])
    }

    pub(super) fn check_invalidations(&self, execution: &Execution) -> Result<(), Violation> {
        for (index, key) in execution.keys.iter().enumerate() {
            let is_stale = execution.has_changed(index) && self.cached.contains(&key.name);
            require(!is_stale, "change-invalidates", || format!("key {index} stays cached: {execution}"))?;
        }
        Ok(())
    }

    pub(super) fn check_events(&self, execution: &Execution) -> Result<(), Violation> {
        for (index, key) in execution.keys.iter().enumerate() {
            let events = self.events(key);
            let holds = events.is_some_and(|events| are_events_right(execution, index, events));
            require(holds, "change-is-notified", || {
                format!("key {index} has the events {events:?}: {execution}")
            })?;
        }
        Ok(())
    }
}

/// Whether these events tell what the command has done to its key with this index.
fn are_events_right(execution: &Execution, index: usize, events: &[String]) -> bool {
    if execution.is_untouched(index) {
        return events.is_empty();
    }
    if !execution.has_changed(index) || execution.case.has_trait("silent") {
        return true;
    }
    let has = |names: &str| names.split('|').any(|name| events.iter().any(|event| event == name));
    if execution.after[index].is_none() {
        return has("del|json.del|rename_from|move_from");
    }
    let is_new = execution.before[index].is_none();
    has(execution.case.events(index)) && (!is_new || has("new"))
}

/// A copy of some keys, built from the feeds. It has the numbers of databases in place of keyspaces.
pub(super) struct Feed {
    keyspaces: String,
    pattern: String,
    cursor: String,
    mirror: Mirror,
    /// The number of the transaction that last wrote each key.
    written_by: BTreeMap<(String, String), usize>,
    transactions: usize,
}

impl Feed {
    /// It begins with its first read.
    pub(super) fn new(keyspaces: String, pattern: String) -> Feed {
        Feed {
            keyspaces,
            pattern,
            cursor: "$".to_owned(),
            mirror: Mirror::default(),
            written_by: BTreeMap::new(),
            transactions: 0,
        }
    }

    /// Reads every change that has been acknowledged.
    pub(super) async fn catch_up(&mut self, link: &Link) -> Result<(), Stop> {
        loop {
            let Feed { keyspaces, pattern, cursor, .. } = self;
            let request = format!("FEED READ {keyspaces} {cursor} MATCH {pattern}");
            let replies = link.run(vec![request]).await?;
            let reply = &replies[0];
            let Some([next, transactions]) = items(reply) else { return Err(unexpected(reply).into()) };
            let transactions: Vec<Vec<Change>> = each(transactions, |changes| each(changes, Change::decode))
                .ok_or_else(|| unexpected(reply))?;
            *cursor = parse(next).ok_or_else(|| unexpected(reply))?;
            if transactions.is_empty() {
                return Ok(());
            }
            for changes in &transactions {
                self.apply(changes)?;
            }
        }
    }

    fn apply(&mut self, changes: &[Change]) -> Result<(), Violation> {
        self.transactions += 1;
        for change in changes {
            let database = change.database.to_string();
            let result =
                self.mirror.apply(&database, change.key.as_deref(), &change.operation, &change.values);
            require(result.is_ok(), "mirror-accepts", || format!("{change:?} gives {result:?}"))?;
            if change.cause == "write" {
                self.written_by.insert((database, change.key.clone().unwrap_or_default()), self.transactions);
            }
        }
        Ok(())
    }

    pub(super) fn check(&self, execution: &Execution) -> Result<(), Violation> {
        let mut transactions = BTreeSet::new();
        for (index, key) in execution.keys.iter().enumerate() {
            let name = (key.database.to_string(), key.name.clone());
            let copy = self.mirror.keys.get(&name);
            let awaits_removal =
                key.has_expired && execution.after[index].is_none() && matches!(copy, Some((_, Some(_))));
            let holds =
                copy == execution.after[index].as_ref() || Exemption::ExpiryNotInFeed.applies(awaits_removal);
            execution
                .require(holds, "change-is-in-feed", || format!("the feed makes key {index} {copy:?}"))?;
            if let Some(transaction) = self.written_by.get(&name)
                && execution.has_changed(index)
            {
                transactions.insert(*transaction);
            }
        }
        execution.require(transactions.len() <= 1, "feed-whole", || "it is several transactions".to_owned())
    }
}
