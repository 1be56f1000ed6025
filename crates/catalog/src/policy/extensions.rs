//! The last field of a stored policy, through which its positional format grows.
//!
//! Cluster version 2 stores one byte of flags. If [`HAS_GEOGRAPHY`] is among them, a [`Geography`] follows, then for [`HAS_FEED`] the
//! size of the feed, and for [`HAS_RATE`] the quota. A policy without the later options is therefore stored exactly as version 2 stores it.

use core::fmt;

use serde::de::{Error, SeqAccess, Visitor};
use serde::ser::SerializeTuple;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::geography::Geography;

const HAS_GEOGRAPHY: u8 = 0x80;
const HAS_FEED: u8 = 0x40;
const HAS_RATE: u8 = 0x20;
/// The flags that each announce a further field. They exist only in the stored form.
const ANNOUNCING: u8 = HAS_GEOGRAPHY | HAS_FEED | HAS_RATE;

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Extensions {
    pub(crate) flags: u8,
    pub(crate) geography: Box<Geography>,
    pub(crate) feed_bytes: u64,
    pub(crate) rate: u32,
}

impl Extensions {
    pub(crate) fn new(flags: u8) -> Extensions {
        Extensions { flags: flags & !ANNOUNCING, geography: Box::default(), feed_bytes: 0, rate: 0 }
    }
}

impl Serialize for Extensions {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut flags = self.flags;
        flags |= if self.geography.is_empty() { 0 } else { HAS_GEOGRAPHY };
        flags |= if self.feed_bytes == 0 { 0 } else { HAS_FEED };
        flags |= if self.rate == 0 { 0 } else { HAS_RATE };
        if flags & ANNOUNCING == 0 {
            return flags.serialize(serializer);
        }
        let mut fields = serializer.serialize_tuple(1 + (flags & ANNOUNCING).count_ones() as usize)?;
        fields.serialize_element(&flags)?;
        if flags & HAS_GEOGRAPHY != 0 {
            fields.serialize_element(&self.geography)?;
        }
        if flags & HAS_FEED != 0 {
            fields.serialize_element(&self.feed_bytes)?;
        }
        if flags & HAS_RATE != 0 {
            fields.serialize_element(&self.rate)?;
        }
        fields.end()
    }
}

impl<'de> Deserialize<'de> for Extensions {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Extensions, D::Error> {
        if deserializer.is_human_readable() {
            return deserializer.deserialize_any(ExtensionsVisitor);
        }
        deserializer.deserialize_tuple(1 + ANNOUNCING.count_ones() as usize, ExtensionsVisitor)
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
        if flags & HAS_RATE != 0 {
            extensions.rate = fields.next_element()?.ok_or_else(|| Error::invalid_length(1, &self))?;
        }
        Ok(extensions)
    }
}
