//! Deletes the documents of an expired index, one partition after another. Unlike a client's `FT.DROPINDEX DD`, it has no deadline, and
//! looks at the catalog before each batch.

use std::sync::Arc;

use keypact_catalog::ExpiryMark;
use keypact_data::Command;
use keypact_protocol::GroupId;
use keypact_resp::Value;
use keypact_router::Services;
use keypact_search::{Definition, Gather, Next};
use keypact_shared::peers::inquiry::{Ids, Retry};
use keypact_support::units::MS;

const RETRY_NS: u64 = 200 * MS;

pub(super) struct Deletion {
    database: u8,
    definition: Arc<Definition>,
    /// The value of `ExpiryMark::replacements` when the index expired.
    replacements: u64,
    command: Command,
    /// The partitions before this one are finished.
    group: GroupId,
    /// The rounds in that partition, and the answer to the last one.
    gather: Option<Gather>,
    answer: Option<Value>,
    awaited_tag: Option<u64>,
    retry: Retry,
}

impl Deletion {
    pub(super) fn new(database: u8, definition: Arc<Definition>, replacements: u64) -> Deletion {
        Deletion {
            command: Command::from_parts(&[b"FT.DROPINDEX", definition.name(), b"DD"])
                .expect("it has its arity"),
            database,
            definition,
            replacements,
            group: GroupId(0),
            gather: None,
            answer: None,
            awaited_tag: None,
            retry: Retry::default(),
        }
    }

    /// The command that drops the index afterwards.
    pub(super) fn command(&self) -> &Command {
        &self.command
    }

    /// Returns whether it has finished.
    pub(super) fn advance(&mut self, cx: &mut Services<'_>, tags: &mut Ids) -> bool {
        // Without a lease, a flush may have dropped the index long ago.
        while self.awaited_tag.is_none() && self.retry.is_due(cx.now_ns()) && cx.use_tool_lease() {
            let next_group = super::next_group(cx.catalog(), self.database, &self.definition, self.group);
            // The keys that a restore or a swap has brought were no documents when the index expired.
            let Some(group) =
                next_group.filter(|_| ExpiryMark::replacements(cx.catalog()) == Some(self.replacements))
            else {
                return true;
            };
            if self.group != group {
                self.group = group;
                self.start_over(0);
            }
            let gather = self.gather.get_or_insert_with(|| Gather::new(Arc::clone(&self.definition)));
            let request = match gather.advance(&self.command, Vec::from_iter(self.answer.take()), 1) {
                Ok(Next::Ask(part)) => Some(part),
                Ok(Next::Delete(keys)) => {
                    let words = [&b"unlink"[..]].into_iter().chain(keys.iter().map(|key| &key[..]));
                    Command::from_parts(&words.collect::<Vec<_>>()).ok()
                }
                Ok(Next::Done(_)) => {
                    self.group.0 += 1;
                    self.start_over(0);
                    continue;
                }
                _ => None,
            };
            match request {
                Some(request) => cx.submit(group, *self.awaited_tag.insert(tags.allocate()), request),
                None => self.start_over(cx.now_ns() + RETRY_NS),
            }
        }
        false
    }

    /// Returns whether the reply is its own.
    pub(super) fn on_reply(&mut self, tag: u64, reply: &Value, now_ns: u64) -> bool {
        let is_own = self.awaited_tag.take_if(|awaited| *awaited == tag).is_some();
        match reply {
            _ if !is_own => {}
            Value::Error(_) => self.start_over(now_ns + RETRY_NS),
            answer => self.answer = Some(answer.clone()),
        }
        is_own
    }

    /// Begins the current partition anew at this time.
    fn start_over(&mut self, at_ns: u64) {
        self.gather = None;
        self.answer = None;
        self.retry = Retry::at(at_ns);
    }
}
