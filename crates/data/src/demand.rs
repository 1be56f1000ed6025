//! What blocked clients wait for, and how much of it a partition has. With these, a leader finds the clients to wake without looking at
//! the others.

use bytes::Bytes;

use crate::commands::blocking::{read_options, sources};
use crate::convergent::Store;
use crate::convergent::item::Section;
use crate::key_log::Extent;
use crate::values::Kind;
use crate::{Command, Family, Partition};

/// What a client wants from one key. Clients that want the same from a key share a queue.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
#[non_exhaustive]
pub enum Wanted {
    /// Elements of a list.
    List,
    /// Members of a sorted set.
    SortedSet,
    /// Stream entries that were not yet delivered to this consumer group.
    Undelivered(Bytes),
    /// Stream entries after this id. Reading them leaves them for the others.
    After(u128),
    /// Pending entries of this consumer group that have been idle for so many milliseconds. Time alone can supply them.
    Idle(Bytes, u64),
}

/// What a blocking command waits for.
#[derive(Debug)]
#[non_exhaustive]
pub struct Demand {
    /// Any one of these serves it.
    pub sources: Vec<(Bytes, Wanted)>,
    /// The most elements that it takes away from the other clients of a queue.
    pub count: u64,
}

impl Demand {
    /// `None` if the command never waits, such as an `XREADGROUP` for pending entries.
    pub fn of(command: &Command) -> Option<Demand> {
        let wanted = match command.spec().family() {
            Family::List => Wanted::List,
            Family::SortedSet => Wanted::SortedSet,
            _ => return Demand::of_stream_read(command),
        };
        let count = match command.spec().name {
            "blmpop" | "bzmpop" => {
                // `timeout numkeys key ... end COUNT count`
                let text = command.argument(command.key_indices().last()? + 3).unwrap_or(b"1");
                str::from_utf8(text).ok()?.parse().ok()?
            }
            "blmove" | "brpoplpush" => u64::from(command.argument(1) != command.argument(2)),
            _ => 1,
        };
        let sources = sources(command).map(|key| (Bytes::copy_from_slice(key), wanted.clone())).collect();
        Some(Demand { sources, count })
    }

    fn of_stream_read(command: &Command) -> Option<Demand> {
        let options = read_options(command).ok()?;
        let source = |&(key, id): &(&[u8], &[u8])| {
            let wanted = match options.group {
                Some((name, _)) => (id == b">").then(|| Wanted::Undelivered(Bytes::copy_from_slice(name)))?,
                None => Wanted::After(options.awaited_id(id).ok()?),
            };
            Some((Bytes::copy_from_slice(key), wanted))
        };
        let mut sources: Vec<_> = options.streams.iter().map(source).collect::<Option<_>>()?;
        if let Some(((name, _), min_idle_ms)) = options.group.zip(options.min_idle_ms) {
            let wanted = Wanted::Idle(Bytes::copy_from_slice(name), min_idle_ms);
            sources
                .extend(options.streams.iter().map(|(key, _)| (Bytes::copy_from_slice(key), wanted.clone())));
        }
        Some(Demand { sources, count: options.group.map_or(0, |_| options.count as u64) })
    }
}

/// What a key has for the clients of one queue.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Supply {
    /// `None` if they cannot wait here any longer: their consumer group is gone, or the key has moved to another partition.
    pub elements: Option<u64>,
    /// The last id, if the key is a stream.
    pub last_id: Option<u128>,
    /// For a demand on a stream: the supply grows only when the last id passes this one, or after [`Changes::has_stream_reset`].
    pub grows_after: Option<u128>,
}

/// The changes that may concern blocked clients.
#[derive(Debug)]
#[non_exhaustive]
pub struct Changes {
    /// Lists, sorted sets and streams, in order. A key may repeat.
    pub keys: Vec<Bytes>,
    /// One of those streams was created, replaced or deleted, had its last id set, or had a group moved or destroyed.
    pub has_stream_reset: bool,
    /// Any key may have changed.
    pub is_total: bool,
}

/// The data of a replica at which clients wait.
pub trait Supplier {
    /// What the key has for these clients. It takes O(log N) time, and counts as no access to the key.
    fn supply(&self, key: &[u8], wanted: &Wanted, wall_ms: u64) -> Supply;

    /// The changes since the last call. The first call starts their collection, which [`Partition::track_ready_keys`] can end.
    fn take_changes(&mut self) -> Changes;

    /// Itself, if it can try a command out.
    fn partition(&mut self) -> Option<&mut Partition>;
}

impl Supplier for Partition {
    fn supply(&self, key: &[u8], wanted: &Wanted, wall_ms: u64) -> Supply {
        let view = self.store.view(wall_ms);
        let slot = self.store.visible(self.store.locate(key), key, view.at_ms);
        let of_kind = |kind| slot.filter(|slot| slot.kind() == kind);
        let stream = of_kind(Kind::Stream).map(|slot| slot.collection());
        let last_id = stream.as_ref().map(|stream| stream.header().last);
        let after = match wanted {
            Wanted::List | Wanted::SortedSet | Wanted::Idle(..) => None,
            Wanted::After(id) => Some(*id),
            Wanted::Undelivered(name) => stream.as_ref().and_then(|stream| Some(stream.group(name)?.last)),
        };
        let elements = match wanted {
            _ if !self.owns(key) => None,
            Wanted::List => Some(of_kind(Kind::List).map_or(0, |list| list.item_count())),
            Wanted::SortedSet => Some(of_kind(Kind::SortedSet).map_or(0, |set| set.item_count())),
            Wanted::Idle(name, min_idle_ms) => stream.and_then(|stream| {
                Some(stream.idle_count(stream.group(name)?, view.now_ms.saturating_sub(*min_idle_ms)))
            }),
            _ => after.map(|id| stream.map_or(0, |stream| stream.count_after(id))),
        };
        let grows_after = after.map(|id| id.max(last_id.unwrap_or(0)));
        Supply { elements: elements.map(|elements| elements as u64), last_id, grows_after }
    }

    fn take_changes(&mut self) -> Changes {
        let was_tracking = core::mem::replace(&mut self.store.local.tracks_ready, true);
        Changes {
            keys: self.take_ready_keys(),
            has_stream_reset: core::mem::take(&mut self.store.local.has_stream_reset),
            is_total: self.take_all_ready() || !was_tracking,
        }
    }

    fn partition(&mut self) -> Option<&mut Partition> {
        Some(self)
    }
}

impl Supplier for Store {
    fn supply(&self, key: &[u8], wanted: &Wanted, wall_ms: u64) -> Supply {
        let section = match wanted {
            Wanted::List => Some(Section::List),
            Wanted::SortedSet => Some(Section::SortedSet),
            _ => None,
        };
        let elements = section.map(|section| match self.items.kind(key) == Some(section) {
            // An attempt deletes what has expired, and then finds the rest.
            _ if self.items.passed_deadline(key, wall_ms).is_some() => 1,
            true => self.items.ranking(key, section).len() as u64,
            false => 0,
        });
        Supply { elements, last_id: None, grows_after: None }
    }

    fn take_changes(&mut self) -> Changes {
        let log = self.items.ready_keys.take();
        let keys = log.keys.into_iter().map(|(_, key)| key.into()).collect();
        Changes { keys, has_stream_reset: false, is_total: log.extent != Extent::Listed }
    }

    fn partition(&mut self) -> Option<&mut Partition> {
        None
    }
}
