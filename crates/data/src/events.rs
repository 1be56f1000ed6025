//! Keyspace notifications: which are wanted, and what a partition reports.

use core::fmt;

use bytes::Bytes;

/// One letter per bit, from the lowest.
const LETTERS: &[u8] = b"g$lshzxetdnKEm";
/// The classes that `A` stands for.
const ALL: u16 = (1 << 10) - 1;

/// The value of `notify-keyspace-events`. The default is off.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct EventClasses(u16);

/// A bit of [`EventClasses`].
#[derive(Clone, Copy)]
pub(crate) enum Class {
    Generic,
    String,
    List,
    Set,
    Hash,
    SortedSet,
    Expired,
    Evicted,
    Stream,
    Module,
    New,
    Keyspace,
    Keyevent,
}

impl EventClasses {
    /// Reads Redis's letters; `None` if one is unknown.
    pub fn parse(letters: &[u8]) -> Option<EventClasses> {
        let bits = letters.iter().try_fold(0, |bits, letter| match letter {
            b'A' => Some(bits | ALL),
            _ => Some(bits | 1 << LETTERS.iter().position(|known| known == letter)?),
        });
        bits.map(EventClasses)
    }

    /// Whether events go to the `__keyspace@db__:key` channels.
    pub fn keyspace(self) -> bool {
        self.has(Class::Keyspace)
    }

    /// Whether events go to the `__keyevent@db__:event` channels.
    pub fn keyevent(self) -> bool {
        self.has(Class::Keyevent)
    }

    /// A stable encoding.
    pub fn bits(self) -> u16 {
        self.0
    }

    /// The inverse of [`EventClasses::bits`].
    pub fn from_bits(bits: u16) -> EventClasses {
        EventClasses(bits)
    }

    #[inline]
    pub(crate) fn has(self, class: Class) -> bool {
        self.0 >> class as u16 & 1 == 1
    }
}

impl fmt::Display for EventClasses {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (head, bits) = if self.0 & ALL == ALL { ("A", self.0 & !ALL) } else { ("", self.0) };
        f.write_str(head)?;
        let mut set = LETTERS.iter().enumerate().filter(|(bit, _)| bits >> bit & 1 == 1);
        set.try_for_each(|(_, letter)| write!(f, "{}", char::from(*letter)))
    }
}

/// Something that happened to a key.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct KeyEvent {
    /// Redis's name of the event, such as `set` or `expired`.
    pub name: &'static str,
    /// The key.
    pub key: Bytes,
}
