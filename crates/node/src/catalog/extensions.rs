//! The last field of a stored policy, through which its positional format grows.
//!
//! Cluster version 2 stores one byte of flags. If [`HAS_GEOGRAPHY`] is among them, a [`Geography`] follows, and then for [`HAS_FEED`] the
//! size of the feed. A policy without the later options is therefore stored exactly as version 2 stores it.

use core::fmt;

use serde::de::{Error, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::geography::Geography;

const HAS_GEOGRAPHY: u8 = 0x80;
const HAS_FEED: u8 = 0x40;

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Extensions {
    pub(super) flags: u8,
    pub(super) geography: Box<Geography>,
    pub(super) feed_bytes: u64,
}

impl Extensions {
    pub(super) fn new(flags: u8) -> Extensions {
        Extensions { flags: flags & !(HAS_GEOGRAPHY | HAS_FEED), geography: Box::default(), feed_bytes: 0 }
    }
}

impl Serialize for Extensions {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match (self.geography.is_empty(), self.feed_bytes) {
            (true, 0) => self.flags.serialize(serializer),
            (true, bytes) => (self.flags | HAS_FEED, bytes).serialize(serializer),
            (false, 0) => (self.flags | HAS_GEOGRAPHY, &self.geography).serialize(serializer),
            (false, bytes) => {
                (self.flags | HAS_GEOGRAPHY | HAS_FEED, &self.geography, bytes).serialize(serializer)
            }
        }
    }
}

impl<'de> Deserialize<'de> for Extensions {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Extensions, D::Error> {
        if deserializer.is_human_readable() {
            return deserializer.deserialize_any(ExtensionsVisitor);
        }
        deserializer.deserialize_tuple(3, ExtensionsVisitor)
    }
}

struct ExtensionsVisitor;

impl<'de> Visitor<'de> for ExtensionsVisitor {
    type Value = Extensions;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a policy's flags")
    }

    fn visit_u64<E: Error>(self, flags: u64) -> Result<Extensions, E> {
        u8::try_from(flags).map(Extensions::new).map_err(E::custom)
    }

    fn visit_i64<E: Error>(self, flags: i64) -> Result<Extensions, E> {
        u8::try_from(flags).map(Extensions::new).map_err(E::custom)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut fields: A) -> Result<Extensions, A::Error> {
        let flags: u8 = fields.next_element()?.ok_or_else(|| Error::invalid_length(0, &self))?;
        let mut extensions = Extensions::new(flags);
        if flags & HAS_GEOGRAPHY != 0 {
            extensions.geography = fields.next_element()?.ok_or_else(|| Error::invalid_length(1, &self))?;
        }
        if flags & HAS_FEED != 0 {
            extensions.feed_bytes = fields.next_element()?.ok_or_else(|| Error::invalid_length(1, &self))?;
        }
        Ok(extensions)
    }
}
