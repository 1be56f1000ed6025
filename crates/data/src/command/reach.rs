//! States which [runs](crate::containers::tree::runs) of a large collection a write will use.
//!
//! A write cannot be tried, as a read can, so the rows of common writes have a [`Reach`]. It makes the lookups of its command without the
//! changes. On the main thread that shows whether the write can run there, and in a job it reads the missing runs ahead of the write.
//!
//! A write without a reach is as correct, but always runs in a job.

use keypact_resp::Arguments;

use crate::Command;
use crate::command::cost::PROBED;
use crate::containers::tree::Tree;
use crate::values::collection::Collection;
use crate::values::collection::map::hashed;

/// Touches every run that the write can use in the collection at one of its keys, whatever the time and the random seed of its entry. It
/// returns false if it cannot tell which those are. Arguments that the write will refuse need no run.
///
/// On the main thread, a run on disk seems to have no items, and the result is then ignored.
pub(crate) type Reach = fn(&Target<'_>) -> bool;

/// A write, and the collection at one of its keys. That may be of another type than the write expects.
pub(crate) struct Target<'a> {
    pub(crate) command: &'a Command,
    pub(crate) key: &'a [u8],
    pub(crate) collection: &'a Collection<'a>,
    /// Whether a feed will describe the write.
    pub(crate) has_feed: bool,
}

impl Target<'_> {
    /// Calls the reach of the command. Returns false if it has none, or if that cannot tell.
    pub(crate) fn touch(&self) -> bool {
        // Which fields have expired depends on the time.
        self.collection.deadline_count() == 0 && self.command.spec().reach.is_some_and(|reach| reach(self))
    }

    pub(crate) fn arguments(&self) -> &Arguments {
        self.command.arguments()
    }

    /// Whether looking each argument up is quick enough for the main thread.
    pub(crate) fn has_few_arguments(&self) -> bool {
        self.arguments().len() <= PROBED
    }

    pub(crate) fn items(&self) -> &Tree {
        self.collection.trees().expect("a collection with runs is paged")[0]
    }

    /// Touches the items that are taken from one end, and the next. A consumer will want those after them too.
    pub(crate) fn touch_end(&self, count: usize, is_last: bool) -> bool {
        let items = self.items();
        let is_known = items.touch(self.collection.end(count.saturating_add(1), is_last));
        items.read_ahead(self.collection.end(items.len().saturating_sub(count), !is_last), is_last);
        is_known
    }

    /// Touches the first and the last item.
    pub(crate) fn touch_both_ends(&self) -> bool {
        [false, true].into_iter().all(|is_last| self.items().touch(self.collection.end(1, is_last)))
    }

    fn touch_fields<'f>(&self, mut fields: impl Iterator<Item = &'f [u8]>) -> bool {
        self.has_few_arguments() && fields.all(|field| self.items().touch_key(&hashed(field)))
    }
}

/// For writes to a hash or a set in which each argument after the key is a field.
pub(crate) fn each_field(target: &Target<'_>) -> bool {
    target.touch_fields(target.arguments().iter().skip(2))
}

/// For writes to a hash in which a value follows each field.
pub(crate) fn field_pairs(target: &Target<'_>) -> bool {
    target.touch_fields(target.arguments().iter().skip(2).step_by(2))
}
